//! Lists each field, enum value and RPC in `proto/` as a line of text. Tests check that the current protocol still has
//! every line of each earlier release.

use std::collections::BTreeSet;
use std::path::PathBuf;

use protox::prost_reflect::{
    DescriptorPool, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, ServiceDescriptor,
};

use crate::host::repository_root;

/// Returns the lines for the current contents of `proto/`.
///
/// # Panics
/// Panics if the files do not compile.
pub fn protocol_lines() -> BTreeSet<String> {
    let root = repository_root().join("proto");
    let mut files = Vec::new();
    find_proto_files(&root, &mut files);
    let compiled = protox::compile(files, [&root]).expect("proto files should compile");
    let pool = DescriptorPool::from_file_descriptor_set(compiled)
        .expect("descriptor set should be complete");
    let is_hafleet_package = |package: &str| package.starts_with("hafleet.");
    let messages = pool.all_messages();
    let messages = messages.filter(|message| is_hafleet_package(message.package_name()));
    let enums = pool.all_enums();
    let enums = enums.filter(|descriptor| is_hafleet_package(descriptor.package_name()));
    let lines = messages.flat_map(|message| message_lines(&message));
    let lines = lines.chain(enums.flat_map(|descriptor| enum_lines(&descriptor)));
    lines
        .chain(pool.services().flat_map(|service| service_lines(&service)))
        .collect()
}

fn find_proto_files(directory: &PathBuf, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory)
        .expect("proto directory should be readable")
        .flatten()
    {
        let path = entry.path();
        match path.extension() {
            _ if path.is_dir() => find_proto_files(&path, files),
            Some(extension) if extension == "proto" => files.push(path),
            _ => {}
        }
    }
}

/// Returns `message PACKAGE.NAME: NUMBER FIELD TYPE` for each field. Also returns `message PACKAGE.NAME`, so that a
/// message without fields is listed too.
fn message_lines(message: &MessageDescriptor) -> Vec<String> {
    let name = message.full_name();
    let field_line = |field: FieldDescriptor| {
        let (number, field_name) = (field.number(), field.name());
        format!(
            "message {name}: {number} {field_name} {}",
            field_type(&field)
        )
    };
    let fields = message.fields().map(field_line);
    fields.chain([format!("message {name}")]).collect()
}

fn field_type(field: &FieldDescriptor) -> String {
    let kind = match field.kind() {
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(descriptor) => descriptor.full_name().to_owned(),
        scalar => format!("{scalar:?}").to_lowercase(),
    };
    match field.containing_oneof() {
        _ if field.is_list() || field.is_map() => format!("{kind}, repeated"),
        Some(oneof) if !oneof.is_synthetic() => format!("{kind}, one of {}", oneof.name()),
        Some(_) => format!("{kind}, optional"),
        None => kind,
    }
}

/// Returns `enum PACKAGE.NAME: NUMBER VALUE` for each value.
fn enum_lines(descriptor: &EnumDescriptor) -> Vec<String> {
    let name = descriptor.full_name();
    let values = descriptor.values();
    values
        .map(|value| format!("enum {name}: {} {}", value.number(), value.name()))
        .collect()
}

/// Returns `call PACKAGE.SERVICE/METHOD: REQUEST -> RESPONSE` for each RPC.
fn service_lines(service: &ServiceDescriptor) -> Vec<String> {
    let stream_prefix = |is_stream| if is_stream { "stream " } else { "" };
    let lines = service.methods().map(|method| {
        format!(
            "call {}/{}: {}{} -> {}{}",
            service.full_name(),
            method.name(),
            stream_prefix(method.is_client_streaming()),
            method.input().full_name(),
            stream_prefix(method.is_server_streaming()),
            method.output().full_name()
        )
    });
    lines.collect()
}
