//! The state machine that replicates *conflicts*, the losing revisions of a forked history, from peers to this node.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use hafleet_model::{Digest, Document, DocumentKind, NodeId, RevisionId};

use super::GatherError;
use crate::documents::{AdoptConflictOutcome, Documents};
use crate::exchange::client::PeerCallError;
use crate::view::View;

/// The caller's next action.
#[derive(Debug)]
pub enum GatherAction {
    /// Perform this sync, then call [`GatherState::on_sync_finished`].
    Sync(ConflictSync),
    /// Wait until the membership view changes or the next retry is due. The duration is `None` if no retry is pending.
    Wait(Option<Duration>),
}

/// One attempt to replicate a peer's conflicts for one document.
///
/// The caller requests the conflicts' revision IDs from [`ConflictSync::peer`] and passes them to
/// [`ConflictSync::on_listed`]. It then fetches each [`ConflictSync::next_revision`] and passes the result to
/// [`ConflictSync::on_fetched`].
#[derive(Debug, Clone)]
pub struct ConflictSync {
    peer: NodeId,
    kind: DocumentKind,
    /// The digest of the peer's conflicts, as gossiped when this sync started.
    digest: Digest,
    pending: VecDeque<RevisionId>,
    /// The peer's conflicts that were still in the local history. If the history has only the ID of such a revision, it
    /// drops that ID when the revision loses here too. The sync must then be repeated.
    in_history: Vec<RevisionId>,
}

impl ConflictSync {
    pub fn peer(&self) -> &NodeId {
        &self.peer
    }

    pub fn kind(&self) -> DocumentKind {
        self.kind
    }

    pub fn on_listed(&mut self, revision_ids: Vec<RevisionId>) {
        self.pending = revision_ids.into();
    }

    /// Returns the next revision to fetch, skipping those that this node already has.
    pub fn next_revision(&mut self, documents: &Documents) -> Option<RevisionId> {
        while let Some(revision_id) = self.pending.pop_front() {
            if documents.is_in_history(self.kind, revision_id) {
                self.in_history.push(revision_id);
            } else if !documents.is_conflict(self.kind, revision_id) {
                return Some(revision_id);
            }
        }
        None
    }

    /// Stores a fetched conflict.
    ///
    /// # Errors
    /// Fails if the sync must be abandoned and retried later.
    pub fn on_fetched(
        &self,
        documents: &Documents,
        fetched: Result<Document, PeerCallError>,
    ) -> Result<(), GatherError> {
        let document = match fetched {
            Ok(document) => document,
            // The peer has evicted the conflict since listing it.
            Err(PeerCallError::NotFound) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let (kind, revision_id) = (self.kind, document.revision_id());
        match documents.adopt_conflict(document)? {
            AdoptConflictOutcome::Stored if !kind.is_observed() => {
                tracing::warn!(%kind, stamp = %revision_id, found_by = %self.peer, "revision lost to a later revision; keeping it as a conflict");
            }
            AdoptConflictOutcome::Stored | AdoptConflictOutcome::Known => {}
            // The revision is newer than every local revision, so this node must catch up first.
            AdoptConflictOutcome::Ahead => return Err(GatherError::Behind),
        }
        Ok(())
    }
}

/// The progress of conflict replication with all peers.
#[derive(Debug)]
pub struct GatherState {
    retry_delay: Duration,
    /// The last completed sync with each peer.
    synced: HashMap<(NodeId, DocumentKind), ConflictSync>,
    /// The earliest retry time for each peer whose sync failed.
    retry_at: HashMap<(NodeId, DocumentKind), Instant>,
}

impl GatherState {
    pub fn new(retry_delay: Duration) -> Self {
        Self {
            retry_delay,
            synced: HashMap::new(),
            retry_at: HashMap::new(),
        }
    }

    pub fn next(&mut self, view: &View, documents: &Documents, now: Instant) -> GatherAction {
        self.retry_at.retain(|_, until| now < *until);
        let mut wait = None;
        for (peer, kind, digest) in self.unsynced(view, documents) {
            if let Some(until) = self.retry_at.get(&(peer.clone(), kind)) {
                let remaining = *until - now;
                wait = Some(wait.map_or(remaining, |wait: Duration| wait.min(remaining)));
                continue;
            }
            return GatherAction::Sync(ConflictSync {
                peer,
                kind,
                digest,
                pending: VecDeque::new(),
                in_history: Vec::new(),
            });
        }
        GatherAction::Wait(wait)
    }

    /// Returns `(peer, document, the peer's conflict digest)` for each sync that is needed. A sync is needed if the
    /// peer's digest differs from the local digest, and the last sync is outdated.
    fn unsynced(&self, view: &View, documents: &Documents) -> Vec<(NodeId, DocumentKind, Digest)> {
        let local_digests = documents.conflict_digests();
        let peer_digests = view.live_peers().flat_map(|member| {
            let digests = member.conflict_digests.iter();
            digests.map(|(kind, digest)| (member.report.id.clone(), *kind, *digest))
        });
        let differing = peer_digests.filter(|(id, kind, digest)| {
            let is_known = |revision_id: &RevisionId| documents.is_known(*kind, *revision_id);
            let is_current = |sync: &ConflictSync| {
                sync.digest == *digest && sync.in_history.iter().all(is_known)
            };
            local_digests.get(kind) != Some(digest)
                && !self
                    .synced
                    .get(&(id.clone(), *kind))
                    .is_some_and(is_current)
        });
        differing.collect()
    }

    pub fn on_sync_finished(
        &mut self,
        sync: ConflictSync,
        result: Result<(), GatherError>,
        now: Instant,
    ) {
        let (peer, kind) = (sync.peer.clone(), sync.kind);
        match result {
            Ok(()) => {
                self.synced.insert((peer, kind), sync);
            }
            Err(error) => {
                tracing::debug!(%kind, node = %peer, %error, "failed to fetch the peer's conflicts; will retry");
                self.retry_at.insert((peer, kind), now + self.retry_delay);
            }
        }
    }
}
