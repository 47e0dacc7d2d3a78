//! Drives the leader's write protocol: collect heads, append locally, and push to peers.

use std::sync::Arc;

use hafleet_cluster::leadership::Role;
use hafleet_cluster::machines::write::{Push, Pushed, Step, Write};
use hafleet_cluster::machines::{RepairError, write};
use hafleet_cluster::{Expect, View, WriteRequest};
use hafleet_model::{Document, DocumentKind, NodeId, Stamp, Term, Texts};

use super::{Effect, KINDS, Purpose, Run, nonsense};
use crate::packet::{Answer, Reply, Request};
use crate::plan::Millis;

const PUSH_DEADLINE: Millis = 3_000;

/// The ID of all writes that the leader starts without a client request.
pub(super) const OWN_WRITE: u64 = 0;

/// A write's state machine and the replies that it has collected.
#[derive(Debug)]
pub(super) struct Writing {
    pub(super) id: u64,
    pub(super) write: Write,
    pub(super) waits_for: usize,
    pub(super) answers: Vec<(NodeId, write::Answer)>,
    pub(super) stored: Vec<NodeId>,
    pub(super) pushed: Option<(Arc<Document>, Arc<View>)>,
}

impl Run {
    /// Starts a write without a precondition.
    pub(crate) fn begin_write(&mut self, id: u64, kind: DocumentKind, body: String, force: bool) {
        self.begin_write_over(id, (kind, Expect::Any), body, force);
    }

    pub(super) fn is_writing(&self, kind: DocumentKind) -> bool {
        let index = KINDS.iter().position(|other| *other == kind);
        index.is_some_and(|index| self.writes[index].is_some())
    }

    /// Starts a write with the precondition `expect`. The write is dropped if the document already has a write in
    /// progress.
    pub(super) fn begin_write_over(
        &mut self,
        id: u64,
        (kind, expect): (DocumentKind, Expect),
        body: String,
        force: bool,
    ) {
        let Some(index) = KINDS.iter().position(|other| *other == kind) else {
            return;
        };
        if self.writes[index].is_some() {
            self.note(|| format!("drops write {id}: another write is in progress"));
            self.write_next(id, false);
            return;
        }
        let request = WriteRequest {
            kind,
            body: body.into(),
            expect,
            author: "a client".to_owned(),
            comment: String::new(),
            force,
            texts: Texts::default(),
        };
        let now_ms = self.setting.clock.now_ms();
        let (injector, term) = (self.setting.keeping, self.view.leadership.term);
        let view = injector.fleet(&self.view);
        let prepared_term = injector.ready(self.ready[index], term);
        let started = Write::begin(&self.id, request, &view, prepared_term, now_ms);
        match started {
            Err(error) => self.effects.push(Effect::Written {
                id,
                result: Err(error),
            }),
            Ok((write, step)) => {
                self.writes[index] = Some(Writing {
                    id,
                    write,
                    waits_for: 0,
                    answers: Vec::new(),
                    stored: Vec::new(),
                    pushed: None,
                });
                self.go_on(index, step);
            }
        }
    }

    /// Gives the fleet an identity, as `Cluster::draw_origin` does.
    pub(super) fn draw_origin(&mut self) {
        let is_due = self.is_leader() && self.writes[0].is_none() && self.view.may_draw_origin();
        let spec = self.documents.newest(DocumentKind::Spec);
        let without_origin = spec.filter(|spec| is_due && spec.header().origin.is_none());
        if let Some(spec) = without_origin {
            self.begin_write(OWN_WRITE, DocumentKind::Spec, spec.body().to_owned(), false);
        }
    }

    pub(super) fn go_on(&mut self, index: usize, step: Step) {
        let Some(mut active) = self.writes[index].take() else {
            return;
        };
        let kind = active.write.kind();
        match step {
            Step::AskHeads { peers } => {
                let term = active.write.term();
                let targets = peers
                    .into_iter()
                    .filter_map(|id| Some((self.way(&id)?, id)));
                let targets: Vec<_> = targets.collect();
                active.waits_for = targets.len();
                self.writes[index] = Some(active);
                if targets.is_empty() {
                    self.heads_are_in(index);
                }
                for (to, id) in targets {
                    let request = Request::Heads { term };
                    self.ask(to, request, PUSH_DEADLINE, Purpose::Heads(index, id));
                }
            }
            Step::Fetch { from } => {
                let target = self.way(&from);
                let no_holder_step = active.write.fetched(Err(RepairError::NoHolder));
                self.writes[index] = Some(active);
                match target {
                    Some(to) => {
                        let request = Request::Fetch { kind, stamp: None };
                        let pending = Purpose::FetchForWrite(index);
                        self.ask(to, request, PUSH_DEADLINE, pending);
                    }
                    None => self.go_on(index, no_holder_step),
                }
            }
            Step::Refuse { error, learned: later_term } => {
                self.learn(later_term);
                let id = active.id;
                let result = Err(error);
                self.effects.push(Effect::Written { id, result });
            }
            Step::Append => self.append(index, active),
        }
    }

    pub(super) fn learn(&mut self, term: Option<Term>) {
        if let Some(term) = term {
            // A disk error is reported by the next operation that needs the disk.
            let _ = self.documents.learn_term(term);
        }
    }

    pub(super) fn heads_are_in(&mut self, index: usize) {
        if let Some(active) = &self.writes[index] {
            let step = active.write.heard(&self.documents, &active.answers);
            self.go_on(index, step);
        }
    }

    fn append(&mut self, index: usize, mut active: Writing) {
        self.ready[index] = Some(active.write.term());
        let view = self.setting.keeping.fleet(&self.view);
        let still_leads = |term| view.leadership.role == Role::Leader(term);
        let entropy = u128::from(self.next_call) << 64;
        let document = match active.write.append(&self.documents, entropy, still_leads) {
            Ok(document) => document,
            Err(error) => {
                let (id, result) = (active.id, Err(error));
                self.effects.push(Effect::Written { id, result });
                return;
            }
        };
        let revision_id = document.stamp();
        self.note(|| format!("stores {} {revision_id}", document.kind()));
        self.effects.push(Effect::Changed);
        self.effects.push(Effect::Look);
        let ancestry: Arc<[Stamp]> = self.documents.ancestry(document.kind(), revision_id).into();
        let term = active.write.term();
        let peers = write::live_peers(&view);
        let targets = peers
            .into_iter()
            .filter_map(|id| Some((self.way(&id)?, id)));
        let targets: Vec<_> = targets.collect();
        active.waits_for = targets.len();
        active.pushed = Some((Arc::clone(&document), view));
        self.writes[index] = Some(active);
        for (to, id) in targets {
            let push = Push::new(Arc::clone(&ancestry));
            self.push(index, to, id, term, &document, push);
        }
        self.finish_if_done(index);
    }

    fn push(
        &mut self,
        index: usize,
        to: usize,
        id: NodeId,
        term: Term,
        document: &Arc<Document>,
        push: Push,
    ) {
        let request = Request::Store {
            term,
            origin: self
                .documents
                .origin()
                .filter(|_| self.setting.keeping.settles_origin()),
            document: Arc::clone(document),
            ancestry: push.ancestry().to_vec(),
        };
        let pending = Purpose::Push(index, id, push);
        self.ask(to, request, PUSH_DEADLINE, pending);
    }

    pub(super) fn push_answered(&mut self, index: usize, id: NodeId, mut push: Push, reply: Reply) {
        let result = reply.and_then(|result| match result {
            Answer::Pushed(outcome) => Ok(outcome),
            _ => Err(nonsense()),
        });
        let status = push.answered(&result);
        let target = self.way(&id);
        let Some(active) = &mut self.writes[index] else {
            return;
        };
        let mut later_term = None;
        match (status, target, &active.pushed) {
            (Pushed::Stored, _, _) => active.stored.push(id),
            (Pushed::Again, Some(to), Some((document, _))) => {
                let (term, document) = (active.write.term(), Arc::clone(document));
                self.push(index, to, id, term, &document, push);
                return;
            }
            (Pushed::NotStored { learned: later }, _, _) => later_term = later,
            (Pushed::Again, _, _) => {}
        }
        active.waits_for -= 1;
        self.learn(later_term);
        self.finish_if_done(index);
    }

    fn finish_if_done(&mut self, index: usize) {
        let is_done = |active: &Writing| active.waits_for == 0 && active.pushed.is_some();
        if !self.writes[index].as_ref().is_some_and(is_done) {
            return;
        }
        if let Some(active) = self.writes[index].take()
            && let Some((document, view)) = active.pushed
        {
            let receipt = active.write.pushed(&document, &view, active.stored);
            if self.setting.keeping.settles_origin() {
                // After a disk error, the next write retries.
                let _ = active.write.settle_origin(&self.documents, &receipt);
            }
            self.have_stored(&receipt);
            self.effects.push(Effect::Written {
                id: active.id,
                result: Ok(receipt),
            });
        }
    }
}
