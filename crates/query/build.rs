//! Generates the protobuf types for queries with protox, so that the build does not need protoc.

#![allow(
    clippy::disallowed_methods,
    reason = "only the build writes to its output directory"
)]

use std::error::Error;
use std::path::PathBuf;

use prost::Message as _;

const STANDING_ATTRIBUTE: &str =
    r#"#[serde(serialize_with = "crate::answer::serialize_standing")]"#;
const LB_ATTRIBUTE: &str = r#"#[serde(rename = "lb")]"#;
const PROBLEMS_ATTRIBUTE: &str = r#"#[serde(serialize_with = "crate::problem::serialize_problems", skip_serializing_if = "Vec::is_empty")]"#;

fn main() -> Result<(), Box<dyn Error>> {
    let root = PathBuf::from("../../proto");
    println!("cargo:rerun-if-changed={}", root.display());
    let files = protox::compile([root.join("hafleet/v1/query.proto")], [root])?;
    let descriptors = files.encode_to_vec();
    tonic_prost_build::configure()
        .extern_path(".google.protobuf", "::pbjson_types")
        .compile_well_known_types(true)
        // Keep the released JSON field names and values. `standing` is the wire name of a check's status.
        .message_attribute("CheckAnswer", "#[derive(serde::Serialize)]")
        .field_attribute("CheckAnswer.standing", STANDING_ATTRIBUTE)
        .field_attribute("CheckAnswer.problems", PROBLEMS_ATTRIBUTE)
        .message_attribute("PerformanceDatum", "#[derive(serde::Serialize)]")
        .message_attribute("NodeVerdict", "#[derive(serde::Serialize)]")
        .field_attribute("NodeVerdict.standing", STANDING_ATTRIBUTE)
        .field_attribute("NodeVerdict.node_id", LB_ATTRIBUTE)
        .message_attribute("MissingNode", "#[derive(serde::Serialize)]")
        .field_attribute("MissingNode.node_id", LB_ATTRIBUTE)
        .build_client(false)
        .build_server(false)
        .compile_fds(files)?;
    // `Problem` also appears in the JSON of the fleet status.
    pbjson_build::Builder::new()
        .register_descriptors(&descriptors)?
        .preserve_proto_field_names()
        .emit_fields()
        .ignore_unknown_fields()
        .build(&[".hafleet.v1.Problem"])?;
    Ok(())
}
