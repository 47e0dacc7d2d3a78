//! Performs the I/O of the leader's writes, as the state machine in [`super::rules`] directs.
//!
//! - A *head* is the ID of the newest revision of a document on one node.
//! - The `heads` RPC asks a peer to promise a term to this leader, and returns the peer's head of each document.
//! - A leader has *prepared* a term for a document once it has collected the promises and heads that a write needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hafleet_model::report::NodeCondition;
use hafleet_model::{DocumentKind, NodeId, RevisionId, Term};
use tokio::sync::{Mutex, MutexGuard, watch};
use tokio_util::sync::CancellationToken;

use super::catch_up::CatchUp;
use super::push::{OutgoingRevision, PushQueue};
use super::rules::{
    HeadsResponse, Mandate, PendingWrite, PushStatus, WriteStep, expected_store, live_peers,
    replication_status, with_stored_voters,
};
use super::{ReplicationStatus, WriteError, WriteReceipt, WriteRequest};
use crate::clock::{self, now_ms};
use crate::documents::Documents;
use crate::exchange::client::{PeerCallError, PeerHandle};
use crate::exchange::handlers::HandlerError;
use crate::leadership::Role;
use crate::links::Links;
use crate::repair::{self, RepairError};
use crate::storage::offload;
use crate::terms::is_far_above;
use crate::view::View;
use crate::vote::TermVote;
use crate::voters::{QUORUM_DOCUMENTS, VoterChange, VoterStep, VoterTask};

/// The delay before a temporarily unavailable peer is queried again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a write waits for a leader with a failed disk to step down. That takes up to 6 s.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) local_id: NodeId,
    pub(crate) documents: Arc<Documents>,
    pub(crate) links: Arc<Links>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    /// The timeout of each request to a peer. It also limits how long a write is retried.
    pub(crate) push_timeout: Duration,
    /// For each document, the last mandate that this leader prepared. A write holds the document's mutex until it has
    /// finished, so the writes of one document never overlap.
    pub(crate) prepared: [Mutex<Option<Mandate>>; DocumentKind::ALL.len()],
    /// The last mandate that [`Writer::confirm_term`] has confirmed.
    pub(crate) confirmed: parking_lot::Mutex<Option<Mandate>>,
    pub(crate) voter_task: parking_lot::Mutex<VoterTask>,
    /// A new leader's attempt to fetch the revisions that it missed. Concurrent requests wait for the same attempt.
    pub(crate) catch_up: Mutex<Option<CatchUp>>,
    /// The receipt of this node's last write of each document.
    pub(crate) acknowledged: parking_lot::Mutex<BTreeMap<DocumentKind, WriteReceipt>>,
    pub(crate) pushes: Arc<PushQueue>,
    pub(crate) stop: CancellationToken,
}

impl Writer {
    pub(crate) async fn write(&self, request: WriteRequest) -> Result<WriteReceipt, WriteError> {
        let kind = request.kind;
        match self.write_as_leader(request).await {
            // `NotLeader` makes the caller retry with the next leader. A failed write may still have reached the disk,
            // so this is limited to the overrides, such as drains, which are safe to repeat.
            Err(WriteError::Store(error))
                if kind == DocumentKind::Overrides && self.wait_for_step_down().await =>
            {
                Err(WriteError::NotLeader {
                    leader: None,
                    reason: error.to_string(),
                })
            }
            result => result,
        }
    }

    /// Waits until this node has stepped down because of its disk, and returns whether it has. Returns `false`
    /// immediately if the peers with working disks are not a quorum.
    async fn wait_for_step_down(&self) -> bool {
        let can_peers_commit = |view: &View| {
            let reports = view.live_peers().map(|peer| &peer.report);
            let disk_failure = NodeCondition::DiskWriteFailure;
            let writable = reports.filter(|report| !report.conditions.contains_key(&disk_failure));
            view.forms_quorum(writable.map(|report| &report.id))
        };
        let mut view = self.view.clone();
        let decided = view.wait_for(|view| !view.leadership.is_leader() || !can_peers_commit(view));
        let decided = tokio::time::timeout(STEP_DOWN_TIMEOUT, decided).await;
        matches!(decided, Ok(Ok(view)) if can_peers_commit(&view))
    }

    /// See [`Cluster::require_newest`](crate::Cluster::require_newest).
    pub(crate) async fn require_newest(&self, kinds: &[DocumentKind]) -> Result<(), WriteError> {
        // The attempt is repeated after a re-election, because another leader may have written in between.
        loop {
            let view = self.view();
            let barriers = kinds.iter().map(|kind| self.prepare_term(*kind, &view));
            for result in join_all(barriers).await {
                result?;
            }
            if self.view().leadership.role == view.leadership.role {
                return Ok(());
            }
        }
    }

    /// See [`Cluster::next_voter_change`](crate::Cluster::next_voter_change).
    pub(crate) async fn next_voter_change(&self) -> Result<Option<VoterChange>, WriteError> {
        loop {
            let step = self.voter_task.lock().next(&self.view());
            match step {
                VoterStep::Wait => return Ok(None),
                VoterStep::Write(change) => return Ok(Some(change)),
                VoterStep::Read(mandate) => {
                    self.require_newest(&QUORUM_DOCUMENTS).await?;
                    self.voter_task.lock().on_read(&self.documents, mandate);
                }
            }
        }
    }

    /// See [`Cluster::confirm_newest`](crate::Cluster::confirm_newest).
    pub(crate) async fn confirm_newest(
        &self,
        kind: DocumentKind,
        read: Option<RevisionId>,
    ) -> bool {
        let term = self.view().leadership.term;
        // Earlier promises do not show that this node still leads.
        *self.prepared(kind).lock().await = None;
        if self.require_newest(&[kind]).await.is_err() {
            return false;
        }
        let head = self.documents.newest(kind).map(|head| head.revision_id());
        head == read || head.is_some_and(|head| head.revision.term == term)
    }

    async fn prepare_term(&self, kind: DocumentKind, view: &View) -> Result<(), WriteError> {
        let is_prepared = *self.prepared(kind).lock().await == Some(Mandate::of(view));
        if is_prepared && view.leadership.is_leader() {
            return Ok(());
        }
        match self.write_as_leader(WriteRequest::read_barrier(kind)).await {
            Err(WriteError::PreconditionFailed { .. }) => Ok(()),
            result => result.map(drop),
        }
    }

    fn prepared(&self, kind: DocumentKind) -> &Mutex<Option<Mandate>> {
        let [spec, endpoints, overrides, secrets, blocks] = &self.prepared;
        match kind {
            DocumentKind::Spec => spec,
            DocumentKind::Endpoints => endpoints,
            DocumentKind::Overrides => overrides,
            DocumentKind::Secrets => secrets,
            DocumentKind::Blocks => blocks,
        }
    }

    async fn write_as_leader(&self, request: WriteRequest) -> Result<WriteReceipt, WriteError> {
        let mut prepared = self.prepared(request.kind).lock().await;
        let deadline = tokio::time::Instant::now() + self.push_timeout;
        loop {
            let view = self.view();
            let result = self.write_once(request.clone(), &view, &mut prepared).await;
            if !matches!(result, Err(WriteError::Superseded)) {
                return result;
            }
            if self.documents.roll().voters != view.voting.roll.voters {
                continue;
            }
            let is_reelected = self
                .wait_for_reelection(view.leadership.term, deadline)
                .await;
            if !is_reelected {
                return result;
            }
        }
    }

    /// Waits for this node to be re-elected in a term after `term`, so that a rejected write can be repeated. Returns
    /// whether the node was re-elected before `deadline`. Returns `false` immediately if no later term is known.
    ///
    /// A peer may have promised a later term to a node that then lost the election. The peer keeps that promise, and
    /// rejects this leader's next write. This leader then claims an even higher term. Repeating the write is safe,
    /// because the rejected attempt has stored nothing.
    async fn wait_for_reelection(&self, term: Term, deadline: tokio::time::Instant) -> bool {
        let is_superseded = self
            .documents
            .highest_term()
            .is_ok_and(|highest| highest > term);
        if !is_superseded || tokio::time::Instant::now() >= deadline {
            return false;
        }
        let mut view = self.view.clone();
        let role_change = view.wait_for(|view| view.leadership.role != Role::Leader(term));
        let new_view = tokio::time::timeout_at(deadline, role_change).await;
        matches!(new_view, Ok(Ok(view)) if view.leadership.is_leader())
    }

    async fn write_once(
        &self,
        request: WriteRequest,
        view: &Arc<View>,
        prepared: &mut Option<Mandate>,
    ) -> Result<WriteReceipt, WriteError> {
        let (write, mut step) =
            PendingWrite::begin(&self.local_id, request, view, prepared.as_ref(), now_ms())?;
        loop {
            step = match step {
                WriteStep::RequestHeads { peers } => self.collect_heads(&write, &peers).await,
                WriteStep::Fetch { from, kind } => {
                    write.on_fetched(kind, self.fetch(&from, kind).await)
                }
                WriteStep::Reject { error, later_term } => {
                    if let Some(later) = later_term {
                        self.learn_term(later).await;
                    }
                    return Err(error);
                }
                WriteStep::Append => break,
            };
        }
        *prepared = write.prepared().or(prepared.take());

        let write = Arc::new(write);
        let revision = self.append(&write).await?;
        let receipt = self.push(&write, revision).await;
        self.voter_task.lock().on_written(&self.documents, &receipt);

        // If this write has established the fleet's ID, persist the ID. A failure to do so does not fail the write.
        let documents = Arc::clone(&self.documents);
        let task_receipt = receipt.clone();
        let commit = offload(move || write.commit_fleet_id(&documents, &task_receipt));
        if let Some(Err(error)) = commit.await {
            tracing::error!(%error, "failed to persist the fleet identity");
        }
        Ok(receipt)
    }

    /// Asks the live peers to promise `term` to this node, and returns whether a quorum did.
    pub(crate) async fn confirm_term(&self, term: Term) -> bool {
        let view = self.view();
        if view.leadership.role != Role::Leader(term) || !view.has_quorum() {
            return false;
        }
        // Starting the vote writes this node's own promise to disk, so it runs on a blocking thread.
        let documents = Arc::clone(&self.documents);
        let (local_id, voters) = (self.local_id.clone(), Arc::clone(&view));
        let start =
            move || TermVote::start(&local_id, &voters, term, live_peers(&voters), &documents);
        let mut vote = match offload(start).await {
            Some(Ok(vote)) => vote,
            Some(Err(HandlerError::LaterTerm(later))) => {
                self.learn_term(later).await;
                return false;
            }
            Some(Err(_)) | None => return false,
        };

        let mut responses = self.request_heads(&view, &vote.pending(), term);
        while vote.outcome(&self.documents).is_none()
            && let Some((id, response)) = responses.next().await
        {
            if let Err(PeerCallError::LaterTerm(later)) = response
                && !is_far_above(later, term)
            {
                self.learn_term(later).await;
            }
            vote.record(&self.documents, &id, response.ok());
        }
        let is_won = vote.outcome(&self.documents) == Some(true);
        if is_won {
            *self.confirmed.lock() = Some(vote.mandate());
        }
        is_won
    }

    /// See [`Cluster::confirm_term_once`](crate::Cluster::confirm_term_once).
    pub(crate) async fn confirm_term_once(&self, term: Term) -> bool {
        let voters = Arc::clone(&self.documents.roll().voters);
        let is_confirmed = *self.confirmed.lock() == Some(Mandate { term, voters });
        is_confirmed || self.confirm_term(term).await
    }

    /// Waits for the writes in progress, and blocks new writes until the guards are dropped.
    pub(crate) async fn block_writes(&self) -> Vec<MutexGuard<'_, Option<Mandate>>> {
        join_all(self.prepared.iter().map(Mutex::lock)).await
    }

    /// Returns the replication status of a revision. A node counts as having the revision if it acknowledged this
    /// leader's push, or if it is a live member whose head is that revision.
    pub(crate) fn replication_status(
        &self,
        kind: DocumentKind,
        revision_id: RevisionId,
    ) -> ReplicationStatus {
        let view = self.view();
        let mut head_holders: BTreeSet<NodeId> = view.holders(kind, revision_id).cloned().collect();
        let local_head = self
            .documents
            .newest(kind)
            .map(|newest| newest.revision_id());
        if local_head == Some(revision_id) {
            head_holders.insert(self.local_id.clone());
        }

        let acknowledged = self.acknowledged.lock();
        replication_status(&view, revision_id, acknowledged.get(&kind), &head_holders)
    }

    pub(super) fn view(&self) -> Arc<View> {
        let view = Arc::clone(&self.view.borrow());
        with_stored_voters(&view, &self.documents)
    }

    fn peer(&self, id: &NodeId) -> Option<PeerHandle> {
        Some(PeerHandle::new(self.links.channel(id)?, self.push_timeout))
    }

    /// Requests the heads of `peers`, and returns the next step of `write`.
    ///
    /// A peer may be temporarily unavailable, for example because it is starting. In that case, the request is repeated
    /// until a quorum responds or `push_timeout` has elapsed.
    async fn collect_heads(&self, write: &PendingWrite, peers: &[NodeId]) -> WriteStep {
        let deadline = clock::now() + self.push_timeout;
        loop {
            let responses: Vec<_> = self
                .request_heads(write.view(), peers, write.term())
                .collect()
                .await;
            let step = write.on_heads(&self.documents, &responses);
            let lacks_quorum = matches!(
                step,
                WriteStep::Reject {
                    error: WriteError::NoQuorum { .. },
                    ..
                }
            );
            let mut errors = responses
                .iter()
                .filter_map(|(_, response)| response.as_ref().err());
            let is_transient = errors.any(|error| matches!(error, PeerCallError::Unavailable(_)));
            if !lacks_quorum || !is_transient || clock::now() >= deadline {
                return step;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Requests the heads of `peers` concurrently, and yields the responses as they arrive.
    pub(super) fn request_heads(
        &self,
        view: &View,
        peers: &[NodeId],
        term: Term,
    ) -> FuturesUnordered<impl Future<Output = (NodeId, HeadsResponse)> + use<>> {
        let requests = peers.iter().filter_map(|id| {
            let mut peer = self.peer(id)?.expecting(expected_store(view, id));
            let id = id.clone();
            Some(async move { (id, peer.heads(term).await) })
        });
        requests.collect()
    }

    pub(super) async fn fetch(&self, from: &NodeId, kind: DocumentKind) -> Result<(), RepairError> {
        let peer = self.peer(from).ok_or(RepairError::NoHolder)?;
        repair::fetch_newest(&self.documents, peer, kind).await
    }

    /// Persists a later term that a peer has reported, so that this node's next claim exceeds it.
    async fn learn_term(&self, term: Term) {
        let documents = Arc::clone(&self.documents);
        if let Some(Err(error)) = offload(move || documents.learn_term(term)).await {
            tracing::error!(%error, "failed to persist a later term");
        }
    }

    async fn append(&self, write: &Arc<PendingWrite>) -> Result<OutgoingRevision, WriteError> {
        let (documents, write) = (Arc::clone(&self.documents), Arc::clone(write));
        let view = self.view.clone();
        let fleet_id_entropy = rand::random();
        // Without peers, there is no need for a patch.
        let has_peers = self.view().live_peers().next().is_some();
        let previous = documents.newest(write.kind()).filter(|_| has_peers);
        let still_leads_term = move |term| view.borrow().leadership.role == Role::Leader(term);
        let appended = offload(move || {
            let document = write.append(&documents, fleet_id_entropy, still_leads_term)?;
            Ok(OutgoingRevision::new(
                document,
                previous.as_deref(),
                write.term(),
                &documents,
            ))
        });
        appended.await.ok_or(WriteError::Stopping)?
    }

    /// Pushes `revision` to all live peers, and records which nodes have stored it.
    ///
    /// Waits for every peer that responds in time, and for slower peers as long as the quorum needs them. Retries a
    /// temporarily unavailable peer, such as a starting node, if the quorum needs that peer.
    async fn push(&self, write: &PendingWrite, revision: OutgoingRevision) -> WriteReceipt {
        let deadline =
            tokio::time::Instant::now() + self.push_timeout + revision.expected_transfer_time();
        let (view, revision) = (write.view(), Arc::new(revision));
        let spawn =
            |peer| self.spawn_push(expected_store(view, &peer), peer, Arc::clone(&revision));
        let mut pushes: FuturesUnordered<_> =
            live_peers(&self.view()).into_iter().map(spawn).collect();
        let (mut stored, mut unavailable) = (Vec::new(), Vec::new());
        let has_quorum = |stored: &[NodeId], others: &[NodeId]| {
            view.forms_quorum(stored.iter().chain(others).chain([&self.local_id]))
        };
        loop {
            let needs_more = || write.needs_quorum() && !has_quorum(&stored, &[]);
            let next = match tokio::time::timeout_at(deadline, pushes.next()).await {
                Ok(next) => next,
                Err(_) if needs_more() => pushes.next().await,
                Err(_) => break,
            };
            let Some(result) = next else {
                let is_late = tokio::time::Instant::now() >= deadline;
                if is_late || !needs_more() || !has_quorum(&stored, &unavailable) {
                    break;
                }
                tokio::time::sleep(RETRY_DELAY).await;
                pushes.extend(unavailable.drain(..).map(spawn));
                continue;
            };
            match result.ok().flatten() {
                Some((peer, PushStatus::Stored)) => stored.push(peer),
                Some((peer, PushStatus::Unavailable)) => unavailable.push(peer),
                Some((
                    _,
                    PushStatus::NotStored {
                        later_term: Some(later),
                    },
                )) => self.learn_term(later).await,
                _ => {}
            }
        }
        self.pushes.forget_finished();

        let document = &revision.document;
        let receipt = write.finish(document, stored);
        self.acknowledged
            .lock()
            .insert(document.kind(), receipt.clone());
        receipt
    }
}
