//! Generates the protobuf types for queries with protox, so that the build does not need protoc.

#![allow(
    clippy::disallowed_methods,
    reason = "only the build writes to its output directory"
)]

use std::error::Error;
use std::path::PathBuf;

use prost::Message as _;

const SERIALIZE_AS_STATUS_NAME: &str =
    r#"#[serde(serialize_with = "crate::answer::serialize_standing")]"#;
const RENAME_TO_LB: &str = r#"#[serde(rename = "lb")]"#;
const SERIALIZE_AS_PROBLEMS: &str = r#"#[serde(serialize_with = "crate::problem::serialize_problems", skip_serializing_if = "Vec::is_empty")]"#;

fn main() -> Result<(), Box<dyn Error>> {
    let root = PathBuf::from("../../proto");
    println!("cargo:rerun-if-changed={}", root.display());
    let files = protox::compile([root.join("hafleet/v1/query.proto")], [root])?;
    let descriptors = files.encode_to_vec();
    tonic_prost_build::configure()
        .extern_path(".google.protobuf", "::pbjson_types")
        .compile_well_known_types(true)
        // Keep the JSON output of checks compatible with earlier releases. The field `standing` is a check's status.
        .message_attribute("CheckAnswer", "#[derive(serde::Serialize)]")
        .field_attribute("CheckAnswer.standing", SERIALIZE_AS_STATUS_NAME)
        .field_attribute("CheckAnswer.problems", SERIALIZE_AS_PROBLEMS)
        .message_attribute("PerformanceDatum", "#[derive(serde::Serialize)]")
        .message_attribute("NodeVerdict", "#[derive(serde::Serialize)]")
        .field_attribute("NodeVerdict.standing", SERIALIZE_AS_STATUS_NAME)
        .field_attribute("NodeVerdict.node_id", RENAME_TO_LB)
        .message_attribute("MissingNode", "#[derive(serde::Serialize)]")
        .field_attribute("MissingNode.node_id", RENAME_TO_LB)
        .build_client(false)
        .build_server(false)
        .compile_fds(files)?;
    // The fleet status also contains `Problem`, but in protobuf's standard JSON mapping. pbjson generates that mapping.
    pbjson_build::Builder::new()
        .register_descriptors(&descriptors)?
        .preserve_proto_field_names()
        .emit_fields()
        .ignore_unknown_fields()
        .build(&[".hafleet.v1.Problem"])?;
    Ok(())
}
