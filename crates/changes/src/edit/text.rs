//! Patches to the text of a spec, or of a part of it, which keep what people wrote around the place.

use hafleet_api::Failure;
use hafleet_model::spec::{self, LoadBalancer};
use serde_json::Value;
use yamlpatch::{Op, Patch, apply_yaml_patches};
use yamlpath::{Component, Document, Route};

use super::{Fields, Listed as _, too_special};

/// The most values of a part that stands on one line.
const MAX_VALUES: usize = 100_000;

/// The most lines of a text of which a part can be changed: what reads its notation counts them in 15 bits.
const MAX_LINES: usize = 32_767;

/// The text of a spec, or of a part of its servers.
pub(super) struct Text {
    pub(super) text: String,
    /// How many servers stand before those in it.
    pub(super) left_out: usize,
    /// It is written anew as a whole, and not in parts.
    pub(super) is_json: bool,
}

impl From<String> for Text {
    fn from(text: String) -> Self {
        Self {
            text,
            left_out: 0,
            is_json: false,
        }
    }
}

impl Text {
    fn document(&self) -> Result<Document, Failure> {
        let read = Document::new(self.text.as_str());
        read.map_err(|error| match self.text.lines().count() {
            lines if lines > MAX_LINES => Failure::invalid(
                "edits",
                format!(
                    "the spec has {lines} lines, but only specs of up to {MAX_LINES} lines can be \
                     edited in place; edit the output of `hafleet spec get` and run `hafleet apply`. \
                     To shorten the spec, move long inline content to files with `hafleet file put`"
                ),
            ),
            _ => too_special(&error.to_string()),
        })
    }

    fn patch(&mut self, route: Route<'_>, operation: Op<'_>) -> Result<(), Failure> {
        let patch = Patch { route, operation };
        let patched = apply_yaml_patches(&self.document()?, &[patch]);
        let patched = patched.map_err(|error| too_special(&error.to_string()))?;
        patched.source().clone_into(&mut self.text);
        Ok(())
    }

    /// Adds `item` to the list `name` of `parent`, which has `before` items, in the style of the last.
    pub(super) fn append(
        &mut self,
        parent: &Route<'_>,
        name: &'static str,
        item: &Value,
        before: usize,
    ) -> Result<(), Failure> {
        if self.is_json {
            return Ok(());
        }
        let list = parent.with_key(name);
        let document = self.document()?;
        let is_top = parent.is_empty() && !self.text.trim_start().starts_with('{');
        if let (false, true, Value::Object(fields)) = (document.query_exists(&list), is_top, item) {
            // A list of the whole spec's, each item with lines of its own.
            let fields = on_lines(fields, 4);
            let before = self.text.trim_end();
            self.text = format!("{before}\n{name}:\n  - {fields}\n");
            return Ok(());
        }
        if !document.query_exists(&list) {
            return self.set(parent, name, &Value::Array(vec![item.clone()]));
        }
        let Some(last) = (before - self.left_out).checked_sub(1) else {
            let value = yaml(&Value::Array(vec![item.clone()]))?;
            return self.patch(list, Op::Replace(value));
        };
        if let Some(text) = after(&document, &list.with_key(last), item) {
            self.text = text;
            return Ok(());
        }
        let Some((begin, end)) = on_one_line(&document, &list) else {
            return Err(too_special("a flow-style list spans several lines"));
        };
        self.change_brackets((begin, end), |items| items.push(item.clone()))
    }

    /// Changes a list that stands in brackets on one line, at those places.
    fn change_brackets(
        &mut self,
        (begin, end): (usize, usize),
        change: impl FnOnce(&mut Vec<Value>),
    ) -> Result<(), Failure> {
        let brackets = self.text.get(begin..end).unwrap_or_default();
        let Value::Array(mut items) = parsed(brackets)? else {
            return Err(too_special("expected a list"));
        };
        change(&mut items);
        self.text
            .replace_range(begin..end, &flow(&Value::Array(items)));
        Ok(())
    }

    /// Removes item `at` from the list `name` of `parent`; `is_last` says whether none is left.
    pub(super) fn remove(
        &mut self,
        parent: &Route<'_>,
        name: &'static str,
        at: usize,
        is_last: bool,
    ) -> Result<(), Failure> {
        if self.is_json {
            return Ok(());
        }
        let list = parent.with_key(name);
        if is_last && name == LoadBalancer::LIST {
            return self.patch(list, Op::Remove);
        }
        if let Some((begin, end)) = on_one_line(&self.document()?, &list) {
            let at = at - self.left_out;
            return self.change_brackets((begin, end), |items| drop(items.remove(at)));
        }
        if is_last {
            return self.patch(list, Op::Replace(yaml(&Value::Array(Vec::new()))?));
        }
        self.patch(list.with_key(at - self.left_out), Op::Remove)
    }

    /// Has `name` of the mapping at `item` be `value`, or absent if that is null.
    pub(super) fn set(
        &mut self,
        item: &Route<'_>,
        name: &str,
        value: &Value,
    ) -> Result<(), Failure> {
        if self.is_json {
            return Ok(());
        }
        let document = self.document()?;
        if let Some((begin, end)) = on_one_line(&document, item) {
            let braces = self.text.get(begin..end).unwrap_or_default();
            let Value::Object(mut fields) = parsed(braces)? else {
                return Err(too_special("expected a mapping"));
            };
            match value.is_null() {
                true => fields.shift_remove(name),
                false => fields.insert(name.to_owned(), value.clone()),
            };
            self.text
                .replace_range(begin..end, &flow(&Value::Object(fields)));
            return Ok(());
        }
        let route = item.with_keys([Component::Key(name.to_owned().into())]);
        let is_there = document.query_exists(&route);
        match (is_there, value.is_null()) {
            (false, true) => Ok(()),
            (true, true) => self.patch(route, Op::Remove),
            (true, false) if !value.is_object() && !value.is_array() => {
                self.patch(route, Op::Replace(yaml(value)?))
            }
            (true, false) => {
                // Behind its key, on one line, also where it had lines of its own.
                let feature = document.query_exact(&route).ok().flatten();
                let feature = feature.ok_or_else(|| too_special("a key has no value"))?;
                let (begin, end) = feature.location.byte_span;
                let before = self.text.get(..begin).unwrap_or_default();
                let begin = before.trim_end().len();
                let value = format!(" {}", flow(value));
                self.text.replace_range(begin..end, &value);
                Ok(())
            }
            (false, false) => {
                // On a line after the last one of the mapping.
                let feature = document.query_exact(item).ok().flatten();
                let feature = feature.ok_or_else(|| too_special("a mapping is empty"))?;
                let (begin, end) = feature.location.byte_span;
                let source = document.source();
                let before = source.get(..begin).unwrap_or_default();
                let lead = before.rsplit('\n').next().unwrap_or_default();
                let end = end_of_line(source, end);
                let indent = " ".repeat(lead.chars().count());
                let line = format!("\n{indent}{name}: {}", flow(value));
                self.text.insert_str(end, &line);
                Ok(())
            }
        }
    }
}

/// Where the value at `route` is, if it stands in braces or brackets on one line.
fn on_one_line(document: &Document, route: &Route<'_>) -> Option<(usize, usize)> {
    let feature = document.query_exact(route).ok()??;
    let text = document.extract(&feature);
    let is_flow = text.starts_with(['{', '[']) && text.ends_with(['}', ']']);
    (is_flow && !text.contains('\n')).then_some(feature.location.byte_span)
}

/// The text with `item` after the one at `route` and written as that is, if each item of the list begins a line.
fn after(document: &Document, route: &Route<'_>, item: &Value) -> Option<String> {
    let feature = document.query_exact(route).ok()??;
    let (begin, end) = feature.location.byte_span;
    let source = document.source();
    let lead = source.get(..begin)?.rsplit('\n').next()?;
    if lead.trim() != "-" {
        return None;
    }
    let (before, after) = source.split_at(end_of_line(source, end));
    let written = match (on_one_line(document, route), item) {
        (None, Value::Object(fields)) => on_lines(fields, lead.chars().count()),
        _ => flow(item),
    };
    Some(format!("{before}\n{lead}{written}{after}"))
}

/// Where the line ends on which the last word before `end` stands.
fn end_of_line(source: &str, end: usize) -> usize {
    let end = source.get(..end).unwrap_or_default().trim_end().len();
    let rest = source.get(end..).unwrap_or_default();
    rest.find('\n').map_or(source.len(), |at| end + at)
}

/// Each of `fields` on a line of its own, all but the first behind `indent` blanks.
fn on_lines(fields: &Fields, indent: usize) -> String {
    let fields = fields.iter();
    let fields = fields.map(|(key, value)| format!("{key}: {}", flow(value)));
    let between = format!("\n{}", " ".repeat(indent));
    fields.collect::<Vec<_>>().join(&between)
}

/// `value` on one line, as people write it: with quotes only where they are needed.
pub(super) fn flow(value: &Value) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._/-".contains(c);
    match value {
        Value::Object(fields) => {
            let fields = fields.iter();
            let fields = fields.map(|(key, value)| format!("{key}: {}", flow(value)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(flow).collect();
            format!("[{}]", items.join(", "))
        }
        Value::String(text) if text.chars().all(plain) => {
            let read = spec::read(text, 1);
            match read.is_ok_and(|read| read == *value) {
                true => text.clone(),
                false => value.to_string(),
            }
        }
        other => other.to_string(),
    }
}

/// A part of the text, without what it means.
fn parsed(part: &str) -> Result<Value, Failure> {
    spec::read(part, MAX_VALUES).map_err(|error| too_special(&error.to_string()))
}

fn yaml(value: &Value) -> Result<yaml_serde::Value, Failure> {
    yaml_serde::to_value(value).map_err(|error| Failure::invalid("fields", error.to_string()))
}
