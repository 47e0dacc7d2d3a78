//! The leader's part, driven: carries out what the rules of a write ask for.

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

/// How long after a peer could not answer yet it is asked again.
const ASK_AGAIN: Duration = Duration::from_millis(100);

/// Writes documents while this node leads.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) me: NodeId,
    pub(crate) documents: Arc<Documents>,
    pub(crate) links: Arc<Links>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    pub(crate) push_deadline: Duration,
    /// The term for which each document was made ready, one lock each: writes of one document are one at a time.
    pub(crate) ready: [Mutex<Option<Term>>; DocumentKind::ALL.len()],
    /// The last revision of each document that was written here, and who acknowledged it.
    pub(crate) acknowledged: parking_lot::Mutex<BTreeMap<DocumentKind, (Stamp, Vec<NodeId>)>>,
}

impl Writer {
    pub(crate) async fn write(&self, request: WriteRequest) -> Result<Written, WriteError> {
        let [spec, endpoints, overrides, secrets, blocks] = &self.ready;
        let ready = match request.kind {
            DocumentKind::Spec => spec,
            DocumentKind::Endpoints => endpoints,
            DocumentKind::Overrides => overrides,
            DocumentKind::Secrets => secrets,
            DocumentKind::Blocks => blocks,
        };
        let mut ready = ready.lock().await;
        let deadline = tokio::time::Instant::now() + self.push_deadline;
        loop {
            let view = self.view();
            match self.write_once(request.clone(), &view, &mut ready).await {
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
        ready: &mut Option<Term>,
    ) -> Result<Written, WriteError> {
        let (write, mut step) = Write::begin(&self.me, request, view, *ready, now_ms())?;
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
        *ready = Some(write.term());
        let write = Arc::new(write);
        let document = self.append(&write).await?;
        let written = self.push(&write, &document).await;
        let (documents, settled) = (Arc::clone(&self.documents), written.clone());
        let settled = offload(move || write.settle_origin(&documents, &settled));
        if let Some(Err(error)) = settled.await {
            tracing::error!(%error, "failed to persist the fleet identity");
        }
        Ok(written)
    }

    /// Asks the live peers to promise `term` to this node, and returns as soon as a quorum has or cannot.
    pub(crate) async fn confirm_term(&self, term: Term) -> bool {
        let view = self.view();
        if view.leadership.role != Role::Leader(term) || !view.has_majority() {
            return false;
        }
        let (documents, me) = (Arc::clone(&self.documents), self.me.clone());
        let start = move || TermVote::start(&me, &view, term, live_peers(&view), &documents);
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

    /// Waits for the writes that are under way; no other begins until what is returned is dropped.
    pub(crate) async fn hold(&self) -> Vec<MutexGuard<'_, Option<Term>>> {
        join_all(self.ready.iter().map(Mutex::lock)).await
    }

    /// Which nodes have stored `stamp`: those that acknowledged it here, and live ones that say it is their newest.
    pub(crate) fn holding(&self, kind: DocumentKind, stamp: Stamp) -> Holding {
        let view = self.view();
        let mut newest: BTreeSet<NodeId> = view.holders(kind, stamp).cloned().collect();
        if self.documents.newest(kind).map(|newest| newest.stamp()) == Some(stamp) {
            newest.insert(self.me.clone());
        }
        let acknowledged = self.acknowledged.lock();
        let acknowledged = acknowledged.get(&kind).filter(|(last, _)| *last == stamp);
        let by = acknowledged.iter().flat_map(|(_, by)| by);
        let by = by.filter(|id| view.member(id).is_some()).cloned();
        holding(&view, &by.collect(), &newest)
    }

    fn view(&self) -> Arc<View> {
        Arc::clone(&self.view.borrow())
    }

    fn peer(&self, id: &NodeId) -> Option<Peer> {
        Some(Peer::new(self.links.channel(id)?, self.push_deadline))
    }

    /// Asks `peers` for their heads, and again while too few can answer yet: those that have just started soon do.
    async fn hear(&self, write: &Write, peers: &[NodeId]) -> Step {
        let until = Instant::now() + self.push_deadline;
        loop {
            let answers = self.ask_heads(peers, write.term()).await;
            let step = write.heard(&self.documents, &answers);
            let lacks_majority = matches!(
                step,
                Step::Refuse {
                    error: WriteError::NoMajority { .. },
                    ..
                }
            );
            let mut errors = answers
                .iter()
                .filter_map(|(_, answer)| answer.as_ref().err());
            let may_soon = errors.any(|error| matches!(error, AskError::Unavailable(_)));
            if !lacks_majority || !may_soon || Instant::now() >= until {
                return step;
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }

    async fn ask_heads(&self, peers: &[NodeId], term: Term) -> Vec<(NodeId, Answer)> {
        let asked = peers.iter().filter_map(|id| {
            let mut peer = self.peer(id)?;
            Some(async move { (id.clone(), peer.heads(term).await) })
        });
        join_all(asked).await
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
        let lot = rand::random();
        let still_leads = move |term| view.borrow().leadership.role == Role::Leader(term);
        let appended = offload(move || write.append(&documents, lot, still_leads));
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
                let by = (write.term(), self.documents.origin());
                Some(async move { (push_to(peer, &id, by, &document, push).await, id) })
            })
            .collect();
        let mut stored = Vec::new();
        while let Some((pushed, id)) = pushes.next().await {
            match pushed {
                Pushed::Stored => stored.push(id),
                Pushed::NotStored {
                    learned: Some(later),
                } => self.learn(later).await,
                Pushed::NotStored { learned: None } | Pushed::Again => {}
            }
        }
        let written = write.pushed(document, &view, stored);
        self.acknowledged.lock().insert(
            document.kind(),
            (document.stamp(), written.stored_by.clone()),
        );
        written
    }
}

async fn push_to(
    mut peer: Peer,
    id: &NodeId,
    by: (Term, Option<Origin>),
    document: &Document,
    mut push: Push,
) -> Pushed {
    loop {
        let answer = peer.store(by, document, push.ancestry()).await;
        match push.answered(&answer) {
            Pushed::Again => {}
            pushed => {
                if pushed != Pushed::Stored {
                    tracing::warn!(node = %id, stamp = %document.stamp(), ?answer, "peer did not store the pushed revision");
                }
                return pushed;
            }
        }
    }
}
