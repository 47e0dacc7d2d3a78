//! Size limits for stored revisions.
//!
//! A revision's *body* (its text) may be several megabytes, and the agent reads the whole store at startup. The history
//! therefore has a limit in bytes. Revisions beyond that limit are *evicted*: they lose the body but keep the header.
//!
//! A *feed* is a file in the spec that is refreshed periodically, and a *feed update* is a revision that only replaces
//! such a file. A *part change* is a revision that only changes a team's part. All other revisions are *ordinary*.
//!
//! `hafleet rollback` undoes the newest ordinary revision, so it needs that revision and its parent. These two are
//! evicted last. Otherwise frequent feed updates and part changes would push them out of the history.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::{Digest, Document, DocumentKind, Header, RevisionId};

use super::{Documents, StoreChange};
use crate::history::History;
use crate::storage::Storage;
use crate::store::{Conflict, StoreError};

/// The size of a stored revision, and its priority for eviction.
#[derive(Debug, Clone, Default)]
pub(super) struct RevisionSize {
    body_bytes: usize,
    /// The digest and size of each attached file.
    attachments: Vec<(Digest, usize)>,
    /// Whether the revision is a feed update or a part change.
    is_skipped_by_rollback: bool,
}

fn is_skipped_by_rollback(header: &Header) -> bool {
    header.feed_file().or(header.part()).is_some()
}

impl RevisionSize {
    fn of(document: &Document) -> Self {
        let attachments = document.attachments().iter();
        Self {
            body_bytes: document.body().len(),
            attachments: attachments
                .map(|(digest, content)| (digest, content.len()))
                .collect(),
            is_skipped_by_rollback: is_skipped_by_rollback(document.header()),
        }
    }

    /// Reads the sizes of all revisions of `kind` whose bodies are stored. `headers` must cover all of these revisions.
    pub(super) fn read<'h>(
        store: &dyn Storage,
        kind: DocumentKind,
        headers: impl Iterator<Item = &'h Header>,
    ) -> Result<BTreeMap<RevisionId, Self>, StoreError> {
        let body_lengths = store.body_lengths(kind)?.into_iter();
        let with_size = |(revision_id, body_bytes)| {
            (
                revision_id,
                Self {
                    body_bytes,
                    ..Self::default()
                },
            )
        };
        let mut sizes: BTreeMap<_, _> = body_lengths.map(with_size).collect();
        let headers: Vec<_> = headers.collect();
        let attachment_lengths = match headers.iter().all(|header| header.attachments.is_empty()) {
            true => BTreeMap::new(),
            false => store.attachment_lengths()?,
        };
        for header in headers {
            if let Some(size) = sizes.get_mut(&header.id) {
                size.is_skipped_by_rollback = is_skipped_by_rollback(header);
                let digests = header.attachments.iter();
                size.attachments = digests
                    .filter_map(|digest| Some((*digest, *attachment_lengths.get(digest)?)))
                    .collect();
            }
        }
        Ok(sizes)
    }
}

/// Returns the revisions to evict so that the rest fit in `limit` bytes.
///
/// `revision_ids` must be in eviction order, and must end with the newest revision. `size_of` returns `None` if a
/// revision has no stored body.
///
/// The newest revision is never evicted, and its attachments do not count towards the limit. An attachment that
/// several other revisions share counts only once.
fn over_limit<'s>(
    revision_ids: &[RevisionId],
    size_of: impl Fn(RevisionId) -> Option<&'s RevisionSize>,
    limit: usize,
) -> Vec<RevisionId> {
    let mut total_bytes = 0_usize;
    let mut seen_files = BTreeSet::new();
    let mut evicted = Vec::new();
    for (index_from_end, revision_id) in revision_ids.iter().rev().enumerate() {
        let is_newest = index_from_end == 0;
        let Some(size) = size_of(*revision_id) else {
            continue;
        };
        total_bytes = total_bytes.saturating_add(size.body_bytes);
        for (digest, length) in &size.attachments {
            let is_first_use = seen_files.insert(*digest);
            if is_first_use && !is_newest {
                total_bytes = total_bytes.saturating_add(*length);
            }
        }
        if !is_newest && total_bytes > limit {
            evicted.push(*revision_id);
        }
    }
    evicted
}

/// Returns the order in which to evict `revision_ids`. The order is oldest first, with one exception. A rollback needs
/// the last ordinary revision and its parent, so these two move to just before the newest revision.
///
/// For example, if 2 is ordinary and 3 to 5 are feed updates, `1 2 3 4 5` becomes `3 4 1 2 5`.
fn eviction_order<'s>(
    revision_ids: &[RevisionId],
    size_of: impl Fn(RevisionId) -> Option<&'s RevisionSize>,
) -> Vec<RevisionId> {
    let mut order = revision_ids.to_vec();
    let is_ordinary =
        |id: &RevisionId| size_of(*id).is_some_and(|size| !size.is_skipped_by_rollback);
    let Some(undone_index) = revision_ids.iter().rposition(is_ordinary) else {
        return order;
    };
    let parent_index = undone_index.saturating_sub(1);
    let newest_index = order.len() - 1;
    if let Some(from_parent) = order.get_mut(parent_index..newest_index) {
        // The slice starts with the parent and the ordinary revision. Move both to the end of the slice.
        from_parent.rotate_left(from_parent.len().min(2));
    }
    order
}

impl Documents {
    /// Sets the size limit for each document's history. The same limit applies separately to the document's conflicts.
    #[must_use]
    pub fn with_history_bytes(mut self, bytes: usize) -> Self {
        self.history_bytes = bytes;
        self
    }

    /// Evicts revisions over the size limits and compacts the store. The store can be over the limits if it was written
    /// by an older agent version, which did not enforce them.
    pub(crate) fn enforce_size_limits(&self) -> Result<(), StoreError> {
        let mut has_evicted = false;
        for kind in DocumentKind::ALL {
            let history = self.lock_for_update(kind)?;
            let evicted_bodies = self.bodies_to_evict(kind, &history, None);
            let evicted_conflicts = self.conflicts_to_evict(kind, &self.conflicts(kind));
            if evicted_bodies.is_empty() && evicted_conflicts.is_empty() {
                continue;
            }
            tracing::info!(%kind, bodies = evicted_bodies.len(), conflicts = evicted_conflicts.len(), "evicting old revisions that exceed the size limit");
            has_evicted = true;
            let change = StoreChange {
                evicted_bodies,
                evicted_conflicts,
                ..self.empty_change(kind)
            };
            self.commit(kind, &change)?;
        }
        match has_evicted {
            true => self.store.reclaim(),
            false => Ok(()),
        }
    }

    /// Returns the revisions in `history` whose bodies must be evicted. `document`, if given, is about to be stored.
    pub(super) fn bodies_to_evict(
        &self,
        kind: DocumentKind,
        history: &History,
        document: Option<&Document>,
    ) -> Vec<RevisionId> {
        let sizes = self.cache(kind).sizes.lock();
        let incoming =
            document.map(|document| (document.revision_id(), RevisionSize::of(document)));
        let size_of = |revision_id: RevisionId| match &incoming {
            Some((incoming_id, size)) if *incoming_id == revision_id => Some(size),
            _ => sizes.get(&revision_id),
        };
        let order = eviction_order(history.revision_ids(), size_of);
        over_limit(&order, size_of, self.history_bytes)
    }

    /// Returns the `conflicts` to evict so that the rest fit in the size limit. The lowest revisions are evicted first.
    pub(super) fn conflicts_to_evict(
        &self,
        kind: DocumentKind,
        conflicts: &[Conflict],
    ) -> Vec<RevisionId> {
        let sizes = self.cache(kind).sizes.lock();
        let revision_ids = conflicts.iter().map(|conflict| conflict.header.id);
        let revision_ids: Vec<_> = revision_ids.collect();
        over_limit(
            &revision_ids,
            |revision_id| sizes.get(&revision_id),
            self.history_bytes,
        )
    }

    pub(super) fn update_sizes(&self, kind: DocumentKind, change: &StoreChange) {
        let mut sizes = self.cache(kind).sizes.lock();
        let added = change.put.iter();
        let added = added.chain(change.conflict.iter().map(|(document, _)| document));
        sizes.extend(added.map(|document| (document.revision_id(), RevisionSize::of(document))));
        let removed = change.trimmed.iter().chain(&change.evicted_bodies);
        for revision_id in removed.chain(&change.evicted_conflicts) {
            sizes.remove(revision_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::{Revision, Term};

    use super::*;

    #[test]
    fn evicts_oldest_but_never_newest() {
        let revision_id = |sequence| RevisionId {
            revision: Revision::new(Term(1), sequence),
            digest: Digest::of(b""),
        };
        let revision_ids: Vec<_> = (1..=5).map(revision_id).collect();
        let size = RevisionSize {
            body_bytes: 10,
            ..RevisionSize::default()
        };
        // Revision 3 has no stored body. The other four bodies have 10 bytes each.
        let size_of =
            |revision_id: RevisionId| (revision_id.revision.sequence != 3).then_some(&size);
        assert_eq!(
            over_limit(&revision_ids, size_of, 30),
            [revision_id(1)],
            "the third body is already evicted"
        );
        assert_eq!(over_limit(&revision_ids, size_of, 40), []);
        assert_eq!(
            over_limit(&revision_ids, size_of, 5),
            [revision_id(4), revision_id(2), revision_id(1)]
        );
    }

    #[test]
    fn shared_file_counts_once() {
        let revision_id = |sequence| RevisionId {
            revision: Revision::new(Term(1), sequence),
            digest: Digest::of(b""),
        };
        let with_attachment = |text: &str| RevisionSize {
            body_bytes: 1,
            attachments: vec![(Digest::of(text.as_bytes()), 100)],
            is_skipped_by_rollback: false,
        };
        let sizes = [
            with_attachment("old"),
            with_attachment("new"),
            with_attachment("new"),
            with_attachment("new"),
        ];
        let revision_ids: Vec<_> = (0..4).map(revision_id).collect();
        let size_of = |revision_id: RevisionId| {
            sizes.get(usize::try_from(revision_id.revision.sequence).ok()?)
        };
        // The total is four 1-byte bodies and the 100-byte file "old". The newest revision's file does not count.
        assert_eq!(over_limit(&revision_ids, size_of, 103), [revision_id(0)]);
        assert_eq!(over_limit(&revision_ids, size_of, 104), []);
    }
}
