//! A document's linear history, and the rules for merging an incoming revision into it.
//!
//! Revision IDs are ordered by revision number (term and sequence) and then by digest, so all nodes choose the same
//! winner. That order does not show whether one revision descends from another. Each revision is therefore sent with
//! its *ancestry*: the IDs of its predecessors, newest first. If a node adopts a revision whose ancestry lacks some
//! local revisions, the history has forked and those local revisions become conflicts. This module performs no I/O.

use hafleet_model::{Revision, RevisionId};

/// The IDs of a document's revisions, oldest first. Each is the parent of the next, and the last is the *head*. The
/// parent of the oldest revision may have been trimmed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History {
    revision_ids: Vec<RevisionId>,
}

/// The relation of an incoming revision to a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Classification {
    /// The revision is already in the history.
    Known,
    /// The revision predates the retained history, and may once have been part of it.
    Older,
    /// The revision is on a losing fork, so it is a conflict. It is older than the head, but not in the history.
    Lost,
    /// A local revision has the same revision number but a different digest. The local revision wins, because it has
    /// the greater digest or because it has successors in the history (invariant I3).
    Divergent,
    /// The revision is newer than the head, but the ancestry sent with it is too short to find a common ancestor.
    NeedsAncestry,
    /// The revision is newer than the head, and becomes the new head.
    Adopt(Adoption),
}

/// The changes that make a newer revision the head of a history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Adoption {
    /// The incoming revision's ancestors that the history lacks, oldest first.
    pub between: Vec<RevisionId>,
    /// The local revisions that are not ancestors of the incoming revision, or not known to be, oldest first.
    pub lost: Vec<RevisionId>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AncestryError {
    #[error("{earlier} cannot be the parent of {later}")]
    OutOfOrder {
        earlier: RevisionId,
        later: RevisionId,
    },
    /// Sequence numbers start at 1.
    #[error("a revision has sequence 0")]
    SequenceZero,
    #[error("{first} is the first revision of its history, but has a parent")]
    RootHasParent { first: RevisionId },
}

/// Checks that `ancestry` (newest first) is valid for a revision. From each child to its parent, the sequence number
/// must decrease by one, and the term must not increase.
pub fn check_ancestry(
    revision_id: RevisionId,
    ancestry: &[RevisionId],
) -> Result<(), AncestryError> {
    if revision_id.revision.sequence == 0 {
        return Err(AncestryError::SequenceZero);
    }
    let mut child = revision_id;
    for &parent in ancestry {
        if child.revision.sequence == 1 {
            return Err(AncestryError::RootHasParent { first: child });
        }
        let is_consecutive =
            parent.revision.sequence.checked_add(1) == Some(child.revision.sequence);
        let is_valid_parent = is_consecutive
            && parent.revision.sequence > 0
            && parent.revision.term <= child.revision.term;
        if !is_valid_parent {
            return Err(AncestryError::OutOfOrder {
                earlier: parent,
                later: child,
            });
        }
        child = parent;
    }
    Ok(())
}

impl History {
    pub fn new(revision_ids: Vec<RevisionId>) -> Self {
        Self { revision_ids }
    }

    pub fn head(&self) -> Option<RevisionId> {
        self.revision_ids.last().copied()
    }

    pub fn revision_ids(&self) -> &[RevisionId] {
        &self.revision_ids
    }

    pub fn contains(&self, revision_id: RevisionId) -> bool {
        self.position(revision_id).is_some()
    }

    /// Returns the ancestors of a revision, newest first. The result is empty if the revision is not in the history.
    pub fn ancestry(&self, revision_id: RevisionId) -> Vec<RevisionId> {
        let ancestors = self
            .position(revision_id)
            .and_then(|position| self.revision_ids.get(..position));
        ancestors
            .unwrap_or_default()
            .iter()
            .rev()
            .copied()
            .collect()
    }

    /// Classifies `incoming`. Its `ancestry` is ordered newest first, and must have passed [`check_ancestry`].
    pub fn classify(&self, incoming: RevisionId, ancestry: &[RevisionId]) -> Classification {
        // Every revision is newer than an empty history.
        let Some(head) = self.head() else {
            return self.classify_newer(incoming, ancestry);
        };
        if self.contains(incoming) {
            return Classification::Known;
        }
        if incoming > head {
            return self.classify_newer(incoming, ancestry);
        }
        if self.diverges(incoming) {
            Classification::Divergent
        } else if self.is_within_retained_range(incoming) {
            Classification::Lost
        } else {
            Classification::Older
        }
    }

    /// Classifies a revision that is newer than the head, by finding its newest ancestor that is in the history.
    fn classify_newer(&self, incoming: RevisionId, ancestry: &[RevisionId]) -> Classification {
        for (ancestry_index, ancestor) in ancestry.iter().enumerate() {
            if let Some(history_index) = self.position(*ancestor) {
                let between = oldest_first(ancestry.get(..ancestry_index).unwrap_or_default());
                let lost = self
                    .revision_ids
                    .get(history_index + 1..)
                    .unwrap_or_default()
                    .to_vec();
                return Classification::Adopt(Adoption { between, lost });
            }
        }
        // No common ancestor was found. If `ancestry` stops before sequence 1, a longer ancestry may contain a common
        // ancestor. Otherwise, the two histories share no revision.
        let oldest = ancestry.last().copied().unwrap_or(incoming);
        if oldest.revision.sequence > 1 {
            return Classification::NeedsAncestry;
        }
        Classification::Adopt(Adoption {
            between: oldest_first(ancestry),
            lost: self.revision_ids.clone(),
        })
    }

    /// Like [`History::classify`], but for when the sender cannot provide more ancestors. If no common ancestor is
    /// found, all local revisions leave the history.
    pub fn classify_final(&self, incoming: RevisionId, ancestry: &[RevisionId]) -> Classification {
        match self.classify(incoming, ancestry) {
            Classification::NeedsAncestry => Classification::Adopt(Adoption {
                between: oldest_first(ancestry),
                lost: self.revision_ids.clone(),
            }),
            classification => classification,
        }
    }

    /// Applies the adoption that [`History::classify`] returned for `incoming`.
    pub fn adopt(&mut self, incoming: RevisionId, adoption: &Adoption) {
        self.revision_ids
            .retain(|revision_id| !adoption.lost.contains(revision_id));
        self.revision_ids.extend(&adoption.between);
        self.revision_ids.push(incoming);
    }

    /// Keeps the newest `limit` revisions, but at least one. Returns the removed revisions.
    pub fn trim(&mut self, limit: usize) -> Vec<RevisionId> {
        let excess = self.revision_ids.len().saturating_sub(limit.max(1));
        self.revision_ids.drain(..excess).collect()
    }

    /// Returns whether the revision can be an ancestor that was trimmed from this history.
    pub fn may_have_trimmed(&self, revision_id: RevisionId) -> bool {
        let Revision { term, sequence } = revision_id.revision;
        (self.revision_ids.first())
            .is_some_and(|first| sequence < first.revision.sequence && term <= first.revision.term)
    }

    /// Returns whether the history has a different digest under the same revision number.
    pub fn diverges(&self, revision_id: RevisionId) -> bool {
        let is_divergent =
            |local: &RevisionId| local.revision == revision_id.revision && *local != revision_id;
        self.revision_ids.iter().any(is_divergent)
    }

    fn position(&self, revision_id: RevisionId) -> Option<usize> {
        let position = self
            .revision_ids
            .binary_search_by_key(&revision_id.revision, |local| local.revision)
            .ok()?;
        (self.revision_ids.get(position) == Some(&revision_id)).then_some(position)
    }

    /// Returns whether trimming cannot have removed the revision. That holds if the history was never trimmed, or if
    /// the revision is newer than the oldest retained revision. If such a revision is missing, the history has forked.
    fn is_within_retained_range(&self, revision_id: RevisionId) -> bool {
        self.revision_ids.first().is_some_and(|first| {
            first.revision.sequence == 1 || revision_id.revision > first.revision
        })
    }
}

fn oldest_first(ancestry: &[RevisionId]) -> Vec<RevisionId> {
    ancestry.iter().rev().copied().collect()
}

#[cfg(test)]
#[path = "history_tests.rs"]
mod tests;
