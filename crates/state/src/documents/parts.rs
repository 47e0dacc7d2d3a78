//! The stored format of the teams' parts.
//!
//! All parts of a spec revision are stored in one attachment. The stored spec text is the admin's unmodified text,
//! followed by a YAML comment with that attachment's digest. One revision therefore covers both the spec and its parts.
//!
//! One attachment per part would not scale, because each revision's header lists all of its attachments.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_model::spec::PartId;
use hafleet_model::{Digest, Revision};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

const REFERENCE_PREFIX: &str = "\n# hafleet parts: ";

/// The parts of one revision. The attachment is this map as JSON.
pub type StoredParts = BTreeMap<PartId, StoredPart>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPart {
    pub text: Arc<str>,
    /// The author of the last change.
    pub author: String,
    /// The time of the last change, or `None` if the part was submitted together with the spec. The spec digest covers
    /// this field and identifies a rollout. Without a time, resubmitting the same files gives the same digest.
    pub changed_at: Option<Timestamp>,
    /// The spec revision that the last change was based on.
    pub previous: Option<Revision>,
}

impl StoredPart {
    /// Creates a part that `author` is changing now, separately from the spec. `previous` is the current spec revision.
    pub fn new(text: Arc<str>, author: &str, previous: Revision) -> Self {
        Self {
            text,
            author: author.to_owned(),
            changed_at: Some(Timestamp::now()),
            previous: Some(previous),
        }
    }

    pub fn changed_at_ms(&self) -> Option<i64> {
        self.changed_at.map(Timestamp::as_millisecond)
    }
}

/// Splits a stored spec text into the admin's text and the digest of the parts' attachment.
pub fn split_parts(text: &str) -> (&str, Option<Digest>) {
    let split = || {
        let (before, digest) = text.strip_suffix('\n')?.rsplit_once(' ')?;
        let admin_text = before.strip_suffix(REFERENCE_PREFIX.trim_end())?;
        Some((admin_text, Some(digest.parse().ok()?)))
    };
    split().unwrap_or((text, None))
}

/// Reverses [`split_parts`].
pub fn join_parts(admin_text: &str, parts: Option<Digest>) -> String {
    match parts {
        Some(digest) => format!("{admin_text}{REFERENCE_PREFIX}{digest}\n"),
        None => admin_text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_text_round_trips_exactly() {
        for text in [
            "version: 1\n",
            "version: 1",
            "{}\r\n",
            "# hafleet parts: x\n",
        ] {
            for parts in [None, Some(Digest::of(b"{}"))] {
                assert_eq!(split_parts(&join_parts(text, parts)), (text, parts));
            }
        }
    }
}
