//! Detects that a proposed spec would undo the changes of earlier revisions. This typically happens when a user applies
//! a stale copy of the spec.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{Part, Spec};
use crate::Digest;

/// A spec flattened into items that can be compared separately: settings, list entries and lines of configuration text.
#[derive(Debug, Clone, Default)]
pub struct SpecItems(BTreeMap<Key, Value>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    path: String,
    /// Set only for an *unnamed* item: a line of text, or a list entry without a `name` field, such as a route. All
    /// unnamed items of a list or text have the same `path`, so the digest tells them apart.
    content_digest: Option<Digest>,
}

impl SpecItems {
    pub fn from_spec(spec: &Spec) -> Self {
        Self::from_value(serde_json::to_value(spec).unwrap_or_default())
    }

    pub fn from_part(part: &Part) -> Self {
        Self::from_value(serde_json::to_value(part).unwrap_or_default())
    }

    fn from_value(value: Value) -> Self {
        let mut items = Self::default();
        items.add(String::new(), value);
        items
    }

    fn add(&mut self, path: String, value: Value) {
        match value {
            Value::Object(fields) => {
                let separator = if path.is_empty() { "" } else { "." };
                for (name, value) in fields {
                    self.add(format!("{path}{separator}{name}"), value);
                }
            }
            Value::Array(entries) => {
                for entry in entries {
                    match entry.get("name").and_then(Value::as_str) {
                        Some(name) => {
                            let path = format!("{path}[{name}]");
                            // Record that the entry exists, independently of its fields.
                            self.add_named(path.clone(), Value::Null);
                            self.add(path, entry);
                        }
                        None => self.add_unnamed(&path, &entry.to_string()),
                    }
                }
            }
            Value::String(text) if text.contains('\n') => {
                text.lines()
                    .for_each(|line| self.add_unnamed(&path, line.trim()));
            }
            // A null field counts as absent.
            Value::Null => {}
            value => self.add_named(path, value),
        }
    }

    fn add_named(&mut self, path: String, value: Value) {
        let key = Key {
            path,
            content_digest: None,
        };
        self.0.insert(key, value);
    }

    fn add_unnamed(&mut self, path: &str, content: &str) {
        let key = Key {
            path: path.to_owned(),
            content_digest: Some(Digest::of(content.as_bytes())),
        };
        self.0.insert(key, Value::Null);
    }

    /// Returns the paths at which `self`, the proposed spec, undoes an earlier revision. That revision changed the spec
    /// from `before` to `after`.
    ///
    /// A path is omitted if the fleet's `current` spec has already undone the change, or if the result also contains a
    /// parent of that path.
    pub fn undoes(&self, (before, after): (&Self, &Self), current: &Self) -> Vec<String> {
        let edited_again = self.paths_edited_again(before, after);
        let mut paths = Vec::new();
        for key in before.0.keys().chain(after.0.keys()) {
            let old = before.0.get(key);
            let is_changed_by_revision = after.0.get(key) != old;
            let is_already_undone = current.0.get(key) == old;
            let restores_old_value = self.0.get(key) == old;
            if !is_changed_by_revision || is_already_undone || !restores_old_value {
                continue;
            }
            let is_added_by_revision = old.is_none();
            if is_added_by_revision && edited_again.contains(key.path.as_str()) {
                continue;
            }
            paths.push(key.path.clone());
        }
        without_repeated_or_nested(paths)
    }

    /// Returns the paths of the unnamed items that the revision removed and that the proposed spec does not restore.
    ///
    /// Editing an unnamed item changes its key, so the edit looks like a removal plus an addition. Suppose that the
    /// revision changed route A to B, and the proposed spec changes B to C. The proposed spec lacks B, so it seems to
    /// undo the addition of B. However, it does not restore A, so it counts as a further edit and not as an undo.
    fn paths_edited_again<'a>(&self, before: &'a Self, after: &Self) -> BTreeSet<&'a str> {
        before
            .0
            .keys()
            .filter(|key| key.content_digest.is_some())
            .filter(|key| !after.0.contains_key(*key) && !self.0.contains_key(*key))
            .map(|key| key.path.as_str())
            .collect()
    }
}

fn without_repeated_or_nested(mut paths: Vec<String>) -> Vec<String> {
    paths.sort();
    paths.dedup_by(|path, parent| {
        let rest = path.strip_prefix(parent.as_str());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
    });
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items(route_hosts: &[&str], servers: &[&str], timeout: &str) -> SpecItems {
        let routes = route_hosts
            .iter()
            .map(|host| format!("{{host: {host}, backend: app}}"));
        let servers = servers.iter();
        let servers = servers.map(|name| format!("{{name: {name}, address: 10.0.0.1, port: 80}}"));
        let text = format!(
            "version: 1\nfrontends: [{{name: web, binds: [{{port: 80}}], routes: [{}]}}]\n\
             backends: [{{name: app, timeouts: {{server: {timeout}}}, servers: [{}]}}]\n",
            Vec::from_iter(routes).join(", "),
            Vec::from_iter(servers).join(", ")
        );
        SpecItems::from_spec(&crate::spec::load(&text).unwrap().spec)
    }

    #[test]
    fn stale_spec_undoes_added_and_changed_items() {
        let before = items(&["a.test"], &["s1"], "5s");
        let after = items(&["a.test", "b.test"], &["s1", "s2"], "9s");
        let stale = items(&["a.test", "c.test"], &["s1"], "5s");
        assert_eq!(
            stale.undoes((&before, &after), &after),
            [
                "backends[app].servers[s2]",
                "backends[app].timeouts.server",
                "frontends[web].routes"
            ]
        );
        assert!(
            stale.undoes((&before, &after), &before).is_empty(),
            "changes that the current spec has already undone must not be reported"
        );
    }

    #[test]
    fn undo_is_detected_even_if_a_later_revision_changed_the_item() {
        let [first, second, third] =
            ["5s", "6s", "7s"].map(|timeout| items(&["a.test"], &[], timeout));
        assert_eq!(
            first.undoes((&first, &second), &third),
            ["backends[app].timeouts.server"]
        );
    }

    #[test]
    fn spec_that_builds_on_a_revision_undoes_nothing() {
        let before = items(&["a.test"], &["s1"], "5s");
        let after = items(&["a.test", "b.test"], &["s2"], "9s");
        let merged = items(&["c.test", "a.test", "b.test"], &["s2", "s3"], "20s");
        assert!(merged.undoes((&before, &after), &after).is_empty());
        let [first, second, third] =
            ["a.test", "b.test", "c.test"].map(|host| items(&[host], &[], "5s"));
        assert!(third.undoes((&first, &second), &second).is_empty());
    }
}
