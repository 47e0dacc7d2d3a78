//! What programs rely on in `proto/`: each field, value and call as a line of text.

use std::collections::BTreeSet;
use std::path::PathBuf;

use protox::prost_reflect::{
    DescriptorPool, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, ServiceDescriptor,
};

use crate::machine::repository;

/// The lines of all protocols, as they stand in `proto/`.
///
/// # Panics
/// When they cannot be compiled.
pub fn offered() -> BTreeSet<String> {
    let root = repository().join("proto");
    let mut files = Vec::new();
    find(&root, &mut files);
    let compiled = protox::compile(files, [&root]).expect("proto files should compile");
    let pool = DescriptorPool::from_file_descriptor_set(compiled).expect("descriptor set should be complete");
    let ours = |package: &str| package.starts_with("hafleet.");
    let messages = pool.all_messages();
    let messages = messages.filter(|message| ours(message.package_name()));
    let enums = pool.all_enums();
    let enums = enums.filter(|values| ours(values.package_name()));
    let lines = messages.flat_map(|message| fields(&message));
    let lines = lines.chain(enums.flat_map(|values| values_of(&values)));
    lines
        .chain(pool.services().flat_map(|service| calls(&service)))
        .collect()
}

fn find(folder: &PathBuf, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder)
        .expect("proto directory should be readable")
        .flatten()
    {
        let path = entry.path();
        match path.extension() {
            _ if path.is_dir() => find(&path, files),
            Some(ending) if ending == "proto" => files.push(path),
            _ => {}
        }
    }
}

/// `message PACKAGE.NAME: NUMBER FIELD TYPE`, and the message alone where it has none.
fn fields(message: &MessageDescriptor) -> Vec<String> {
    let name = message.full_name();
    let field = |field: FieldDescriptor| {
        let (number, own) = (field.number(), field.name());
        format!("message {name}: {number} {own} {}", type_of(&field))
    };
    let fields = message.fields().map(field);
    fields.chain([format!("message {name}")]).collect()
}

fn type_of(field: &FieldDescriptor) -> String {
    let kind = match field.kind() {
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(values) => values.full_name().to_owned(),
        plain => format!("{plain:?}").to_lowercase(),
    };
    match field.containing_oneof() {
        _ if field.is_list() || field.is_map() => format!("{kind}, repeated"),
        Some(choice) if !choice.is_synthetic() => format!("{kind}, one of {}", choice.name()),
        Some(_) => format!("{kind}, optional"),
        None => kind,
    }
}

/// `enum PACKAGE.NAME: NUMBER VALUE`.
fn values_of(values: &EnumDescriptor) -> Vec<String> {
    let name = values.full_name();
    let value = values.values();
    value
        .map(|value| format!("enum {name}: {} {}", value.number(), value.name()))
        .collect()
}

/// `call PACKAGE.SERVICE/METHOD: REQUEST -> RESPONSE`.
fn calls(service: &ServiceDescriptor) -> Vec<String> {
    let word = |is_stream| if is_stream { "stream " } else { "" };
    let call = service.methods().map(|method| {
        format!(
            "call {}/{}: {}{} -> {}{}",
            service.full_name(),
            method.name(),
            word(method.is_client_streaming()),
            method.input().full_name(),
            word(method.is_server_streaming()),
            method.output().full_name()
        )
    });
    call.collect()
}
