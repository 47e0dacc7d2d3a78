//! Undoes one change in a text that others have changed since. The text is a spec or a part.
//!
//! This is a three-way merge of the parsed values, so comments and layout cannot cause a conflict. If a later change has
//! overwritten a value, the later change wins. If it is unclear what a later change has overwritten, the revert fails.

use std::collections::BTreeSet;

use hafleet_api::Failure;
use hafleet_model::spec::{
    self, MAX_SPEC_VALUES, expand_server_strings, server_entries, server_mapping,
};
use serde_json::{Map, Value};

use super::files::patch_and_verify;
use super::text::{Operation, Segment};

/// The maximum number of in-place edits, each of which parses the text again. A larger revert replaces whole sections.
const MAX_EDITS: usize = 32;

type Edit<'a> = (Vec<Segment<'a>>, Operation<'a>);

/// Returns `current` without the change from `before` to `after`. The result equals `current` if nothing is left of
/// that change. The backends in `kept_servers` keep their current servers.
pub(crate) fn revert_text(
    [before, after, current]: [&str; 3],
    kept_servers: &[String],
) -> Result<String, Failure> {
    if before == after {
        return Ok(current.to_owned());
    }
    if current == after && kept_servers.is_empty() {
        return Ok(before.to_owned());
    }
    let (mut before, mut after, value) = (parse(before)?, parse(after)?, parse(current)?);
    // Files are independent of each other, so merge them one by one even if the change added or removed the section.
    if value.get("files").is_some() {
        for root in [&mut before, &mut after]
            .into_iter()
            .filter_map(Value::as_object_mut)
        {
            root.entry("files").or_insert_with(|| Map::new().into());
        }
    }
    // A server is the same item whether it is a string or a mapping, so merge all servers as mappings.
    let mut expanded = value.clone();
    let strings = [&mut before, &mut expanded].map(expand_server_strings);
    expand_server_strings(&mut after);
    let mut reverted =
        revert_value(Some(&before), Some(&after), Some(&expanded))?.unwrap_or_default();
    keep_servers(&expanded, &mut reverted, kept_servers);
    restore_server_strings(&mut reverted, &strings.into_iter().flatten().collect());

    let edits_to_depth = |max_depth| {
        let mut edits = Vec::new();
        collect_edits(&value, &reverted, &[], max_depth, &mut edits);
        edits
    };
    let mut edits = edits_to_depth(usize::MAX);
    if edits.len() > MAX_EDITS {
        edits = edits_to_depth(0);
    }
    if edits.is_empty() {
        return Ok(current.to_owned());
    }
    let edits = edits
        .iter()
        .map(|(path, operation)| (path.as_slice(), *operation));
    patch_and_verify(current, &edits.collect::<Vec<_>>())
}

/// Copies the `servers` of the backends in `names` from `current` to `reverted`.
fn keep_servers(current: &Value, reverted: &mut Value, names: &[String]) {
    let backends = reverted.get_mut("backends").and_then(Value::as_array_mut);
    for backend in backends.into_iter().flatten() {
        let is_kept = names.iter().any(|name| identity(backend) == name);
        let old = find(items(current.get("backends")), backend).filter(|_| is_kept);
        if let (Some(servers), Some(fields)) = (
            old.and_then(|old| old.get("servers")),
            backend.as_object_mut(),
        ) {
            fields.insert("servers".to_owned(), servers.clone());
        }
    }
}

/// Writes each server in `root` as one of `strings`, if that string stands for the same mapping.
fn restore_server_strings(root: &mut Value, strings: &BTreeSet<String>) {
    for server in server_entries(root) {
        let name = server["name"].as_str().and_then(|name| strings.get(name));
        if let Some(name) = name.filter(|name| server_mapping(name).as_ref() == Some(server)) {
            *server = name.as_str().into();
        }
    }
}

fn items(list: Option<&Value>) -> &[Value] {
    list.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Returns whether the texts differ only in comments and layout.
pub(crate) fn has_same_value(left: &str, right: &str) -> Result<bool, Failure> {
    Ok(left == right || parse(left)? == parse(right)?)
}

fn parse(text: &str) -> Result<Value, Failure> {
    spec::parse_yaml(text, MAX_SPEC_VALUES).map_err(Failure::InvalidSpec)
}

/// Returns `current` without the change from `before` to `after`. `None` is an absent value.
fn revert_value(
    before: Option<&Value>,
    after: Option<&Value>,
    current: Option<&Value>,
) -> Result<Option<Value>, Failure> {
    Ok(match (before, after, current) {
        _ if before == after => current.cloned(),
        _ if current == after => before.cloned(),
        (Some(Value::Object(before)), Some(Value::Object(after)), Some(Value::Object(current))) => {
            let removed = before.keys().filter(|key| !current.contains_key(*key));
            let mut fields = Map::new();
            for key in current.keys().chain(removed) {
                let value = revert_value(before.get(key), after.get(key), current.get(key))?;
                fields.extend(value.map(|value| (key.clone(), value)));
            }
            Some(fields.into())
        }
        // A later change has only added fields to a new item, such as a weight to a server.
        (None, Some(Value::Object(after)), Some(Value::Object(current)))
            if after.contains_key("name")
                && after
                    .iter()
                    .all(|(key, value)| current.get(key) == Some(value)) =>
        {
            None
        }
        (_, _, Some(Value::Array(current))) => {
            Some(revert_list(items(before), items(after), current)?.into())
        }
        _ => current.cloned(),
    })
}

/// Returns the value that identifies a list item: its `name`, or else the whole item.
fn identity(item: &Value) -> &Value {
    item.get("name").unwrap_or(item)
}

fn find<'a>(list: &'a [Value], item: &Value) -> Option<&'a Value> {
    list.iter().find(|other| identity(other) == identity(item))
}

/// Returns the items of `list` that have no `name`, and that `other` lacks.
fn unnamed_only_in<'a>(list: &'a [Value], other: &[Value]) -> Vec<&'a Value> {
    let is_unique = |item: &&Value| item.get("name").is_none() && !other.contains(item);
    list.iter().filter(is_unique).collect()
}

fn revert_list(
    before: &[Value],
    after: &[Value],
    current: &[Value],
) -> Result<Vec<Value>, Failure> {
    // Modifying an unnamed item, such as a route, looks like a removal and an addition. If a later change has modified
    // that item again, restoring the original would put two versions of it in the list.
    let (added, removed) = (
        unnamed_only_in(after, before),
        unnamed_only_in(before, after),
    );
    let overwritten = added.iter().filter(|item| !current.contains(item)).count();
    if overwritten > 0 && !removed.is_empty() && !unnamed_only_in(current, after).is_empty() {
        if overwritten == added.len() && removed.len() <= overwritten {
            return Ok(current.to_vec());
        }
        let problem = "a later change has modified some of the same routes or rules".to_owned();
        return Err(Failure::invalid("spec", problem));
    }
    let mut reverted = Vec::new();
    for item in current {
        reverted.extend(revert_value(
            find(before, item),
            find(after, item),
            Some(item),
        )?);
    }
    restore_order(before, after, &mut reverted);
    // Restore each removed item behind its former predecessor, because the order of routes and rules matters.
    let mut position = 0;
    for item in before {
        match reverted
            .iter()
            .position(|other| identity(other) == identity(item))
        {
            Some(index) => position = index + 1,
            None if find(after, item).is_none() => {
                reverted.insert(position, item.clone());
                position += 1;
            }
            None => {}
        }
    }
    Ok(reverted)
}

/// Undoes a reordering from `before` to `after`, unless a later change has reordered the same items of `list` again.
fn restore_order(before: &[Value], after: &[Value], list: &mut [Value]) {
    let position_in = |items: &[Value], item: &Value| {
        items
            .iter()
            .position(|other| identity(other) == identity(item))
    };
    let positions = |item: &Value| position_in(before, item).zip(position_in(after, item));
    let slots = list
        .iter_mut()
        .filter_map(|item| Some((positions(item)?, item)));
    let slots: Vec<_> = slots.collect();
    if !slots.is_sorted_by_key(|((_, in_after), _)| *in_after) {
        return;
    }
    let items = slots
        .iter()
        .map(|((in_before, _), item)| (*in_before, Value::clone(item)));
    let mut items: Vec<_> = items.collect();
    items.sort_by_key(|(in_before, _)| *in_before);
    for ((_, slot), (_, item)) in slots.into_iter().zip(items) {
        *slot = item;
    }
}

/// Adds the edits that turn the collection `from` at `path` into `to`. Values below `max_depth` are replaced whole.
/// Returns `false`, and adds nothing, if the caller must replace the whole collection.
fn collect_edits<'a>(
    from: &'a Value,
    to: &'a Value,
    path: &[Segment<'a>],
    max_depth: usize,
    edits: &mut Vec<Edit<'a>>,
) -> bool {
    let child = |segment| [path, &[segment]].concat();
    match (from, to) {
        _ if from == to => {}
        _ if path.len() > max_depth => return false,
        (Value::Object(from), Value::Object(to)) if !to.is_empty() => {
            for (key, value) in to {
                let is_edited = from.get(key).is_some_and(|old| {
                    collect_edits(old, value, &child(Segment::Key(key)), max_depth, edits)
                });
                if !is_edited {
                    edits.push((path.to_vec(), Operation::Set(key, value)));
                }
            }
            let removed = from.keys().filter(|key| !to.contains_key(*key));
            edits.extend(removed.map(|key| (path.to_vec(), Operation::Unset(key))));
        }
        (Value::Array(from), Value::Array(to)) if !to.is_empty() => {
            // A list can be edited in place if the items that stay are the first items of `to`.
            let items = from.iter().enumerate();
            let (kept, removed): (Vec<_>, Vec<_>) =
                items.partition(|(_, item)| find(to, item).is_some());
            let kept_identities = kept.iter().map(|(_, item)| identity(item));
            if !kept_identities.eq(to.iter().take(kept.len()).map(identity)) {
                return false;
            }
            // A server cannot change between a string and a mapping in place.
            let mut pairs = kept.iter().zip(to);
            if pairs.any(|((_, old), new)| old.is_object() != new.is_object()) {
                return false;
            }
            // Two items with the same identity are now either equal or both mappings, so these calls succeed.
            for ((index, old), new) in kept.iter().zip(to) {
                collect_edits(old, new, &child(Segment::Index(*index)), max_depth, edits);
            }
            let appended = to.iter().skip(kept.len()).map(Operation::Append);
            let removed = removed
                .iter()
                .rev()
                .map(|(index, _)| Operation::Remove(*index));
            edits.extend(
                appended
                    .chain(removed)
                    .map(|operation| (path.to_vec(), operation)),
            );
        }
        _ => return false,
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revert_keeps_later_changes() {
        for [before, after, current, expected] in [
            // Without a later change, the original text returns.
            ["a: 1 # old", "a: 2", "a: 2", "a: 1 # old"],
            [
                "a: 1\n",
                "a: 2\n",
                "a: 2 # why\nb: 3\n",
                "a: 1 # why\nb: 3\n",
            ],
            ["a: 1\n", "a: 2\n", "a: 3\n", "a: 3\n"],
            [
                "a: 1\n",
                "a: 1\nb: 2\n",
                "# why\na: 1\nb: 2\n",
                "# why\na: 1\n",
            ],
            // Named items are merged one by one.
            [
                "l: [{name: a, port: 1}]",
                "l: [{name: a, port: 2}, {name: b}]",
                "l: [{name: a, port: 2}, {name: b}, {name: c}]",
                "l: [{name: a, port: 1}, {name: c}]",
            ],
            [
                "l: [a]",
                "l: [a, {name: b}]",
                "l: [a, {name: b, weight: 2}]",
                "l: [a]",
            ],
            // Unnamed items return to their position, unless a later change has modified their replacement.
            [
                "l: [a, b, c]",
                "l: [a, x, c]",
                "l: [z, a, x, c]",
                "l: [z, a, b, c]",
            ],
            ["l: [a, b]", "l: [a, x]", "l: [a, y]", "l: [a, y]"],
            ["l: [a]", "l: [a, x, y]", "l: [a, x, z]", "l: [a, z]"],
            // The order of items is a value too.
            ["l: [a, b]", "l: [b, a]", "l: [b, z, a]", "l: [a, z, b]"],
            [
                "l: [a, b, c]",
                "l: [b, a, c]",
                "l: [c, b, a]",
                "l: [c, b, a]",
            ],
            [
                "a: 1",
                "a: 1\nfiles: {x: p}",
                "a: 1\nfiles: {x: p, z: q}",
                "a: 1\nfiles: {z: q}",
            ],
        ] {
            assert_eq!(
                revert_text([before, after, current], &[]).unwrap(),
                expected
            );
        }
    }

    #[test]
    fn server_string_and_its_mapping_are_one_item() {
        let spec = |servers: &str| format!("backends: [{{name: app, servers: [{servers}]}}]");
        let long = |fields: &str| format!("{{name: 'a:1', address: a, port: 1, {fields}}}");
        let (weight, backup) = (long("weight: 5"), long("backup: true"));
        let both = long("weight: 5, backup: true");
        for servers in [
            ["a:1", &weight, &format!("{weight}, b:2"), "a:1, b:2"],
            ["a:1", &weight, &both, &backup],
            ["b:2", "b:2, a:1", &format!("b:2, {weight}"), "b:2"],
            ["a:1, b:2", "a:1, c:3", "a:1, d:4", "a:1, b:2, d:4"],
        ] {
            let [before, after, current, expected] = servers.map(spec);
            let reverted = revert_text([&before, &after, &current], &[]).unwrap();
            assert_eq!(parse(&reverted).unwrap(), parse(&expected).unwrap());
        }
    }

    #[test]
    fn partly_overwritten_list_is_a_conflict() {
        // Neither text shows whether `z` has replaced `a` or `b`, and `x` is still in effect.
        let error = revert_text(["l: [a, b]", "l: [x, y]", "l: [x, z]"], &[]).unwrap_err();
        assert!(error.to_string().contains("a later change"), "{error}");
    }
}
