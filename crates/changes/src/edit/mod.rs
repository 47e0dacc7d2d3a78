//! Small changes to the text of a spec: a server or a backend more, another or gone. What people wrote around it stays.
//!
//! Each change is made twice: in what the text says, and in the text. It counts only if the new text, read as any other, says
//! just that.

pub(crate) mod files;
mod text;

use std::ops::Range;
use std::sync::Arc;

use hafleet_api::v1::spec_edit::Action;
use hafleet_api::{Failure, v1};
use hafleet_kit::abridged;
use hafleet_model::Spec;
use hafleet_model::spec::{
    Backend, Findings, LoadBalancer, LoadedSpec, Server, lines_of_items, lines_of_servers,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use yamlpath::{Component, Route};

use text::{Text, flow};

type Fields = Map<String, Value>;

/// `text`, which says `spec`, with all of `edits`; none where all of that is so already. `read` reads what it has become.
///
/// # Errors
/// What cannot be done, and why.
pub(crate) fn edited(
    text: &str,
    spec: &Spec,
    edits: &[v1::SpecEdit],
    read: impl Fn(&str) -> Result<Arc<LoadedSpec>, Findings>,
) -> Result<Option<String>, Failure> {
    // The notation of a few lines is read sooner than that of all, and in nearly all texts they are enough.
    if let Ok(done) = edited_with(text, spec, edits, &read, true) {
        return Ok(done);
    }
    edited_with(text, spec, edits, &read, false)
}

/// `text`, which is the JSON `root` and says `spec`, with what `wanted` has otherwise. What is the same stays as it is written.
fn edited_json(text: &str, mut root: Value, spec: &Spec, wanted: &Spec) -> Option<String> {
    let (before, after) = (
        serde_json::to_value(spec).ok()?,
        serde_json::to_value(wanted).ok()?,
    );
    merge(&mut root, &before, &after);
    let is_long = text.trim_end().contains('\n');
    let text = match is_long {
        true => serde_json::to_string_pretty(&root).ok()?,
        false => root.to_string(),
    };
    Some(format!("{text}\n"))
}

/// Changes `written`, which says `before`, so that it says `after`. Items of lists are known by their names.
fn merge(written: &mut Value, before: &Value, after: &Value) {
    match (&mut *written, before, after) {
        _ if before == after => {}
        (Value::Object(written), Value::Object(before), Value::Object(after)) => {
            written.retain(|key, _| after.contains_key(key) || !before.contains_key(key));
            for (key, value) in after {
                match (written.get_mut(key), before.get(key)) {
                    (_, Some(before)) if before == value => {}
                    (Some(written), Some(before)) => merge(written, before, value),
                    _ => drop(written.insert(key.clone(), value.clone())),
                }
            }
        }
        (Value::Array(written), Value::Array(before), Value::Array(after)) => {
            let items = after.iter().map(|item| {
                let mut known = before.iter().zip(written.iter());
                let known = known.find(|(old, _)| old.get("name") == item.get("name"));
                let (old, mut kept) = match known {
                    Some((old, written)) if item.get("name").is_some() => (old, written.clone()),
                    _ => return item.clone(),
                };
                merge(&mut kept, old, item);
                kept
            });
            *written = items.collect();
        }
        (written, ..) => *written = after.clone(),
    }
}

fn edited_with(
    text: &str,
    spec: &Spec,
    edits: &[v1::SpecEdit],
    read: impl Fn(&str) -> Result<Arc<LoadedSpec>, Findings>,
    in_parts: bool,
) -> Result<Option<String>, Failure> {
    let mut wanted = spec.clone();
    // Other notations end this at their first character, or at a word without quotes.
    let json = serde_json::from_str(text).ok();
    let mut patched = Text::from(text.to_owned());
    patched.is_json = json.is_some();
    // Files come after the rest: see `files`.
    for edit in edits.iter().filter(|edit| edit.file.is_empty()) {
        let root = Route::default();
        if !edit.load_balancer.is_empty() {
            let change = Change::read(edit, &edit.load_balancer)?;
            let list = &mut wanted.load_balancers;
            let lines = |places| lines_of_items(&patched.text, LoadBalancer::LIST, places);
            match Part::of(&patched.text, list, change.name, lines).filter(|_| in_parts) {
                Some(mut part) => {
                    change.make(list, &root, &mut part.text)?;
                    patched.text = part.whole();
                }
                None => change.make(list, &root, &mut patched)?,
            }
            continue;
        }
        if edit.server.is_empty() {
            let change = Change::read(edit, &edit.backend)?;
            change.make(&mut wanted.backends, &root, &mut patched)?;
            continue;
        }
        let change = Change::read(edit, &edit.server)?;
        let at = place(&wanted.backends, &edit.backend)?;
        let Some(backend) = wanted.backends.get_mut(at) else {
            continue;
        };
        let lines = |servers| lines_of_servers(&patched.text, at, servers);
        match Part::of(&patched.text, &backend.servers, &edit.server, lines).filter(|_| in_parts) {
            Some(mut part) => {
                change.make(&mut backend.servers, &root, &mut part.text)?;
                patched.text = part.whole();
            }
            None => {
                let parent = root.with_keys([key(Backend::LIST), Component::Index(at)]);
                change.make(&mut backend.servers, &parent, &mut patched)?;
            }
        }
    }
    if wanted == *spec {
        return Ok(None);
    }
    let json = json.and_then(|root| edited_json(text, root, spec, &wanted));
    let patched = json.map_or(patched, Text::from);
    let loaded = read(&patched.text).map_err(Failure::InvalidSpec)?;
    match loaded.spec == wanted {
        true => Ok(Some(patched.text)),
        false => Err(too_special("the edited text would have a different meaning")),
    }
}

/// Two neighbours out of a long list, as a text of their own.
struct Part {
    /// The list's key, and the end of its line.
    head: String,
    before: String,
    text: Text,
    after: String,
}

impl Part {
    /// Those of `list` around `name`, or the last ones where it is not there; `lines` says which lines of `text` items have.
    fn of<T: Listed>(
        text: &str,
        list: &[T],
        name: &str,
        lines: impl Fn(Range<usize>) -> Option<Range<usize>>,
    ) -> Option<Self> {
        let place = list.iter().position(|item| item.name() == name);
        let last = place.map_or(list.len(), |at| usize::max(at + 1, 2));
        let first = last.checked_sub(2).filter(|_| last <= list.len())?;
        let lines = lines(first..last)?;
        let head = format!("{}:\n", T::LIST);
        let mut ends = text.match_indices('\n').map(|(at, _)| at + 1);
        let begin = match lines.start.checked_sub(1) {
            Some(before) => ends.nth(before)?,
            None => 0,
        };
        let end = ends.nth(lines.len() - 1)?;
        Some(Self {
            before: text.get(..begin)?.to_owned(),
            text: Text {
                text: format!("{head}{}", text.get(begin..end)?),
                left_out: first,
                is_json: false,
            },
            after: text.get(end..)?.to_owned(),
            head,
        })
    }

    /// The text that it was taken from, as it is now.
    fn whole(self) -> String {
        let lines = self.text.text.strip_prefix(self.head.as_str());
        let lines = lines.unwrap_or(&self.text.text).trim_end_matches('\n');
        format!("{}{lines}\n{}", self.before, self.after)
    }
}

/// Something that a list of the spec has by its name.
trait Listed: Serialize + DeserializeOwned + PartialEq {
    /// The list's key.
    const LIST: &'static str;
    /// The field of an edit that names one.
    const FIELD: &'static str;
    /// The command that changes one that is there.
    const SET: &'static str;

    fn name(&self) -> &str;
}

impl Listed for Backend {
    const LIST: &'static str = "backends";
    const FIELD: &'static str = "backend";
    const SET: &'static str = "hafleet backend set";

    fn name(&self) -> &str {
        &self.name
    }
}

impl Listed for LoadBalancer {
    const LIST: &'static str = "load_balancers";
    const FIELD: &'static str = "load_balancer";
    const SET: &'static str = "hafleet apply";

    fn name(&self) -> &str {
        &self.name
    }
}

impl Listed for Arc<Server> {
    const LIST: &'static str = "servers";
    const FIELD: &'static str = "server";
    const SET: &'static str = "hafleet server set";

    fn name(&self) -> &str {
        &self.name
    }
}

/// Where the item `name` is in `list`.
fn place<T: Listed>(list: &[T], name: &str) -> Result<usize, Failure> {
    let found = list.iter().position(|item| item.name() == name);
    found.ok_or_else(|| {
        let near = list.iter().max_by(|a, b| {
            let likeness = |item: &T| strsim::jaro_winkler(item.name(), name);
            likeness(a).total_cmp(&likeness(b))
        });
        let near = near.map_or_else(
            || format!("the spec's `{}` list is empty", T::LIST),
            |near| format!("did you mean {:?}?", near.name()),
        );
        Failure::invalid(T::FIELD, format!("{name:?} does not exist; {near}"))
    })
}

/// One edit, read.
struct Change<'a> {
    action: Action,
    name: &'a str,
    fields: Fields,
}

impl<'a> Change<'a> {
    fn read(edit: &v1::SpecEdit, name: &'a str) -> Result<Self, Failure> {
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

    /// `item` with these fields in place of its own.
    fn changed<T: Listed>(&self, item: &T) -> Result<T, Failure> {
        let mut merged = written(item);
        for (key, value) in &self.fields {
            match value.is_null() {
                true => merged.remove(key),
                false => merged.insert(key.clone(), value.clone()),
            };
        }
        typed(merged)
    }

    /// Makes it in `list`, and in the `text` of the mapping at `parent`, which has the list.
    fn make<T: Listed>(
        self,
        list: &mut Vec<T>,
        parent: &Route<'_>,
        text: &mut Text,
    ) -> Result<(), Failure> {
        let found = list.iter().position(|item| item.name() == self.name);
        let existing = found.and_then(|at| Some((at, list.get(at)?)));
        match (self.action, existing) {
            (Action::Remove, None) | (Action::Unspecified, _) => Ok(()),
            (Action::Remove, Some((at, _))) => {
                list.remove(at);
                text.remove(parent, T::LIST, at, list.is_empty())
            }
            (Action::Add | Action::Put, None) => {
                let mut item = Fields::from_iter([("name".to_owned(), self.name.into())]);
                item.extend(self.fields);
                list.push(typed(item.clone())?);
                text.append(parent, T::LIST, &Value::Object(item), list.len() - 1)
            }
            (Action::Add, Some((_, item))) => match self.changed(item)? {
                same if same == *item => Ok(()),
                other => {
                    let (name, set) = (self.name, T::SET);
                    let differences = differences(item, &other);
                    let problem = format!(
                        "{name} already exists with different values: {differences}; use `{set}` to change them"
                    );
                    Err(Failure::invalid(T::FIELD, problem))
                }
            },
            (Action::Set, None) => place(list, self.name).map(drop),
            (Action::Set | Action::Put, Some((at, item))) => {
                let changed = self.changed(item)?;
                if *item == changed {
                    return Ok(());
                }
                if let Some(item) = list.get_mut(at) {
                    *item = changed;
                }
                let item = parent.with_keys([key(T::LIST), Component::Index(at - text.left_out)]);
                let mut fields = self.fields.iter();
                fields.try_for_each(|(key, value)| text.set(&item, key, value))
            }
        }
    }
}

/// The fields that `there` has otherwise than `asked`, in words.
fn differences<T: Listed>(there: &T, asked: &T) -> String {
    let (there, asked) = (written(there), written(asked));
    let new = asked.keys().filter(|key| !there.contains_key(*key));
    let keys = there.keys().chain(new);
    let keys = keys.filter(|key| there.get(*key) != asked.get(*key));
    let value = |fields: &Fields, key: &str| fields.get(key).map_or("absent".to_owned(), flow);
    let words = keys.map(|key| {
        let (there, asked) = (value(&there, key), value(&asked, key));
        format!("`{key}` is {there}, not {asked}")
    });
    words.collect::<Vec<_>>().join(", ")
}

/// The fields of `item` that the spec has to name.
fn written<T: Listed>(item: &T) -> Fields {
    match serde_json::to_value(item) {
        Ok(Value::Object(fields)) => fields,
        _ => Fields::new(),
    }
}

/// What `fields` say, as the spec has it.
fn typed<T: Listed>(fields: Fields) -> Result<T, Failure> {
    let read = serde_json::from_value(Value::Object(fields));
    read.map_err(|error| Failure::invalid("fields", error.to_string()))
}

fn key(name: &'static str) -> Component<'static> {
    Component::Key(name.into())
}

fn too_special(why: &str) -> Failure {
    let problem = format!(
        "the spec's text cannot be edited in place ({why}); edit the output of `hafleet spec get` \
         and run `hafleet apply`"
    );
    Failure::invalid("edits", problem)
}

/// What the history says of `edits` if nobody says more.
pub(crate) fn describe_edits(edits: &[v1::SpecEdit]) -> String {
    let words = edits.iter().map(|edit| {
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
    abridged(words, 3)
}

#[cfg(test)]
#[path = "edit_tests.rs"]
mod tests;
