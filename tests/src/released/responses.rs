//! Checks that current responses to CLI commands and HTTP requests are compatible with the *released* responses, which
//! were recorded from an earlier release.

use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RecordedCommand {
    /// The arguments after `hafleet`.
    pub command: Vec<String>,
    pub exit_status: i32,
    /// The command's JSON output. The field name must match the key in the recorded files.
    pub answer: Value,
}

/// A request to the lb-agent-compatible API and its recorded response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RecordedExchange {
    pub method: String,
    /// The path, including the query string.
    pub path: String,
    /// The request body, or an empty string for none.
    pub body: String,
    pub status: u16,
    /// The response body. The field name must match the key in the recorded files.
    pub answer: Value,
}

impl RecordedExchange {
    /// Creates an exchange for a request that has not been sent yet.
    pub fn request(method: &str, path: &str, body: &str) -> Self {
        Self {
            method: method.to_owned(),
            path: path.to_owned(),
            body: body.to_owned(),
            status: 0,
            answer: Value::Null,
        }
    }

    /// Returns how strictly to compare the response. Programs depend on the values in successful responses, but error
    /// messages may change.
    pub fn match_mode(&self) -> MatchMode {
        match self.status {
            200 => MatchMode::Values,
            _ => MatchMode::Types,
        }
    }
}

/// How closely a current response must match a released one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MatchMode {
    /// Every released field must be present with the same value.
    Values,
    /// Every released field must be present with a value of the same type.
    Types,
}

/// Describes each field of `released` that is missing or different in `current`. `current` may have additional fields.
pub fn incompatibilities(current: &Value, released: &Value, mode: MatchMode) -> Vec<String> {
    let mut differences = Vec::new();
    compare("", current, released, mode, &mut differences);
    differences
}

fn compare(
    path: &str,
    current: &Value,
    released: &Value,
    mode: MatchMode,
    differences: &mut Vec<String>,
) {
    match (current, released) {
        (Value::Object(current), Value::Object(released)) => {
            for (key, released) in released {
                let path = format!("{path}.{key}");
                match current.get(key) {
                    Some(current) => compare(&path, current, released, mode, differences),
                    None => differences.push(format!("{path} is missing")),
                }
            }
        }
        (Value::Array(current), Value::Array(released)) => {
            if current.len() < released.len() {
                let (current, released) = (current.len(), released.len());
                differences.push(format!("{path} has {current} of {released} elements"));
            }
            // A released element may match at any index, because new entries in a history shift the older entries. If
            // there is no match, report how the element differs from the current element at the same index.
            let is_present = |released| {
                let is_match = |current| incompatibilities(current, released, mode).is_empty();
                current.iter().any(is_match)
            };
            for (index, (element, released)) in current.iter().zip(released).enumerate() {
                if !is_present(released) {
                    let path = format!("{path}[{index}]");
                    compare(&path, element, released, mode, differences);
                }
            }
        }
        _ if mode == MatchMode::Types && is_same_type(current, released) => {}
        _ if current == released => {}
        _ => differences.push(format!("{path} is {current}, but was {released}")),
    }
}

fn is_same_type(left: &Value, right: &Value) -> bool {
    std::mem::discriminant(left) == std::mem::discriminant(right)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn additional_fields_are_compatible() {
        let released = json!({"nodes": [{"id": "lb1", "up": true}], "at": 5});
        let current = json!({"nodes": [{"id": "lb1", "up": true, "x": 1}, {}], "at": 5, "y": null});
        assert_eq!(
            incompatibilities(&current, &released, MatchMode::Values),
            Vec::<String>::new()
        );
    }

    #[test]
    fn new_array_elements_may_come_first() {
        let released = json!([{"revision": "1.2"}, {"revision": "1.1"}]);
        let current = json!([{"revision": "2.1"}, {"revision": "1.2"}, {"revision": "1.1"}]);
        let no_differences = Vec::<String>::new();
        assert_eq!(
            incompatibilities(&current, &released, MatchMode::Values),
            no_differences
        );
        let incomplete = json!([{"revision": "2.1"}, {"revision": "1.2"}]);
        assert_ne!(
            incompatibilities(&incomplete, &released, MatchMode::Values),
            no_differences
        );
    }

    #[test]
    fn missing_and_changed_fields_are_reported() {
        let released = json!({"nodes": [{"id": "lb1"}, {"id": "lb2"}], "at": 5, "by": "ada"});
        let current = json!({"nodes": [{"name": "lb1"}], "at": 6, "by": 7});
        let expected = [
            ".nodes has 1 of 2 elements",
            ".nodes[0].id is missing",
            ".by is 7, but was \"ada\"",
        ];
        assert_eq!(
            incompatibilities(&current, &released, MatchMode::Types),
            expected
        );
        let values = incompatibilities(&current, &released, MatchMode::Values);
        assert!(
            values.contains(&".at is 6, but was 5".to_owned()),
            "{values:?}"
        );
    }
}
