//! Sends a new revision to the peers.
//!
//! Each push is a task of its own, so that a slow transfer finishes even if its write has returned. A peer receives the
//! revisions of one document in order, and each of them once: while a push is pending, this node declines the peer's
//! request for the same revision.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::report::Capability;
use hafleet_model::{Document, DocumentKind, FleetId, NodeId, RevisionId, Term};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::rules::{Push, PushStatus};
use super::writer::Writer;
use crate::documents::Documents;
use crate::exchange::client::PeerHandle;
use crate::exchange::patch;

/// A push of more bytes than this is *large*.
const MAX_SMALL_PUSH_LEN: usize = 64 * 1024;
/// The number of concurrent large pushes. Hundreds would exhaust the memory, and starve each other and the pings.
const MAX_LARGE_PUSHES: usize = 16;
/// The rate at which a peer must receive a revision to respond *in time*.
const EXPECTED_BYTES_PER_SECOND: u32 = 1024 * 1024;

/// The pushes that are waiting or in progress.
#[derive(Debug)]
pub(crate) struct PushQueue {
    /// Each peer's pushes, oldest first.
    pending: Mutex<HashMap<NodeId, Vec<PendingPush>>>,
    large_pushes: Semaphore,
}

#[derive(Debug)]
struct PendingPush {
    kind: DocumentKind,
    revision_id: RevisionId,
    finished: CancellationToken,
}

impl PushQueue {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            pending: Mutex::default(),
            large_pushes: Semaphore::new(MAX_LARGE_PUSHES),
        })
    }

    pub(crate) fn is_pending(&self, peer: &NodeId, kind: DocumentKind, id: RevisionId) -> bool {
        let pending = self.pending.lock();
        let mut pushes = pending.get(peer).into_iter().flatten();
        pushes.any(|push| {
            (push.kind, push.revision_id) == (kind, id) && !push.finished.is_cancelled()
        })
    }

    /// Adds `push`, and returns the `finished` token of the push that must precede it.
    fn add(&self, peer: &NodeId, push: PendingPush) -> Option<CancellationToken> {
        let mut pending = self.pending.lock();
        let pushes = pending.entry(peer.clone()).or_default();
        let previous = pushes.iter().rfind(|other| other.kind == push.kind);
        let previous = previous.map(|other| other.finished.clone());
        pushes.push(push);
        previous
    }

    pub(super) fn forget_finished(&self) {
        self.pending.lock().retain(|_, pushes| {
            pushes.retain(|push| !push.finished.is_cancelled());
            !pushes.is_empty()
        });
    }
}

/// A new revision, prepared once for all peers.
#[derive(Debug)]
pub(super) struct OutgoingRevision {
    pub(super) document: Arc<Document>,
    term: Term,
    fleet_id: Option<FleetId>,
    ancestry: Arc<[RevisionId]>,
    patch: Option<Vec<u8>>,
    /// The total length of the attachments that the parent does not have.
    new_attachments_len: usize,
}

impl OutgoingRevision {
    /// Prepares `document`, which was written in `term`. `previous` was the newest revision just before the write.
    pub(super) fn new(
        document: Arc<Document>,
        previous: Option<&Document>,
        term: Term,
        documents: &Documents,
    ) -> Self {
        let parent =
            previous.filter(|previous| document.header().parent == Some(previous.revision_id()));
        let base = parent.filter(|_| document.body().len() >= patch::MIN_BODY_LEN);
        let is_new =
            |digest| parent.is_none_or(|parent| parent.attachments().get(digest).is_none());
        let new_attachments = document
            .attachments()
            .iter()
            .filter(|(digest, _)| is_new(*digest));
        Self {
            term,
            fleet_id: documents.fleet_id(),
            ancestry: documents
                .ancestry(document.kind(), document.revision_id())
                .into(),
            patch: base.and_then(|base| patch::create(base.body(), document.body()).ok()),
            new_attachments_len: new_attachments.map(|(_, text)| text.len()).sum(),
            document,
        }
    }

    /// Returns how much longer than a small revision this one may take to reach a peer in time.
    pub(super) fn expected_transfer_time(&self) -> Duration {
        let len = self.document.body().len() + self.new_attachments_len;
        Duration::from_secs(len as u64) / EXPECTED_BYTES_PER_SECOND
    }

    /// Pushes the revision to one peer. Repeats the push with the full ancestry if the peer needs it.
    async fn send(&self, mut peer: PeerHandle, id: &NodeId, patch: Option<&[u8]>) -> PushStatus {
        let mut push = Push::new(Arc::clone(&self.ancestry));
        loop {
            let response = peer
                .store(
                    (self.term, self.fleet_id),
                    &self.document,
                    patch,
                    push.ancestry(),
                )
                .await;
            match push.on_response(&response) {
                PushStatus::Retry => {}
                status => {
                    if status != PushStatus::Stored {
                        tracing::warn!(node = %id, stamp = %self.document.revision_id(), answer = ?response, "peer did not store the pushed revision");
                    }
                    return status;
                }
            }
        }
    }
}

impl Writer {
    /// Starts to push `revision` to `peer`. The task returns `None` if the peer is gone or the cluster has stopped.
    pub(super) fn spawn_push(
        &self,
        peer: NodeId,
        revision: Arc<OutgoingRevision>,
    ) -> JoinHandle<Option<(NodeId, PushStatus)>> {
        let finished = CancellationToken::new();
        let pending = PendingPush {
            kind: revision.document.kind(),
            revision_id: revision.document.revision_id(),
            finished: finished.clone(),
        };
        let previous = self.pushes.add(&peer, pending);
        let accepts_patches = self
            .view()
            .member(&peer)
            .is_some_and(|member| member.report.supports(Capability::LargeFleets));
        let (queue, links) = (Arc::clone(&self.pushes), Arc::clone(&self.links));
        let (view, timeout) = (self.view.clone(), self.push_timeout);
        let finish_on_drop = finished.drop_guard();
        let push = async move {
            let _finish_on_drop = finish_on_drop;
            if let Some(previous) = previous {
                previous.cancelled().await;
            }
            let patch = revision.patch.as_deref().filter(|_| accepts_patches);
            let body_len = patch.map_or(revision.document.body().len(), <[u8]>::len);
            let _permit = match body_len + revision.new_attachments_len > MAX_SMALL_PUSH_LEN {
                true => queue.large_pushes.acquire().await.ok(),
                false => None,
            };
            // The peer may have failed while this push was waiting.
            let is_live = view.borrow().member(&peer)?.liveness.is_live();
            let channel = links.channel(&peer).filter(|_| is_live)?;
            let status = revision
                .send(PeerHandle::new(channel, timeout), &peer, patch)
                .await;
            Some((peer, status))
        };
        let stop = self.stop.clone();
        tokio::spawn(async move { stop.run_until_cancelled(push).await.flatten() })
    }
}
