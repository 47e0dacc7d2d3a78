//! Revisions that come from other nodes: which of them enter the history, and which are conflicts.

use hafleet_model::{Document, DocumentKind, Header, Stamp};

use super::origin::is_another;
use super::{AdoptError, Documents, Gathered, Outcome};
use crate::history::{Adoption, History, Judgement, check_ancestry};
use crate::store::{Change, ConflictReason, StoreError};
use crate::terms::is_far_above;

/// `stamp` is not in the history, another body bears its revision there.
fn alarm(kind: DocumentKind, stamp: Stamp) {
    if kind.is_observed() {
        // Two leaders of one term that could not see each other have observed. Nobody has written anything.
        tracing::info!(%kind, %stamp, "two bodies have the same revision number; keeping the other body");
    } else {
        tracing::error!(%kind, %stamp, "two bodies have the same revision number");
    }
}

/// The header's parent and the ancestry's first must be the same, unless no ancestry was sent.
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
    /// Takes in a revision that a peer keeps as a conflict, so that all nodes list it and can bring it back.
    pub fn gather(&self, document: Document) -> Result<Gathered, StoreError> {
        let (kind, stamp) = (document.kind(), document.stamp());
        let history = self.lock_to_change(kind)?;
        debug_assert!(document.lacking().is_empty(), "{stamp} is missing attached files");
        if kind.is_observed() || history.contains(stamp) || self.is_conflict(kind, stamp) {
            return Ok(Gathered::Known);
        }
        let is_of_others = is_another(self.origin(), document.header().origin);
        if !is_of_others && history.head().is_none_or(|head| head < stamp) {
            return Ok(Gathered::Ahead);
        }
        let reason = if history.diverges(stamp) {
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

    /// Takes in a revision from a peer. With `is_final` the ancestry is all that there is, and what it does not
    /// prove to come before counts as lost.
    pub fn adopt(
        &self,
        document: Document,
        ancestry: &[Stamp],
        is_final: bool,
    ) -> Result<Outcome, AdoptError> {
        if !self.revocation_check.is_over() {
            return Err(AdoptError::NotVetted);
        }
        let (kind, stamp) = (document.kind(), document.stamp());
        if !document.lacking().is_empty() {
            return Err(AdoptError::NotWhole(stamp));
        }
        check_ancestry(stamp, ancestry)?;
        check_parent(document.header(), ancestry)?;
        let known = self.highest_term()?;
        if is_far_above(stamp.revision.term, known) {
            return Err(AdoptError::FarTerm { stamp, known });
        }
        let mut history = self.lock_to_change(kind)?;
        if self.is_of_another_fleet(&history, document.header(), ancestry) {
            return self.keep_of_another_fleet(document);
        }
        let judged = if is_final {
            history.judge_finally(stamp, ancestry)
        } else {
            history.judge(stamp, ancestry)
        };
        match judged {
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
            .map(|stamp| match next.diverges(stamp) {
                true => (stamp, ConflictReason::Divergent),
                false => (stamp, ConflictReason::Fork),
            })
            .collect();
        let trimmed = next.trim(self.limit(kind));
        let count = match kind.is_observed() {
            true => 0,
            false => lost.len(),
        };
        for (stamp, _) in lost
            .iter()
            .filter(|(_, reason)| *reason == ConflictReason::Divergent)
        {
            alarm(kind, *stamp);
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
        Ok(Outcome::Adopted { lost: count })
    }

    /// A revision of the history has come: its body may have been missing.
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
        let (kind, stamp) = (document.kind(), document.stamp());
        if kind.is_observed() {
            tracing::info!(%kind, %stamp, "dropping a revision that lost to a later revision");
        } else if !self.is_conflict(kind, stamp) {
            match reason {
                ConflictReason::Divergent => alarm(kind, stamp),
                ConflictReason::Fork => {
                    tracing::warn!(%kind, %stamp, "revision lost to a later revision; keeping it as a conflict");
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
