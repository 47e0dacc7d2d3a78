//! What differs between two contents of a file, as HAProxy is told it.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::Arc;

use hafleet_model::spec::Network;

use super::{Accepts, Entry, Usage, entries};

/// What leads from one content of a file to the next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Some entries.
    Some {
        /// Those that come, behind all others.
        more: Vec<(String, String)>,
        /// Those that get another value.
        set: Vec<(String, String)>,
        /// The keys of those that go.
        less: Vec<String>,
    },
    /// All of it, in one stroke: this is to be the content.
    Whole(Arc<str>),
}

impl fmt::Display for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Some { more, set, less } = self else {
            return f.write_str("replaced entirely");
        };
        let counts = [
            (more.len(), "added"),
            (set.len(), "changed"),
            (less.len(), "removed"),
        ];
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        let words: Vec<_> = counts
            .map(|(count, verb)| match count {
                1 => format!("1 entry {verb}"),
                _ => format!("{count} entries {verb}"),
            })
            .collect();
        f.write_str(&words.join(", "))
    }
}

/// So many entries are changed one by one. HAProxy looks for each in all of them up to 2.8, which takes a millisecond with 100,000.
const MOST: usize = 1_000;

/// So many keys are looked for in a text one by one.
const FEW: usize = 16;

impl Edit {
    /// What leads from the content `old` to `new`, which are used as `usage` says; none where it would change no answer. The cost is
    /// that of what stands between the first difference and the last, and of one look at the rest.
    pub fn between(old: &str, new: &Arc<str>, usage: Usage) -> Option<Self> {
        let parts = Parts::of(old, new);
        let read = |text| entries(text, usage.has_values);
        let (before, after): (Vec<_>, Vec<_>) =
            (read(parts.old).collect(), read(parts.new).collect());
        if before == after {
            return None;
        }
        let some = Draft::of(&before, &after, usage, read(parts.behind).next().is_none());
        if some.as_ref().is_some_and(|draft| draft.len() == 0) {
            return None;
        }
        let some = some.filter(|draft| {
            draft.len() <= MOST && !draft.touches([parts.ahead, parts.behind], usage)
        });
        Some(some.map_or_else(|| Self::Whole(Arc::clone(new)), Draft::into_edit))
    }
}

/// Two texts, parted at lines into what they have alike at their beginnings and ends, and what stands between.
struct Parts<'t> {
    ahead: &'t str,
    old: &'t str,
    new: &'t str,
    behind: &'t str,
}

impl<'t> Parts<'t> {
    fn of(old: &'t str, new: &'t str) -> Self {
        let begins = alike(
            old.as_bytes().chunks(AT_ONCE),
            new.as_bytes().chunks(AT_ONCE),
            |two| two.0.iter().zip(two.1).take_while(|(a, b)| a == b).count(),
        );
        // Line ends are characters of their own, so that each part is text.
        let ahead = old.as_bytes().get(..begins).unwrap_or_default();
        let ahead = ahead.iter().rposition(|byte| *byte == b'\n');
        let (ahead, old) = old.split_at(ahead.map_or(0, |at| at + 1));
        let new = new.get(ahead.len()..).unwrap_or_default();
        let ends = alike(
            old.as_bytes().rchunks(AT_ONCE),
            new.as_bytes().rchunks(AT_ONCE),
            |two| {
                let both = two.0.iter().rev().zip(two.1.iter().rev());
                both.take_while(|(a, b)| a == b).count()
            },
        );
        let behind = old.as_bytes().get(old.len() - ends..).unwrap_or_default();
        let behind = behind.iter().position(|byte| *byte == b'\n');
        let behind = behind.map_or(0, |at| ends - at - 1);
        let (old, behind) = old.split_at(old.len() - behind);
        Self {
            ahead,
            old,
            new: new.get(..new.len() - behind.len()).unwrap_or_default(),
            behind,
        }
    }
}

/// So many bytes are compared at once.
const AT_ONCE: usize = 4096;

/// How many bytes two texts have alike, which are given in parts; `in_part` counts those of two parts that differ.
fn alike<'t>(
    one: impl Iterator<Item = &'t [u8]>,
    other: impl Iterator<Item = &'t [u8]>,
    in_part: impl Fn((&[u8], &[u8])) -> usize,
) -> usize {
    let mut count = 0;
    for two in one.zip(other) {
        if two.0 != two.1 {
            return count + in_part(two);
        }
        count += two.0.len();
    }
    count
}

/// Entries that differ.
#[derive(Default)]
struct Draft<'t> {
    more: Vec<Entry<'t>>,
    set: Vec<Entry<'t>>,
    less: Vec<&'t str>,
}

impl<'t> Draft<'t> {
    /// What leads from `before` to `after`; none where a key is there twice, or where entries that come cannot stand behind all others,
    /// as they do that come while HAProxy runs. `are_last` tells that nothing stands behind `after`.
    fn of(before: &[Entry<'t>], after: &[Entry<'t>], usage: Usage, are_last: bool) -> Option<Self> {
        let mut old: HashMap<_, _> = before.iter().copied().collect();
        let new: HashSet<_> = after.iter().map(|(key, _)| *key).collect();
        if old.len() < before.len() || new.len() < after.len() {
            return None;
        }
        let mut draft = Self::default();
        let mut kept = Vec::new();
        for (key, value) in after {
            match old.remove(key) {
                Some(_) if usage.is_ordered && !draft.more.is_empty() => return None,
                Some(known) => {
                    kept.push(*key);
                    if known != *value {
                        draft.set.push((key, value));
                    }
                }
                None => draft.more.push((key, value)),
            }
        }
        draft.less = old.into_keys().collect();
        draft.less.sort_unstable();
        let stay = before.iter().map(|(key, _)| *key);
        let stay = stay.filter(|key| new.contains(key));
        let is_in_order = || stay.eq(kept) && (are_last || draft.more.is_empty());
        let is_right = !usage.is_ordered || is_in_order();
        is_right.then_some(draft)
    }

    fn len(&self) -> usize {
        self.more.len() + self.set.len() + self.less.len()
    }

    /// Whether a command for one of these would be about an entry of `others` too, or the first of the two decides.
    fn touches(&self, others: [&str; 2], usage: Usage) -> bool {
        let named = self.more.iter().chain(&self.set).map(|(key, _)| *key);
        let named: HashSet<_> = named.chain(self.less.iter().copied()).collect();
        // A network can be written in more than one way.
        let is_by_network = usage.has_values && usage.keys == Accepts::Networks;
        let networks = self.more.iter().filter(|_| is_by_network);
        let networks = networks.filter_map(|(key, _)| key.parse::<Network>().ok());
        let networks: HashSet<_> = networks.collect();
        let is_one = |key: &str| {
            let network = || key.parse::<Network>();
            let is_network = || network().is_ok_and(|network| networks.contains(&network));
            named.contains(key) || (!networks.is_empty() && is_network())
        };
        // Of few keys it is soon told that a text has none.
        let may_have = |text: &&str| {
            let is_short = networks.is_empty() && named.len() <= FEW;
            !is_short || named.iter().any(|key| text.contains(key))
        };
        let mut others = others.into_iter().filter(may_have);
        others.any(|text| entries(text, usage.has_values).any(|(key, _)| is_one(key)))
    }

    fn into_edit(self) -> Edit {
        let own = |entries: Vec<Entry<'_>>| {
            let entries = entries.into_iter();
            entries
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect()
        };
        Edit::Some {
            more: own(self.more),
            set: own(self.set),
            less: self.less.into_iter().map(str::to_owned).collect(),
        }
    }
}

#[cfg(test)]
#[path = "edit_tests.rs"]
mod tests;
