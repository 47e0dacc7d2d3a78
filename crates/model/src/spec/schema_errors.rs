//! Reports all schema errors in a spec, although serde stops at the first.
//!
//! After each error, this module *repairs* the untyped value by guessing a fix, and then deserializes it again. Errors
//! that a repair may have caused are suppressed.

use std::collections::BTreeSet;

use hafleet_kit::suggest::closest_match;
use serde_json::{Value, json};
use serde_path_to_error::Segment;

use super::diagnostic::Diagnostic;
use super::load::{DocumentSchema, count_values};
use super::positions::{Node, Position, Positions};

const MAX_ERRORS: usize = 20;

/// The number of path segments that identify a top-level item, such as `frontends[0]`.
const ITEM_PATH_LEN: usize = 2;

/// If a spec has at least this many YAML values, only its first error is reported. Finding each further error would
/// require deserializing the whole spec again.
const MAX_VALUES_FOR_RECOVERY: usize = 50_000;

pub(super) type PathError = serde_path_to_error::Error<serde_json::Error>;

/// Returns the errors in `text`, whose YAML tree is `root`, in source order. Deserialization stopped at `first`.
pub(super) fn collect_errors<T: DocumentSchema>(
    text: &str,
    root: &Node,
    first: PathError,
) -> Vec<Diagnostic> {
    let mut value = root.to_value();
    let origins = T::expand(&mut value).origins;
    // The empty slice omits the spec's source text. `positions` needs it only for errors inside multi-line strings.
    let positions = root.positions(&[]).with_origins(origins);
    let mut diagnostics = Vec::new();
    let is_small_enough_to_retry = count_values(&value) < MAX_VALUES_FOR_RECOVERY;
    let mut repairs = Repairs::default();
    let mut error = first;
    loop {
        let message = error.inner().to_string();
        let path: Vec<Segment> = error.path().iter().cloned().collect();
        if !repairs.caused_missing_field(&path, &message) {
            diagnostics.push(to_diagnostic::<T>(&path, &message, &positions, text));
        }
        if diagnostics.len() >= MAX_ERRORS || !is_small_enough_to_retry {
            break;
        }
        let is_repaired = repairs.repair::<T>(&mut value, &path, &message);
        if !is_repaired {
            break;
        }
        match serde_path_to_error::deserialize::<_, T>(&value) {
            Ok(document) => {
                let validation_errors = document.validate().into_iter();
                let validation_errors =
                    validation_errors.filter(|diagnostic| !repairs.may_affect(&diagnostic.path));
                diagnostics
                    .extend(validation_errors.map(|diagnostic| positions.locate(diagnostic)));
                break;
            }
            Err(next) => error = next,
        }
    }
    diagnostics.truncate(MAX_ERRORS);
    diagnostics.sort_by_key(|diagnostic| (diagnostic.line, diagnostic.column));
    diagnostics
}

/// The repairs that were made so that deserialization could continue.
#[derive(Default)]
struct Repairs {
    /// The paths of the fields that were removed because of an invalid value.
    removed_fields: BTreeSet<String>,
    /// The top-level items that contain a repair, such as `frontends[0]`.
    changed_items: BTreeSet<String>,
    /// Whether a repair may have broken references between items, such as a frontend's reference to a backend.
    affects_references: bool,
}

impl Repairs {
    /// Returns whether `message` reports a field that is missing only because a repair removed it.
    fn caused_missing_field(&self, path: &[Segment], message: &str) -> bool {
        let field = message.strip_prefix("missing field `");
        let field = field.and_then(|rest| rest.split('`').next());
        field.is_some_and(|field| {
            self.removed_fields
                .contains(&join_path(&format_path(path), field))
        })
    }

    /// Returns whether a repair may have caused a validation error at `path`.
    fn may_affect(&self, path: &str) -> bool {
        self.affects_references
            || path.is_empty()
            || self.changed_items.iter().any(|item| path.starts_with(item))
    }

    /// Changes `value` so that the error at `path` goes away. Returns `false` if that is not possible.
    fn repair<T: DocumentSchema>(
        &mut self,
        value: &mut Value,
        path: &[Segment],
        message: &str,
    ) -> bool {
        if message.starts_with("unknown field") {
            self.repair_unknown_field::<T>(value, path, message)
        } else if message.starts_with("missing field") {
            // The value of a missing field cannot be guessed.
            false
        } else {
            self.repair_invalid_value(value, path, message)
        }
    }

    /// Renames an unknown field to the name that the user probably meant. Removes the field if there is no such name.
    fn repair_unknown_field<T: DocumentSchema>(
        &mut self,
        value: &mut Value,
        path: &[Segment],
        message: &str,
    ) -> bool {
        let mut names = quoted_names(message);
        let Some(field) = names.next() else {
            return false;
        };
        // serde's path may end at the field or at its parent.
        let mut path = path.to_vec();
        if mapping_key(path.last()) != Some(field) {
            path.push(Segment::Map {
                key: field.to_owned(),
            });
        }
        let valid: Vec<_> = names.collect();
        let intended = T::intended_field(&format_path(&path), field, &valid);
        self.record_repair(&path);
        with_parent(value, &path, |fields| {
            let removed = fields.remove(field);
            if let (Some(field_value), Some(intended)) = (removed, intended) {
                fields.entry(intended).or_insert(field_value);
            }
        })
    }

    /// Replaces an invalid value with a placeholder of the expected type. If no placeholder works, removes the field.
    fn repair_invalid_value(&mut self, value: &mut Value, path: &[Segment], message: &str) -> bool {
        self.record_repair(path);
        let (Some(placeholder), Some(current)) = (placeholder_for(message), value_at(value, path))
        else {
            return self.remove_field(value, path);
        };
        // The placeholder for an enum is a bare variant name, which cannot replace a mapping such as `{dns: {...}}`.
        let is_variant_with_content = current.is_object() && message.starts_with("unknown variant");
        let was_placeholder_rejected = *current == placeholder;
        if is_variant_with_content || was_placeholder_rejected {
            return self.remove_field(value, path);
        }
        *current = placeholder;
        true
    }

    /// Removes the innermost field on `path`. If `path` ends at a list element, removes the whole list, because
    /// removing only the element would shift the indexes in later errors.
    fn remove_field(&mut self, value: &mut Value, path: &[Segment]) -> bool {
        let mut path = path.to_vec();
        while !path.is_empty() && mapping_key(path.last()).is_none() {
            path.pop();
        }
        let Some(field) = mapping_key(path.last()) else {
            return false;
        };
        self.removed_fields.insert(format_path(&path));
        with_parent(value, &path, |fields| {
            fields.remove(field);
        })
    }

    fn record_repair(&mut self, path: &[Segment]) {
        let item = path.get(..ITEM_PATH_LEN).unwrap_or(path);
        self.changed_items.insert(format_path(item));
        // Top-level items refer to each other by name. A repair can break such references if it changes a name, a whole
        // item or a whole top-level list.
        self.affects_references |=
            path.len() <= ITEM_PATH_LEN || mapping_key(path.last()) == Some("name");
    }
}

/// Returns an arbitrary value of the type that the serde error `message` expects, if that type is simple.
fn placeholder_for(message: &str) -> Option<Value> {
    let expected = message
        .rsplit_once("expected ")
        .map_or("", |(_, expected)| expected);
    match expected {
        "u8" | "u16" | "u32" | "u64" => Some(json!(1)),
        "a string" => Some(json!("x")),
        "a sequence" => Some(json!([])),
        "a boolean" => Some(json!(true)),
        _ if message.starts_with("unknown variant") => {
            let first_valid = quoted_names(message).nth(1);
            first_valid.map(|variant| json!(variant))
        }
        _ => None,
    }
}

/// Returns the names that a serde message quotes in backticks: first the offending name, then the valid names.
fn quoted_names(message: &str) -> impl Iterator<Item = &str> {
    message.split('`').skip(1).step_by(2)
}

fn mapping_key(segment: Option<&Segment>) -> Option<&str> {
    match segment {
        Some(Segment::Map { key }) => Some(key),
        _ => None,
    }
}

fn value_at<'v>(value: &'v mut Value, path: &[Segment]) -> Option<&'v mut Value> {
    path.iter().try_fold(value, |value, segment| match segment {
        Segment::Seq { index } => value.get_mut(*index),
        // An enum variant with data, such as `{dns: {...}}`, is a mapping whose only key is the variant's name.
        Segment::Map { key } | Segment::Enum { variant: key } => value.get_mut(key),
        Segment::Unknown => None,
    })
}

/// Calls `change` with the parent of the field at `path`. Returns `false` if that parent is not a mapping.
fn with_parent(
    value: &mut Value,
    path: &[Segment],
    change: impl FnOnce(&mut serde_json::Map<String, Value>),
) -> bool {
    let parent = path
        .split_last()
        .and_then(|(_, parent)| value_at(value, parent));
    match parent {
        Some(Value::Object(fields)) => {
            change(fields);
            true
        }
        _ => false,
    }
}

fn format_path(path: &[Segment]) -> String {
    let mut text = String::new();
    for segment in path {
        match segment {
            Segment::Seq { index } => text.push_str(&format!("[{index}]")),
            Segment::Map { key } | Segment::Enum { variant: key } => text = join_path(&text, key),
            Segment::Unknown => {}
        }
    }
    text
}

fn join_path(path: &str, field: &str) -> String {
    match path {
        "" => field.to_owned(),
        _ => format!("{path}.{field}"),
    }
}

fn to_diagnostic<T: DocumentSchema>(
    path: &[Segment],
    message: &str,
    positions: &Positions,
    text: &str,
) -> Diagnostic {
    let path = format_path(path);
    let mut names = quoted_names(message);
    if message.starts_with("unknown field")
        && let Some(name) = names.next()
    {
        // serde's path may end at the field or at its parent.
        let parent = path.strip_suffix(name).unwrap_or(&path);
        let parent = parent.trim_end_matches('.');
        let field = join_path(parent, name);
        let valid: Vec<_> = names.collect();
        let remedy = T::unknown_field_remedy(parent, name, &valid);
        let (line, column) = positions.key_position(&field).unzip();
        return Diagnostic {
            path: parent.to_owned(),
            line,
            column,
            message: format!("unknown field {name:?}. {remedy}"),
            part: None,
        };
    }
    let message = if message.starts_with("unknown variant") {
        let name = names.next().unwrap_or_default();
        let valid: Vec<_> = names.collect();
        let suggestion = closest_match(name, valid.iter().copied());
        let remedy = suggestion.map_or_else(
            || format!("Use one of {}", valid.join(", ")),
            |suggestion| format!("Did you mean {suggestion:?}?"),
        );
        format!("{name:?} is not a valid value. {remedy}")
    } else if let Some(field) = message.strip_prefix("missing field `") {
        format!(
            "required field {:?} is missing",
            field.trim_end_matches('`')
        )
    } else {
        let written = positions
            .nearest(&path)
            .and_then(|position| plain_scalar_at(text, position));
        describe_type_error(&path, message, written)
    };
    positions.locate(Diagnostic::new(path, message))
}

/// Returns the unquoted number or word at a position of `text`, unless it is a key.
fn plain_scalar_at(text: &str, (line, column): Position) -> Option<&str> {
    let index = |number: u64| usize::try_from(number).ok()?.checked_sub(1);
    let line = text.lines().nth(index(line)?)?;
    let (start, _) = line.char_indices().nth(index(column)?)?;
    let rest = line.get(start..)?;
    let after = rest.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "+-._".contains(c));
    let scalar = rest.strip_suffix(after)?;
    (!scalar.is_empty() && !after.starts_with(':')).then_some(scalar)
}

/// Rewords a serde type error, such as `invalid type: string "http", expected u16`, in YAML terms. Adds an example.
/// `written` is the value as the source spells it.
fn describe_type_error(path: &str, message: &str, written: Option<&str>) -> String {
    let parts = message
        .strip_prefix("invalid type: ")
        .or_else(|| message.strip_prefix("invalid value: "))
        .and_then(|rest| rest.rsplit_once(", expected "));
    let Some((found, expected)) = parts else {
        return message.to_owned();
    };
    // serde quotes a scalar after its type, as in ``integer `7` `` or `string "http"`.
    let after_quote = found.split_once(['`', '"']).map(|(_, rest)| rest);
    let value = after_quote.map(|rest| rest.trim_end_matches(['`', '"']));
    // Parsing turns `1.10` into 1.1, which would be a different string.
    let written = written.filter(|_| expected == "a string");
    let value = value.map(|parsed| written.unwrap_or(parsed));
    let actual = match (found, value) {
        ("map", _) => "a mapping".to_owned(),
        ("sequence", _) => "a list".to_owned(),
        ("null" | "unit value", _) => "an empty value".to_owned(),
        (_, Some(value)) if found.starts_with("string") => format!("{value:?}"),
        (_, Some(value)) => value.to_owned(),
        _ => found.to_owned(),
    };

    let message = format!("expected {}, found {actual}", describe_type(expected));
    match example_of_type(expected, path, value) {
        Some(example) => format!("{message}. For example: {example}"),
        None => message,
    }
}

fn describe_type(serde_type: &str) -> String {
    let integer_up_to = |max: u64| format!("an integer from 0 to {max}");
    match serde_type {
        "u8" => integer_up_to(u8::MAX.into()),
        "u16" => integer_up_to(u16::MAX.into()),
        "u32" => integer_up_to(u32::MAX.into()),
        "u64" => integer_up_to(u64::MAX),
        "a boolean" => "true or false".to_owned(),
        "a string" => "a quoted string".to_owned(),
        "a sequence" => "a list".to_owned(),
        other if is_mapping_type(other) => "a mapping".to_owned(),
        other => other.to_owned(),
    }
}

fn example_of_type(serde_type: &str, path: &str, found_scalar: Option<&str>) -> Option<String> {
    let field = path.rsplit('.').next().unwrap_or(path);
    let name = field.split('[').next().unwrap_or_default();
    let is_list_item = field.ends_with(']');
    let needs_no_quotes = |item: &str| {
        item.chars()
            .all(|letter| letter.is_alphanumeric() || "._/-".contains(letter))
    };
    match serde_type {
        "a string" if !is_list_item => Some(format!("{name}: {}", quote(found_scalar?))),
        "a sequence" => match found_scalar {
            None | Some("") => example_for(path),
            Some(item) if needs_no_quotes(item) => Some(format!("{name}: [{item}]")),
            Some(item) => Some(format!("{name}: [{}]", quote(item))),
        },
        other if is_mapping_type(other) => example_for(path),
        _ => None,
    }
}

fn is_mapping_type(serde_type: &str) -> bool {
    matches!(serde_type, "a map" | "a mapping") || serde_type.starts_with("struct ")
}

/// Quotes `text` as a JSON string, which is also a valid YAML string.
fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Examples of list and mapping fields, as `(parent section, example)`. The section is empty for a top-level field.
const FIELD_EXAMPLES: [(&str, &str); 26] = [
    ("", "global: {maxconn: 20000}"),
    ("", "defaults: {timeouts: {client: 30s}}"),
    ("", "addresses: [{ip: 192.0.2.10}]"),
    ("", "certificates: [{names: [www.example.com]}]"),
    ("", "files: {countries.map: '192.0.2.0/24 de'}"),
    (
        "",
        "frontends: [{name: web, binds: [{port: 80}], default_backend: app}]",
    ),
    (
        "",
        "backends: [{name: app, servers: [{name: app1, address: 10.0.0.1, port: 8080}]}]",
    ),
    ("frontends", "binds: [{port: 80}]"),
    ("frontends", "routes: [{path_prefix: /api, backend: api}]"),
    ("frontends", "timeouts: {client: 30s}"),
    ("frontends", "log: {target: /dev/log}"),
    ("frontends", "forwarded: {trusted: [10.0.0.0/8]}"),
    ("frontends", "request_headers: {set: {X-Env: production}}"),
    ("frontends", "response_headers: {remove: [Server]}"),
    ("frontends", "hsts: {days: 365}"),
    ("frontends", "cors: {origins: ['https://www.example.com']}"),
    ("frontends", "compression: {types: [text/html]}"),
    ("binds", "tls: {certificates: [www.example.com.pem]}"),
    (
        "backends",
        "servers: [{name: app1, address: 10.0.0.1, port: 8080}]",
    ),
    ("backends", "health_check: {type: http, path: /healthz}"),
    ("backends", "cookie: {name: SERVER}"),
    ("backends", "timeouts: {server: 30s}"),
    ("backends", "discovered: {maxconn: 100}"),
    ("servers", "tls: {server_name: app.example.com}"),
    ("discovered", "tls: {server_name: app.example.com}"),
    ("routes", "headers: {X-Beta: '1'}"),
];

fn example_for(path: &str) -> Option<String> {
    let mut keys = path
        .rsplit('.')
        .map(|part| part.split('[').next().unwrap_or_default());
    let field = keys.next()?;
    let parent = keys.next().unwrap_or_default();
    let entry = FIELD_EXAMPLES
        .iter()
        .find(|(section, example)| *section == parent && example.split(':').next() == Some(field));
    entry.map(|(_, example)| (*example).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::load;

    /// Returns the errors of a minimal spec whose frontend and backend are extended by the given YAML fields.
    fn error_messages(frontend: &str, backend: &str) -> Vec<String> {
        let text = format!(
            "version: 1\nfrontends:\n- {{name: web, default_backend: app, binds: [{{port: 80}}]{frontend}}}\nbackends:\n- {{name: app{backend}}}\n"
        );
        let diagnostics = load(&text).unwrap_err().0;
        diagnostics.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn type_error_includes_example() {
        for (frontend, expected) in [
            (
                ", cors: true",
                "expected a mapping, found true. For example: cors: {",
            ),
            (
                ", access: [{allow: 10.0.0.0/8}]",
                "expected a list, found \"10.0.0.0/8\". For example: allow: [10.0.0.0/8]",
            ),
            (
                ", raw: 'http-request deny if { path / }'",
                "For example: raw: [\"http-request deny if { path / }\"]",
            ),
            (
                ", routes: [{headers: {X-A: 2}, backend: app}]",
                "expected a quoted string, found 2. For example: X-A: \"2\"",
            ),
            (
                ", routes: [{headers: {X-A: 1.10}, backend: app}]",
                "expected a quoted string, found 1.10. For example: X-A: \"1.10\"",
            ),
            (
                ", maxconn: many",
                "expected an integer from 0 to 4294967295, found \"many\"",
            ),
            (
                ", mode: htp",
                "\"htp\" is not a valid value. Did you mean \"http\"?",
            ),
        ] {
            let messages = error_messages(frontend, "");
            assert_eq!(messages.len(), 1, "{messages:?}");
            assert!(messages[0].contains(expected), "{messages:?}");
        }
    }

    #[test]
    fn all_errors_are_reported() {
        let messages = error_messages(
            ", maxcon: 5, cors: true",
            ", mode: 7, servers: [{name: a, address: 10.0.0.1, port: http}, {name: b, address: 10.0.0.1, port: 80, wieght: 1}]",
        );
        assert_eq!(messages.len(), 5, "{messages:#?}");
        for (message, expected) in messages.iter().zip([
            "unknown field \"maxcon\". Did you mean \"maxconn\"?",
            "cors: expected a mapping",
            "mode: ",
            "port: expected an integer",
            "unknown field \"wieght\". Did you mean \"weight\"?",
        ]) {
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn schema_error_does_not_hide_validation_error_in_another_frontend() {
        let text = "version: 1\nfrontends:\n- {name: web, binds: [{port: 80, tls: true}], default_backend: app}\n\
                    - {name: other, binds: [{port: 81}], default_backend: ap}\nbackends:\n- {name: app}\n";
        let diagnostics = load(text).unwrap_err().0;
        assert_eq!(diagnostics.len(), 2, "{diagnostics:?}");
        assert_eq!(
            (diagnostics[0].line, diagnostics[1].line),
            (Some(3), Some(4))
        );
        assert!(
            diagnostics[0].message.contains("tls: {certificates: ["),
            "{diagnostics:?}"
        );
        assert!(diagnostics[1].message.contains("\"ap\""), "{diagnostics:?}");
    }

    #[test]
    fn follow_on_errors_are_suppressed() {
        // The invalid address is replaced with a placeholder, which must not cause a second error.
        let messages = error_messages("", ", servers: [{name: a, address: [1], port: 80}]");
        assert_eq!(messages.len(), 1, "{messages:?}");
        // The invalid `backends` is replaced with an empty list. The reference to `app` must not be reported as broken.
        let text = "version: 1\nbackends: 5\nfrontends: [{name: web, binds: [{port: 80}], default_backend: app}]\n";
        assert_eq!(load(text).unwrap_err().0.len(), 1);
    }

    #[test]
    fn error_in_a_discovery_source_is_reported_once_with_its_path() {
        for (source, expected) in [
            (
                "{dns: {name: a.example, port: http}}",
                "sources[0].dns.port: expected an integer",
            ),
            (
                "{dns: {name: a.example, prot: 80}}",
                "sources[0].dns: unknown field \"prot\"",
            ),
            (
                "{ec2: {address: x}}",
                "sources[0].ec2.address: \"x\" is not a valid value",
            ),
            ("{dns: 5}", "sources[0].dns: expected a mapping"),
            (
                "{dsn: {name: a.example}}",
                "sources[0]: \"dsn\" is not a valid value",
            ),
        ] {
            let messages = error_messages("", &format!(", sources: [{source}]"));
            assert_eq!(messages.len(), 1, "{messages:?}");
            assert!(
                messages[0].starts_with("5:") && messages[0].contains(expected),
                "{messages:?}"
            );
        }
    }

    #[test]
    fn unknown_field_is_located_at_its_key() {
        let text = "version: 1\nfrontends:\n  - name: web\n    default-backend: app\n    binds: [{port: 80}]\nbackends: [{name: app}]\n";
        let diagnostics = load(text).unwrap_err();
        let report = diagnostics.to_string();
        let expected = "4:5: frontends[0]: unknown field \"default-backend\". Did you mean \"default_backend\"?";
        assert!(report.starts_with(expected), "{report}");
    }

    #[test]
    fn field_examples_are_valid() {
        // Embed each example in the smallest spec that has the example's parent section.
        for (section, example) in FIELD_EXAMPLES {
            let spec = match section {
                "" if example.starts_with("frontends") => {
                    format!("{example}, backends: [{{name: app}}]")
                }
                "" => example.to_owned(),
                _ => {
                    let mut frontend =
                        vec!["name: web".to_owned(), "default_backend: app".to_owned()];
                    let mut backend = vec!["name: app".to_owned()];
                    let server = "name: a, address: 10.0.0.1, port: 80";
                    let mut bind = "binds: [{port: 80}]".to_owned();
                    match section {
                        "frontends" if example.starts_with("binds") => {}
                        "frontends" => {
                            frontend.push(example.replace("backend: api", "backend: app"));
                        }
                        "binds" => bind = format!("binds: [{{port: 443, {example}}}]"),
                        "routes" => frontend.push(format!("routes: [{{backend: app, {example}}}]")),
                        "backends" => backend.push(example.to_owned()),
                        "servers" => backend.push(format!("servers: [{{{server}, {example}}}]")),
                        "discovered" => backend.push(format!("discovered: {{{example}}}")),
                        other => panic!("no test spec for the section {other}"),
                    }
                    frontend.push(bind);
                    format!(
                        "frontends: [{{{}}}], backends: [{{{}}}]",
                        frontend.join(", "),
                        backend.join(", ")
                    )
                }
            };
            let loaded = load(&format!("{{version: 1, {spec}}}"));
            assert!(loaded.is_ok(), "{example}: {}", loaded.unwrap_err());
        }
    }
}
