//! Tracks the fleet ID of the local documents. A revision from another fleet is *foreign*. A foreign revision never
//! enters a history, but is kept as a conflict.

use hafleet_model::{Document, DocumentKind, FleetId, Header, RevisionId};

use super::{AdoptError, AdoptOutcome, Documents};
use crate::history::History;
use crate::store::{ConflictReason, StoreChange, StoreError};

/// Returns whether both fleet IDs are known and differ.
pub(crate) fn fleet_ids_differ(left: Option<FleetId>, right: Option<FleetId>) -> bool {
    left.zip(right).is_some_and(|(left, right)| left != right)
}

impl Documents {
    /// Returns the *committed* fleet ID. It is `None` until a quorum is known to have stored the ID.
    pub fn fleet_id(&self) -> Option<FleetId> {
        *self.fleet_id.lock()
    }

    /// Returns the fleet ID to put in new revisions: the committed ID, or else the ID in the newest spec.
    pub fn effective_fleet_id(&self) -> Option<FleetId> {
        let spec = self.newest(DocumentKind::Spec);
        self.fleet_id().or_else(|| spec?.header().fleet_id)
    }

    /// Persists the fleet ID of the local documents. If the store cannot be written, the ID is unchanged.
    pub fn set_fleet_id(&self, fleet_id: Option<FleetId>) -> Result<(), StoreError> {
        self.store.set_fleet_id(fleet_id)?;
        *self.fleet_id.lock() = fleet_id;
        self.changed.notify_one();
        Ok(())
    }

    /// Returns whether the revision is stored as a conflict from another fleet.
    pub fn is_foreign_conflict(&self, kind: DocumentKind, revision_id: RevisionId) -> bool {
        let local_fleet_id = self.effective_fleet_id();
        let conflicts = self.conflicts(kind);
        let mut matching = conflicts
            .iter()
            .filter(|conflict| conflict.header.id == revision_id);
        matching.any(|conflict| fleet_ids_differ(local_fleet_id, conflict.header.fleet_id))
    }

    /// Returns whether a revision belongs to another fleet.
    ///
    /// Normally the fleet IDs decide this, but a revision has no fleet ID if it was written before its fleet had one. Such a
    /// revision is foreign if its `ancestry` goes back to sequence number 1 and shares no revision with `history`.
    pub(super) fn is_foreign(
        &self,
        history: &History,
        header: &Header,
        ancestry: &[RevisionId],
    ) -> bool {
        let Some(local_fleet_id) = self.fleet_id() else {
            return false;
        };
        if history.contains(header.id) {
            return false;
        }
        if let Some(fleet_id) = header.fleet_id {
            return fleet_id != local_fleet_id;
        }
        let oldest = ancestry.last().copied().unwrap_or(header.id);
        let is_ancestry_complete = oldest.revision.sequence == 1;
        let has_common_ancestor = ancestry
            .iter()
            .any(|revision_id| history.contains(*revision_id));
        history.head().is_some() && is_ancestry_complete && !has_common_ancestor
    }

    /// Stores a foreign revision as a conflict. Foreign endpoints are dropped, so that they are never merged.
    pub(crate) fn store_foreign(&self, document: Document) -> Result<AdoptOutcome, AdoptError> {
        let (kind, revision_id) = (document.kind(), document.revision_id());
        let fleet_id = document.header().fleet_id.unwrap_or(FleetId::NONE);
        if !kind.is_observed() && !self.is_conflict(kind, revision_id) {
            tracing::warn!(%kind, stamp = %revision_id, origin = %fleet_id, "received a revision from another fleet; keeping it as a conflict");
            let change = StoreChange {
                conflict: Some((document.with_fleet_id(fleet_id), ConflictReason::Fork)),
                ..self.empty_change(kind)
            };
            self.commit(kind, &change)?;
        }
        Ok(AdoptOutcome::OtherFleet)
    }

    /// Moves this node to the fleet `fleet_id`, and turns all local revisions into foreign conflicts. If the switch is
    /// interrupted, another call completes it.
    pub fn switch_fleet(&self, fleet_id: Option<FleetId>) -> Result<(), StoreError> {
        let old_fleet_id = self.effective_fleet_id().unwrap_or(FleetId::NONE);
        for kind in DocumentKind::ALL {
            let mut history = self.lock_for_update(kind)?;
            let lost = history.revision_ids().iter();
            let mut change = StoreChange {
                lost: lost
                    .map(|revision_id| (*revision_id, ConflictReason::Fork))
                    .collect(),
                lost_fleet_id: Some(old_fleet_id),
                ..self.empty_change(kind)
            };
            if kind.is_observed() {
                change.conflict_limit = Some(0);
            }
            self.commit(kind, &change)?;
            *history = History::default();
            self.forget_unstored(kind);
            self.cache(kind).set_newest(None);
        }
        self.set_fleet_id(fleet_id)
    }
}
