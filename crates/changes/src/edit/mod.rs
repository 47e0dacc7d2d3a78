//! Edits the servers, backends and load balancers in the text of a spec, preserving comments and formatting.
//!
//! Each edit is applied twice: to the parsed spec and to the text. It succeeds only if the edited text parses to the
//! edited spec.
//!
//! The [`text`] module changes one value of the text. It finds the value in a [`syntax`] tree, and computes the
//! replacement with [`splice`] and [`format`](mod@format). If YAML aliases refer to the changed value, the [`aliases`]
//! module gives them a copy of the old value.

mod aliases;
pub(crate) mod files;
mod format;
pub(crate) mod revert;
mod splice;
mod syntax;
pub(crate) mod template;
mod text;

use std::ops::Range;
use std::sync::Arc;

use hafleet_api::v1::spec_edit::Action;
use hafleet_api::{Failure, v1};
use hafleet_kit::abridged;
use hafleet_kit::suggest::closest_match;
use hafleet_model::Spec;
use hafleet_model::spec::{
    Backend, Diagnostics, LoadBalancer, LoadedSpec, Server, item_line_range, server_line_range,
    server_mapping,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use text::{Operation, Segment, SpecText};

type Fields = Map<String, Value>;

/// The path of the top-level YAML mapping.
const ROOT: &[Segment<'static>] = &[];

/// How much of the spec's text is parsed and patched for each edit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PatchScope {
    /// Only the edited list item and a neighbour (see [`Excerpt`]).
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
    // Patching only an `Excerpt` is faster, and works for nearly all specs. If that fails, patch the whole text.
    if let Ok(result) = try_apply_edits(text, spec, edits, &parse, PatchScope::Excerpt) {
        return Ok(result);
    }
    try_apply_edits(text, spec, edits, &parse, PatchScope::WholeText)
}

fn try_apply_edits(
    text: &str,
    spec: &Spec,
    edits: &[v1::SpecEdit],
    parse: impl Fn(&str) -> Result<Arc<LoadedSpec>, Diagnostics>,
    scope: PatchScope,
) -> Result<Option<String>, Failure> {
    let mut desired = spec.clone();
    let mut patched = SpecText::new(text);
    // Skip the edits of the spec's `files` section. The module `crate::files` applies those edits afterwards.
    for edit in edits.iter().filter(|edit| edit.file.is_empty()) {
        apply_edit(edit, &mut desired, &mut patched, scope)?;
    }
    if desired == *spec {
        return Ok(None);
    }
    let patched = patched.into_string();
    match parse(&patched).map_err(Failure::InvalidSpec)?.spec == desired {
        true => Ok(Some(patched)),
        false => Err(changed_meaning()),
    }
}

fn apply_edit(
    edit: &v1::SpecEdit,
    spec: &mut Spec,
    text: &mut SpecText,
    scope: PatchScope,
) -> Result<(), Failure> {
    if !edit.load_balancer.is_empty() {
        let item_edit = ItemEdit::parse(edit, &edit.load_balancer)?;
        let find_lines = |text: &str, items| item_line_range(text, LoadBalancer::LIST, items);
        return item_edit.apply_in_scope(&mut spec.load_balancers, ROOT, text, scope, find_lines);
    }
    require_structured_backends(spec, &edit.backend)?;
    if edit.server.is_empty() {
        let item_edit = ItemEdit::parse(edit, &edit.backend)?;
        let mut backends = spec.backends.iter();
        if item_edit.action == Action::Add
            && let Some(existing) = backends.find(|backend| backend.name == edit.backend)
        {
            // Compare with the algorithm in effect, even if the spec omits `balance`.
            return item_edit.require_same_values(&Backend {
                balance: Some(existing.configured_balance().to_owned()),
                ..existing.clone()
            });
        }
        let first_index = 0;
        return item_edit.apply(&mut spec.backends, ROOT, text, first_index);
    }
    let item_edit = ItemEdit::parse(edit, &edit.server)?;
    let index = index_of(&spec.backends, &edit.backend)?;
    let Some(backend) = spec.backends.get_mut(index) else {
        // Unreachable: `index_of` returns a valid index.
        return Ok(());
    };
    let parent = [Segment::Key(Backend::LIST), Segment::Index(index)];
    let find_lines = |text: &str, servers| server_line_range(text, index, servers);
    item_edit.apply_in_scope(&mut backend.servers, &parent, text, scope, find_lines)
}

/// The edited list item and one neighbour, extracted as a small YAML document that is fast to parse. The neighbour
/// keeps the excerpt's list from becoming empty if the edit is a removal.
struct Excerpt {
    /// The list's key, followed by the two items.
    text: SpecText,
    /// The byte range of the two items in the whole text.
    range: Range<usize>,
    /// The index that the excerpt's first item has in the whole list.
    first_index: usize,
}

impl Excerpt {
    /// Extracts the item `name` and a neighbour. If `name` is not in the list, extracts the last two items, because a
    /// new item goes at the end of the list. `find_lines` maps a range of item indices to a range of lines in `text`.
    ///
    /// Returns `None` if the list has fewer than two items, or if their lines cannot be found.
    fn extract<T: NamedItem>(
        text: &str,
        list: &[T],
        name: &str,
        find_lines: impl Fn(&str, Range<usize>) -> Option<Range<usize>>,
    ) -> Option<Self> {
        if list.len() < 2 {
            return None;
        }
        let first_index = match list.iter().position(|item| item.name() == name) {
            // The neighbour is normally the previous item. If `index` is 0, the neighbour is the next item.
            Some(index) => index.saturating_sub(1),
            None => list.len() - 2,
        };
        let lines = find_lines(text, first_index..first_index + 2)?;
        // Convert the zero-based line numbers to byte offsets. The first `nth` finds the end of the line before the two
        // items. The second `nth` continues from there, and finds the end of the items' last line.
        let mut line_ends = text.match_indices('\n').map(|(offset, _)| offset + 1);
        let start = line_ends.nth(lines.start.checked_sub(1)?)?;
        let end = line_ends.nth(lines.len().checked_sub(1)?)?;
        Some(Self {
            text: SpecText::Yaml(format!("{}:\n{}", T::LIST, text.get(start..end)?)),
            range: start..end,
            first_index,
        })
    }

    /// Writes the items back to the whole `text`.
    fn write_to(self, text: &mut String) {
        let excerpt = self.text.into_string();
        let (_key, items) = excerpt.split_once('\n').unwrap_or_default();
        text.replace_range(self.range, items);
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

    /// Returns the item as a mapping, if the text may have it as a string.
    fn long_form(&self) -> Option<Value> {
        None
    }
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

    fn long_form(&self) -> Option<Value> {
        let mapping = server_mapping(&self.name);
        mapping.filter(|mapping| Server::deserialize(mapping).is_ok_and(|short| short == **self))
    }
}

/// Rejects an edit of `backend` if the spec defines its backends only in HAProxy configuration text. That text is
/// either `haproxy_cfg`, or a `template` that never refers to the spec's `backends` list.
fn require_structured_backends(spec: &Spec, backend: &str) -> Result<(), Failure> {
    let ignores_list = |template: &String| !template.contains(Backend::LIST);
    let is_haproxy_text =
        spec.haproxy_cfg.is_some() || spec.template.as_ref().is_some_and(ignores_list);
    let has_only_text_backends = is_haproxy_text && spec.backends.is_empty();
    if !has_only_text_backends {
        return Ok(());
    }
    let problem = format!(
        "{backend:?} cannot be edited, because the spec is HAProxy configuration text; edit that text, or convert it \
         with `hafleet spec get | hafleet spec import -`"
    );
    Err(Failure::invalid(Backend::FIELD, problem))
}

/// Returns the index of the item `name`, or an error that suggests the most similar name.
fn index_of<T: NamedItem>(list: &[T], name: &str) -> Result<usize, Failure> {
    const MAX_LISTED_NAMES: usize = 5;
    let index = list.iter().position(|item| item.name() == name);
    index.ok_or_else(|| {
        let names = || list.iter().map(NamedItem::name);
        let hint = match closest_match(name, names()) {
            Some(closest) => format!("did you mean {closest:?}?"),
            None if list.is_empty() => format!("the spec's `{}` list is empty", T::LIST),
            None => format!("expected one of {}", abridged(names(), MAX_LISTED_NAMES)),
        };
        Failure::invalid(T::FIELD, format!("{name:?} does not exist; {hint}"))
    })
}

/// A validated edit of the list item `name`.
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

    /// Makes `Add` idempotent: adding an `existing` item succeeds only if none of its fields would change.
    fn require_same_values<T: NamedItem>(&self, existing: &T) -> Result<(), Failure> {
        let requested = self.merged_with(existing)?;
        if requested == *existing {
            return Ok(());
        }
        let (name, command) = (self.name, T::SET_COMMAND);
        let differences = differences(existing, &requested);
        let problem = format!(
            "{name} already exists with different values: {differences}; use `{command}` to change them"
        );
        Err(Failure::invalid(T::FIELD, problem))
    }

    /// Like [`Self::apply`], but patches only an excerpt of `text` if `scope` and the list's layout allow it.
    fn apply_in_scope<T: NamedItem>(
        self,
        list: &mut Vec<T>,
        parent: &[Segment<'_>],
        text: &mut SpecText,
        scope: PatchScope,
        find_lines: impl Fn(&str, Range<usize>) -> Option<Range<usize>>,
    ) -> Result<(), Failure> {
        if let (SpecText::Yaml(text), PatchScope::Excerpt) = (&mut *text, scope)
            && let Some(mut excerpt) = Excerpt::extract(text, list, self.name, find_lines)
        {
            self.apply(list, ROOT, &mut excerpt.text, excerpt.first_index)?;
            excerpt.write_to(text);
            return Ok(());
        }
        self.apply(list, parent, text, 0)
    }

    /// Applies the edit to `list` and to `text`. `parent` is the path of the mapping that contains the list in `text`.
    /// `first_index` is the index in `list` of the first item that `text` contains. It is 0 for the whole text.
    fn apply<T: NamedItem>(
        self,
        list: &mut Vec<T>,
        parent: &[Segment<'_>],
        text: &mut SpecText,
        first_index: usize,
    ) -> Result<(), Failure> {
        let list_path = [parent, &[Segment::Key(T::LIST)]].concat();
        let position = list.iter().position(|item| item.name() == self.name);
        let existing = position.and_then(|index| Some((index, list.get(index)?)));
        match (self.action, existing) {
            // Removal is idempotent. `Unspecified` does not occur, because `parse` rejects it.
            (Action::Remove, None) | (Action::Unspecified, _) => Ok(()),
            (Action::Remove, Some((index, _))) => {
                list.remove(index);
                // If the list is now empty, write it as `[]`. The exception is `load_balancers`, whose key is deleted.
                if !list.is_empty() {
                    text.patch(&list_path, Operation::Remove(index - first_index))
                } else if T::LIST == LoadBalancer::LIST {
                    text.patch(parent, Operation::Unset(T::LIST))
                } else {
                    text.patch(parent, Operation::Set(T::LIST, &json!([])))
                }
            }
            // `Add` only creates, `Set` only updates, and `Put` does either.
            (Action::Add | Action::Put, None) => {
                let mut item = Fields::from_iter([("name".to_owned(), self.name.into())]);
                let fields = self.fields.into_iter();
                item.extend(fields.filter(|(_, value)| !value.is_null()));
                list.push(from_fields(item.clone())?);
                // If the list was empty, its key may be missing from the text. In that case, write the whole list.
                match list.len() {
                    1 => text.patch(parent, Operation::Set(T::LIST, &json!([item]))),
                    _ => text.patch(&list_path, Operation::Append(&Value::Object(item))),
                }
            }
            (Action::Add, Some((_, item))) => self.require_same_values(item),
            // The item is missing, so `index_of` fails and suggests a similar name.
            (Action::Set, None) => index_of(list, self.name).map(drop),
            (Action::Set | Action::Put, Some((index, item))) => {
                let changed = self.merged_with(item)?;
                if *item == changed {
                    return Ok(());
                }
                if let Some(mapping) = item.long_form() {
                    text.patch(&list_path, Operation::Expand(index - first_index, &mapping))?;
                }
                if let Some(item) = list.get_mut(index) {
                    *item = changed;
                }
                let item_path = [list_path, vec![Segment::Index(index - first_index)]].concat();
                self.fields.iter().try_for_each(|(key, value)| match value {
                    Value::Null => text.patch(&item_path, Operation::Unset(key)),
                    value => text.patch(&item_path, Operation::Set(key, value)),
                })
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
        |fields: &Fields, key: &str| fields.get(key).map_or("absent".to_owned(), format::flow);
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

/// Returns the error for an edited text that does not parse to the expected result.
fn changed_meaning() -> Failure {
    unsupported_syntax("the edited text would have a different meaning")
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
mod layout_tests;
#[cfg(test)]
#[path = "edit_tests.rs"]
mod tests;
