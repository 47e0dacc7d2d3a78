//! What a fleet answers to commands and to requests over HTTP, and what a later answer lacks of an earlier one.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A command and its answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Answer {
    /// The command's words after `hafleet`.
    pub command: Vec<String>,
    /// How it ended.
    pub exit_status: i32,
    /// What it printed with `--output json`.
    pub answer: Value,
}

/// A request to the listener for callers of lb-agent, and its answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Exchange {
    /// The method.
    pub method: String,
    /// The path with its query.
    pub path: String,
    /// What is sent; nothing if it is empty.
    pub body: String,
    /// The status of the answer.
    pub status: u16,
    /// The answer's body.
    pub answer: Value,
}

impl Exchange {
    /// What is to be sent, before it is.
    pub fn of(method: &str, path: &str, body: &str) -> Self {
        Self {
            method: method.to_owned(),
            path: path.to_owned(),
            body: body.to_owned(),
            status: 0,
            answer: Value::Null,
        }
    }

    /// Programs act on what is answered to a request that was done; the words of refusals are for people.
    pub fn likeness(&self) -> Likeness {
        match self.status {
            200 => Likeness::Values,
            _ => Likeness::Form,
        }
    }
}

/// How alike two answers have to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Likeness {
    /// All that was there is there, with its value.
    Values,
    /// All that was there is there, with a value of the same type.
    Form,
}

/// What `today` lacks of `released`, a line for each, with its path. It may have more.
pub fn lacks(today: &Value, released: &Value, likeness: Likeness) -> Vec<String> {
    let mut found = Vec::new();
    compare("", today, released, likeness, &mut found);
    found
}

fn compare(
    path: &str,
    today: &Value,
    released: &Value,
    likeness: Likeness,
    found: &mut Vec<String>,
) {
    match (today, released) {
        (Value::Object(today), Value::Object(released)) => {
            for (key, released) in released {
                let path = format!("{path}.{key}");
                match today.get(key) {
                    Some(today) => compare(&path, today, released, likeness, found),
                    None => found.push(format!("{path} is missing")),
                }
            }
        }
        (Value::Array(today), Value::Array(released)) => {
            if today.len() < released.len() {
                let (today, released) = (today.len(), released.len());
                found.push(format!("{path} has {today} of {released} elements"));
            }
            // What came since may stand before it, as in a history.
            let is_there = |released| {
                let is_it = |today| lacks(today, released, likeness).is_empty();
                today.iter().any(is_it)
            };
            for (index, (now, released)) in today.iter().zip(released).enumerate() {
                if !is_there(released) {
                    let path = format!("{path}[{index}]");
                    compare(&path, now, released, likeness, found);
                }
            }
        }
        _ if likeness == Likeness::Form && is_alike(today, released) => {}
        _ if today == released => {}
        _ => found.push(format!("{path} is {today}, but was {released}")),
    }
}

fn is_alike(one: &Value, other: &Value) -> bool {
    std::mem::discriminant(one) == std::mem::discriminant(other)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn more_is_no_lack() {
        let released = json!({"nodes": [{"id": "lb1", "up": true}], "at": 5});
        let today = json!({"nodes": [{"id": "lb1", "up": true, "x": 1}, {}], "at": 5, "y": null});
        assert_eq!(
            lacks(&today, &released, Likeness::Values),
            Vec::<String>::new()
        );
    }

    #[test]
    fn what_came_since_may_stand_before_it() {
        let released = json!([{"revision": "1.2"}, {"revision": "1.1"}]);
        let today = json!([{"revision": "2.1"}, {"revision": "1.2"}, {"revision": "1.1"}]);
        let none = Vec::<String>::new();
        assert_eq!(lacks(&today, &released, Likeness::Values), none);
        let lost = json!([{"revision": "2.1"}, {"revision": "1.2"}]);
        assert_ne!(lacks(&lost, &released, Likeness::Values), none);
    }

    #[test]
    fn what_is_gone_or_different_is_named() {
        let released = json!({"nodes": [{"id": "lb1"}, {"id": "lb2"}], "at": 5, "by": "ada"});
        let today = json!({"nodes": [{"name": "lb1"}], "at": 6, "by": 7});
        let form = [
            ".nodes has 1 of 2 elements",
            ".nodes[0].id is missing",
            ".by is 7, but was \"ada\"",
        ];
        assert_eq!(lacks(&today, &released, Likeness::Form), form);
        let values = lacks(&today, &released, Likeness::Values);
        assert!(
            values.contains(&".at is 6, but was 5".to_owned()),
            "{values:?}"
        );
    }
}
