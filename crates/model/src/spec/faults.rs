//! What keeps a text from having the form of a spec: all of it, not the first fault alone.
//!
//! A fault is put right in the value that was read, as well as that can be guessed, and the reading goes on with that.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use serde_path_to_error::Segment;

use super::finding::Finding;
use super::load::count;
use super::located::{Node, Positions};
use super::validate::nearest;
use super::{Spec, unknown, validate};

/// The most faults that are told at once.
const MOST: usize = 20;

/// In a larger spec only the first fault is told, since each takes another reading.
const MANY_VALUES: usize = 50_000;

/// Why the reading ended.
pub(super) type Fault = serde_path_to_error::Error<serde_json::Error>;

/// The faults of `root`, of which the first is known.
pub(super) fn all(root: &Node, first: Fault) -> Vec<Finding> {
    let positions = root.positions();
    let mut found = Vec::new();
    let mut value = root.to_value();
    let is_small = count(&value) < MANY_VALUES;
    let mut repaired = Repaired::default();
    let mut fault = first;
    loop {
        let message = fault.inner().to_string();
        let path: Vec<Segment> = fault.path().iter().cloned().collect();
        if !repaired.explains(&path, &message) {
            found.push(finding(&path, &message, &positions));
        }
        let goes_on = found.len() < MOST && is_small;
        if !goes_on || !repaired.repair(&mut value, &path, &message) {
            break;
        }
        match serde_path_to_error::deserialize::<_, Spec>(&value) {
            Ok(spec) => {
                let later = validate::validate(&spec).into_iter();
                let later = later.filter(|finding| !repaired.touches(&finding.path));
                found.extend(later.map(|finding| positions.locate(finding)));
                break;
            }
            Err(next) => fault = next,
        }
    }
    found.truncate(MOST);
    found.sort_by_key(|finding| (finding.line, finding.column));
    found
}

/// What was put right to read on.
#[derive(Default)]
struct Repaired {
    /// Fields that were taken out.
    gone: BTreeSet<String>,
    /// The frontends, backends and so on in which something was changed: `frontends[0]`.
    parts: BTreeSet<String>,
    /// Whether other parts may refer to what was changed.
    is_named: bool,
}

impl Repaired {
    /// Whether a field is missing that was taken out.
    fn explains(&self, path: &[Segment], message: &str) -> bool {
        let field = message.strip_prefix("missing field `");
        let field = field.and_then(|rest| rest.split('`').next());
        field.is_some_and(|field| self.gone.contains(&joined(&text(path), field)))
    }

    /// Whether a finding at `path` may be due to what was changed.
    fn touches(&self, path: &str) -> bool {
        self.is_named || path.is_empty() || self.parts.iter().any(|part| path.starts_with(part))
    }

    /// Puts right what is at `path`; whether there is a way.
    fn repair(&mut self, value: &mut Value, path: &[Segment], message: &str) -> bool {
        let mut names = message.split('`').skip(1).step_by(2);
        let mut path = path.to_vec();
        if message.starts_with("unknown field") {
            let Some(field) = names.next() else {
                return false;
            };
            if key(path.last()) != Some(field) {
                path.push(Segment::Map {
                    key: field.to_owned(),
                });
            }
            let meant = unknown::meant(&text(&path), field, names);
            self.note(&path);
            return with_parent(value, &path, |fields| {
                let value = fields.remove(field);
                if let (Some(value), Some(meant)) = (value, meant) {
                    fields.entry(meant).or_insert(value);
                }
            });
        }
        if message.starts_with("missing field") {
            return false;
        }
        self.note(&path);
        let expected = message
            .rsplit_once("expected ")
            .map_or("", |(_, expected)| expected);
        let example = match expected {
            "u8" | "u16" | "u32" | "u64" => Some(json!(1)),
            "a string" => Some(json!("x")),
            "a sequence" => Some(json!([])),
            "a boolean" => Some(json!(true)),
            _ if message.starts_with("unknown variant") => names.nth(1).map(|known| json!(known)),
            _ => None,
        };
        match (example, at(value, &path)) {
            (Some(example), Some(there)) if *there != example => {
                *there = example;
                true
            }
            // What a list has is left at its place: the list goes.
            _ => {
                while matches!(path.last(), Some(segment) if key(Some(segment)).is_none()) {
                    path.pop();
                }
                let Some(field) = key(path.last()).map(str::to_owned) else {
                    return false;
                };
                self.gone.insert(text(&path));
                with_parent(value, &path, |fields| {
                    fields.remove(&field);
                })
            }
        }
    }

    fn note(&mut self, path: &[Segment]) {
        let part = path.get(..2).unwrap_or(path);
        self.parts.insert(text(part));
        self.is_named |= path.len() < 3 || key(path.last()) == Some("name");
    }
}

fn key(segment: Option<&Segment>) -> Option<&str> {
    match segment {
        Some(Segment::Map { key }) => Some(key),
        _ => None,
    }
}

fn at<'v>(value: &'v mut Value, path: &[Segment]) -> Option<&'v mut Value> {
    path.iter().try_fold(value, |value, segment| match segment {
        Segment::Seq { index } => value.get_mut(*index),
        Segment::Map { key } => value.get_mut(key),
        // The same value by another name.
        Segment::Enum { .. } => Some(value),
        Segment::Unknown => None,
    })
}

/// Changes the fields beside the last one of `path`; whether there are any.
fn with_parent(
    value: &mut Value,
    path: &[Segment],
    change: impl FnOnce(&mut serde_json::Map<String, Value>),
) -> bool {
    let parent = path.split_last().and_then(|(_, parent)| at(value, parent));
    match parent {
        Some(Value::Object(fields)) => {
            change(fields);
            true
        }
        _ => false,
    }
}

fn text(path: &[Segment]) -> String {
    let mut text = String::new();
    for segment in path {
        match segment {
            Segment::Seq { index } => text.push_str(&format!("[{index}]")),
            Segment::Map { key } => text = joined(&text, key),
            Segment::Enum { .. } | Segment::Unknown => {}
        }
    }
    text
}

fn joined(path: &str, field: &str) -> String {
    match path {
        "" => field.to_owned(),
        _ => format!("{path}.{field}"),
    }
}

/// A fault in a spec's words.
fn finding(path: &[Segment], message: &str, positions: &Positions) -> Finding {
    let path = text(path);
    let mut names = message.split('`').skip(1).step_by(2);
    if message.starts_with("unknown field")
        && let Some(found) = names.next()
    {
        let inside = path.strip_suffix(found).unwrap_or(&path);
        let inside = inside.trim_end_matches('.');
        let field = joined(inside, found);
        let known: Vec<_> = names.collect();
        let remedy = unknown::remedy(inside, found, &known);
        let (line, column) = positions.of_key(&field).unzip();
        return Finding {
            path: inside.to_owned(),
            line,
            column,
            message: format!("unknown field {found:?}. {remedy}"),
        };
    }
    let message = match message {
        _ if message.starts_with("unknown variant") => {
            let found = names.next().unwrap_or_default();
            let known: Vec<_> = names.collect();
            let near = nearest(found, known.iter().copied());
            let remedy = near.map_or_else(
                || format!("Use one of {}", known.join(", ")),
                |near| format!("Did you mean {near:?}?"),
            );
            format!("{found:?} is not a valid value. {remedy}")
        }
        _ => match message.strip_prefix("missing field `") {
            Some(field) => format!("required field {:?} is missing", field.trim_end_matches('`')),
            None => of_type(&path, message),
        },
    };
    positions.locate(Finding::new(path, message))
}

/// Says what is wanted in the place of a value of another kind: `invalid type: string "http", expected u16`.
fn of_type(path: &str, message: &str) -> String {
    let parted = message
        .strip_prefix("invalid type: ")
        .or_else(|| message.strip_prefix("invalid value: "))
        .and_then(|rest| rest.rsplit_once(", expected "));
    let Some((found, expected)) = parted else {
        return message.to_owned();
    };
    let quoted = found.split_once(['`', '"']).map(|(_, rest)| rest);
    let value = quoted.map(|rest| rest.trim_end_matches(['`', '"']));
    let shown = match (found, value) {
        ("map", _) => "a mapping".to_owned(),
        ("sequence", _) => "a list".to_owned(),
        ("null" | "unit value", _) => "an empty value".to_owned(),
        (_, Some(value)) if found.starts_with("string") => format!("{value:?}"),
        (_, Some(value)) => value.to_owned(),
        _ => found.to_owned(),
    };
    let field = path.rsplit('.').next().unwrap_or(path);
    let name = field.split('[').next().unwrap_or_default();
    let is_item = field.ends_with(']');
    let number = |most: u64| format!("an integer from 0 to {most}");
    let (wanted, example) = match expected {
        "u8" => (number(u8::MAX.into()), None),
        "u16" => (number(u16::MAX.into()), None),
        "u32" => (number(u32::MAX.into()), None),
        "u64" => (number(u64::MAX), None),
        "a boolean" => ("true or false".to_owned(), None),
        "a string" => {
            let example = value
                .filter(|_| !is_item)
                .map(|value| format!("{name}: {}", in_quotes(value)));
            ("a quoted string".to_owned(), example)
        }
        "a sequence" => {
            let item = value.filter(|value| !value.is_empty());
            let is_plain = |item: &str| {
                item.chars()
                    .all(|letter| letter.is_alphanumeric() || "._/-".contains(letter))
            };
            let example = item.map(|item| match is_plain(item) {
                true => format!("{name}: [{item}]"),
                false => format!("{name}: [{}]", in_quotes(item)),
            });
            ("a list".to_owned(), example.or_else(|| mapping(path)))
        }
        "a map" | "a mapping" => ("a mapping".to_owned(), mapping(path)),
        other if other.starts_with("struct ") => ("a mapping".to_owned(), mapping(path)),
        other => (other.to_owned(), None),
    };
    let message = format!("expected {wanted}, found {shown}");
    match example {
        Some(example) => format!("{message}. For example: {example}"),
        None => message,
    }
}

/// `text` as YAML reads it back, whatever is in it.
fn in_quotes(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// What fields that are mappings look like, by what they stand in.
const MAPPINGS: [(&str, &str); 26] = [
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

fn mapping(path: &str) -> Option<String> {
    let mut keys = path
        .rsplit('.')
        .map(|part| part.split('[').next().unwrap_or_default());
    let field = keys.next()?;
    let place = keys.next().unwrap_or_default();
    let found = MAPPINGS
        .iter()
        .find(|(within, example)| *within == place && example.split(':').next() == Some(field));
    found.map(|(_, example)| (*example).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::load;

    fn told(frontend: &str, backend: &str) -> Vec<String> {
        let text = format!(
            "version: 1\nfrontends:\n- {{name: web, default_backend: app, binds: [{{port: 80}}]{frontend}}}\nbackends:\n- {{name: app{backend}}}\n"
        );
        let findings = load(&text).unwrap_err().0;
        findings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_wrong_type_says_what_is_wanted_with_an_example() {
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
                ", maxconn: many",
                "expected an integer from 0 to 4294967295, found \"many\"",
            ),
            (
                ", mode: htp",
                "\"htp\" is not a valid value. Did you mean \"http\"?",
            ),
        ] {
            let told = told(frontend, "");
            assert_eq!(told.len(), 1, "{told:?}");
            assert!(told[0].contains(expected), "{told:?}");
        }
    }

    #[test]
    fn a_fault_hides_none_behind_it() {
        let told = told(
            ", maxcon: 5, cors: true",
            ", mode: 7, servers: [{name: a, address: 10.0.0.1, port: http}, {name: b, address: 10.0.0.1, port: 80, wieght: 1}]",
        );
        assert_eq!(told.len(), 5, "{told:#?}");
        for (told, expected) in told.iter().zip([
            "unknown field \"maxcon\". Did you mean \"maxconn\"?",
            "cors: expected a mapping",
            "mode: ",
            "port: expected an integer",
            "unknown field \"wieght\". Did you mean \"weight\"?",
        ]) {
            assert!(told.contains(expected), "{told}");
        }
        let text = "version: 1\nfrontends:\n- {name: web, binds: [{port: 80, tls: true}], default_backend: app}\n\
                    - {name: other, binds: [{port: 81}], default_backend: ap}\nbackends:\n- {name: app}\n";
        let found = load(text).unwrap_err().0;
        assert_eq!(found.len(), 2, "{found:?}");
        assert_eq!((found[0].line, found[1].line), (Some(3), Some(4)));
        assert!(
            found[0].message.contains("tls: {certificates: ["),
            "{found:?}"
        );
        assert!(found[1].message.contains("\"ap\""), "{found:?}");
    }

    #[test]
    fn what_follows_from_a_fault_is_not_told() {
        let told = told("", ", servers: [{name: a, address: [1], port: 80}]");
        assert_eq!(told.len(), 1, "{told:?}");
        // Its servers may have been meant for this backend.
        let text = "version: 1\nbackends: 5\nfrontends: [{name: web, binds: [{port: 80}], default_backend: app}]\n";
        assert_eq!(load(text).unwrap_err().0.len(), 1);
    }

    #[test]
    fn an_unknown_field_is_told_at_its_key() {
        let text = "version: 1\nfrontends:\n  - name: web\n    default-backend: app\n    binds: [{port: 80}]\nbackends: [{name: app}]\n";
        let found = load(text).unwrap_err();
        let first = found.to_string();
        let expected = "4:5: frontends[0]: unknown field \"default-backend\". Did you mean \"default_backend\"?";
        assert!(first.starts_with(expected), "{first}");
    }

    #[test]
    fn the_examples_are_right() {
        for (place, example) in MAPPINGS {
            let spec = match place {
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
                    match place {
                        "frontends" if example.starts_with("binds") => {}
                        "frontends" => {
                            frontend.push(example.replace("backend: api", "backend: app"));
                        }
                        "binds" => bind = format!("binds: [{{port: 443, {example}}}]"),
                        "routes" => frontend.push(format!("routes: [{{backend: app, {example}}}]")),
                        "backends" => backend.push(example.to_owned()),
                        "servers" => backend.push(format!("servers: [{{{server}, {example}}}]")),
                        "discovered" => backend.push(format!("discovered: {{{example}}}")),
                        other => panic!("{other}"),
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
