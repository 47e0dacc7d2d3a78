//! Reading a spec that is much like one that was read: of some other servers in one backend those alone are read, and else all but
//! the backends that are written as before.
//!
//! Only lists that are written with a dash for each server count, and the lines that changed must be whole servers in the old
//! text as in the new. What the old lines say has to be what the earlier spec has in that place. In any doubt all is read.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::load::{LoadedSpec, MAX_SPEC_BYTES, MAX_SPEC_VALUES, count, load, read};
use super::{Backend, Findings, Server, Spec, validate};

/// As [`load`], and soon where `text` differs from that of `earlier` in a few servers or backends.
///
/// # Errors
/// As there.
pub fn load_after(text: &str, earlier: &LoadedSpec) -> Result<LoadedSpec, Findings> {
    match changed(text, earlier).or_else(|| with_known_backends(text, earlier)) {
        Some((spec, values)) => Ok(LoadedSpec {
            spec,
            text: text.into(),
            values,
            positions: OnceLock::new(),
        }),
        None => load(text),
    }
}

/// The lines of `text` that say the servers `servers` of the backend at `backend`, if each server has a dash of its own.
/// Comments above them are not among them.
pub fn lines_of_servers(text: &str, backend: usize, servers: Range<usize>) -> Option<Range<usize>> {
    let lines: Vec<_> = text.lines().collect();
    let backend = items_of(&lines, "backends", backend..backend + 1)?;
    let first = lines.get(backend.start)?;
    let indent = first.len() - first.trim_start_matches([' ', '-']).len();
    let mut inside = backend.clone();
    let head = inside.find(|at| {
        let line = lines.get(*at).copied().unwrap_or_default();
        line.trim() == "servers:" && indent_of(line) == indent
    })?;
    let first = item(&lines, head + 1..backend.end, servers.start)?;
    let last = item(
        &lines,
        first.start..backend.end,
        servers.len().checked_sub(1)?,
    )?;
    Some(first.start..last.end)
}

/// The lines of `text` that say `items` of the spec's list `list`, if each has a dash of its own. Comments above them are not among
/// them.
pub fn lines_of_items(text: &str, list: &str, items: Range<usize>) -> Option<Range<usize>> {
    items_of(&text.lines().collect::<Vec<_>>(), list, items)
}

fn items_of(lines: &[&str], list: &str, items: Range<usize>) -> Option<Range<usize>> {
    let is_head = |line: &&str| line.trim_end().strip_suffix(':') == Some(list);
    let head = lines.iter().position(is_head)?;
    let first = item(lines, head + 1..lines.len(), items.start)?;
    let last = item(lines, first.start..lines.len(), items.len().checked_sub(1)?)?;
    Some(first.start..last.end)
}

/// The lines of the item at `index` of the list that `range` begins with.
fn item(lines: &[&str], range: Range<usize>, index: usize) -> Option<Range<usize>> {
    let said = range.filter_map(|at| Some((at, *lines.get(at)?)));
    let mut said = said.filter(|(_, line)| !is_blank(line)).peekable();
    let indent = indent_of(said.peek()?.1);
    let (mut begun, mut found) = (0, None::<Range<usize>>);
    for (at, line) in said {
        let own = indent_of(line);
        begun += usize::from(own == indent);
        if own < indent || (own == indent && !is_item(line)) || begun > index + 1 {
            break;
        }
        if begun == index + 1 {
            found = Some(found.map_or(at, |found| found.start)..at + 1);
        }
    }
    found
}

/// What `text` says and how many values it has at most, if that can be told from `earlier`.
fn changed(text: &str, earlier: &LoadedSpec) -> Option<(Spec, usize)> {
    if text.len() > MAX_SPEC_BYTES || text.contains('\r') {
        return None;
    }
    let old: Vec<_> = earlier.text.lines().collect();
    let new: Vec<_> = text.lines().collect();
    let same = |(a, b): &(&&str, &&str)| a == b;
    let before = old.iter().zip(&new).take_while(same).count();
    let rest = old.len().min(new.len()) - before;
    let backwards = old.iter().rev().zip(new.iter().rev()).take(rest);
    let after = backwards.take_while(same).count();

    let first = old.get(before..old.len() - after)?.first();
    let first = first.or_else(|| new.get(before))?;
    let (mut begin, mut indent) = (before, indent_of(first));
    if !is_item(first) {
        begin = (0..before).rev().find(|at| {
            let line = old.get(*at).copied().unwrap_or_default();
            is_item(line) && indent_of(line) < indent
        })?;
        indent = indent_of(old.get(begin)?);
    }
    if begin == old.len() - after {
        // A server more: the one before it tells where that is.
        let is_before = |at: &usize| {
            old.get(*at)
                .is_some_and(|line| is_item(line) && indent_of(line) == indent)
        };
        begin = (0..begin).rev().find(is_before)?;
    }
    // Lines that belong to the last changed server, or would, are read with it.
    let common = old.get(old.len() - after..)?;
    let belongs = |line: &&str| !is_blank(line) && indent_of(line) > indent;
    let next = common
        .iter()
        .position(|line| !is_blank(line) && !belongs(line));
    let tail = common.get(..next.unwrap_or(common.len()))?;
    let more = tail.iter().rposition(belongs).map_or(0, |last| last + 1);

    let list = List::around(&old, begin, indent)?;
    let (was, _) = servers(old.get(begin..old.len() - after + more)?, indent)?;
    let (is, values) = servers(new.get(begin..new.len() - after + more)?, indent)?;
    let place = list.before..list.before + was.len();
    let becomes = list.before..list.before + is.len();
    let mut spec = earlier.spec.clone();
    let known = &mut spec.backends.get_mut(list.backend)?.servers;
    if known.len() != list.length || known.get(place.clone())? != was {
        return None;
    }
    known.splice(place, is);
    // Without any, the key has no value any more, which is refused. What is wrong is told with its line, for which all has to be
    // read.
    if known.is_empty() || !validate::are_valid(known, becomes) {
        return None;
    }
    let values = earlier.values + values;
    (values <= MAX_SPEC_VALUES).then_some((spec, values))
}

/// The servers that `lines` say, each with a dash behind `indent` blanks, and how many values these have.
fn servers(lines: &[&str], indent: usize) -> Option<(Vec<Arc<Server>>, usize)> {
    match lines.iter().find(|line| !is_blank(line)) {
        None => return Some((Vec::new(), 0)),
        Some(first) if indent_of(first) != indent => return None,
        Some(_) => {}
    }
    // An anchor may be meant elsewhere, and an alias comes from there.
    if lines.iter().any(|line| line.contains(['&', '*'])) {
        return None;
    }
    let value = read(&lines.join("\n"), MAX_SPEC_VALUES).ok()?;
    let values = count(&value);
    Some((serde_json::from_value(value).ok()?, values))
}

/// What `text` says and how many values it has at most, where it has backends in the same words as `earlier`.
///
/// The text is read with one empty backend in the place of each run of these. That all are found there shows that they are backends
/// in the new text too, and no lines inside of something else.
fn with_known_backends(text: &str, earlier: &LoadedSpec) -> Option<(Spec, usize)> {
    const LEFT_OUT: &str = "(left out)";
    // Without anchors, what a backend says does not depend on other lines.
    let is_plain = |text: &str| !text.contains(['&', '\r', '\t']) && !text.contains(LEFT_OUT);
    if text.len() > MAX_SPEC_BYTES || !is_plain(text) || !is_plain(&earlier.text) {
        return None;
    }
    let (old, new) = (Backends::of(&earlier.text)?, Backends::of(text)?);
    if old.items.len() != earlier.spec.backends.len() {
        return None;
    }
    let known: HashMap<_, _> = old.items.into_iter().zip(&earlier.spec.backends).collect();
    let mut short = new.before.to_owned();
    // For each backend of the short text, those that it stands for; none where it is itself.
    let mut meant: Vec<Vec<&Backend>> = Vec::new();
    for item in new.items {
        match (known.get(item), meant.last_mut()) {
            (Some(backend), Some(run)) if !run.is_empty() => run.push(backend),
            (Some(backend), _) => {
                let indent = item.get(..indent_of(item))?;
                short.extend([indent, "- {name: ", LEFT_OUT, "}\n"]);
                meant.push(vec![backend]);
            }
            (None, _) => {
                short.push_str(item);
                meant.push(Vec::new());
            }
        }
    }
    short.push_str(new.after);
    let value = read(&short, MAX_SPEC_VALUES).ok()?;
    // No value is written in less than half a byte.
    let values = (earlier.values + count(&value)).min(2 * text.len());
    let mut spec: Spec = serde_json::from_value(value).ok()?;
    let found = std::mem::take(&mut spec.backends);
    if found.len() != meant.len() || values > MAX_SPEC_VALUES {
        return None;
    }
    for (backend, run) in found.into_iter().zip(meant) {
        match (backend.name == LEFT_OUT, run.is_empty()) {
            (true, false) => spec.backends.extend(run.into_iter().cloned()),
            (false, true) => spec.backends.push(backend),
            _ => return None,
        }
    }
    validate::validate(&spec)
        .is_empty()
        .then_some((spec, values))
}

/// The text of a spec whose backends have a dash each.
struct Backends<'t> {
    before: &'t str,
    /// Each with the empty lines and comments behind it.
    items: Vec<&'t str>,
    after: &'t str,
}

impl<'t> Backends<'t> {
    fn of(text: &'t str) -> Option<Self> {
        let lines = text.split_inclusive('\n').scan(0, |end, line| {
            let begin = std::mem::replace(end, *end + line.len());
            Some((begin, line))
        });
        let mut lines = lines.filter(|(_, line)| !is_blank(line));
        lines.find(|(_, line)| line.trim_end() == "backends:")?;
        let (first, line) = lines.next().filter(|(_, line)| is_item(line))?;
        let indent = indent_of(line);
        let (mut items, mut begin, mut end) = (Vec::new(), first, text.len());
        for (at, line) in lines.filter(|(_, line)| indent_of(line) <= indent) {
            if indent_of(line) < indent || !is_item(line) {
                end = at;
                break;
            }
            items.push(text.get(begin..at)?);
            begin = at;
        }
        items.push(text.get(begin..end)?);
        Some(Self {
            before: text.get(..first)?,
            items,
            after: text.get(end..)?,
        })
    }
}

/// Where a list of servers is.
struct List {
    /// Its backend's place.
    backend: usize,
    /// How many servers stand before the line that was asked about.
    before: usize,
    /// How many there are.
    length: usize,
}

impl List {
    /// The list with the server that begins at line `at`, with a dash behind `indent` blanks.
    fn around(lines: &[&str], at: usize, indent: usize) -> Option<Self> {
        let (before, head) = items_before(lines, 0..at, indent)?;
        let key = lines.get(head)?;
        if key.trim() != "servers:" {
            return None;
        }
        let outer = (0..head).rev().find(|at| {
            let line = lines.get(*at).copied().unwrap_or_default();
            is_item(line) && indent_of(line) < indent_of(key)
        })?;
        let (backend, head) = items_before(lines, 0..outer, indent_of(lines.get(outer)?))?;
        if lines.get(head)?.trim_end() != "backends:" {
            return None;
        }
        let after = lines.get(at..)?.iter().filter(|line| !is_blank(line));
        let after = after.take_while(|line| {
            indent_of(line) > indent || (indent_of(line) == indent && is_item(line))
        });
        let after = after.filter(|line| indent_of(line) == indent).count();
        Some(Self {
            backend,
            before,
            length: before + after,
        })
    }
}

/// How many items with `indent` there are at the end of `range`, and the line above them.
fn items_before(lines: &[&str], range: Range<usize>, indent: usize) -> Option<(usize, usize)> {
    let mut items = 0;
    for at in range.rev() {
        let line = lines.get(at)?;
        match indent_of(line) {
            _ if is_blank(line) => {}
            deeper if deeper > indent => {}
            same if same == indent && is_item(line) => items += 1,
            _ => return Some((items, at)),
        }
    }
    None
}

// These are asked of each line of a long text, so they look at bytes.

fn is_item(line: &str) -> bool {
    matches!(
        line.as_bytes().get(indent_of(line)..),
        Some([b'-', b' ', ..])
    )
}

/// Whether it says nothing: it is empty, or a comment.
fn is_blank(line: &str) -> bool {
    matches!(line.as_bytes().trim_ascii_start(), [] | [b'#', ..])
}

fn indent_of(line: &str) -> usize {
    let mut rest = line.as_bytes();
    while let [b' ', behind @ ..] = rest {
        rest = behind;
    }
    line.len() - rest.len()
}

#[cfg(test)]
#[path = "after_tests.rs"]
mod tests;
