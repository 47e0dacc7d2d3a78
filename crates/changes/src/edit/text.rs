//! Patches the YAML text of a spec, or an excerpt of it, preserving the surrounding comments and formatting.
//!
//! *Block style* has one item per line, and *flow style* uses `[…]` and `{…}`. A `Route` is the path to a value, and
//! the `yamlpath` crate calls the value's location in the text a *feature*.

use hafleet_api::Failure;
use hafleet_model::spec::{self, LoadBalancer};
use serde_json::Value;
use yamlpatch::{Op, Patch, apply_yaml_patches};
use yamlpath::{Component, Document, Route};

use super::{Fields, NamedItem as _, unsupported_syntax};

/// The maximum number of YAML values in a single-line flow collection.
const MAX_VALUES: usize = 100_000;

/// The maximum number of lines in a text that can be patched. The YAML parser stores line numbers in 15 bits.
const MAX_LINES: usize = 32_767;

/// The text of a spec, or an excerpt of one of its lists.
pub(super) struct SpecText {
    pub(super) text: String,
    /// The number of list items that precede the excerpt.
    pub(super) skipped_items: usize,
    /// Whether the text is JSON. If so, patches do nothing, because the caller serialises the whole edited spec.
    pub(super) is_json: bool,
}

impl From<String> for SpecText {
    fn from(text: String) -> Self {
        Self {
            text,
            skipped_items: 0,
            is_json: false,
        }
    }
}

impl SpecText {
    fn parse(&self) -> Result<Document, Failure> {
        let parsed_document = Document::new(self.text.as_str());
        parsed_document.map_err(|error| match self.text.lines().count() {
            lines if lines > MAX_LINES => Failure::invalid(
                "edits",
                format!(
                    "the spec has {lines} lines, but only specs of up to {MAX_LINES} lines can be \
                     edited in place; edit the output of `hafleet spec get` and run `hafleet apply`. \
                     To shorten the spec, move long inline content to files with `hafleet file put`"
                ),
            ),
            _ => unsupported_syntax(&error.to_string()),
        })
    }

    fn patch(&mut self, route: Route<'_>, operation: Op<'_>) -> Result<(), Failure> {
        let patch = Patch { route, operation };
        let patched = apply_yaml_patches(&self.parse()?, &[patch]);
        let patched = patched.map_err(|error| unsupported_syntax(&error.to_string()))?;
        patched.source().clone_into(&mut self.text);
        Ok(())
    }

    /// Appends `item` to the list `name` of `parent`, in the style of the last item. `item_count` is the length of the
    /// whole list, including `skipped_items`.
    pub(super) fn append(
        &mut self,
        parent: &Route<'_>,
        name: &'static str,
        item: &Value,
        item_count: usize,
    ) -> Result<(), Failure> {
        if self.is_json {
            return Ok(());
        }
        // Create the list if it is missing. Otherwise try block style first, and then flow style.
        let list_route = parent.with_key(name);
        let document = self.parse()?;
        let is_top_level = parent.is_empty() && !self.text.trim_start().starts_with('{');
        if is_top_level
            && !document.query_exists(&list_route)
            && let Value::Object(fields) = item
        {
            // Create a top-level list in block style.
            let fields = format_block(fields, "  - ".len());
            let before = self.text.trim_end();
            self.text = format!("{before}\n{name}:\n  - {fields}\n");
            return Ok(());
        }
        if !document.query_exists(&list_route) {
            return self.set(parent, name, &Value::Array(vec![item.clone()]));
        }
        let Some(last_index) = (item_count - self.skipped_items).checked_sub(1) else {
            // The list is empty, so there is no item whose style could be copied.
            let value = to_yaml(&Value::Array(vec![item.clone()]))?;
            return self.patch(list_route, Op::Replace(value));
        };
        if let Some(text) = insert_after(&document, &list_route.with_key(last_index), item) {
            self.text = text;
            return Ok(());
        }
        let Some((start, end)) = flow_span(&document, &list_route) else {
            return Err(unsupported_syntax("a flow-style list spans several lines"));
        };
        self.edit_flow_list((start, end), |items| items.push(item.clone()))
    }

    /// Applies `change` to the single-line flow-style list in the given byte range.
    fn edit_flow_list(
        &mut self,
        (start, end): (usize, usize),
        change: impl FnOnce(&mut Vec<Value>),
    ) -> Result<(), Failure> {
        let list_text = self.text.get(start..end).unwrap_or_default();
        let Value::Array(mut items) = parse_fragment(list_text)? else {
            return Err(unsupported_syntax("expected a list"));
        };
        change(&mut items);
        self.text
            .replace_range(start..end, &format_flow(&Value::Array(items)));
        Ok(())
    }

    /// Removes the item at `index` from the list `name` of `parent`.
    pub(super) fn remove(
        &mut self,
        parent: &Route<'_>,
        name: &'static str,
        index: usize,
        becomes_empty: bool,
    ) -> Result<(), Failure> {
        if self.is_json {
            return Ok(());
        }
        let list_route = parent.with_key(name);
        // An empty `load_balancers` list is omitted; other lists become `[]`.
        if becomes_empty && name == LoadBalancer::LIST {
            return self.patch(list_route, Op::Remove);
        }
        if let Some((start, end)) = flow_span(&self.parse()?, &list_route) {
            let index = index - self.skipped_items;
            return self.edit_flow_list((start, end), |items| drop(items.remove(index)));
        }
        if becomes_empty {
            return self.patch(list_route, Op::Replace(to_yaml(&Value::Array(Vec::new()))?));
        }
        self.patch(list_route.with_key(index - self.skipped_items), Op::Remove)
    }

    /// Sets the key `name` of the mapping at `mapping_route` to `value`, or removes the key if `value` is null.
    pub(super) fn set(
        &mut self,
        mapping_route: &Route<'_>,
        name: &str,
        value: &Value,
    ) -> Result<(), Failure> {
        if self.is_json {
            return Ok(());
        }
        let document = self.parse()?;
        if let Some((start, end)) = flow_span(&document, mapping_route) {
            let mapping_text = self.text.get(start..end).unwrap_or_default();
            let Value::Object(mut fields) = parse_fragment(mapping_text)? else {
                return Err(unsupported_syntax("expected a mapping"));
            };
            match value.is_null() {
                true => fields.shift_remove(name),
                false => fields.insert(name.to_owned(), value.clone()),
            };
            self.text
                .replace_range(start..end, &format_flow(&Value::Object(fields)));
            return Ok(());
        }
        let route = mapping_route.with_keys([Component::Key(name.to_owned().into())]);
        let exists = document.query_exists(&route);
        match (exists, value.is_null()) {
            (false, true) => Ok(()),
            (true, true) => self.patch(route, Op::Remove),
            (true, false) if !value.is_object() && !value.is_array() => {
                self.patch(route, Op::Replace(to_yaml(value)?))
            }
            (true, false) => {
                // Write the value in flow style after its key, even if it was in block style.
                let feature = document.query_exact(&route).ok().flatten();
                let feature = feature.ok_or_else(|| unsupported_syntax("a key has no value"))?;
                let (start, end) = feature.location.byte_span;
                let before = self.text.get(..start).unwrap_or_default();
                let start = before.trim_end().len();
                let value = format!(" {}", format_flow(value));
                self.text.replace_range(start..end, &value);
                Ok(())
            }
            (false, false) => {
                // Add the key on a new line at the end of the mapping.
                let feature = document.query_exact(mapping_route).ok().flatten();
                let feature = feature.ok_or_else(|| unsupported_syntax("a mapping is empty"))?;
                let (start, end) = feature.location.byte_span;
                let source = document.source();
                let before = source.get(..start).unwrap_or_default();
                let prefix = before.rsplit('\n').next().unwrap_or_default();
                let end = end_of_line(source, end);
                let indent = " ".repeat(prefix.chars().count());
                let line = format!("\n{indent}{name}: {}", format_flow(value));
                self.text.insert_str(end, &line);
                Ok(())
            }
        }
    }
}

/// Returns the byte range of the value at `route` if it is a single-line flow collection.
fn flow_span(document: &Document, route: &Route<'_>) -> Option<(usize, usize)> {
    let feature = document.query_exact(route).ok()??;
    let text = document.extract(&feature);
    let is_flow = text.starts_with(['{', '[']) && text.ends_with(['}', ']']);
    (is_flow && !text.contains('\n')).then_some(feature.location.byte_span)
}

/// Returns the text with `item` inserted after `route` in the same style, or `None` for a flow-style list.
fn insert_after(document: &Document, route: &Route<'_>, item: &Value) -> Option<String> {
    let feature = document.query_exact(route).ok()??;
    let (start, end) = feature.location.byte_span;
    let source = document.source();
    let prefix = source.get(..start)?.rsplit('\n').next()?;
    if prefix.trim() != "-" {
        return None;
    }
    let (before, after) = source.split_at(end_of_line(source, end));
    let formatted = match (flow_span(document, route), item) {
        (None, Value::Object(fields)) => format_block(fields, prefix.chars().count()),
        _ => format_flow(item),
    };
    Some(format!("{before}\n{prefix}{formatted}{after}"))
}

/// Returns the end of the line that contains the last non-whitespace character before `end`.
fn end_of_line(source: &str, end: usize) -> usize {
    let end = source.get(..end).unwrap_or_default().trim_end().len();
    let rest = source.get(end..).unwrap_or_default();
    rest.find('\n').map_or(source.len(), |offset| end + offset)
}

/// Formats `fields` in block style, indenting all lines but the first by `indent` spaces.
fn format_block(fields: &Fields, indent: usize) -> String {
    let fields = fields.iter();
    let fields = fields.map(|(key, value)| format!("{key}: {}", format_flow(value)));
    let separator = format!("\n{}", " ".repeat(indent));
    fields.collect::<Vec<_>>().join(&separator)
}

/// Formats `value` in flow style on one line, quoting strings only where necessary.
pub(super) fn format_flow(value: &Value) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._/-".contains(c);
    match value {
        Value::Object(fields) => {
            let fields = fields.iter();
            let fields = fields.map(|(key, value)| format!("{key}: {}", format_flow(value)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(format_flow).collect();
            format!("[{}]", items.join(", "))
        }
        Value::String(text) if text.chars().all(is_plain) => {
            // Strings such as `true` or `80` need quotes to remain strings.
            let parsed_value = spec::parse_yaml(text, 1);
            match parsed_value.is_ok_and(|parsed_value| parsed_value == *value) {
                true => text.clone(),
                false => value.to_string(),
            }
        }
        other => other.to_string(),
    }
}

fn parse_fragment(part: &str) -> Result<Value, Failure> {
    spec::parse_yaml(part, MAX_VALUES).map_err(|error| unsupported_syntax(&error.to_string()))
}

fn to_yaml(value: &Value) -> Result<yaml_serde::Value, Failure> {
    yaml_serde::to_value(value).map_err(|error| Failure::invalid("fields", error.to_string()))
}
