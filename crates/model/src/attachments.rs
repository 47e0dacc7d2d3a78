//! Large files, such as HAProxy maps, that are stored separately from a revision's body.
//!
//! Attachments are addressed by content, so all revisions that use a file share one copy in memory.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::revision::Digest;

/// File contents, keyed by digest. Equality compares only the digests.
#[derive(Clone, Default)]
pub struct Attachments(BTreeMap<Digest, Arc<str>>);

impl Attachments {
    /// The maximum total size of one revision's attachments.
    pub const MAX_BYTES: usize = 64 * 1024 * 1024;

    pub fn add(&mut self, text: impl Into<Arc<str>>) -> Digest {
        let text = text.into();
        let digest = Digest::of(text.as_bytes());
        // Keep an existing entry, because other revisions share its allocation.
        self.0.entry(digest).or_insert(text);
        digest
    }

    /// Adds `text` without hashing it. The caller guarantees that `digest` matches.
    pub fn insert(&mut self, digest: Digest, text: Arc<str>) {
        self.0.entry(digest).or_insert(text);
    }

    pub fn get(&self, digest: Digest) -> Option<&Arc<str>> {
        self.0.get(&digest)
    }

    /// Adds the text with `digest` from `source`, without copying it. Returns whether `self` now contains that text.
    pub fn share_from(&mut self, digest: Digest, source: &Self) -> bool {
        if let Some(text) = source.get(digest) {
            self.0.entry(digest).or_insert_with(|| Arc::clone(text));
        }
        self.0.contains_key(&digest)
    }

    pub fn iter(&self) -> impl Iterator<Item = (Digest, &Arc<str>)> {
        self.0.iter().map(|(digest, text)| (*digest, text))
    }

    pub fn total_bytes(&self) -> usize {
        self.0.values().map(|text| text.len()).sum()
    }
}

impl PartialEq for Attachments {
    fn eq(&self, other: &Self) -> bool {
        self.0.keys().eq(other.0.keys())
    }
}

impl Eq for Attachments {}

impl fmt::Debug for Attachments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
