//! Computes the text replacements that add, replace or remove one entry of a YAML collection, in that collection's style.
//!
//! A collection is in *block* style (one indented entry per line) or in *flow* style (`[a, b]` or `{a: 1}`). An entry's
//! *indicator* is the `:` or `-` before its value, and a value's *properties* are its anchor and tag.

use std::ops::Range;

use hafleet_api::Failure;
use serde_json::Value;

use super::syntax::{Entry, Kind, Node, Source, Style};
use super::{format, unsupported_syntax};

/// The replacement of a range of the text. Lines in `text` are separated by `\n`.
pub(super) struct Splice {
    pub(super) range: Range<usize>,
    text: String,
}

impl Splice {
    pub(super) fn new(range: Range<usize>, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { range, text }
    }

    pub(super) fn insert(offset: usize, text: impl Into<String>) -> Self {
        Self::new(offset..offset, text)
    }

    pub(super) fn delete(range: Range<usize>) -> Self {
        Self::new(range, "")
    }
}

/// Returns `text` with `splices` applied. Inserted lines use the same line endings as `text`.
pub(super) fn apply(text: &str, mut splices: Vec<Splice>) -> Result<String, Failure> {
    let line_ending = if text.contains("\r\n") { "\r\n" } else { "\n" };
    // An empty splice at the end makes the loop copy the rest of the text.
    splices.push(Splice::insert(text.len(), ""));
    splices.sort_by_key(|splice| (splice.range.start, splice.range.end));
    let (mut result, mut offset) = (String::with_capacity(text.len()), 0);
    for splice in splices {
        let unchanged = text.get(offset..splice.range.start);
        result.push_str(unchanged.ok_or_else(|| unsupported_syntax("two changes overlap"))?);
        result.push_str(&splice.text.replace('\n', line_ending));
        offset = splice.range.end;
    }
    Ok(result)
}

/// Adds `value` at the end of `collection`. `key` is set for a mapping, and `None` for a list.
pub(super) fn append(
    source: Source<'_>,
    collection: &Node<'_>,
    key: Option<&str>,
    value: &Value,
) -> Vec<Splice> {
    let flow_text =
        || key.map_or_else(|| format::flow(value), |key| format::flow_entry(key, value));
    let Some(last) = collection.entries().last() else {
        // Only a flow-style collection can be empty.
        let opening_bracket = source.next_token(collection.properties_end);
        return vec![Splice::insert(opening_bracket + 1, flow_text())];
    };
    if !collection.is_block() && !has_own_lines(source, last) {
        let entry = format!(", {}", flow_text());
        return vec![Splice::insert(last.value.range.end, entry)];
    }
    // The new entry gets its own line. It is aligned with the last entry, and written in that entry's style.
    let column = source.column(last.start);
    let mut splices = Vec::new();
    let entry = if collection.is_block() {
        match (key, &last.value.kind, value) {
            (Some(key), ..) => format::block_entry(key, value, column),
            (None, Kind::Mapping(Style::Block, _), Value::Object(fields)) => {
                format!("- {}", format::block_mapping(fields, column + 2))
            }
            (None, ..) => format!("- {}", flow_text()),
        }
    } else if last.comma_end.is_some() {
        // The last entry has a trailing comma, so the new entry gets one too.
        format!("{},", flow_text())
    } else {
        splices.push(Splice::insert(last.end(), ","));
        flow_text()
    };
    let line = format!("\n{}{entry}", " ".repeat(column));
    splices.push(Splice::insert(source.line_end(last.end()), line));
    splices
}

/// Replaces the value of `entry`, an entry of `collection`. A comment after the key stays on the key's line.
pub(super) fn replace(
    source: Source<'_>,
    collection: &Node<'_>,
    entry: &Entry<'_>,
    value: &Value,
) -> Vec<Splice> {
    let old = &entry.value;
    let Some(indicator_end) = entry.indicator_end else {
        return vec![replace_without_indicator(source, collection, entry, value)];
    };
    // `block_lines` is the new value in block style, to go below the key. It is `None` if the value needs flow style.
    let block_lines = if collection.is_block() && entry.key.is_some() {
        format::nested_lines(value, source.column(entry.start))
    } else {
        None
    };
    let content_start = source.next_token(old.properties_end);
    let has_content = content_start < old.range.end;
    let is_old_below_key =
        collection.is_block() && has_content && source.starts_line(content_start);
    if is_old_below_key {
        // Replace the lines of the old value, and any anchor or tag on the key's line.
        let (after_key, below_key) = match block_lines {
            Some(lines) => (String::new(), format!("{lines}\n")),
            None => (format!(" {}", format::flow(value)), String::new()),
        };
        let old_lines = source.line_start(content_start)..source.next_line_start(old.range.end);
        return vec![
            Splice::new(indicator_end..old.properties_end, after_key),
            Splice::new(old_lines, below_key),
        ];
    }
    let Some(lines) = block_lines else {
        // Replace the value in place. If there was no value, as in `key:`, add a space after the colon.
        let space = if old.range.start == indicator_end {
            " "
        } else {
            ""
        };
        let text = format!("{space}{}", format::flow(value));
        return vec![Splice::new(old.range.clone(), text)];
    };
    // The old value is on the key's line, and the new value goes on the lines below the key.
    vec![
        Splice::delete(source.skip_blanks_back(old.range.start)..old.range.end),
        Splice::insert(source.line_end(old.range.end), format!("\n{lines}")),
    ]
}

fn replace_without_indicator(
    source: Source<'_>,
    collection: &Node<'_>,
    entry: &Entry<'_>,
    value: &Value,
) -> Splice {
    let old = &entry.value;
    match &entry.key {
        // An item of a flow-style list.
        None => Splice::new(old.range.clone(), format::flow(value)),
        // An explicit key without a value (`? key`). YAML requires the colon on the next line.
        Some(_) if collection.is_block() => {
            let indent = " ".repeat(source.column(entry.start));
            let line = format!("\n{indent}: {}", format::flow(value));
            Splice::insert(source.line_end(old.range.end), line)
        }
        // A key without a value, as in `{key}`.
        Some(_) => Splice::insert(old.range.end, format!(": {}", format::flow(value))),
    }
}

/// Removes the entry at `index` from `collection`. Comments on other lines are kept.
pub(super) fn remove(
    source: Source<'_>,
    collection: &Node<'_>,
    index: usize,
) -> Result<Vec<Splice>, Failure> {
    let entries = collection.entries();
    let previous = index.checked_sub(1).and_then(|index| entries.get(index));
    match (entries.get(index), collection.is_block()) {
        (Some(entry), false) => Ok(remove_flow_entry(source, entry, previous)),
        (Some(entry), true) if entries.len() > 1 => {
            Ok(vec![remove_block_entry(source, entry, previous)])
        }
        (Some(_), true) => Err(unsupported_syntax("a block would become empty")),
        (None, _) => Err(unsupported_syntax("a list item is missing")),
    }
}

fn remove_block_entry(
    source: Source<'_>,
    entry: &Entry<'_>,
    previous: Option<&Entry<'_>>,
) -> Splice {
    let (start, end) = (
        source.line_start(entry.start),
        source.next_line_start(entry.end()),
    );
    let next_content = source.skip_whitespace(end);
    if !source.starts_line(entry.start) {
        // The entry follows the `-` of a list item, as in `- a: 1`. The next line moves up to take its place.
        return Splice::delete(entry.start..next_content);
    }
    if previous.is_some_and(|previous| previous.value.ends_with_block_scalar()) {
        // The previous entry ends with a block scalar (`|` or `>`). Once this entry is gone, any empty lines or deeply
        // indented comments after it would become part of that scalar. Therefore delete the empty lines too, and indent
        // the next line no deeper than the removed entry.
        let column = source.column(next_content).min(source.column(entry.start));
        return Splice::new(start..next_content, " ".repeat(column));
    }
    Splice::delete(start..end)
}

fn remove_flow_entry(
    source: Source<'_>,
    entry: &Entry<'_>,
    previous: Option<&Entry<'_>>,
) -> Vec<Splice> {
    // If the entry has its own lines, remove those lines entirely. Otherwise, remove the entry and the spaces on one
    // side of it. The line's indentation is never removed.
    let range = if has_own_lines(source, entry) {
        source.line_start(entry.start)..source.next_line_start(entry.end())
    } else if entry.comma_end.is_some() && !source.ends_line(entry.end()) {
        entry.start..source.skip_blanks(entry.end())
    } else if source.starts_line(entry.start) {
        entry.start..entry.end()
    } else {
        source.skip_blanks_back(entry.start)..entry.end()
    };
    // An entry without a comma is the last entry. Removing it makes the previous entry the last, so remove the comma
    // after the previous entry too.
    if entry.comma_end.is_none()
        && let Some(comma_end) = previous.and_then(|previous| previous.comma_end)
    {
        let previous_comma = comma_end - 1..comma_end;
        return vec![Splice::delete(previous_comma), Splice::delete(range)];
    }
    vec![Splice::delete(range)]
}

/// Returns whether no other token shares a line with `entry`.
fn has_own_lines(source: Source<'_>, entry: &Entry<'_>) -> bool {
    source.starts_line(entry.start) && source.ends_line(entry.end())
}
