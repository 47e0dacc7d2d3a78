//! Lists each property of the spec's JSON Schema and its accepted values as lines of text, for comparison across
//! releases.

use std::collections::BTreeSet;

use serde_json::Value;

const REQUIRED_SUFFIX: &str = " is required";

/// Flattens `schema` into lines of three forms:
///
/// - `.frontends[].binds[].port: integer`: the property accepts any value of this type.
/// - `.backends[].balance: "source"`: the property accepts this value.
/// - `.frontends[].name is required`: the property must be present if its parent object is.
pub fn schema_lines(schema: &Value) -> BTreeSet<String> {
    let mut walker = SchemaWalker {
        schema,
        lines: BTreeSet::new(),
        ref_stack: Vec::new(),
    };
    walker.visit("", schema);
    walker.lines
}

/// Compares the [`schema_lines`] of two releases. Returns the lines that can make a previously valid spec invalid:
///
/// - A type or value that `released` accepts and `current` does not.
/// - A newly required property of an object that already exists in `released`.
pub fn breaking_changes<'a>(
    released: &'a BTreeSet<String>,
    current: &'a BTreeSet<String>,
) -> Vec<&'a String> {
    let (required, accepted): (BTreeSet<_>, BTreeSet<_>) = released
        .iter()
        .partition(|line| line.ends_with(REQUIRED_SUFFIX));

    let is_accepted = |line: &String| {
        // A line for a specific string, such as `.mode: "tcp"`, is also covered by the line `.mode: string`.
        let any_string = line
            .split_once(": \"")
            .map(|(path, _)| format!("{path}: string"));
        current.contains(line) || any_string.is_some_and(|any_string| current.contains(&any_string))
    };
    let removed = accepted.into_iter().filter(|line| !is_accepted(line));

    let parent_existed = |path: &str| {
        let parent = path.rsplit_once('.').map_or("", |(parent, _)| parent);
        released.contains(&format!("{parent}: object"))
    };
    let newly_required = current.iter().filter(|line| {
        let path = line.strip_suffix(REQUIRED_SUFFIX);
        path.is_some_and(parent_existed) && !required.contains(line)
    });
    removed.chain(newly_required).collect()
}

/// Returns the variant's name and value schema if `node` describes an externally tagged enum variant, like `{dns: …}`.
fn enum_variant(node: &Value) -> Option<(&String, &Value)> {
    let properties = node["properties"].as_object()?;
    if properties.len() != 1 || node["additionalProperties"] != false {
        return None;
    }
    properties.iter().next()
}

struct SchemaWalker<'a> {
    schema: &'a Value,
    lines: BTreeSet<String>,
    /// The `$ref` targets that are being visited. A further `$ref` to one of them is recursive, and is not followed.
    ref_stack: Vec<&'a str>,
}

impl<'a> SchemaWalker<'a> {
    /// Adds the lines for `node`, the subschema of the property at `path`, and for everything nested in it.
    fn visit(&mut self, path: &str, node: &'a Value) {
        if let Some(name) = node["$ref"].as_str() {
            if !self.ref_stack.contains(&name) {
                self.ref_stack.push(name);
                let definition = self.schema.pointer(name.trim_start_matches('#'));
                self.visit(path, definition.expect("$ref should resolve"));
                self.ref_stack.pop();
            }
            return;
        }

        for combinator in ["anyOf", "oneOf", "allOf"] {
            for subschema in node[combinator].as_array().into_iter().flatten() {
                if combinator == "oneOf"
                    && let Some((name, value)) = enum_variant(subschema)
                {
                    // The schema marks each variant's key as required. Omit that line, because `breaking_changes`
                    // would otherwise report a new variant as a newly required property.
                    self.lines.insert(format!("{path}: object"));
                    self.visit(&format!("{path}.{name}"), value);
                } else {
                    self.visit(path, subschema);
                }
            }
        }

        self.add_values_or_types(path, node);

        let required = node["required"].as_array().into_iter().flatten();
        for name in required.filter_map(Value::as_str) {
            self.lines.insert(format!("{path}.{name}{REQUIRED_SUFFIX}"));
        }

        for (name, node) in node["properties"].as_object().into_iter().flatten() {
            self.visit(&format!("{path}.{name}"), node);
        }
        for (key, suffix) in [("items", "[]"), ("additionalProperties", ".*")] {
            if node[key].is_object() {
                self.visit(&format!("{path}{suffix}"), &node[key]);
            }
        }
    }

    fn add_values_or_types(&mut self, path: &str, node: &Value) {
        let values = node["enum"].as_array().into_iter().flatten();
        let values: Vec<_> = values.chain(node.get("const")).collect();
        if !values.is_empty() {
            for value in &values {
                self.lines.insert(format!("{path}: {value}"));
            }
            return;
        }
        let types = match &node["type"] {
            Value::String(type_name) => vec![type_name.as_str()],
            Value::Array(type_names) => type_names.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        };
        for type_name in types {
            self.lines.insert(format!("{path}: {type_name}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn released() -> Value {
        json!({
            "type": "object",
            "required": ["version"],
            "properties": {
                "version": {"type": "integer"},
                "servers": {"type": "array", "items": {"$ref": "#/$defs/Server"}},
            },
            "$defs": {"Server": {
                "type": "object",
                "properties": {
                    "mode": {"oneOf": [{"type": "string", "const": "tcp"}, {"const": "http"}]},
                    "port": {"type": ["integer", "null"]},
                    "next": {"$ref": "#/$defs/Server"},
                },
            }},
        })
    }

    #[test]
    fn schema_is_flattened_into_lines() {
        let lines = schema_lines(&released());
        for line in [
            ".version: integer",
            ".version is required",
            ".servers[].mode: \"tcp\"",
            ".servers[].port: null",
        ] {
            assert!(lines.contains(line), "{line} is not in {lines:#?}");
        }
        assert!(!lines.contains(".servers[].mode: string"));
    }

    #[test]
    fn only_narrowing_changes_are_breaking() {
        let breaking_changes_after = |change: fn(&mut Value)| {
            let mut current = released();
            change(&mut current);
            let (released, current) = (schema_lines(&released()), schema_lines(&current));
            let broken = breaking_changes(&released, &current).into_iter();
            broken.cloned().collect::<Vec<_>>()
        };
        let no_changes: [&str; 0] = [];
        assert_eq!(breaking_changes_after(|_| {}), no_changes);

        // These changes are compatible: adding an optional object, accepting another type, making a property optional,
        // and replacing an enum with a string.
        let widened = |current: &mut Value| {
            current["properties"]["name"] = json!({"type": "object", "required": ["text"]});
            current["properties"]["version"]["type"] = json!(["integer", "string"]);
            current["required"] = json!([]);
            current["$defs"]["Server"]["properties"]["mode"] = json!({"type": "string"});
        };
        assert_eq!(breaking_changes_after(widened), no_changes);

        // Each of the remaining changes rejects a spec that the released schema accepts.
        let renamed = |current: &mut Value| {
            let properties = current["properties"].as_object_mut().unwrap();
            let servers = properties.remove("servers").unwrap();
            current["properties"]["machines"] = servers;
        };
        assert!(breaking_changes_after(renamed).contains(&".servers: array".to_owned()));

        let newly_required =
            |current: &mut Value| current["$defs"]["Server"]["required"] = json!(["port"]);
        assert_eq!(
            breaking_changes_after(newly_required),
            [".servers[].port is required"]
        );

        let narrowed = |current: &mut Value| {
            current["$defs"]["Server"]["properties"]["mode"]["oneOf"] = json!([{"const": "tcp"}]);
        };
        assert_eq!(
            breaking_changes_after(narrowed),
            [".servers[].mode: \"http\""]
        );
    }
}
