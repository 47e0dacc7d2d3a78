//! Incremental parsing of a spec that differs only slightly from an already loaded spec.
//!
//! There are two fast paths. If only some servers of one backend changed, `with_changed_servers` parses only the lines
//! of those servers. Otherwise, `with_reused_backends` reuses the backends whose text is unchanged, and parses the
//! rest. If neither fast path applies, the whole text is parsed.
//!
//! Both fast paths require block-style YAML lists, in which each *item* starts on a new line with `- `. To enforce
//! `MAX_SPEC_VALUES`, they also track the spec's *value count*, which is its number of YAML nodes.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::load::{LoadedSpec, MAX_SPEC_BYTES, MAX_SPEC_VALUES, count_values, load, parse_yaml};
use super::{Backend, Diagnostics, Server, Spec, https, server_entry, validate};

/// Like [`load`], but faster if `text` differs from `previous` in only a few servers or backends.
///
/// # Errors
/// Returns the same diagnostics as [`load`].
pub fn load_incremental(text: &str, previous: &LoadedSpec) -> Result<LoadedSpec, Diagnostics> {
    match with_changed_servers(text, previous).or_else(|| with_reused_backends(text, previous)) {
        Some((spec, value_count)) => Ok(LoadedSpec {
            spec,
            merged: None,
            text: text.into(),
            value_count,
            positions: OnceLock::new(),
        }),
        None => load(text),
    }
}

/// Returns the range of lines that define some servers of one backend. `servers` holds their indices in the backend's
/// server list. Comments above the first selected server are excluded.
///
/// Returns `None` unless the `backends` and `servers` lists are both in block style.
pub fn server_line_range(
    text: &str,
    backend_index: usize,
    servers: Range<usize>,
) -> Option<Range<usize>> {
    let lines: Vec<_> = text.lines().collect();
    let backend_range = find_items(&lines, "backends", backend_index..backend_index + 1)?;
    let first_line = lines.get(backend_range.start)?;
    // The backend's keys are aligned with the first key, which follows the dash.
    let key_indent = first_line.len() - first_line.trim_start_matches([' ', '-']).len();
    let mut line_indices = backend_range.clone();
    let key_line = line_indices.find(|line_index| {
        let line = lines.get(*line_index).copied().unwrap_or_default();
        line.trim() == "servers:" && indent_of(line) == key_indent
    })?;
    let first = find_item(&lines, key_line + 1..backend_range.end, servers.start)?;
    // The second search starts at the first selected server, so the index is relative to that server.
    let last = find_item(
        &lines,
        first.start..backend_range.end,
        servers.len().checked_sub(1)?,
    )?;
    Some(first.start..last.end)
}

/// Returns the range of lines that define some items of a top-level list in block style. `list` is the list's key, and
/// `items` holds the indices of the items. Comments above the first selected item are excluded.
pub fn item_line_range(text: &str, list: &str, items: Range<usize>) -> Option<Range<usize>> {
    find_items(&text.lines().collect::<Vec<_>>(), list, items)
}

fn find_items(lines: &[&str], list: &str, items: Range<usize>) -> Option<Range<usize>> {
    let is_key = |line: &&str| line.trim_end().strip_suffix(':') == Some(list);
    let key_line = lines.iter().position(is_key)?;
    let first = find_item(lines, key_line + 1..lines.len(), items.start)?;
    let last = find_item(lines, first.start..lines.len(), items.len().checked_sub(1)?)?;
    Some(first.start..last.end)
}

/// Returns the lines of item number `index`. The list starts at the first line of `range`.
fn find_item(lines: &[&str], range: Range<usize>, index: usize) -> Option<Range<usize>> {
    let content = range.filter_map(|line_index| Some((line_index, *lines.get(line_index)?)));
    let mut content = content
        .filter(|(_, line)| !is_blank_or_comment(line))
        .peekable();
    let indent = indent_of(content.peek()?.1);

    // Each line at `indent` starts an item. The lines of item `index` are those where `items_started == index + 1`.
    let mut items_started = 0;
    let mut item_lines: Option<Range<usize>> = None;
    for (line_index, line) in content {
        let line_indent = indent_of(line);
        let is_list_end = line_indent < indent || (line_indent == indent && !starts_item(line));
        items_started += usize::from(line_indent == indent);
        if is_list_end || items_started > index + 1 {
            break;
        }
        if items_started == index + 1 {
            let start = item_lines.map_or(line_index, |item_lines| item_lines.start);
            item_lines = Some(start..line_index + 1);
        }
    }
    item_lines
}

/// Parses only the changed servers. Returns the spec and an upper bound on its value count, or `None` if anything other
/// than the servers of one backend changed.
fn with_changed_servers(text: &str, previous: &LoadedSpec) -> Option<(Spec, usize)> {
    if text.len() > MAX_SPEC_BYTES || text.contains('\r') {
        return None;
    }
    let old: Vec<_> = previous.text.lines().collect();
    let new: Vec<_> = text.lines().collect();
    let changed = ChangedItems::between(&old, &new)?;

    // As a check, also parse the lines that were replaced. They must yield the same servers that the previous spec has
    // at the computed position.
    let server_list = ServerList::containing(&old, changed.start, changed.indent)?;
    let (old_servers, _) = parse_servers(old.get(changed.start..changed.old_end)?, changed.indent)?;
    let (new_servers, added_values) =
        parse_servers(new.get(changed.start..changed.new_end)?, changed.indent)?;
    let old_range = server_list.server_index..server_list.server_index + old_servers.len();
    let new_range = server_list.server_index..server_list.server_index + new_servers.len();
    let mut spec = previous.unmerged();
    let backend_servers = &mut spec.backends.get_mut(server_list.backend_index)?.servers;
    if backend_servers.len() != server_list.server_count
        || backend_servers.get(old_range.clone())? != old_servers
    {
        return None;
    }
    backend_servers.splice(old_range, new_servers);

    // If the result is invalid, fall back to the full parse, whose errors have line numbers. An empty list is invalid
    // too, because a `servers:` key without items parses as null.
    if backend_servers.is_empty() || !validate::servers_are_valid(backend_servers, new_range) {
        return None;
    }
    // The values of the replaced lines are not subtracted, so `value_count` is an upper bound.
    let value_count = previous.value_count + added_values;
    (value_count <= MAX_SPEC_VALUES).then_some((spec, value_count))
}

/// The range of lines in which two texts differ, extended to whole list items. The range is `start..old_end` in the old
/// text, and `start..new_end` in the new text.
struct ChangedItems {
    start: usize,
    old_end: usize,
    new_end: usize,
    /// The indentation of the items' dashes.
    indent: usize,
}

impl ChangedItems {
    /// Returns `None` if the texts are equal, or if no list item can be found at the first change.
    fn between(old: &[&str], new: &[&str]) -> Option<Self> {
        // The changed lines are those between the common prefix and the common suffix.
        let is_equal = |(a, b): &(&&str, &&str)| a == b;
        let prefix_len = old.iter().zip(new).take_while(is_equal).count();
        let max_suffix_len = old.len().min(new.len()) - prefix_len;
        let backwards = old.iter().rev().zip(new.iter().rev()).take(max_suffix_len);
        let suffix_len = backwards.take_while(is_equal).count();
        let (old_end, new_end) = (old.len() - suffix_len, new.len() - suffix_len);

        // Extend the range back to the first line of an item.
        let first_removed = old.get(prefix_len..old_end)?.first();
        let first_changed = first_removed.or_else(|| new.get(prefix_len))?;
        let mut start = prefix_len;
        let mut indent = indent_of(first_changed);
        if !starts_item(first_changed) {
            start = (0..prefix_len).rev().find(|line_index| {
                let line = old.get(*line_index).copied().unwrap_or_default();
                starts_item(line) && indent_of(line) < indent
            })?;
            indent = indent_of(old.get(start)?);
        }
        if start == old_end {
            // A pure insertion covers no old lines. Include the preceding item, because the caller locates the change
            // by the position of an old item.
            let starts_sibling = |line_index: &usize| {
                old.get(*line_index)
                    .is_some_and(|line| starts_item(line) && indent_of(line) == indent)
            };
            start = (0..start).rev().find(starts_sibling)?;
        }

        // Extend the range forward over the unchanged lines that continue the last changed item.
        let extra_lines = continuation_len(old.get(old_end..)?, indent);
        Some(Self {
            start,
            old_end: old_end + extra_lines,
            new_end: new_end + extra_lines,
            indent,
        })
    }
}

/// Returns how many of the first `lines` still belong to the preceding item, whose dash is at `indent`. Trailing blank
/// lines and comments are not counted.
fn continuation_len(lines: &[&str], indent: usize) -> usize {
    let mut len = 0;
    for (line_index, line) in lines.iter().enumerate() {
        if is_blank_or_comment(line) {
            continue;
        }
        if indent_of(line) <= indent {
            break;
        }
        len = line_index + 1;
    }
    len
}

/// Parses `lines` as a block list of servers at `indent`, and returns the servers with their value count.
fn parse_servers(lines: &[&str], indent: usize) -> Option<(Vec<Arc<Server>>, usize)> {
    match lines.iter().find(|line| !is_blank_or_comment(line)) {
        None => return Some((Vec::new(), 0)),
        Some(first) if indent_of(first) != indent => return None,
        Some(_) => {}
    }
    // Lines with a YAML anchor (`&`) or alias (`*`) cannot be parsed apart from the rest of the text.
    if lines.iter().any(|line| line.contains(['&', '*'])) {
        return None;
    }
    let value = parse_yaml(&lines.join("\n"), MAX_SPEC_VALUES).ok()?;
    let value_count = count_values(&value);
    Some((server_entry::deserialize_list(value).ok()?, value_count))
}

/// The name of the dummy backend that stands in for unchanged backends.
const PLACEHOLDER: &str = "(left out)";

/// An item of the `backends` list after [`with_reused_backends`] has replaced the unchanged backends with placeholders.
enum ReducedItem<'b> {
    Changed,
    Placeholder { unchanged: Vec<&'b Backend> },
}

/// Reuses the backends whose text is unchanged. Returns the spec and an upper bound on its value count, or `None` if
/// this fast path does not apply.
///
/// Before parsing, each run of unchanged backends is replaced by one placeholder backend. Every placeholder must then
/// appear in the parsed list. This proves that no edit, such as an unclosed quote, has turned the replaced lines into
/// part of another value.
fn with_reused_backends(text: &str, previous: &LoadedSpec) -> Option<(Spec, usize)> {
    // Texts with YAML anchors (`&`) need the full parse. An alias can change a backend whose own lines are unchanged.
    let is_supported =
        |text: &str| !text.contains(['&', '\r', '\t']) && !text.contains(PLACEHOLDER);
    if text.len() > MAX_SPEC_BYTES || !is_supported(text) || !is_supported(&previous.text) {
        return None;
    }
    let old = BackendTexts::split(&previous.text)?;
    let new = BackendTexts::split(text)?;
    let old_backends = &previous.own_spec().backends;
    if old.items.len() != old_backends.len() {
        return None;
    }
    let previous_backends: HashMap<_, _> = old.items.into_iter().zip(old_backends).collect();

    let mut reduced_text = new.before.to_owned();
    let mut reduced_items = Vec::new();
    for item in new.items {
        let Some(&backend) = previous_backends.get(item) else {
            reduced_text.push_str(item);
            reduced_items.push(ReducedItem::Changed);
            continue;
        };
        if let Some(ReducedItem::Placeholder { unchanged }) = reduced_items.last_mut() {
            unchanged.push(backend);
        } else {
            let indent = item.get(..indent_of(item))?;
            reduced_text.extend([indent, "- {name: ", PLACEHOLDER, "}\n"]);
            reduced_items.push(ReducedItem::Placeholder {
                unchanged: vec![backend],
            });
        }
    }
    reduced_text.push_str(new.after);

    let mut value = parse_yaml(&reduced_text, MAX_SPEC_VALUES).ok()?;
    // The sum counts everything but the unchanged backends twice, so it would grow with every incremental load. Cap it
    // at two values per byte, which no YAML text exceeds.
    let value_count = (previous.value_count + count_values(&value)).min(2 * text.len());
    if !https::expand(&mut value).errors.is_empty() {
        return None;
    }
    let mut spec: Spec = serde_json::from_value(value).ok()?;
    let parsed = std::mem::take(&mut spec.backends);
    if parsed.len() != reduced_items.len() || value_count > MAX_SPEC_VALUES {
        return None;
    }

    for (backend, item) in parsed.into_iter().zip(reduced_items) {
        match item {
            ReducedItem::Placeholder { unchanged } if backend.name == PLACEHOLDER => {
                spec.backends.extend(unchanged.into_iter().cloned());
            }
            ReducedItem::Changed if backend.name != PLACEHOLDER => spec.backends.push(backend),
            _ => return None,
        }
    }
    validate::validate(&spec)
        .is_empty()
        .then_some((spec, value_count))
}

/// A spec text, split around the items of its block-style `backends` list.
struct BackendTexts<'t> {
    before: &'t str,
    /// The text of each backend, including trailing blank lines and comments.
    items: Vec<&'t str>,
    after: &'t str,
}

impl<'t> BackendTexts<'t> {
    fn split(text: &'t str) -> Option<Self> {
        // Pair each line with its byte offset.
        let lines = text.split_inclusive('\n').scan(0, |end, line| {
            let start = std::mem::replace(end, *end + line.len());
            Some((start, line))
        });
        let mut lines = lines.filter(|(_, line)| !is_blank_or_comment(line));
        // Advance to the line after the key.
        lines.find(|(_, line)| line.trim_end() == "backends:")?;
        let (list_start, line) = lines.next().filter(|(_, line)| starts_item(line))?;
        let indent = indent_of(line);

        let mut items = Vec::new();
        let mut item_start = list_start;
        let mut list_end = text.len();
        for (offset, line) in lines.filter(|(_, line)| indent_of(line) <= indent) {
            if indent_of(line) < indent || !starts_item(line) {
                list_end = offset;
                break;
            }
            items.push(text.get(item_start..offset)?);
            item_start = offset;
        }
        items.push(text.get(item_start..list_end)?);
        Some(Self {
            before: text.get(..list_start)?,
            items,
            after: text.get(list_end..)?,
        })
    }
}

/// The location of a server list within a spec.
struct ServerList {
    backend_index: usize,
    /// The index of the server that starts at the line passed to [`Self::containing`].
    server_index: usize,
    server_count: usize,
}

impl ServerList {
    /// Locates the list that contains a server. The server starts at line `line_index`, and its dash is at `indent`.
    fn containing(lines: &[&str], line_index: usize, indent: usize) -> Option<Self> {
        // Search upwards for the `servers:` key, the first line of its backend, and the `backends:` key.
        let (servers_before, key_line) = items_before(lines, 0..line_index, indent)?;
        let key = lines.get(key_line)?;
        if key.trim() != "servers:" {
            return None;
        }
        let backend_line = (0..key_line).rev().find(|line_index| {
            let line = lines.get(*line_index).copied().unwrap_or_default();
            starts_item(line) && indent_of(line) < indent_of(key)
        })?;
        let (backend_index, backends_line) =
            items_before(lines, 0..backend_line, indent_of(lines.get(backend_line)?))?;
        if lines.get(backends_line)?.trim_end() != "backends:" {
            return None;
        }

        let remaining_lines = lines
            .get(line_index..)?
            .iter()
            .filter(|line| !is_blank_or_comment(line));
        let list_lines = remaining_lines.take_while(|line| {
            indent_of(line) > indent || (indent_of(line) == indent && starts_item(line))
        });
        let remaining_servers = list_lines.filter(|line| indent_of(line) == indent).count();
        Some(Self {
            backend_index,
            server_index: servers_before,
            server_count: servers_before + remaining_servers,
        })
    }
}

/// Scans `range` backwards through a list whose dashes are at `indent`, and stops at the list's key. Returns the number
/// of items that the scan found, and the line index of the key.
fn items_before(lines: &[&str], range: Range<usize>, indent: usize) -> Option<(usize, usize)> {
    let mut items = 0;
    for line_index in range.rev() {
        let line = lines.get(line_index)?;
        let line_indent = indent_of(line);
        if is_blank_or_comment(line) || line_indent > indent {
            continue;
        }
        if line_indent < indent || !starts_item(line) {
            return Some((items, line_index));
        }
        items += 1;
    }
    None
}

// These helpers run for every line of a long text, so they work on bytes.

fn starts_item(line: &str) -> bool {
    matches!(
        line.as_bytes().get(indent_of(line)..),
        Some([b'-', b' ', ..])
    )
}

fn is_blank_or_comment(line: &str) -> bool {
    matches!(line.as_bytes().trim_ascii_start(), [] | [b'#', ..])
}

fn indent_of(line: &str) -> usize {
    let mut rest = line.as_bytes();
    while let [b' ', tail @ ..] = rest {
        rest = tail;
    }
    line.len() - rest.len()
}

#[cfg(test)]
#[path = "incremental_tests.rs"]
mod tests;
