//! Lets a node with a full or read-only disk follow discovery, drains and blocks.
//!
//! An *unstored* revision is a peer's revision that the store has failed to persist. It is kept in memory, and only
//! [`Documents::watch`] shows it. The node does not acknowledge, gossip or serve an unstored revision, so it never counts
//! towards that revision's quorum. `Repairer` keeps trying to store the revision.

use std::sync::Arc;

use hafleet_model::{Document, DocumentKind, RevisionId};

use super::Documents;
use crate::terms::is_far_above;

/// Returns whether a node can act on a document without writing files. A new spec or certificate needs files.
fn takes_effect_without_disk(kind: DocumentKind) -> bool {
    match kind {
        DocumentKind::Endpoints | DocumentKind::Overrides | DocumentKind::Blocks => true,
        DocumentKind::Spec | DocumentKind::Secrets => false,
    }
}

impl Documents {
    /// Makes `document` the effective revision, if a working store would have made it the head.
    pub(super) fn follow_unstored(&self, document: Document, ancestry: &[RevisionId]) {
        let (kind, revision_id) = (document.kind(), document.revision_id());
        // The store may be unreadable too, so take the known term from the cached heads.
        let terms = self.heads().into_iter().map(|(_, head)| head.revision.term);
        let known_term = terms.max().unwrap_or_default();
        let history = self.lock_history(kind);
        let effective = &self.cache(kind).effective;
        let effective_id = effective.borrow().as_deref().map(Document::revision_id);
        if takes_effect_without_disk(kind)
            && Some(revision_id) > effective_id
            && !is_far_above(revision_id.revision.term, known_term)
            && self.is_foreign(&history, document.header(), ancestry) == Some(false)
        {
            tracing::warn!(%kind, stamp = %revision_id, "cannot store this revision; applying it from memory");
            effective.send_replace(Some(Arc::new(document)));
        }
    }

    /// Makes the head effective again. The caller must hold the history's lock.
    pub(super) fn forget_unstored(&self, kind: DocumentKind) {
        let (effective, newest) = (&self.cache(kind).effective, self.newest(kind));
        let effective_id = effective.borrow().as_deref().map(Document::revision_id);
        if effective_id != newest.as_deref().map(Document::revision_id) {
            effective.send_replace(newest);
        }
    }
}

#[cfg(test)]
#[path = "unstored_tests.rs"]
mod tests;
