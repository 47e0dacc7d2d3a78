//! Sends a new revision to the peers.
//!
//! Each push is a task of its own, so that a slow transfer finishes even if its write has returned. A peer receives the
//! revisions of one document in order, and each of them once: while a push is pending, this node declines the peer's
//! request for the same revision. A slow peer skips the large revisions that newer ones have replaced.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_kit::transfer;
use hafleet_model::voters::StoreId;
use hafleet_model::{Document, DocumentKind, FleetId, NodeId, RevisionId, Term};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::rules::{Push, PushStatus};
use super::writer::Writer;
use crate::documents::Documents;
use crate::exchange::client::{PeerCallError, PeerHandle};
use crate::exchange::patch;
use crate::links::Links;
use crate::view::View;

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

    /// Adds `push`, and returns the `finished` token of the push that must precede it. With `cancels_earlier`, the
    /// earlier pushes of the document are abandoned instead.
    fn add(
        &self,
        peer: &NodeId,
        push: PendingPush,
        cancels_earlier: bool,
    ) -> Option<CancellationToken> {
        let mut pending = self.pending.lock();
        let pushes = pending.entry(peer.clone()).or_default();
        let mut previous = None;
        for earlier in pushes.iter().filter(|earlier| earlier.kind == push.kind) {
            if cancels_earlier {
                earlier.finished.cancel();
            }
            previous = Some(earlier.finished.clone());
        }
        pushes.push(push);
        previous
    }

    fn is_superseded(&self, peer: &NodeId, document: &Document) -> bool {
        let pending = self.pending.lock();
        let mut pushes = pending.get(peer).into_iter().flatten();
        pushes.any(|push| push.kind == document.kind() && push.revision_id > document.revision_id())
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
        transfer::time_at(EXPECTED_BYTES_PER_SECOND, len)
    }

    /// Returns whether the revision is small even for a peer that has none of its predecessors.
    fn is_small(&self) -> bool {
        self.document.body().len() + self.document.attachments().total_bytes() <= MAX_SMALL_PUSH_LEN
    }
}

/// The push of one revision to one peer.
struct PushTask {
    expected_store: Option<StoreId>,
    peer: NodeId,
    revision: Arc<OutgoingRevision>,
    queue: Arc<PushQueue>,
    links: Arc<Links>,
    view: watch::Receiver<Arc<View>>,
    timeout: Duration,
}

impl PushTask {
    /// Pushes the revision, and repeats that with the whole body or the full ancestry if the peer needs it. Returns
    /// `None` if the peer is gone, or if the push is large and a newer revision is already waiting.
    async fn run(&self) -> Option<PushStatus> {
        let Self { peer, revision, .. } = self;
        let document = &revision.document;
        let mut patch = revision.patch.as_deref();
        let mut push = Push::new(Arc::clone(&revision.ancestry));
        loop {
            let body_len = patch.map_or(document.body().len(), <[u8]>::len);
            let is_large = body_len + revision.new_attachments_len > MAX_SMALL_PUSH_LEN;
            let _permit = match is_large {
                true => self.queue.large_pushes.acquire().await.ok(),
                false => None,
            };
            let is_live = self.view.borrow().member(peer)?.liveness.is_live();
            if !is_live || (is_large && self.queue.is_superseded(peer, document)) {
                return None;
            }
            let mut client = PeerHandle::new(self.links.channel(peer)?, self.timeout)
                .expecting(self.expected_store);
            let leader = (revision.term, revision.fleet_id);
            let response = client.store(leader, document, patch, push.ancestry()).await;
            if matches!(response, Err(PeerCallError::NotFound)) && patch.take().is_some() {
                continue;
            }
            match push.on_response(&response) {
                PushStatus::Retry => {}
                PushStatus::Stored => return Some(PushStatus::Stored),
                status => {
                    tracing::warn!(node = %peer, stamp = %document.revision_id(), answer = ?response, "peer did not store the pushed revision");
                    return Some(status);
                }
            }
        }
    }
}

impl Writer {
    /// Starts to push `revision` to `peer`. The task returns `None` if the push was abandoned.
    pub(super) fn spawn_push(
        &self,
        expected_store: Option<StoreId>,
        peer: NodeId,
        revision: Arc<OutgoingRevision>,
    ) -> JoinHandle<Option<(NodeId, PushStatus)>> {
        let finished = self.stop.child_token();
        let pending = PendingPush {
            kind: revision.document.kind(),
            revision_id: revision.document.revision_id(),
            finished: finished.clone(),
        };
        let previous = self.pushes.add(&peer, pending, revision.is_small());
        let task = PushTask {
            expected_store,
            peer,
            revision,
            queue: Arc::clone(&self.pushes),
            links: Arc::clone(&self.links),
            view: self.view.clone(),
            timeout: self.push_timeout,
        };
        let push = async move {
            if let Some(previous) = previous {
                previous.cancelled().await;
            }
            let status = task.run().await?;
            Some((task.peer, status))
        };
        tokio::spawn(async move {
            let result = finished.run_until_cancelled(push).await;
            finished.cancel();
            result.flatten()
        })
    }
}
