//! Formats the values that an edit inserts into a spec's text, as YAML in *flow* style (`{a: 1}`) or *block* style (one
//! indented line per entry). Lines are separated by `\n`.

use hafleet_model::spec;
use serde_json::Value;

use super::Fields;

/// Formats `value` in flow style on one line, quoting strings only where necessary.
pub(super) fn flow(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let fields = fields.iter().map(|(key, value)| flow_entry(key, value));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(flow).collect();
            format!("[{}]", items.join(", "))
        }
        Value::String(text) => string(text),
        other => other.to_string(),
    }
}

pub(super) fn flow_entry(key: &str, value: &Value) -> String {
    format!("{}: {}", string(key), flow(value))
}

/// Formats an entry of a block mapping whose keys are at `column`. The first line is not indented.
pub(super) fn block_entry(key: &str, value: &Value, column: usize) -> String {
    match nested_lines(value, column) {
        Some(lines) => format!("{}:\n{lines}", string(key)),
        None => flow_entry(key, value),
    }
}

/// Formats `fields` as a block mapping whose keys are at `column`. The first line is not indented.
pub(super) fn block_mapping(fields: &Fields, column: usize) -> String {
    let entries = fields.iter();
    let entries = entries.map(|(key, value)| block_entry(key, value, column));
    let separator = format!("\n{}", " ".repeat(column));
    entries.collect::<Vec<_>>().join(&separator)
}

/// Formats `value` as indented lines below its key, which is at `column`. Only top-level sections and lists of mappings
/// are written this way. Returns `None` for other values, which belong on the same line as their key.
pub(super) fn nested_lines(value: &Value, column: usize) -> Option<String> {
    let indent = " ".repeat(column + 2);
    let is_section = column == 0;
    let format_item = |item: &Value| {
        let fields = item.as_object().filter(|fields| !fields.is_empty())?;
        Some(match is_section {
            true => format!("{indent}- {}", block_mapping(fields, column + 4)),
            false => format!("{indent}- {}", flow(item)),
        })
    };
    match value {
        Value::Object(fields) if is_section && !fields.is_empty() => {
            Some(format!("{indent}{}", block_mapping(fields, column + 2)))
        }
        Value::Array(items) if !items.is_empty() => {
            let items: Option<Vec<_>> = items.iter().map(format_item).collect();
            Some(items?.join("\n"))
        }
        _ => None,
    }
}

fn string(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._/-".contains(c);
    // Strings such as `true` or `80` need quotes to remain strings.
    let max_values = 1;
    let parses_as_string = || spec::parse_yaml(text, max_values).is_ok_and(|value| value == text);
    match text.chars().all(is_plain) && parses_as_string() {
        true => text.to_owned(),
        false => quoted(text),
    }
}

/// Formats `text` as a JSON string, and also escapes the characters that JSON allows but YAML forbids.
pub(super) fn quoted(text: &str) -> String {
    let mut quoted = String::new();
    for c in Value::from(text).to_string().chars() {
        match c {
            '\u{7f}'..='\u{9f}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
                quoted.push_str(&format!("\\u{:04x}", u32::from(c)));
            }
            _ => quoted.push(c),
        }
    }
    quoted
}
