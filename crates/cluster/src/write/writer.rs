//! Performs the I/O of the leader's writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hafleet_model::{Document, DocumentKind, NodeId, Origin, Stamp, Term};
use tokio::sync::{Mutex, MutexGuard, watch};

use super::rules::{Answer, Push, Pushed, Step, Write, holding, live_peers};
use super::{Holding, WriteError, WriteRequest, Written};
use crate::clock::now_ms;
use crate::documents::Documents;
use crate::exchange::answer::Refusal;
use crate::exchange::client::{AskError, Peer};
use crate::leadership::Role;
use crate::links::Links;
use crate::repair::{self, RepairError};
use crate::storage::offload;
use crate::terms::is_far_above;
use crate::view::View;
use crate::vote::TermVote;

/// The delay before a temporarily unavailable peer is queried again.
const ASK_AGAIN: Duration = Duration::from_millis(100);

/// Writes documents while this node leads.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) me: NodeId,
    pub(crate) documents: Arc<Documents>,
    pub(crate) links: Arc<Links>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    pub(crate) push_deadline: Duration,
    /// For each document, the term in which promises were last collected. The lock also serializes the document's
    /// writes.
    pub(crate) ready: [Mutex<Option<Term>>; DocumentKind::ALL.len()],
    /// For each document, the last revision written by this node and the nodes that acknowledged it.
    pub(crate) acknowledged: parking_lot::Mutex<BTreeMap<DocumentKind, (Stamp, Vec<NodeId>)>>,
}

impl Writer {
    pub(crate) async fn write(&self, request: WriteRequest) -> Result<Written, WriteError> {
        let [spec, endpoints, overrides, secrets, blocks] = &self.ready;
        let prepared_term = match request.kind {
            DocumentKind::Spec => spec,
            DocumentKind::Endpoints => endpoints,
            DocumentKind::Overrides => overrides,
            DocumentKind::Secrets => secrets,
            DocumentKind::Blocks => blocks,
        };
        let mut prepared_term = prepared_term.lock().await;
        let deadline = tokio::time::Instant::now() + self.push_deadline;
        loop {
            let view = self.view();
            match self.write_once(request.clone(), &view, &mut prepared_term).await {
                Err(WriteError::Overtaken)
                    if self.is_reelected(view.leadership.term, deadline).await => {}
                result => return result,
            }
        }
    }

    /// Waits for the outcome of a superseded `term`, and returns whether this node leads in a later one.
    ///
    /// A candidate that loses an election leaves promises behind, and the leader may only discover them at its next write. That write has
    /// stored nothing, so it can be repeated once the leader has claimed a higher term.
    async fn is_reelected(&self, term: Term, deadline: tokio::time::Instant) -> bool {
        let is_superseded = self
            .documents
            .highest_term()
            .is_ok_and(|highest| highest > term);
        if !is_superseded || tokio::time::Instant::now() >= deadline {
            return false;
        }
        let mut view = self.view.clone();
        let changed = view.wait_for(|view| view.leadership.role != Role::Leader(term));
        let changed = tokio::time::timeout_at(deadline, changed).await;
        matches!(changed, Ok(Ok(view)) if view.leadership.is_leader())
    }

    /// Attempts the write in the term of `view`.
    async fn write_once(
        &self,
        request: WriteRequest,
        view: &Arc<View>,
        prepared_term: &mut Option<Term>,
    ) -> Result<Written, WriteError> {
        let (write, mut step) = Write::begin(&self.me, request, view, *prepared_term, now_ms())?;
        loop {
            step = match step {
                Step::AskHeads { peers } => self.hear(&write, &peers).await,
                Step::Fetch { from } => write.fetched(self.fetch(&from, write.kind()).await),
                Step::Refuse { error, learned } => {
                    if let Some(later) = learned {
                        self.learn(later).await;
                    }
                    return Err(error);
                }
                Step::Append => break,
            };
        }
        *prepared_term = Some(write.term());
        let write = Arc::new(write);
        let document = self.append(&write).await?;
        let receipt = self.push(&write, &document).await;
        let (documents, task_receipt) = (Arc::clone(&self.documents), receipt.clone());
        let commit = offload(move || write.settle_origin(&documents, &task_receipt));
        if let Some(Err(error)) = commit.await {
            tracing::error!(%error, "failed to persist the fleet identity");
        }
        Ok(receipt)
    }

    /// Asks the live peers to promise `term` to this node, and returns as soon as a quorum has or cannot.
    pub(crate) async fn confirm_term(&self, term: Term) -> bool {
        let view = self.view();
        if view.leadership.role != Role::Leader(term) || !view.has_majority() {
            return false;
        }
        let (documents, local_id) = (Arc::clone(&self.documents), self.me.clone());
        let start = move || TermVote::start(&local_id, &view, term, live_peers(&view), &documents);
        let mut vote = match offload(start).await {
            Some(Ok(vote)) => vote,
            Some(Err(Refusal::LaterTerm(later))) => {
                self.learn(later).await;
                return false;
            }
            Some(Err(_)) | None => return false,
        };
        let requests = vote.pending().into_iter().filter_map(|id| {
            let mut peer = self.peer(&id)?;
            Some(async move { (id, peer.heads(term).await) })
        });
        let mut responses: FuturesUnordered<_> = requests.collect();
        while vote.outcome().is_none()
            && let Some((id, response)) = responses.next().await
        {
            vote.record(&id, response.is_ok());
            if let Err(AskError::LaterTerm(later)) = response
                && !is_far_above(later, term)
            {
                self.learn(later).await;
            }
        }
        vote.outcome() == Some(true)
    }

    /// Waits for the writes in progress, and blocks new writes until the guards are dropped.
    pub(crate) async fn hold(&self) -> Vec<MutexGuard<'_, Option<Term>>> {
        join_all(self.ready.iter().map(Mutex::lock)).await
    }

    /// Returns the replication status of a revision, based on acknowledgements to this leader and on the heads of live
    /// members.
    pub(crate) fn holding(&self, kind: DocumentKind, revision_id: Stamp) -> Holding {
        let view = self.view();
        let mut newest: BTreeSet<NodeId> = view.holders(kind, revision_id).cloned().collect();
        if self.documents.newest(kind).map(|newest| newest.stamp()) == Some(revision_id) {
            newest.insert(self.me.clone());
        }
        let acknowledged = self.acknowledged.lock();
        let acknowledged = acknowledged.get(&kind).filter(|(last, _)| *last == revision_id);
        let nodes = acknowledged.iter().flat_map(|(_, nodes)| nodes);
        let nodes = nodes.filter(|id| view.member(id).is_some()).cloned();
        holding(&view, &nodes.collect(), &newest)
    }

    fn view(&self) -> Arc<View> {
        Arc::clone(&self.view.borrow())
    }

    fn peer(&self, id: &NodeId) -> Option<Peer> {
        Some(Peer::new(self.links.channel(id)?, self.push_deadline))
    }

    /// Requests the heads of `peers`. Retries while the quorum depends on peers that are temporarily unavailable, such
    /// as starting nodes.
    async fn hear(&self, write: &Write, peers: &[NodeId]) -> Step {
        let deadline = Instant::now() + self.push_deadline;
        loop {
            let responses = self.ask_heads(peers, write.term()).await;
            let step = write.heard(&self.documents, &responses);
            let lacks_quorum = matches!(
                step,
                Step::Refuse {
                    error: WriteError::NoMajority { .. },
                    ..
                }
            );
            let mut errors = responses
                .iter()
                .filter_map(|(_, response)| response.as_ref().err());
            let is_transient = errors.any(|error| matches!(error, AskError::Unavailable(_)));
            if !lacks_quorum || !is_transient || Instant::now() >= deadline {
                return step;
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }

    async fn ask_heads(&self, peers: &[NodeId], term: Term) -> Vec<(NodeId, Answer)> {
        let requests = peers.iter().filter_map(|id| {
            let mut peer = self.peer(id)?;
            Some(async move { (id.clone(), peer.heads(term).await) })
        });
        join_all(requests).await
    }

    async fn fetch(&self, from: &NodeId, kind: DocumentKind) -> Result<(), RepairError> {
        let peer = self.peer(from).ok_or(RepairError::NoHolder)?;
        repair::fetch_newest(&self.documents, peer, kind).await
    }

    async fn learn(&self, term: Term) {
        let documents = Arc::clone(&self.documents);
        if let Some(Err(error)) = offload(move || documents.learn_term(term)).await {
            tracing::error!(%error, "failed to persist a later term");
        }
    }

    async fn append(&self, write: &Arc<Write>) -> Result<Arc<Document>, WriteError> {
        let (documents, write) = (Arc::clone(&self.documents), Arc::clone(write));
        let view = self.view.clone();
        let entropy = rand::random();
        let still_leads = move |term| view.borrow().leadership.role == Role::Leader(term);
        let appended = offload(move || write.append(&documents, entropy, still_leads));
        appended.await.ok_or(WriteError::Stopping)?
    }

    async fn push(&self, write: &Write, document: &Arc<Document>) -> Written {
        let view = self.view();
        let ancestry: Arc<[Stamp]> = self
            .documents
            .ancestry(document.kind(), document.stamp())
            .into();
        let mut pushes: FuturesUnordered<_> = live_peers(&view)
            .into_iter()
            .filter_map(|id| {
                let (peer, document) = (self.peer(&id)?, Arc::clone(document));
                let push = Push::new(Arc::clone(&ancestry));
                let leader = (write.term(), self.documents.origin());
                Some(async move { (push_to(peer, &id, leader, &document, push).await, id) })
            })
            .collect();
        let mut stored = Vec::new();
        while let Some((status, id)) = pushes.next().await {
            match status {
                Pushed::Stored => stored.push(id),
                Pushed::NotStored {
                    learned: Some(later),
                } => self.learn(later).await,
                Pushed::NotStored { learned: None } | Pushed::Again => {}
            }
        }
        let receipt = write.pushed(document, &view, stored);
        self.acknowledged.lock().insert(
            document.kind(),
            (document.stamp(), receipt.stored_by.clone()),
        );
        receipt
    }
}

async fn push_to(
    mut peer: Peer,
    id: &NodeId,
    leader: (Term, Option<Origin>),
    document: &Document,
    mut push: Push,
) -> Pushed {
    loop {
        let response = peer.store(leader, document, push.ancestry()).await;
        match push.answered(&response) {
            Pushed::Again => {}
            status => {
                if status != Pushed::Stored {
                    tracing::warn!(node = %id, stamp = %document.stamp(), answer = ?response, "peer did not store the pushed revision");
                }
                return status;
            }
        }
    }
}
