//! Edits the servers, backends and load balancers in the text of a spec, preserving comments and formatting.
//!
//! Each edit is applied twice: to the parsed spec and to the text. It succeeds only if the edited text parses to the
//! edited spec.

pub(crate) mod files;
mod text;

use std::ops::Range;
use std::sync::Arc;

use hafleet_api::v1::spec_edit::Action;
use hafleet_api::{Failure, v1};
use hafleet_kit::abridged;
use hafleet_model::Spec;
use hafleet_model::spec::{
    Backend, Diagnostics, LoadBalancer, LoadedSpec, Server, item_line_range, server_line_range,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use yamlpath::{Component, Route};

use text::{SpecText, format_flow};

type Fields = Map<String, Value>;

/// The part of the spec's text that is parsed and patched for each edit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PatchScope {
    Excerpt,
    WholeText,
}

/// Applies `edits` to `text`, whose parsed form is `spec`, and verifies the result with `parse`. Returns `None` if
/// nothing changes. Fails if an edit is invalid or the text cannot be edited in place.
pub(crate) fn apply_edits(
    text: &str,
    spec: &Spec,
    edits: &[v1::SpecEdit],
    parse: impl Fn(&str) -> Result<Arc<LoadedSpec>, Diagnostics>,
) -> Result<Option<String>, Failure> {
    // An `Excerpt` (two list items) is faster to patch, and works for nearly all specs. Fall back to the whole text.
    if let Ok(result) = try_apply_edits(text, spec, edits, &parse, PatchScope::Excerpt) {
        return Ok(result);
    }
    try_apply_edits(text, spec, edits, &parse, PatchScope::WholeText)
}

/// Rewrites the JSON `text`, parsed as `root`, from `spec` to `desired`. Unchanged values keep their original form.
fn edit_json(text: &str, mut root: Value, spec: &Spec, desired: &Spec) -> Option<String> {
    let (before, after) = (
        serde_json::to_value(spec).ok()?,
        serde_json::to_value(desired).ok()?,
    );
    merge(&mut root, &before, &after);
    let is_multiline = text.trim_end().contains('\n');
    let text = match is_multiline {
        true => serde_json::to_string_pretty(&root).ok()?,
        false => root.to_string(),
    };
    Some(format!("{text}\n"))
}

/// Applies the difference between `before` and `after` to `source`, which is `before` as the user wrote it, without the
/// defaults that parsing adds. List items are matched by name.
fn merge(source: &mut Value, before: &Value, after: &Value) {
    match (&mut *source, before, after) {
        _ if before == after => {}
        (Value::Object(source), Value::Object(before), Value::Object(after)) => {
            source.retain(|key, _| after.contains_key(key) || !before.contains_key(key));
            for (key, value) in after {
                match (source.get_mut(key), before.get(key)) {
                    (_, Some(before)) if before == value => {}
                    (Some(source), Some(before)) => merge(source, before, value),
                    _ => drop(source.insert(key.clone(), value.clone())),
                }
            }
        }
        (Value::Array(source), Value::Array(before), Value::Array(after)) => {
            let items = after.iter().map(|item| {
                let mut pairs = before.iter().zip(source.iter());
                let matching = pairs.find(|(old, _)| old.get("name") == item.get("name"));
                let (old, mut merged) = match matching {
                    Some((old, source)) if item.get("name").is_some() => (old, source.clone()),
                    _ => return item.clone(),
                };
                merge(&mut merged, old, item);
                merged
            });
            *source = items.collect();
        }
        (source, ..) => *source = after.clone(),
    }
}

fn try_apply_edits(
    text: &str,
    spec: &Spec,
    edits: &[v1::SpecEdit],
    parse: impl Fn(&str) -> Result<Arc<LoadedSpec>, Diagnostics>,
    scope: PatchScope,
) -> Result<Option<String>, Failure> {
    let use_excerpts = scope == PatchScope::Excerpt;
    let mut desired = spec.clone();
    // A spec may also be JSON. Patches of JSON text do nothing, and `edit_json` rewrites it after the loop. For YAML,
    // `json` is `None`: parsing fails cheaply, at the first character or unquoted word.
    let json = serde_json::from_str(text).ok();
    let mut patched = SpecText::from(text.to_owned());
    patched.is_json = json.is_some();
    // Edits of files are skipped here, because `crate::files` applies them afterwards.
    for edit in edits.iter().filter(|edit| edit.file.is_empty()) {
        let root = Route::default();
        // An edit names a load balancer, a backend, or a server of a backend.
        if !edit.load_balancer.is_empty() {
            let change = ItemEdit::parse(edit, &edit.load_balancer)?;
            let list = &mut desired.load_balancers;
            let line_range_of =
                |indices| item_line_range(&patched.text, LoadBalancer::LIST, indices);
            match Excerpt::extract(&patched.text, list, change.name, line_range_of)
                .filter(|_| use_excerpts)
            {
                Some(mut excerpt) => {
                    change.apply(list, &root, &mut excerpt.text)?;
                    patched.text = excerpt.into_full_text();
                }
                None => change.apply(list, &root, &mut patched)?,
            }
            continue;
        }
        if edit.server.is_empty() {
            let change = ItemEdit::parse(edit, &edit.backend)?;
            change.apply(&mut desired.backends, &root, &mut patched)?;
            continue;
        }
        let change = ItemEdit::parse(edit, &edit.server)?;
        let index = index_of(&desired.backends, &edit.backend)?;
        let Some(backend) = desired.backends.get_mut(index) else {
            continue;
        };
        let line_range_of = |servers| server_line_range(&patched.text, index, servers);
        match Excerpt::extract(&patched.text, &backend.servers, &edit.server, line_range_of)
            .filter(|_| use_excerpts)
        {
            Some(mut excerpt) => {
                change.apply(&mut backend.servers, &root, &mut excerpt.text)?;
                patched.text = excerpt.into_full_text();
            }
            None => {
                let parent = root.with_keys([key(Backend::LIST), Component::Index(index)]);
                change.apply(&mut backend.servers, &parent, &mut patched)?;
            }
        }
    }
    if desired == *spec {
        return Ok(None);
    }
    let json = json.and_then(|root| edit_json(text, root, spec, &desired));
    let patched = json.map_or(patched, SpecText::from);
    let loaded = parse(&patched.text).map_err(Failure::InvalidSpec)?;
    match loaded.spec == desired {
        true => Ok(Some(patched.text)),
        false => Err(unsupported_syntax(
            "the edited text would have a different meaning",
        )),
    }
}

/// Two adjacent items of a long list, extracted as a small YAML document that is fast to parse. The second item keeps
/// the list from becoming empty on a removal. `before` and `after` are the rest of the spec's text.
struct Excerpt {
    /// The list's key and a newline, which are prepended to the items.
    head: String,
    before: String,
    text: SpecText,
    after: String,
}

impl Excerpt {
    /// Extracts the item `name` and a neighbour, or the last two items if `name` is absent. `line_range_of` maps item
    /// indices to line numbers. Returns `None` if the list has fewer than two items or their lines are not found.
    fn extract<T: NamedItem>(
        text: &str,
        list: &[T],
        name: &str,
        line_range_of: impl Fn(Range<usize>) -> Option<Range<usize>>,
    ) -> Option<Self> {
        let position = list.iter().position(|item| item.name() == name);
        // `end_index` is exclusive. An item pairs with its predecessor, but the first item pairs with the second.
        let end_index = position.map_or(list.len(), |index| usize::max(index + 1, 2));
        let start_index = end_index
            .checked_sub(2)
            .filter(|_| end_index <= list.len())?;
        let lines = line_range_of(start_index..end_index)?;
        let head = format!("{}:\n", T::LIST);
        // Convert the zero-based line numbers to byte offsets. The second `nth` continues where the first one stopped.
        let mut line_ends = text.match_indices('\n').map(|(offset, _)| offset + 1);
        let start = match lines.start.checked_sub(1) {
            Some(previous_line) => line_ends.nth(previous_line)?,
            None => 0,
        };
        let end = line_ends.nth(lines.len() - 1)?;
        Some(Self {
            before: text.get(..start)?.to_owned(),
            text: SpecText {
                text: format!("{head}{}", text.get(start..end)?),
                skipped_items: start_index,
                is_json: false,
            },
            after: text.get(end..)?.to_owned(),
            head,
        })
    }

    fn into_full_text(self) -> String {
        let lines = self.text.text.strip_prefix(self.head.as_str());
        let lines = lines.unwrap_or(&self.text.text).trim_end_matches('\n');
        format!("{}{lines}\n{}", self.before, self.after)
    }
}

/// An item that is identified by name in a list of the spec.
trait NamedItem: Serialize + DeserializeOwned + PartialEq {
    /// The list's key in the spec.
    const LIST: &'static str;
    /// The field of `SpecEdit` that names the item.
    const FIELD: &'static str;
    /// The command that changes an existing item.
    const SET_COMMAND: &'static str;

    fn name(&self) -> &str;
}

impl NamedItem for Backend {
    const LIST: &'static str = "backends";
    const FIELD: &'static str = "backend";
    const SET_COMMAND: &'static str = "hafleet backend set";

    fn name(&self) -> &str {
        &self.name
    }
}

impl NamedItem for LoadBalancer {
    const LIST: &'static str = "load_balancers";
    const FIELD: &'static str = "load_balancer";
    const SET_COMMAND: &'static str = "hafleet apply";

    fn name(&self) -> &str {
        &self.name
    }
}

impl NamedItem for Arc<Server> {
    const LIST: &'static str = "servers";
    const FIELD: &'static str = "server";
    const SET_COMMAND: &'static str = "hafleet server set";

    fn name(&self) -> &str {
        &self.name
    }
}

/// Returns the index of the item `name`, or an error that suggests the most similar name.
fn index_of<T: NamedItem>(list: &[T], name: &str) -> Result<usize, Failure> {
    let index = list.iter().position(|item| item.name() == name);
    index.ok_or_else(|| {
        let closest = list.iter().max_by(|a, b| {
            let similarity = |item: &T| strsim::jaro_winkler(item.name(), name);
            similarity(a).total_cmp(&similarity(b))
        });
        let hint = closest.map_or_else(
            || format!("the spec's `{}` list is empty", T::LIST),
            |item| format!("did you mean {:?}?", item.name()),
        );
        Failure::invalid(T::FIELD, format!("{name:?} does not exist; {hint}"))
    })
}

struct ItemEdit<'a> {
    action: Action,
    name: &'a str,
    fields: Fields,
}

impl<'a> ItemEdit<'a> {
    fn parse(edit: &v1::SpecEdit, name: &'a str) -> Result<Self, Failure> {
        let fields = match edit.fields.as_str() {
            "" => Fields::new(),
            text => serde_json::from_str(text).map_err(|error| {
                Failure::invalid("fields", format!("not a JSON object: {error}"))
            })?,
        };
        if fields.get("name").is_some_and(|other| other != name) {
            return Err(Failure::invalid("fields", "a name cannot be changed"));
        }
        match edit.action() {
            Action::Unspecified => Err(Failure::invalid("action", "a value is required")),
            action => Ok(Self {
                action,
                name,
                fields,
            }),
        }
    }

    /// Returns `item` with the edit's fields merged in. A null value removes its field.
    fn merged_with<T: NamedItem>(&self, item: &T) -> Result<T, Failure> {
        let mut merged = to_fields(item);
        for (key, value) in &self.fields {
            match value.is_null() {
                true => merged.remove(key),
                false => merged.insert(key.clone(), value.clone()),
            };
        }
        from_fields(merged)
    }

    /// Applies the edit to `list` and to `text`, in which the list belongs to the mapping at `parent`.
    fn apply<T: NamedItem>(
        self,
        list: &mut Vec<T>,
        parent: &Route<'_>,
        text: &mut SpecText,
    ) -> Result<(), Failure> {
        let position = list.iter().position(|item| item.name() == self.name);
        let existing = position.and_then(|index| Some((index, list.get(index)?)));
        match (self.action, existing) {
            (Action::Remove, None) | (Action::Unspecified, _) => Ok(()),
            (Action::Remove, Some((index, _))) => {
                list.remove(index);
                text.remove(parent, T::LIST, index, list.is_empty())
            }
            // `Add` and `Put` create a missing item. `Set` and `Put` change an existing item.
            (Action::Add | Action::Put, None) => {
                let mut item = Fields::from_iter([("name".to_owned(), self.name.into())]);
                item.extend(self.fields);
                list.push(from_fields(item.clone())?);
                text.append(parent, T::LIST, &Value::Object(item), list.len() - 1)
            }
            (Action::Add, Some((_, item))) => match self.merged_with(item)? {
                merged if merged == *item => Ok(()),
                requested => {
                    let (name, command) = (self.name, T::SET_COMMAND);
                    let differences = differences(item, &requested);
                    let problem = format!(
                        "{name} already exists with different values: {differences}; use `{command}` to change them"
                    );
                    Err(Failure::invalid(T::FIELD, problem))
                }
            },
            // The item is missing, so `index_of` fails and suggests a similar name.
            (Action::Set, None) => index_of(list, self.name).map(drop),
            (Action::Set | Action::Put, Some((index, item))) => {
                let changed = self.merged_with(item)?;
                if *item == changed {
                    return Ok(());
                }
                if let Some(item) = list.get_mut(index) {
                    *item = changed;
                }
                // If `text` is an excerpt, its list lacks the first `skipped_items` items.
                let item_route =
                    parent.with_keys([key(T::LIST), Component::Index(index - text.skipped_items)]);
                let mut fields = self.fields.iter();
                fields.try_for_each(|(key, value)| text.set(&item_route, key, value))
            }
        }
    }
}

fn differences<T: NamedItem>(existing: &T, requested: &T) -> String {
    let (existing, requested) = (to_fields(existing), to_fields(requested));
    let added_keys = requested.keys().filter(|key| !existing.contains_key(*key));
    let keys = existing.keys().chain(added_keys);
    let keys = keys.filter(|key| existing.get(*key) != requested.get(*key));
    let value =
        |fields: &Fields, key: &str| fields.get(key).map_or("absent".to_owned(), format_flow);
    let descriptions = keys.map(|key| {
        let (existing, requested) = (value(&existing, key), value(&requested, key));
        format!("`{key}` is {existing}, not {requested}")
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

fn to_fields<T: NamedItem>(item: &T) -> Fields {
    match serde_json::to_value(item) {
        Ok(Value::Object(fields)) => fields,
        _ => Fields::new(),
    }
}

fn from_fields<T: NamedItem>(fields: Fields) -> Result<T, Failure> {
    let item = serde_json::from_value(Value::Object(fields));
    item.map_err(|error| Failure::invalid("fields", error.to_string()))
}

fn key(name: &'static str) -> Component<'static> {
    Component::Key(name.into())
}

fn unsupported_syntax(reason: &str) -> Failure {
    let problem = format!(
        "the spec's text cannot be edited in place ({reason}); edit the output of `hafleet spec get` \
         and run `hafleet apply`"
    );
    Failure::invalid("edits", problem)
}

/// Summarises `edits`. The summary is the default comment of their revision.
pub(crate) fn describe_edits(edits: &[v1::SpecEdit]) -> String {
    let descriptions = edits.iter().map(|edit| {
        let action = match edit.action() {
            Action::Add => "add",
            Action::Set => "set",
            Action::Remove => "remove",
            Action::Put => "put",
            Action::Unspecified => "",
        };
        match (edit.load_balancer.as_str(), edit.server.as_str()) {
            _ if !edit.file.is_empty() => format!("{action} file {}", edit.file),
            ("", "") => format!("{action} backend {}", edit.backend),
            ("", server) => format!("{action} server {}/{server}", edit.backend),
            (balancer, _) => format!("{action} load balancer {balancer}"),
        }
    });
    abridged(descriptions, 3)
}

#[cfg(test)]
#[path = "edit_tests.rs"]
mod tests;
