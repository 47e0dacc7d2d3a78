//! Adoption of revisions from peers, each of which either enters the history or becomes a conflict.

use hafleet_model::{Document, DocumentKind, Header, Stamp};

use super::origin::is_another;
use super::{AdoptError, Documents, Gathered, Outcome};
use crate::history::{Adoption, History, Judgement, check_ancestry};
use crate::store::{Change, ConflictReason, StoreError};
use crate::terms::is_far_above;

/// Logs that the history holds a different body under the same revision number.
fn alarm(kind: DocumentKind, revision_id: Stamp) {
    if kind.is_observed() {
        // Two partitioned leaders of the same term both ran discovery. No user write is affected.
        tracing::info!(%kind, stamp = %revision_id, "two bodies have the same revision number; keeping the other body");
    } else {
        tracing::error!(%kind, stamp = %revision_id, "two bodies have the same revision number");
    }
}

/// Checks that the header's parent matches the first ancestor, if any was sent, and that only the first revision lacks
/// a parent.
fn check_parent(header: &Header, ancestry: &[Stamp]) -> Result<(), AdoptError> {
    let first = ancestry.first().copied();
    let is_root = header.stamp.revision.sequence == 1;
    if (first.is_some() && header.parent != first) || header.parent.is_none() != is_root {
        return Err(AdoptError::OtherParent {
            header: header.parent,
            ancestry: first,
        });
    }
    Ok(())
}

impl Documents {
    /// Stores a peer's conflict locally, so that every node can list and restore it.
    pub fn gather(&self, document: Document) -> Result<Gathered, StoreError> {
        let (kind, revision_id) = (document.kind(), document.stamp());
        let history = self.lock_to_change(kind)?;
        debug_assert!(document.lacking().is_empty(), "{revision_id} is missing attached files");
        if kind.is_observed() || history.contains(revision_id) || self.is_conflict(kind, revision_id) {
            return Ok(Gathered::Known);
        }
        let is_foreign = is_another(self.origin(), document.header().origin);
        if !is_foreign && history.head().is_none_or(|head| head < revision_id) {
            return Ok(Gathered::Ahead);
        }
        let reason = if history.diverges(revision_id) {
            ConflictReason::Divergent
        } else {
            ConflictReason::Fork
        };
        let change = Change {
            conflict: Some((document, reason)),
            ..self.change(kind)
        };
        self.commit(kind, &change)?;
        Ok(Gathered::Kept)
    }

    /// Adopts a revision from a peer.
    ///
    /// If `is_final` is set, no longer ancestry is available, and local revisions that are not proven ancestors become
    /// conflicts.
    pub fn adopt(
        &self,
        document: Document,
        ancestry: &[Stamp],
        is_final: bool,
    ) -> Result<Outcome, AdoptError> {
        if !self.revocation_check.is_over() {
            return Err(AdoptError::NotVetted);
        }
        let (kind, revision_id) = (document.kind(), document.stamp());
        if !document.lacking().is_empty() {
            return Err(AdoptError::NotWhole(revision_id));
        }
        check_ancestry(revision_id, ancestry)?;
        check_parent(document.header(), ancestry)?;
        let highest_term = self.highest_term()?;
        if is_far_above(revision_id.revision.term, highest_term) {
            return Err(AdoptError::FarTerm { stamp: revision_id, known: highest_term });
        }
        let mut history = self.lock_to_change(kind)?;
        if self.is_of_another_fleet(&history, document.header(), ancestry) {
            return self.keep_of_another_fleet(document);
        }
        let classification = if is_final {
            history.judge_finally(revision_id, ancestry)
        } else {
            history.judge(revision_id, ancestry)
        };
        match classification {
            Judgement::Known => Ok(self.fill(document, &history)?),
            Judgement::NeedsAncestry => Ok(Outcome::NeedsAncestry),
            Judgement::Older => Ok(Outcome::Superseded),
            Judgement::Lost => {
                self.keep_conflict(document, ConflictReason::Fork, Outcome::Superseded)
            }
            Judgement::Divergent => {
                self.keep_conflict(document, ConflictReason::Divergent, Outcome::Divergent)
            }
            Judgement::Adopt(adoption) => self.take_over(&mut history, document, adoption),
        }
    }

    fn take_over(
        &self,
        history: &mut History,
        document: Document,
        adoption: Adoption,
    ) -> Result<Outcome, AdoptError> {
        let kind = document.kind();
        let mut next = history.clone();
        next.adopt(document.stamp(), &adoption);
        let lost: Vec<_> = adoption
            .lost
            .into_iter()
            .map(|revision_id| match next.diverges(revision_id) {
                true => (revision_id, ConflictReason::Divergent),
                false => (revision_id, ConflictReason::Fork),
            })
            .collect();
        let trimmed = next.trim(self.limit(kind));
        let conflict_count = match kind.is_observed() {
            true => 0,
            false => lost.len(),
        };
        for (revision_id, _) in lost
            .iter()
            .filter(|(_, reason)| *reason == ConflictReason::Divergent)
        {
            alarm(kind, *revision_id);
        }
        let change = Change {
            emptied: self.emptied(kind, &next, Some(&document)),
            put: Some(document.clone()),
            between: adoption.between,
            lost,
            trimmed,
            ..self.change(kind)
        };
        self.commit(kind, &change)?;
        *history = next;
        self.publish(kind, document);
        Ok(Outcome::Adopted { lost: conflict_count })
    }

    /// Stores the body of a revision that is already in the history, if the body was missing.
    fn fill(&self, document: Document, history: &History) -> Result<Outcome, StoreError> {
        let kind = document.kind();
        let is_missing = history.head() != Some(document.stamp())
            && self.missing(kind)?.contains(&document.stamp());
        if is_missing {
            let change = Change {
                emptied: self.emptied(kind, history, Some(&document)),
                put: Some(document),
                ..self.change(kind)
            };
            self.commit(kind, &change)?;
        }
        Ok(Outcome::Known)
    }

    fn keep_conflict(
        &self,
        document: Document,
        reason: ConflictReason,
        outcome: Outcome,
    ) -> Result<Outcome, AdoptError> {
        let (kind, revision_id) = (document.kind(), document.stamp());
        if kind.is_observed() {
            tracing::info!(%kind, stamp = %revision_id, "dropping a revision that lost to a later revision");
        } else if !self.is_conflict(kind, revision_id) {
            match reason {
                ConflictReason::Divergent => alarm(kind, revision_id),
                ConflictReason::Fork => {
                    tracing::warn!(%kind, stamp = %revision_id, "revision lost to a later revision; keeping it as a conflict");
                }
            }
            let change = Change {
                conflict: Some((document, reason)),
                ..self.change(kind)
            };
            self.commit(kind, &change)?;
        }
        Ok(outcome)
    }
}
