//! Adopts revisions from peers. Each revision either enters the local history or becomes a conflict.
//!
//! - A revision's *body* is its text, and its *ancestry* is the list of its ancestors' IDs, newest first.
//! - The *head* is the newest local revision.
//! - A *foreign* revision belongs to another fleet.
//! - An *observed* document (the endpoints) is written by discovery, so its conflicts are never reported to users.

use hafleet_model::{Document, DocumentKind, Header, RevisionId};

use super::origin::fleet_ids_differ;
use super::{AdoptConflictOutcome, AdoptError, AdoptOutcome, Documents};
use crate::history::{Adoption, Classification, History, check_ancestry};
use crate::store::{ConflictReason, StoreChange, StoreError};
use crate::terms::is_far_above;

fn log_divergence(kind: DocumentKind, revision_id: RevisionId) {
    if kind.is_observed() {
        // During a partition, two leaders with the same term both wrote endpoints. No user write is affected.
        tracing::info!(%kind, stamp = %revision_id, "two bodies have the same revision number; keeping the other body");
    } else {
        tracing::error!(%kind, stamp = %revision_id, "two bodies have the same revision number");
    }
}

/// Returns `Divergent` if `history` has a different body under the same revision number, and `Fork` otherwise.
fn conflict_reason(history: &History, revision_id: RevisionId) -> ConflictReason {
    if history.diverges(revision_id) {
        ConflictReason::Divergent
    } else {
        ConflictReason::Fork
    }
}

/// Checks that every revision except the first has a parent, and that a non-empty `ancestry` starts with that parent.
fn check_parent(header: &Header, ancestry: &[RevisionId]) -> Result<(), AdoptError> {
    let first_ancestor = ancestry.first().copied();
    let is_first_revision = header.id.revision.sequence == 1;
    let matches_ancestry = first_ancestor.is_none() || header.parent == first_ancestor;
    let matches_sequence = header.parent.is_none() == is_first_revision;
    if !matches_ancestry || !matches_sequence {
        return Err(AdoptError::ParentMismatch {
            header: header.parent,
            ancestry: first_ancestor,
        });
    }
    Ok(())
}

impl Documents {
    /// Stores a revision that a peer keeps as a conflict, so that every node can list and restore that revision.
    ///
    /// Returns `Ahead` and stores nothing if the revision belongs to this fleet and is newer than the head. Such a
    /// revision may still enter the history.
    pub fn adopt_conflict(&self, document: Document) -> Result<AdoptConflictOutcome, StoreError> {
        let (kind, revision_id) = (document.kind(), document.revision_id());
        let history = self.lock_for_update(kind)?;
        debug_assert!(
            document.missing_attachments().is_empty(),
            "{revision_id} is missing attached files"
        );
        let is_foreign = fleet_ids_differ(self.fleet_id(), document.header().fleet_id);
        if (kind.is_observed() && is_foreign)
            || history.contains(revision_id)
            || self.is_conflict(kind, revision_id)
        {
            return Ok(AdoptConflictOutcome::Known);
        }
        if !is_foreign && history.head().is_none_or(|head| head < revision_id) {
            return Ok(AdoptConflictOutcome::Ahead);
        }
        let reason = conflict_reason(&history, revision_id);
        let change = StoreChange {
            conflict: Some((document, reason)),
            ..self.empty_change(kind)
        };
        self.commit(kind, &change)?;
        Ok(AdoptConflictOutcome::Stored)
    }

    /// Adopts `document` from a peer.
    ///
    /// If `ancestry` is too short to find a common ancestor, the result is normally `NeedsAncestry`. The caller sets
    /// `is_ancestry_final` if the peer cannot supply a longer ancestry. Local revisions that predate the
    /// ancestry are then dropped, as the peer has dropped them. The others become conflicts.
    ///
    /// If the store fails, this node may still act on `document` (see `unstored`).
    pub fn adopt(
        &self,
        document: Document,
        ancestry: &[RevisionId],
        is_ancestry_final: bool,
    ) -> Result<AdoptOutcome, AdoptError> {
        if !self.revocation_check.is_finished() {
            return Err(AdoptError::RevocationCheckPending);
        }
        let revision_id = document.revision_id();
        if !document.missing_attachments().is_empty() {
            return Err(AdoptError::MissingAttachments(revision_id));
        }
        check_ancestry(revision_id, ancestry)?;
        check_parent(document.header(), ancestry)?;
        let result = self.store_revision(document.clone(), ancestry, is_ancestry_final);
        if matches!(result, Err(AdoptError::Store(_))) {
            self.follow_unstored(document, ancestry);
        }
        result
    }

    fn store_revision(
        &self,
        document: Document,
        ancestry: &[RevisionId],
        is_ancestry_final: bool,
    ) -> Result<AdoptOutcome, AdoptError> {
        let (kind, revision_id) = (document.kind(), document.revision_id());
        let highest_term = self.highest_term()?;
        if is_far_above(revision_id.revision.term, highest_term) {
            return Err(AdoptError::ImplausibleTerm {
                stamp: revision_id,
                known: highest_term,
            });
        }

        let mut history = self.lock_for_update(kind)?;
        let is_foreign = self.is_foreign(&history, document.header(), ancestry);
        if is_foreign.ok_or(AdoptError::Unidentified(revision_id))? {
            return self.store_foreign(document);
        }
        let classification = if is_ancestry_final {
            history.classify_final(revision_id, ancestry)
        } else {
            history.classify(revision_id, ancestry)
        };
        match classification {
            Classification::Known => {
                self.backfill(document, &history)?;
                Ok(AdoptOutcome::Known)
            }
            Classification::NeedsAncestry => Ok(AdoptOutcome::NeedsAncestry),
            // The revision predates the retained history. It may be an ancestor of the head, so it is not a conflict.
            Classification::Older => Ok(AdoptOutcome::Superseded),
            Classification::Lost => {
                self.store_conflict(document, ConflictReason::Fork)?;
                Ok(AdoptOutcome::Superseded)
            }
            Classification::Divergent => {
                self.store_conflict(document, ConflictReason::Divergent)?;
                Ok(AdoptOutcome::Divergent)
            }
            Classification::Adopt(adoption) => {
                self.apply_adoption(&mut history, document, adoption)
            }
        }
    }

    /// Makes `document` the head. `adoption.between` lists the ancestors of `document` that the history lacks.
    /// `adoption.lost` lists the local revisions that `document` does not descend from.
    fn apply_adoption(
        &self,
        history: &mut History,
        document: Document,
        adoption: Adoption,
    ) -> Result<AdoptOutcome, AdoptError> {
        let kind = document.kind();
        // Change a copy, so that the history stays as it is if the store fails.
        let mut new_history = history.clone();
        new_history.adopt(document.revision_id(), &adoption);
        // The head of a losing branch of the endpoints is merged, however old it is.
        let (mut trimmed, lost): (Vec<_>, Vec<_>) = (adoption.lost.iter().copied())
            .partition(|lost| !kind.is_observed() && new_history.may_have_trimmed(*lost));
        let lost: Vec<_> = lost
            .into_iter()
            .map(|revision_id| (revision_id, conflict_reason(&new_history, revision_id)))
            .collect();
        trimmed.extend(new_history.trim(self.history_limit_for(kind)));

        let (conflict_count, evicted_conflicts) = match kind.is_observed() {
            // The last lost revision includes all that the earlier ones have observed.
            true => (0, lost.iter().rev().skip(1).map(|(id, _)| *id).collect()),
            false => (lost.len(), Vec::new()),
        };
        for (revision_id, _) in lost
            .iter()
            .filter(|(_, reason)| *reason == ConflictReason::Divergent)
        {
            log_divergence(kind, *revision_id);
        }

        let change = StoreChange {
            evicted_bodies: self.bodies_to_evict(kind, &new_history, Some(&document)),
            put: Some(document.clone()),
            between: adoption.between,
            lost,
            trimmed,
            evicted_conflicts,
            ..self.empty_change(kind)
        };
        self.commit(kind, &change)?;
        *history = new_history;
        self.publish(kind, document);
        Ok(AdoptOutcome::Adopted {
            lost: conflict_count,
        })
    }

    /// Stores the body of `document` if the history lists that revision by its ID but lacks the body.
    fn backfill(&self, document: Document, history: &History) -> Result<(), StoreError> {
        let kind = document.kind();
        let is_missing = history.head() != Some(document.revision_id())
            && self.missing(kind)?.contains(&document.revision_id());
        if is_missing {
            let change = StoreChange {
                evicted_bodies: self.bodies_to_evict(kind, history, Some(&document)),
                put: Some(document),
                ..self.empty_change(kind)
            };
            self.commit(kind, &change)?;
        }
        Ok(())
    }

    fn store_conflict(&self, document: Document, reason: ConflictReason) -> Result<(), StoreError> {
        let (kind, revision_id) = (document.kind(), document.revision_id());
        if !self.is_conflict(kind, revision_id) {
            match reason {
                ConflictReason::Divergent => log_divergence(kind, revision_id),
                ConflictReason::Fork if kind.is_observed() => {}
                ConflictReason::Fork => {
                    tracing::warn!(%kind, stamp = %revision_id, "revision lost to a later revision; keeping it as a conflict");
                }
            }
            let change = StoreChange {
                conflict: Some((document, reason)),
                ..self.empty_change(kind)
            };
            self.commit(kind, &change)?;
        }
        Ok(())
    }
}
