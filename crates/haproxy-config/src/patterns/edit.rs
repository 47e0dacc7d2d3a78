//! Computes the Runtime API update between two versions of a *pattern file*: an HAProxy map or ACL list.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::Arc;

use hafleet_model::spec::Network;

use super::{Entry, EntryOrder, PatternUsage, entries};

/// The update that turns one version of a pattern file into the next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PatternEdit {
    /// Changes to individual entries. `added` and `changed` hold keys with their new values, and `removed` holds keys.
    Incremental {
        added: Vec<(String, String)>,
        changed: Vec<(String, String)>,
        removed: Vec<String>,
    },
    /// An atomic replacement with this content.
    Replace(Arc<str>),
}

impl fmt::Display for PatternEdit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Incremental {
            added,
            changed,
            removed,
        } = self
        else {
            return f.write_str("replaced entirely");
        };
        let counts = [
            (added.len(), "added"),
            (changed.len(), "changed"),
            (removed.len(), "removed"),
        ];
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        let parts: Vec<_> = counts
            .map(|(count, verb)| match count {
                1 => format!("1 entry {verb}"),
                _ => format!("{count} entries {verb}"),
            })
            .collect();
        f.write_str(&parts.join(", "))
    }
}

/// The maximum number of entries to edit individually. A larger change replaces the whole file, because edits are slow.
/// Up to version 2.8, HAProxy scans all entries for each edit, which takes a millisecond with 100,000 entries.
const MAX_INCREMENTAL_ENTRIES: usize = 1_000;

/// Up to this number of edited keys, a substring search for each key is cheaper than parsing the unchanged text.
const MAX_KEYS_FOR_SUBSTRING_SEARCH: usize = 16;

impl PatternEdit {
    /// Returns the update from `old` to `new`, or `None` if no lookup result would change. For speed, the common prefix
    /// and suffix of the two texts are excluded from the diff.
    pub fn between(old: &str, new: &Arc<str>, usage: PatternUsage) -> Option<Self> {
        let regions = DiffRegions::new(old, new);
        let parse = |text| entries(text, usage.has_values);
        let (old_entries, new_entries): (Vec<_>, Vec<_>) =
            (parse(regions.old).collect(), parse(regions.new).collect());
        if old_entries == new_entries {
            return None;
        }
        let is_at_end = parse(regions.suffix).next().is_none();
        let unchanged = [regions.prefix, regions.suffix];
        let diff = EntryDiff::compute(&old_entries, &new_entries, usage, is_at_end).filter(|_| {
            usage.order != EntryOrder::SameNetwork || are_distinct_networks(&new_entries, unchanged)
        });
        let Some(diff) = diff else {
            return Some(Self::Replace(Arc::clone(new)));
        };
        // An empty diff means that entries were only reordered, and that order does not matter in this file.
        if diff.len() == 0 {
            return None;
        }
        // `set map` rejects an empty value, so such a change must replace the file.
        let sets_empty_value = diff.changed.iter().any(|(_, value)| value.is_empty());
        // Edit incrementally only if that is cheap and gives the same result as replacing the file.
        let can_edit = diff.len() <= MAX_INCREMENTAL_ENTRIES
            && !sets_empty_value
            && !diff.conflicts_with(unchanged, usage);
        Some(match can_edit {
            true => diff.into_edit(),
            false => Self::Replace(Arc::clone(new)),
        })
    }
}

/// Returns whether no key of `edited` can denote the same network as another key of `edited`, or as a key in the
/// `unchanged` parts of the map. Only then is the position of the edited entries irrelevant.
fn are_distinct_networks(edited: &[Entry<'_>], unchanged: [&str; 2]) -> bool {
    let mut networks = HashSet::<Network>::new();
    let mut unchanged = unchanged.into_iter().flat_map(|text| entries(text, true));
    let are_distinct = edited
        .iter()
        .all(|(key, _)| key.parse().is_ok_and(|network| networks.insert(network)));
    let is_other_network = |(key, _): Entry<'_>| {
        key.parse()
            .is_ok_and(|network: Network| !networks.contains(&network))
    };
    edited.is_empty() || (are_distinct && unchanged.all(is_other_network))
}

/// Two texts, split at line boundaries into a common prefix, the differing middles and a common suffix.
struct DiffRegions<'t> {
    prefix: &'t str,
    old: &'t str,
    new: &'t str,
    suffix: &'t str,
}

impl<'t> DiffRegions<'t> {
    fn new(old: &'t str, new: &'t str) -> Self {
        let prefix_len = common_len(
            old.as_bytes().chunks(COMPARISON_CHUNK_BYTES),
            new.as_bytes().chunks(COMPARISON_CHUNK_BYTES),
            |left, right| left.iter().zip(right).take_while(|(a, b)| a == b).count(),
        );
        // Shrink the prefix to whole lines, so that no entry or UTF-8 character is split.
        let prefix_bytes = old.as_bytes().get(..prefix_len).unwrap_or_default();
        let last_newline = prefix_bytes.iter().rposition(|byte| *byte == b'\n');
        let (prefix, old_rest) = old.split_at(last_newline.map_or(0, |newline| newline + 1));
        let new_rest = new.get(prefix.len()..).unwrap_or_default();

        let suffix_len = common_len(
            old_rest.as_bytes().rchunks(COMPARISON_CHUNK_BYTES),
            new_rest.as_bytes().rchunks(COMPARISON_CHUNK_BYTES),
            |left, right| {
                let both = left.iter().rev().zip(right.iter().rev());
                both.take_while(|(a, b)| a == b).count()
            },
        );
        let suffix_bytes = old_rest
            .as_bytes()
            .get(old_rest.len() - suffix_len..)
            .unwrap_or_default();
        // Shrink the suffix to whole lines too.
        let first_newline = suffix_bytes.iter().position(|byte| *byte == b'\n');
        let whole_lines_len = first_newline.map_or(0, |newline| suffix_len - newline - 1);
        let (old_middle, suffix) = old_rest.split_at(old_rest.len() - whole_lines_len);
        Self {
            prefix,
            old: old_middle,
            new: new_rest
                .get(..new_rest.len() - suffix.len())
                .unwrap_or_default(),
            suffix,
        }
    }
}

/// Texts are compared in chunks of this size, which is faster than comparing single bytes.
const COMPARISON_CHUNK_BYTES: usize = 4096;

/// Returns how many bytes of two chunk sequences match before the first difference. `count_in_chunk` counts the
/// matching bytes within the first pair of chunks that differ.
fn common_len<'t>(
    left: impl Iterator<Item = &'t [u8]>,
    right: impl Iterator<Item = &'t [u8]>,
    count_in_chunk: impl Fn(&[u8], &[u8]) -> usize,
) -> usize {
    let mut count = 0;
    for (left_chunk, right_chunk) in left.zip(right) {
        if left_chunk != right_chunk {
            return count + count_in_chunk(left_chunk, right_chunk);
        }
        count += left_chunk.len();
    }
    count
}

#[derive(Default)]
struct EntryDiff<'t> {
    added: Vec<Entry<'t>>,
    changed: Vec<Entry<'t>>,
    removed: Vec<&'t str>,
}

impl<'t> EntryDiff<'t> {
    /// Diffs `old_entries` against `new_entries`. `is_at_end` means that no other entries follow them in the file.
    ///
    /// Returns `None` if the file must be replaced instead. That is the case if a key is duplicated, or if order
    /// matters and the Runtime API cannot produce the new order. The Runtime API can add entries only at the end.
    fn compute(
        old_entries: &[Entry<'t>],
        new_entries: &[Entry<'t>],
        usage: PatternUsage,
        is_at_end: bool,
    ) -> Option<Self> {
        let mut old_values: HashMap<_, _> = old_entries.iter().copied().collect();
        let new_keys: HashSet<_> = new_entries.iter().map(|(key, _)| *key).collect();
        if old_values.len() < old_entries.len() || new_keys.len() < new_entries.len() {
            return None;
        }
        let is_ordered = usage.order == EntryOrder::All;
        let mut diff = Self::default();
        let mut kept_in_new_order = Vec::new();
        for (key, value) in new_entries {
            match old_values.remove(key) {
                // An existing entry follows a new one, but new entries can only be appended.
                Some(_) if is_ordered && !diff.added.is_empty() => return None,
                Some(old_value) => {
                    kept_in_new_order.push(*key);
                    if old_value != *value {
                        diff.changed.push((key, value));
                    }
                }
                None => diff.added.push((key, value)),
            }
        }
        // The keys that are left in `old_values` are missing from `new_entries`.
        diff.removed = old_values.into_keys().collect();
        diff.removed.sort_unstable();

        if !is_ordered {
            return Some(diff);
        }
        let kept_in_old_order = old_entries.iter().map(|(key, _)| *key);
        let kept_in_old_order = kept_in_old_order.filter(|key| new_keys.contains(key));
        let adds_only_at_end = is_at_end || diff.added.is_empty();
        let is_in_order = kept_in_old_order.eq(kept_in_new_order) && adds_only_at_end;
        is_in_order.then_some(diff)
    }

    fn len(&self) -> usize {
        self.added.len() + self.changed.len() + self.removed.len()
    }

    /// Returns whether an edited key also occurs in `unchanged`, the common prefix and suffix. Such a duplicate key
    /// cannot be edited individually. A change or removal would affect both entries, and an added entry would be
    /// shadowed by the existing entry.
    fn conflicts_with(&self, unchanged: [&str; 2], usage: PatternUsage) -> bool {
        let keys = self.added.iter().chain(&self.changed).map(|(key, _)| *key);
        let keys: HashSet<_> = keys.chain(self.removed.iter().copied()).collect();
        // Avoid parsing a text that contains none of the keys as a substring.
        let may_contain = |text: &&str| {
            keys.len() > MAX_KEYS_FOR_SUBSTRING_SEARCH || keys.iter().any(|key| text.contains(key))
        };
        let mut unchanged = unchanged.into_iter().filter(may_contain);
        unchanged.any(|text| entries(text, usage.has_values).any(|(key, _)| keys.contains(key)))
    }

    fn into_edit(self) -> PatternEdit {
        let to_owned = |entries: Vec<Entry<'_>>| {
            let entries = entries.into_iter();
            entries
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect()
        };
        PatternEdit::Incremental {
            added: to_owned(self.added),
            changed: to_owned(self.changed),
            removed: self.removed.into_iter().map(str::to_owned).collect(),
        }
    }
}

#[cfg(test)]
#[path = "edit_tests.rs"]
mod tests;
