//! The *reload signature* of a configuration has one digest per section. Each digest covers only the settings that
//! need a reload to change.
//!
//! Keep the computation the same between releases, because agents store the signature in `applied.json`. If an upgraded
//! agent computes a different signature, its next change reloads HAProxy, even if the Runtime API would be enough.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use hafleet_model::Digest;
use serde::{Deserialize, Serialize};

use crate::text::{is_section_keyword, plain_words};

const BACKEND_PREFIX: &str = "backend ";

/// A fingerprint of a configuration that ignores whatever the Runtime API can change, such as the addresses, ports and
/// weights of servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReloadSignature {
    /// The header (such as `backend app`) and digest of each section. `add_files` appends one more entry per file, with
    /// the file's name as the header.
    sections: Vec<(String, Digest)>,
}

impl ReloadSignature {
    /// Computes the signature of `signature_text`, in which values that can change at runtime are already masked.
    pub(super) fn from_text(signature_text: &str) -> Self {
        let mut sections: Vec<(String, String)> = Vec::new();
        for line in signature_text.lines() {
            let mut words = line.split_whitespace();
            let first = words.next().unwrap_or_default();
            if is_section_keyword(first) {
                let name = words.next().unwrap_or_default();
                let header = format!("{first} {name}").trim_end().to_owned();
                sections.push((header, String::new()));
            } else if sections.is_empty() && !first.is_empty() {
                // Lines before the first section get this pseudo-header. It is persisted, so do not reword it.
                sections.push(("the beginning".to_owned(), String::new()));
            }
            if let Some((_, text)) = sections.last_mut() {
                text.push_str(line.trim_end());
                text.push('\n');
            }
        }
        let to_digest =
            |(header, text): (String, String)| (header, Digest::of(text.trim_end().as_bytes()));
        Self {
            sections: sections.into_iter().map(to_digest).collect(),
        }
    }

    /// Adds the names and digests of files that HAProxy reads only at startup.
    pub(super) fn add_files<'f>(&mut self, files: impl Iterator<Item = (&'f str, Digest)>) {
        let files = files.map(|(name, digest)| (name.to_owned(), digest));
        self.sections.extend(files);
    }

    /// Describes how `self` differs from `earlier`, or returns `None` if the two are equivalent.
    pub fn difference_from(&self, earlier: &Self) -> Option<String> {
        if self == earlier {
            return None;
        }
        let (old, new) = (earlier.by_header(), self.by_header());
        let changed = new
            .iter()
            .filter(|(key, digests)| old.get(*key).is_some_and(|before| before != *digests))
            .map(|(key, _)| (*key).to_owned());
        let parts = [
            ("changed", changed.collect()),
            ("added", headers_only_in_first(&new, &old)),
            ("removed", headers_only_in_first(&old, &new)),
        ];
        let mut description = String::new();
        for (verb, headers) in parts {
            append_clause(&mut description, verb, &headers);
        }
        // If no section was changed, added or removed, only their order can differ.
        if description.is_empty() {
            let order = self.order_sensitive_sections();
            let only_backends_moved =
                order.is_some() && order == earlier.order_sensitive_sections();
            if only_backends_moved {
                return None;
            }
            description.push_str("section order changed");
        }
        Some(description)
    }

    /// Returns the sections whose order matters. Normally, these are all sections except the backends.
    ///
    /// Returns `None` if the order of the backends matters too. That happens if a `defaults` section follows a backend,
    /// because each backend inherits from the last `defaults` section before it.
    fn order_sensitive_sections(&self) -> Option<Vec<&(String, Digest)>> {
        let is_backend = |(header, _): &&(String, Digest)| header.starts_with(BACKEND_PREFIX);
        let mut from_first_backend = self
            .sections
            .iter()
            .skip_while(|section| !is_backend(section));
        let backends_share_defaults =
            !from_first_backend.any(|(header, _)| header.starts_with("defaults"));
        let others = self.sections.iter().filter(|section| !is_backend(section));
        backends_share_defaults.then(|| others.collect())
    }

    pub fn backends(&self) -> BTreeSet<&str> {
        let sections = self.sections.iter();
        sections
            .filter_map(|(header, _)| header.strip_prefix(BACKEND_PREFIX))
            .collect()
    }

    #[must_use]
    pub fn without_backends(&self, backends: &BTreeSet<&str>) -> Self {
        let is_excluded = |header: &str| {
            let name = header.strip_prefix(BACKEND_PREFIX);
            name.is_some_and(|name| backends.contains(name))
        };
        let others = self
            .sections
            .iter()
            .filter(|(header, _)| !is_excluded(header));
        Self {
            sections: others.cloned().collect(),
        }
    }

    /// Returns whether `self` and `earlier` have identical sections called `name`. Returns `false` if there are no such
    /// sections. The section type is ignored: `app` selects both `backend app` and `listen app`.
    pub fn has_same_sections(&self, earlier: &Self, name: &str) -> bool {
        let named_sections = |signature: &Self| -> Vec<(String, Digest)> {
            let sections = signature.sections.iter();
            let named = sections.filter(|(header, _)| plain_words(header).get(1) == Some(&name));
            named.cloned().collect()
        };
        let current = named_sections(self);
        !current.is_empty() && current == named_sections(earlier)
    }

    pub fn has_same_defaults(&self, earlier: &Self) -> bool {
        let is_defaults = |(header, _): &&(String, Digest)| header.starts_with("defaults");
        let defaults = self.sections.iter().filter(is_defaults);
        defaults.eq(earlier.sections.iter().filter(is_defaults))
    }

    /// Groups the digests by header. A header such as `global` or `defaults` can occur several times.
    fn by_header(&self) -> BTreeMap<&str, Vec<Digest>> {
        let mut map: BTreeMap<&str, Vec<Digest>> = BTreeMap::new();
        for (header, digest) in &self.sections {
            map.entry(header).or_default().push(*digest);
        }
        map
    }
}

fn headers_only_in_first<'a>(
    first: &BTreeMap<&'a str, Vec<Digest>>,
    second: &BTreeMap<&'a str, Vec<Digest>>,
) -> Vec<String> {
    let headers = first.keys().filter(|header| !second.contains_key(*header));
    headers.map(|header| (*header).to_owned()).collect()
}

/// Appends a clause such as `frontend web and backend app changed`. A list of five or more sections is abbreviated.
fn append_clause(description: &mut String, verb: &str, headers: &[String]) {
    const NAMED_IF_ABBREVIATED: usize = 3;
    let Some((last, others)) = headers.split_last() else {
        return;
    };
    if !description.is_empty() {
        description.push_str("; ");
    }
    let subject = match others.len() {
        0 => last.clone(),
        1..=NAMED_IF_ABBREVIATED => format!("{} and {last}", others.join(", ")),
        _ => {
            let (named, unnamed) = headers.split_at(NAMED_IF_ABBREVIATED);
            format!("{} and {} others", named.join(", "), unnamed.len())
        }
    };
    let _ = write!(description, "{subject} {verb}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_lists_changed_added_and_removed_sections() {
        let before = ReloadSignature::from_text(
            "global\n  maxconn 1\nfrontend web\n  bind :1\nbackend old\n",
        );
        let after = ReloadSignature::from_text(
            "global\n  maxconn 2\nfrontend web\n  bind :1\nbackend new\n",
        );
        assert_eq!(
            after.difference_from(&before).unwrap(),
            "global changed; backend new added; backend old removed"
        );
        assert_eq!(after.difference_from(&after), None);
    }

    #[test]
    fn section_order_matters_except_for_backends() {
        let needs_reload = |before: &str, after: &str| {
            let [before, after] = [before, after].map(ReloadSignature::from_text);
            after.difference_from(&before).is_some()
        };
        assert!(needs_reload(
            "frontend a\nfrontend b\n",
            "frontend b\nfrontend a\n"
        ));
        assert!(!needs_reload(
            "defaults\nbackend a\nbackend b\n",
            "defaults\nbackend b\nbackend a\n"
        ));
        // Here the order decides which backend inherits the `defaults` section.
        assert!(needs_reload(
            "backend a\ndefaults\nbackend b\n",
            "backend b\ndefaults\nbackend a\n"
        ));
    }

    #[test]
    fn lists_and_removes_backends() {
        let signature =
            ReloadSignature::from_text("defaults\nbackend a\n  b\nbackend ab\nlisten c\n");
        assert_eq!(signature.backends(), ["a", "ab"].into());
        let others = ReloadSignature::from_text("defaults\nbackend ab\nlisten c\n");
        // `c` is a `listen` section, so it stays.
        assert_eq!(signature.without_backends(&["a", "c"].into()), others);
    }

    #[test]
    fn long_section_list_is_abbreviated() {
        let text: String = (0..9)
            .map(|number| format!("backend b{number}\n"))
            .collect();
        let description = ReloadSignature::from_text(&text)
            .difference_from(&ReloadSignature::from_text(""))
            .unwrap();
        assert_eq!(
            description,
            "backend b0, backend b1, backend b2 and 6 others added"
        );
    }
}
