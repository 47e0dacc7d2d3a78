//! Drives the leader's write protocol: collect each peer's newest revisions (*heads*), append locally, and push to
//! peers.
//!
//! `kind_index` identifies a document by its index in [`KINDS`].
//!
//! A simulation run can inject a deliberate bug, to verify that the invariant checks find it (see [`crate::flaw`]).
//! The `injector` does this by altering an input or skipping a step. In a normal run, the injector has no effect.

use std::sync::Arc;

use hafleet_cluster::leadership::Role;
use hafleet_cluster::machines::write::{Mandate, PendingWrite, Push, PushStatus, WriteStep};
use hafleet_cluster::machines::{RepairError, write};
use hafleet_cluster::{Expect, WriteRequest};
use hafleet_model::{Attachments, Document, DocumentKind, NodeId, RevisionId, Term};

use super::{Effect, KINDS, MEMBERS_WRITE_ID, NodeProcess, PendingCall, unexpected_response};
use crate::packet::{Reply, Request, Response};
use crate::plan::Millis;

/// The timeout of each call that a write makes to a peer.
const CALL_TIMEOUT: Millis = 3_000;

/// The ID of all writes that the leader starts without a client request.
pub(super) const INTERNAL_WRITE_ID: u64 = 0;

#[derive(Debug)]
pub(super) struct ActiveWrite {
    pub(super) id: u64,
    pub(super) write: PendingWrite,
    pub(super) pending_replies: usize,
    pub(super) heads: Vec<(NodeId, write::HeadsResponse)>,
    pub(super) stored_by: Vec<NodeId>,
    /// The new revision. `None` until the push phase starts.
    pub(super) pushed: Option<Arc<Document>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteMode {
    Normal,
    /// The write proceeds without a quorum.
    Forced,
}

impl NodeProcess {
    pub(crate) fn begin_write(
        &mut self,
        id: u64,
        kind: DocumentKind,
        body: String,
        mode: WriteMode,
    ) {
        self.begin_conditional_write(id, kind, Expect::Any, body, mode);
    }

    pub(super) fn is_writing(&self, kind: DocumentKind) -> bool {
        let kind_index = KINDS.iter().position(|other| *other == kind);
        kind_index.is_some_and(|kind_index| self.writes[kind_index].is_some())
    }

    pub(super) fn has_prepared(&self, kind: DocumentKind) -> bool {
        let mandate = Mandate::of(&write::with_stored_voters(&self.view, &self.documents));
        let mut prepared = KINDS.into_iter().zip(&self.prepared);
        prepared.any(|(other, prepared)| other == kind && prepared.as_ref() == Some(&mandate))
    }

    pub(super) fn begin_conditional_write(
        &mut self,
        id: u64,
        kind: DocumentKind,
        expect: Expect,
        body: String,
        mode: WriteMode,
    ) {
        let request = WriteRequest {
            kind,
            body: body.into(),
            expect,
            author: "a client".to_owned(),
            comment: String::new(),
            force: mode == WriteMode::Forced,
            attachments: Attachments::default(),
        };
        self.begin_request(id, request);
    }

    /// Starts a write. Drops the write if another write to the same document is in progress.
    pub(super) fn begin_request(&mut self, id: u64, request: WriteRequest) {
        let Some(kind_index) = KINDS.iter().position(|kind| *kind == request.kind) else {
            return;
        };
        if self.writes[kind_index].is_some() {
            self.log(|| format!("drops write {id}: another write is in progress"));
            // A rollout command may have queued a spec write to follow the dropped write. Discard that spec write too.
            self.discard_pending_spec(id);
            return;
        }

        let now_ms = self.config.clock.now_ms();
        let injector = self.config.injector;
        let view = injector.view_for_write(&write::with_stored_voters(&self.view, &self.documents));
        // A write first collects the peers' heads, unless an earlier write of this document has already *prepared* the
        // term by doing so. `PendingWrite::prepared` defines which writes count.
        let prepared = injector.prepared(self.prepared[kind_index].clone(), &view);
        let started = PendingWrite::begin(&self.id, request, &view, prepared.as_ref(), now_ms);
        match started {
            Err(error) => self.effects.push(Effect::WriteFinished {
                id,
                result: Err(error),
            }),
            Ok((write, step)) => {
                self.writes[kind_index] = Some(ActiveWrite {
                    id,
                    write,
                    pending_replies: 0,
                    heads: Vec::new(),
                    stored_by: Vec::new(),
                    pushed: None,
                });
                self.advance_write(kind_index, step);
            }
        }
    }

    /// Gives the spec a fleet ID if it has none. The leader writes the same spec again, and that write creates the ID.
    pub(super) fn ensure_fleet_id(&mut self) {
        let is_due = self.is_leader()
            && !self.is_writing(DocumentKind::Spec)
            && self.view.can_generate_fleet_id();
        if is_due
            && let Some(spec) = self.documents.newest(DocumentKind::Spec)
            && spec.header().fleet_id.is_none()
        {
            self.begin_write(
                INTERNAL_WRITE_ID,
                DocumentKind::Spec,
                spec.body().to_owned(),
                WriteMode::Normal,
            );
        }
    }

    /// Executes a step of the write's state machine. Removes the write from `self.writes` if the step ends the write.
    pub(super) fn advance_write(&mut self, kind_index: usize, step: WriteStep) {
        let Some(mut active) = self.writes[kind_index].take() else {
            return;
        };
        match step {
            WriteStep::RequestHeads { peers } => {
                let term = active.write.term();
                let targets = peers
                    .into_iter()
                    .filter_map(|peer| Some((self.linked_peer(&peer)?, peer)));
                let targets: Vec<_> = targets.collect();
                let view = Arc::clone(active.write.view());
                active.pending_replies = targets.len();
                active.heads.clear();
                self.writes[kind_index] = Some(active);
                if targets.is_empty() {
                    self.on_heads_collected(kind_index);
                }
                for (peer_index, peer) in targets {
                    let store_id = write::expected_store(&view, &peer);
                    let request = Request::Heads { term, store_id };
                    self.call_peer(
                        peer_index,
                        request,
                        CALL_TIMEOUT,
                        PendingCall::Heads { kind_index, peer },
                    );
                }
            }
            WriteStep::Fetch { from, kind } => {
                let target = self.linked_peer(&from);
                let step_if_unreachable = active.write.on_fetched(kind, Err(RepairError::NoHolder));
                self.writes[kind_index] = Some(active);
                match target {
                    Some(peer_index) => {
                        // Without a revision ID, the peer returns its newest revision.
                        let request = Request::Fetch {
                            kind,
                            revision_id: None,
                        };
                        let pending = PendingCall::FetchForWrite {
                            kind_index,
                            fetched: kind,
                        };
                        self.call_peer(peer_index, request, CALL_TIMEOUT, pending);
                    }
                    None => self.advance_write(kind_index, step_if_unreachable),
                }
            }
            WriteStep::Reject { error, later_term } => {
                self.learn_term(later_term);
                let id = active.id;
                let result = Err(error);
                self.effects.push(Effect::WriteFinished { id, result });
            }
            WriteStep::Append => self.append(kind_index, active),
        }
    }

    /// Records a higher term that this node has learned from a peer or from a DNS record.
    pub(super) fn learn_term(&mut self, term: Option<Term>) {
        if let Some(term) = term {
            // Ignore a disk error here. The next operation that needs the disk reports it.
            let _ = self.documents.learn_term(term);
        }
    }

    pub(super) fn on_heads_collected(&mut self, kind_index: usize) {
        if let Some(active) = &self.writes[kind_index] {
            let step = active.write.on_heads(&self.documents, &active.heads);
            self.advance_write(kind_index, step);
        }
    }

    /// Stores the revision locally, and starts pushing it to the live peers.
    fn append(&mut self, kind_index: usize, mut active: ActiveWrite) {
        if let Some(mandate) = active.write.prepared() {
            self.prepared[kind_index] = Some(mandate);
        }
        let view = self.config.injector.view_for_write(&self.view);
        let still_leads = |term| view.leadership.role == Role::Leader(term);
        // A new fleet ID needs a random number. Derive it from the RPC counter, to keep the simulation deterministic.
        let entropy = u128::from(self.next_call) << 64;
        let document = match active.write.append(&self.documents, entropy, still_leads) {
            Ok(document) => document,
            Err(error) => {
                let id = active.id;
                let result = Err(error);
                self.effects.push(Effect::WriteFinished { id, result });
                return;
            }
        };
        let revision_id = document.revision_id();
        self.log(|| format!("stores {} {revision_id}", document.kind()));
        self.effects.push(Effect::DocumentsChanged);
        self.effects.push(Effect::Refresh);
        if active.id == MEMBERS_WRITE_ID {
            self.effects.push(Effect::MembersChanged);
        }

        let ancestry: Arc<[RevisionId]> =
            self.documents.ancestry(document.kind(), revision_id).into();
        let term = active.write.term();
        let peers = write::live_peers(&view);
        let targets = peers
            .into_iter()
            .filter_map(|peer| Some((self.linked_peer(&peer)?, peer)));
        let targets: Vec<_> = targets.collect();
        active.pending_replies = targets.len();
        active.pushed = Some(Arc::clone(&document));
        self.writes[kind_index] = Some(active);
        for (peer_index, peer) in targets {
            let push = Push::new(Arc::clone(&ancestry));
            self.push(kind_index, peer_index, peer, term, &document, push);
        }
        self.finish_if_done(kind_index);
    }

    fn push(
        &mut self,
        kind_index: usize,
        peer_index: usize,
        peer: NodeId,
        term: Term,
        document: &Arc<Document>,
        push: Push,
    ) {
        let fleet_id = match self.config.injector.commits_fleet_id() {
            true => self.documents.fleet_id(),
            false => None,
        };
        let active = self.writes[kind_index].as_ref();
        let request = Request::Push {
            term,
            fleet_id,
            store_id: active.and_then(|active| write::expected_store(active.write.view(), &peer)),
            document: Arc::clone(document),
            ancestry: push.ancestry().to_vec(),
        };
        let pending = PendingCall::Push {
            kind_index,
            peer,
            push,
        };
        self.call_peer(peer_index, request, CALL_TIMEOUT, pending);
    }

    pub(super) fn on_push_reply(
        &mut self,
        kind_index: usize,
        peer: NodeId,
        mut push: Push,
        reply: Reply,
    ) {
        let result = reply.and_then(|response| match response {
            Response::Push(outcome) => Ok(outcome),
            _ => Err(unexpected_response()),
        });
        let status = push.on_response(&result);
        let target = self.linked_peer(&peer);
        let Some(active) = &mut self.writes[kind_index] else {
            return;
        };

        let mut later_term = None;
        match status {
            PushStatus::Stored => active.stored_by.push(peer),
            PushStatus::Retry => {
                if let Some(peer_index) = target
                    && let Some(document) = &active.pushed
                {
                    let term = active.write.term();
                    let document = Arc::clone(document);
                    self.push(kind_index, peer_index, peer, term, &document, push);
                    return;
                }
            }
            PushStatus::NotStored { later_term: later } => later_term = later,
            // A real agent may retry here. The simulation does not need to: it already delays first pushes, and a
            // retry has the same effect.
            PushStatus::Unavailable => {}
        }
        active.pending_replies -= 1;
        self.learn_term(later_term);
        self.finish_if_done(kind_index);
    }

    fn finish_if_done(&mut self, kind_index: usize) {
        let is_done = |active: &ActiveWrite| active.pending_replies == 0 && active.pushed.is_some();
        if !self.writes[kind_index].as_ref().is_some_and(is_done) {
            return;
        }
        if let Some(active) = self.writes[kind_index].take()
            && let Some(document) = active.pushed
        {
            let receipt = active.write.finish(&document, active.stored_by);
            if self.config.injector.commits_fleet_id() {
                // Persists the spec's fleet ID as this node's own. After a disk error, the next write retries.
                let _ = active.write.commit_fleet_id(&self.documents, &receipt);
            }
            self.voter_task.on_written(&self.documents, &receipt);
            self.record_overrides_write(&receipt);
            self.effects.push(Effect::WriteFinished {
                id: active.id,
                result: Ok(receipt),
            });
        }
    }
}
