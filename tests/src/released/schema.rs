//! What people rely on in a spec: each property, with what it takes, as a line of text, out of its JSON Schema.

use std::collections::BTreeSet;

use serde_json::Value;

/// Between the place of a property and that it has to be there.
const REQUIRED: &str = " is required";

/// The lines of `schema`:
///
/// - `frontends[].binds[].port: integer` says that a property takes any value of a type,
/// - `backends[].balance: "source"` that it takes this one,
/// - `frontends[].name is required` that it must not lack where the rest of its object is.
pub fn offered(schema: &Value) -> BTreeSet<String> {
    let mut walk = Walk {
        schema,
        lines: BTreeSet::new(),
        under_way: Vec::new(),
    };
    walk.see("", schema);
    walk.lines
}

/// The lines of `released` that no longer hold where `today` does, and new ones that refuse a spec which was good.
pub fn broken<'a>(released: &'a BTreeSet<String>, today: &'a BTreeSet<String>) -> Vec<&'a String> {
    let (needed, taken): (BTreeSet<_>, BTreeSet<_>) =
        released.iter().partition(|line| line.ends_with(REQUIRED));
    let is_taken = |line: &String| {
        // Any text is taken where this one alone was.
        let any = line
            .split_once(": \"")
            .map(|(place, _)| format!("{place}: string"));
        today.contains(line) || any.is_some_and(|any| today.contains(&any))
    };
    let gone = taken.into_iter().filter(|line| !is_taken(line));
    let was_there = |place: &str| {
        let parent = place.rsplit_once('.').map_or("", |(parent, _)| parent);
        released.contains(&format!("{parent}: object"))
    };
    let new = today.iter().filter(|line| {
        let place = line.strip_suffix(REQUIRED);
        place.is_some_and(was_there) && !needed.contains(line)
    });
    gone.chain(new).collect()
}

struct Walk<'a> {
    schema: &'a Value,
    lines: BTreeSet<String>,
    /// The definitions that are being looked at, so that one within itself ends somewhere.
    under_way: Vec<&'a str>,
}

impl<'a> Walk<'a> {
    fn see(&mut self, place: &str, part: &'a Value) {
        if let Some(name) = part["$ref"].as_str() {
            if !self.under_way.contains(&name) {
                self.under_way.push(name);
                let defined = self.schema.pointer(name.trim_start_matches('#'));
                self.see(place, defined.expect("$ref should resolve"));
                self.under_way.pop();
            }
            return;
        }
        for choice in ["anyOf", "oneOf", "allOf"] {
            for part in part[choice].as_array().into_iter().flatten() {
                self.see(place, part);
            }
        }
        let values = part["enum"].as_array().into_iter().flatten();
        let values: Vec<_> = values.chain(part.get("const")).collect();
        for value in &values {
            self.lines.insert(format!("{place}: {value}"));
        }
        let types = match &part["type"] {
            Value::String(one) => vec![one.as_str()],
            Value::Array(some) => some.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        };
        for one in types.into_iter().filter(|_| values.is_empty()) {
            self.lines.insert(format!("{place}: {one}"));
        }
        let required = part["required"].as_array().into_iter().flatten();
        for name in required.filter_map(Value::as_str) {
            self.lines.insert(format!("{place}.{name}{REQUIRED}"));
        }
        for (name, part) in part["properties"].as_object().into_iter().flatten() {
            self.see(&format!("{place}.{name}"), part);
        }
        for (key, mark) in [("items", "[]"), ("additionalProperties", ".*")] {
            if part[key].is_object() {
                self.see(&format!("{place}{mark}"), &part[key]);
            }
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
    fn a_schema_becomes_lines() {
        let lines = offered(&released());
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
    fn what_refuses_a_good_spec_is_a_break_and_what_takes_more_is_none() {
        let breaks = |change: fn(&mut Value)| {
            let mut today = released();
            change(&mut today);
            let (released, today) = (offered(&released()), offered(&today));
            let broken = broken(&released, &today).into_iter();
            broken.cloned().collect::<Vec<_>>()
        };
        let none: [&str; 0] = [];
        assert_eq!(breaks(|_| {}), none);
        let more = |today: &mut Value| {
            today["properties"]["name"] = json!({"type": "object", "required": ["text"]});
            today["properties"]["version"]["type"] = json!(["integer", "string"]);
            today["required"] = json!([]);
            today["$defs"]["Server"]["properties"]["mode"] = json!({"type": "string"});
        };
        assert_eq!(breaks(more), none);
        let renamed = |today: &mut Value| {
            let servers = today["properties"].as_object_mut().unwrap();
            let servers = servers.remove("servers").unwrap();
            today["properties"]["machines"] = servers;
        };
        assert!(breaks(renamed).contains(&".servers: array".to_owned()));
        let needed = |today: &mut Value| today["$defs"]["Server"]["required"] = json!(["port"]);
        assert_eq!(breaks(needed), [".servers[].port is required"]);
        let closed = |today: &mut Value| {
            today["$defs"]["Server"]["properties"]["mode"]["oneOf"] = json!([{"const": "tcp"}]);
        };
        assert_eq!(breaks(closed), [".servers[].mode: \"http\""]);
    }
}
