//! What of a configuration only a reload can change, section by section.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use hafleet_model::Digest;
use serde::{Deserialize, Serialize};

use crate::text::{begins_section, plain_words};

/// What the header of a backend's section begins with.
const BACKEND: &str = "backend ";

/// A configuration without what the Runtime API can change: two renderings with equal signatures differ at most in the
/// addresses, ports and weights of servers that both have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReloadSignature {
    sections: Vec<(String, Digest)>,
}

impl ReloadSignature {
    /// The signature of a configuration in which changeable values are blanked out already.
    pub(super) fn of(shape: &str) -> Self {
        let mut sections: Vec<(String, String)> = Vec::new();
        for line in shape.lines() {
            let mut words = line.split_whitespace();
            let first = words.next().unwrap_or_default();
            if begins_section(first) {
                let name = words.next().unwrap_or_default();
                let header = format!("{first} {name}").trim_end().to_owned();
                sections.push((header, String::new()));
            } else if sections.is_empty() && !first.is_empty() {
                sections.push(("the beginning".to_owned(), String::new()));
            }
            if let Some((_, text)) = sections.last_mut() {
                text.push_str(line.trim_end());
                text.push('\n');
            }
        }
        let digested =
            |(header, text): (String, String)| (header, Digest::of(text.trim_end().as_bytes()));
        Self {
            sections: sections.into_iter().map(digested).collect(),
        }
    }

    /// Has `files` belong to it, by their names: HAProxy reads them when it starts.
    pub(super) fn add<'f>(&mut self, files: impl Iterator<Item = (&'f str, Digest)>) {
        let files = files.map(|(name, digest)| (name.to_owned(), digest));
        self.sections.extend(files);
    }

    /// How `self` differs from the `earlier` one, in words for people; nothing when they are equal.
    pub fn difference_from(&self, earlier: &Self) -> Option<String> {
        if self == earlier {
            return None;
        }
        let (old, new) = (earlier.by_header(), self.by_header());
        let keys_without = |some: &BTreeMap<&str, Vec<Digest>>,
                            others: &BTreeMap<&str, Vec<Digest>>| {
            let keys = some.keys().filter(|key| !others.contains_key(*key));
            keys.map(|key| (*key).to_owned()).collect::<Vec<_>>()
        };
        let changed = new
            .iter()
            .filter(|(key, digests)| old.get(*key).is_some_and(|before| before != *digests))
            .map(|(key, _)| (*key).to_owned());
        let parts = [
            ("changed", changed.collect()),
            ("added", keys_without(&new, &old)),
            ("removed", keys_without(&old, &new)),
        ];
        let mut words = String::new();
        for (verb, headers) in parts {
            append(&mut words, verb, &headers);
        }
        if words.is_empty() {
            let order = self.order();
            if order.is_some() && order == earlier.order() {
                return None;
            }
            words.push_str("section order changed");
        }
        Some(words)
    }

    /// The sections whose order means something; none where backends may inherit from different defaults.
    fn order(&self) -> Option<Vec<&(String, Digest)>> {
        let is_backend = |(header, _): &&(String, Digest)| header.starts_with(BACKEND);
        let mut behind = self.sections.iter().skip_while(|it| !is_backend(it));
        let is_plain = !behind.any(|(header, _)| header.starts_with("defaults"));
        let others = self.sections.iter().filter(|it| !is_backend(it));
        is_plain.then(|| others.collect())
    }

    /// The backends that have a section.
    pub fn backends(&self) -> BTreeSet<&str> {
        let sections = self.sections.iter();
        sections
            .filter_map(|(header, _)| header.strip_prefix(BACKEND))
            .collect()
    }

    /// The same without the sections of `backends`.
    #[must_use]
    pub fn without(&self, backends: &BTreeSet<&str>) -> Self {
        let is_one = |header: &str| {
            let name = header.strip_prefix(BACKEND);
            name.is_some_and(|name| backends.contains(name))
        };
        let others = self.sections.iter().filter(|(header, _)| !is_one(header));
        Self {
            sections: others.cloned().collect(),
        }
    }

    /// Whether sections called `name`, such as `backend name` and `listen name`, are there and are what they were.
    pub fn has_same_sections(&self, earlier: &Self, name: &str) -> bool {
        let of = |signature: &Self| -> Vec<(String, Digest)> {
            let sections = signature.sections.iter();
            let named = sections.filter(|(header, _)| plain_words(header).get(1) == Some(&name));
            named.cloned().collect()
        };
        let now = of(self);
        !now.is_empty() && now == of(earlier)
    }

    fn by_header(&self) -> BTreeMap<&str, Vec<Digest>> {
        let mut map: BTreeMap<&str, Vec<Digest>> = BTreeMap::new();
        for (header, digest) in &self.sections {
            map.entry(header).or_default().push(*digest);
        }
        map
    }
}

/// Adds `frontend web and backend app changed` to a sentence, naming at most four.
fn append(words: &mut String, verb: &str, headers: &[String]) {
    let Some((last, others)) = headers.split_last() else {
        return;
    };
    if !words.is_empty() {
        words.push_str("; ");
    }
    let named = match others.len() {
        0 => last.clone(),
        1..=3 => format!("{} and {last}", others.join(", ")),
        more => format!("{} and {} others", others[..3].join(", "), more - 2),
    };
    let _ = write!(words, "{named} {verb}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_difference_names_sections() {
        let before =
            ReloadSignature::of("global\n  maxconn 1\nfrontend web\n  bind :1\nbackend old\n");
        let after =
            ReloadSignature::of("global\n  maxconn 2\nfrontend web\n  bind :1\nbackend new\n");
        assert_eq!(
            after.difference_from(&before).unwrap(),
            "global changed; backend new added; backend old removed"
        );
        assert_eq!(after.difference_from(&after), None);
    }

    #[test]
    fn a_new_order_is_a_difference_unless_it_is_that_of_backends() {
        let differ = |before: &str, after: &str| {
            let [before, after] = [before, after].map(ReloadSignature::of);
            after.difference_from(&before).is_some()
        };
        assert!(differ(
            "frontend a\nfrontend b\n",
            "frontend b\nfrontend a\n"
        ));
        assert!(!differ(
            "defaults\nbackend a\nbackend b\n",
            "defaults\nbackend b\nbackend a\n"
        ));
        assert!(differ(
            "backend a\ndefaults\nbackend b\n",
            "backend b\ndefaults\nbackend a\n"
        ));
    }

    #[test]
    fn backends_are_found_and_left_out() {
        let found = ReloadSignature::of("defaults\nbackend a\n  b\nbackend ab\nlisten c\n");
        assert_eq!(found.backends(), ["a", "ab"].into());
        let others = ReloadSignature::of("defaults\nbackend ab\nlisten c\n");
        assert_eq!(found.without(&["a", "c"].into()), others);
    }

    #[test]
    fn many_sections_are_counted() {
        let text: String = (0..9).map(|n| format!("backend b{n}\n")).collect();
        let words = ReloadSignature::of(&text)
            .difference_from(&ReloadSignature::of(""))
            .unwrap();
        assert_eq!(
            words,
            "backend b0, backend b1, backend b2 and 6 others added"
        );
    }
}
