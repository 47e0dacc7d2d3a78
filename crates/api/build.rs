//! Compiles the protobuf definitions with protox, so that building does not require protoc.

#![allow(
    clippy::disallowed_methods,
    reason = "the build directory belongs to the user who builds"
)]

use std::error::Error;
use std::path::PathBuf;

use prost::Message as _;
use protox::prost_reflect::prost_types::{DescriptorProto, EnumDescriptorProto};

fn main() -> Result<(), Box<dyn Error>> {
    let root = PathBuf::from("../../proto");
    println!("cargo:rerun-if-changed={}", root.display());
    // `hafleet-cluster` generates the peer protocol's code. Only the tests of `api::access` need its descriptors here.
    let peer_files = protox::compile([root.join("hafleet/v1/peer.proto")], [&root])?;
    let join_files = protox::compile([root.join("hafleet/v1/join.proto")], [&root])?;
    let api_paths = ["admin", "query"].map(|name| root.join(format!("hafleet/v1/{name}.proto")));
    let api_files = protox::compile(api_paths, [root])?;
    let descriptors = api_files.encode_to_vec();
    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out_dir.join("api.descriptors"), &descriptors)?;
    std::fs::write(out_dir.join("peer.descriptors"), peer_files.encode_to_vec())?;
    // `hafleet-query` generates the query types, so map their protobuf names to the Rust paths in that crate.
    let query_files = api_files
        .file
        .iter()
        .filter(|file| file.name().ends_with("query.proto"));
    let query_types: Vec<_> = query_files
        .flat_map(|file| {
            let messages = file.message_type.iter().map(DescriptorProto::name);
            messages.chain(file.enum_type.iter().map(EnumDescriptorProto::name))
        })
        .map(|name| {
            (
                format!(".hafleet.v1.{name}"),
                format!("::hafleet_query::v1::{name}"),
            )
        })
        .collect();
    let builder = tonic_prost_build::configure();
    query_types
        .iter()
        .fold(builder, |builder, (name, path)| {
            builder.extern_path(name, path)
        })
        .extern_path(".google.protobuf", "::pbjson_types")
        .compile_well_known_types(true)
        // These messages contain secrets, so they have hand-written `Debug` implementations.
        .skip_debug([
            ".hafleet.v1.PutCertificateRequest",
            ".hafleet.v1.PutIssuerRequest",
            ".hafleet.v1.PutCertificateIssuerRequest",
            ".hafleet.v1.PutAccessKeyRequest",
            ".hafleet.v1.CreateJoinTokenResponse",
            ".hafleet.v1.RestoreBackupRequest",
        ])
        .compile_fds(api_files)?;
    tonic_prost_build::configure()
        .skip_debug([
            ".hafleet.join.v1.JoinRequest",
            ".hafleet.join.v1.SignInRequest",
        ])
        .compile_fds(join_files)?;
    pbjson_build::Builder::new()
        .register_descriptors(&descriptors)?
        .preserve_proto_field_names()
        .emit_fields()
        .ignore_unknown_fields()
        .exclude(query_types.iter().map(|(name, _)| name))
        .build(&[".hafleet.v1"])?;
    Ok(())
}
