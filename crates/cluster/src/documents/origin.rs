//! Tracks the fleet identity of the local documents. A foreign revision never enters a history; it is kept as a
//! conflict.

use hafleet_model::{Document, DocumentKind, Header, Origin, Stamp};

use super::{AdoptError, Documents, Outcome};
use crate::history::History;
use crate::store::{Change, ConflictReason, StoreError};

/// Returns whether both identities are known and differ.
pub(crate) fn is_another(left: Option<Origin>, right: Option<Origin>) -> bool {
    left.zip(right).is_some_and(|(left, right)| left != right)
}

impl Documents {
    /// Returns the fleet identity, once a quorum is known to have stored it.
    pub fn origin(&self) -> Option<Origin> {
        *self.origin.lock()
    }

    /// Returns the identity to put in new revisions: the committed identity, or else the one in the newest spec.
    pub fn named_origin(&self) -> Option<Origin> {
        let spec = self.newest(DocumentKind::Spec);
        self.origin().or_else(|| spec?.header().origin)
    }

    /// Persists the fleet identity of the local documents.
    ///
    /// # Errors
    /// Fails if the store cannot be written, in which case the identity is unchanged.
    pub fn set_origin(&self, origin: Option<Origin>) -> Result<(), StoreError> {
        self.store.set_origin(origin)?;
        *self.origin.lock() = origin;
        self.changed.notify_one();
        Ok(())
    }

    /// Returns whether the revision is stored as a conflict from another fleet.
    pub fn is_of_others(&self, kind: DocumentKind, revision_id: Stamp) -> bool {
        let local_origin = self.named_origin();
        let conflicts = self.conflicts(kind);
        let mut matching = conflicts
            .iter()
            .filter(|conflict| conflict.header.stamp == revision_id);
        matching.any(|conflict| is_another(local_origin, conflict.header.origin))
    }

    /// Returns whether a revision belongs to another fleet.
    ///
    /// A revision that an older agent wrote or relayed has no identity. It is foreign if its ancestry is complete and
    /// shares nothing with the local history.
    pub(super) fn is_of_another_fleet(
        &self,
        history: &History,
        header: &Header,
        ancestry: &[Stamp],
    ) -> bool {
        let Some(local_origin) = self.origin() else {
            return false;
        };
        if history.contains(header.stamp) {
            return false;
        }
        if let Some(origin) = header.origin {
            return origin != local_origin;
        }
        let oldest = ancestry.last().copied().unwrap_or(header.stamp);
        history.head().is_some()
            && oldest.revision.sequence == 1
            && !ancestry.iter().any(|revision_id| history.contains(*revision_id))
    }

    /// Stores a foreign revision as a conflict.
    pub(crate) fn keep_of_another_fleet(&self, document: Document) -> Result<Outcome, AdoptError> {
        let (kind, revision_id) = (document.kind(), document.stamp());
        let origin = document.header().origin.unwrap_or(Origin::NONE);
        if !kind.is_observed() && !self.is_conflict(kind, revision_id) {
            tracing::warn!(%kind, stamp = %revision_id, %origin, "received a revision from another fleet; keeping it as a conflict");
            let change = Change {
                conflict: Some((document.of_fleet(origin), ConflictReason::Fork)),
                ..self.change(kind)
            };
            self.commit(kind, &change)?;
        }
        Ok(Outcome::OtherFleet)
    }

    /// Turns all local documents into foreign conflicts and adopts the identity `origin`. If it is interrupted, the
    /// next call resumes the work.
    pub fn leave_for(&self, origin: Option<Origin>) -> Result<(), StoreError> {
        let old_origin = self.named_origin().unwrap_or(Origin::NONE);
        for kind in DocumentKind::ALL {
            let mut history = self.lock_to_change(kind)?;
            let lost = history.stamps().iter();
            let change = Change {
                lost: lost.map(|revision_id| (*revision_id, ConflictReason::Fork)).collect(),
                lost_of: Some(old_origin),
                ..self.change(kind)
            };
            self.commit(kind, &change)?;
            *history = History::default();
            self.shelf(kind).newest.send_replace(None);
        }
        self.set_origin(origin)
    }
}
