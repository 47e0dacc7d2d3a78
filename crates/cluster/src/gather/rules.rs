//! The state machine of conflict replication, which decides which peers to query and which revisions to fetch.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use hafleet_model::{Digest, Document, DocumentKind, NodeId, Stamp};

use super::GatherError;
use crate::documents::{Documents, Gathered};
use crate::exchange::client::AskError;
use crate::view::View;

/// The caller's next action.
#[derive(Debug)]
pub enum Next {
    /// Perform this sync, then call [`GatherState::on_sync_finished`].
    Visit(Visit),
    /// Wait until the view changes or the duration elapses.
    Wait(Option<Duration>),
}

/// One attempt to replicate a peer's conflicts for one document.
///
/// The caller requests the list from [`ConflictSync::peer`] and passes it to [`ConflictSync::on_listed`]. It then
/// fetches each [`ConflictSync::next_revision`] and passes the result to [`ConflictSync::on_fetched`].
#[derive(Debug, Clone)]
pub struct Visit {
    from: NodeId,
    kind: DocumentKind,
    digest: Digest,
    listed: VecDeque<Stamp>,
}

impl Visit {
    pub fn from(&self) -> &NodeId {
        &self.from
    }

    pub fn kind(&self) -> DocumentKind {
        self.kind
    }

    /// Records the peer's list of conflicts.
    pub fn listed(&mut self, revision_ids: Vec<Stamp>) {
        self.listed = revision_ids.into();
    }

    /// Returns the next revision to fetch, skipping those that this node already has.
    pub fn next_stamp(&mut self, documents: &Documents) -> Option<Stamp> {
        while let Some(revision_id) = self.listed.pop_front() {
            if !documents.is_known(self.kind, revision_id) {
                return Some(revision_id);
            }
        }
        None
    }

    /// Stores a fetched conflict.
    ///
    /// # Errors
    /// Fails if the sync must be abandoned and retried later.
    pub fn fetched(
        &self,
        documents: &Documents,
        fetched: Result<Document, AskError>,
    ) -> Result<(), GatherError> {
        let document = match fetched {
            Ok(document) => document,
            // The peer has evicted the conflict since listing it.
            Err(AskError::NotFound) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let (kind, revision_id) = (self.kind, document.stamp());
        match documents.gather(document)? {
            Gathered::Kept => {
                tracing::warn!(%kind, stamp = %revision_id, found_by = %self.from, "revision lost to a later revision; keeping it as a conflict");
            }
            Gathered::Known => {}
            Gathered::Ahead => return Err(GatherError::Behind),
        }
        Ok(())
    }
}

/// The progress of conflict replication with all peers.
#[derive(Debug)]
pub struct Gathering {
    pause: Duration,
    /// The digest of each peer's conflicts at the last completed sync.
    settled: HashMap<(NodeId, DocumentKind), Digest>,
    /// The earliest retry time for each peer whose sync failed.
    paused: HashMap<(NodeId, DocumentKind), Instant>,
}

impl Gathering {
    /// Creates the initial state. A peer is retried `retry_delay` after a failure.
    pub fn new(retry_delay: Duration) -> Self {
        Self {
            pause: retry_delay,
            settled: HashMap::new(),
            paused: HashMap::new(),
        }
    }

    /// Returns the next action.
    pub fn next(&mut self, view: &View, documents: &Documents, now: Instant) -> Next {
        self.paused.retain(|_, until| now < *until);
        let mut wait = None;
        for (peer, kind, digest) in self.differing(view, documents) {
            let key = (peer, kind);
            if let Some(until) = self.paused.get(&key) {
                let remaining = *until - now;
                wait = Some(wait.map_or(remaining, |wait: Duration| wait.min(remaining)));
                continue;
            }
            return Next::Visit(Visit {
                from: key.0,
                kind,
                digest,
                listed: VecDeque::new(),
            });
        }
        Next::Wait(wait)
    }

    /// Returns the peers' conflict digests that differ from the local ones and have not been synced yet.
    fn differing(&self, view: &View, documents: &Documents) -> Vec<(NodeId, DocumentKind, Digest)> {
        let local_digests = documents.lost();
        let peer_digests = view.live_peers().flat_map(|member| {
            let digests = member.lost.iter();
            digests.map(|(kind, digest)| (member.report.id.clone(), *kind, *digest))
        });
        let differing = peer_digests.filter(|(id, kind, digest)| {
            let is_synced = self.settled.get(&(id.clone(), *kind)) == Some(digest);
            local_digests.get(kind) != Some(digest) && !is_synced
        });
        differing.collect()
    }

    /// Records the result of a sync.
    pub fn ended(&mut self, sync: Visit, result: Result<(), GatherError>, now: Instant) {
        let Visit {
            from: peer, kind, digest, ..
        } = sync;
        match result {
            Ok(()) => drop(self.settled.insert((peer, kind), digest)),
            Err(error) => {
                tracing::debug!(%kind, node = %peer, %error, "failed to fetch the peer's conflicts; will retry");
                self.paused.insert((peer, kind), now + self.pause);
            }
        }
    }
}
