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

    /// Applies the fleet ID that is `recorded` outside the store, unless the store has documents. A store without an ID
    /// takes the recorded ID. Without a record, the store drops its ID, so that this node can found a fleet.
    pub(crate) fn follow_fleet_record(&self, recorded: Option<FleetId>) -> Result<(), StoreError> {
        if self.heads().is_empty() && self.fleet_id().is_some() != recorded.is_some() {
            self.set_fleet_id(recorded)?;
        }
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

    /// Returns whether a revision belongs to another fleet, or `None` if that is unknown.
    ///
    /// Normally the fleet IDs decide this, but a revision has none if its node does not know its fleet's ID. Such a
    /// revision belongs to this fleet if it shares an ancestor with `history`, and to another if it provably does not.
    pub(super) fn is_foreign(
        &self,
        history: &History,
        header: &Header,
        ancestry: &[RevisionId],
    ) -> Option<bool> {
        let Some(local_fleet_id) = self.fleet_id() else {
            return Some(false);
        };
        if history.contains(header.id) {
            return Some(false);
        }
        if let Some(fleet_id) = header.fleet_id {
            return Some(fleet_id != local_fleet_id);
        }
        if ancestry.iter().any(|ancestor| history.contains(*ancestor)) {
            return Some(false);
        }
        let oldest = ancestry.last().copied().unwrap_or(header.id);
        (history.head().is_some() && oldest.revision.sequence == 1).then_some(true)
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
            self.set_aside(kind, old_fleet_id)?;
        }
        self.set_fleet_id(fleet_id)
    }

    /// Joins the fleet `fleet_id` with documents that predate the ID. `fleet_head` returns the fleet's newest revision.
    ///
    /// A document that would replace the fleet's without descending from it becomes a foreign conflict.
    pub(crate) fn join_fleet(
        &self,
        fleet_id: FleetId,
        fleet_head: impl Fn(DocumentKind) -> Option<RevisionId>,
    ) -> Result<(), StoreError> {
        for local in DocumentKind::ALL
            .into_iter()
            .filter_map(|kind| self.newest(kind))
        {
            let (kind, head) = (local.kind(), fleet_head(local.kind()));
            let is_related = local.header().fleet_id == Some(fleet_id)
                || head.is_some_and(|head| self.is_in_history(kind, head));
            if !is_related && Some(local.revision_id()) > head {
                tracing::warn!(%kind, "the local document predates this node's membership; keeping it as a conflict");
                self.set_aside(kind, FleetId::NONE)?;
            }
        }
        self.set_fleet_id(Some(fleet_id))
    }

    /// Turns the history of `kind` into conflicts of the fleet `old_fleet_id`.
    fn set_aside(&self, kind: DocumentKind, old_fleet_id: FleetId) -> Result<(), StoreError> {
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
        Ok(())
    }
}
