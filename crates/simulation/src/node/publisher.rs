//! The leader's work outside the fleet: one DNS name and one Elastic IP.
//!
//! A round confirms the term if necessary, reads both resources, and changes those that are out of date.

use std::collections::BTreeSet;

use hafleet_cluster::leadership::Role;
use hafleet_cluster::machines::{AskError, TermVote, is_far_above, write};
use hafleet_model::moving::Fence;
use hafleet_model::{NodeId, Term};

use super::{Effect, Purpose, Run, index_of};
use crate::elastic_ip::Association;
use crate::packet::{Basis, CloudReply, CloudRequest, Reply, Request};
use crate::plan::Millis;
use crate::publication::{LEASE, Leading, Publication, Verdict};

const CLOUD_TIMEOUT: Millis = 4_000;
const VOTE_TIMEOUT: Millis = 3_000;
const ALLOCATION_ID: &str = "eipalloc-1";

/// The state of a leader for the duration of one term.
#[derive(Debug, Default)]
pub(super) struct Publisher {
    term: Term,
    term_started: Millis,
    round_started: Millis,
    is_confirmed: bool,
    vote: Option<(TermVote, AfterVote)>,
    publication: Publication,
    fence: Fence<Association>,
}

/// The step that waits for a vote.
#[derive(Debug)]
enum AfterVote {
    Read,
    Move(PendingMove),
}

#[derive(Debug)]
struct PendingMove {
    from: Option<Association>,
    to: usize,
    holds_dns: bool,
}

impl Run {
    /// Starts a round if this node leads and the previous round has finished.
    pub(crate) fn publish(&mut self, now: Millis) {
        let Role::Leader(term) = self.view.leadership.role else {
            return;
        };
        let is_busy = |pending_call: &Purpose| matches!(pending_call, Purpose::Cloud | Purpose::Vote(_));
        if self.calls.values().any(is_busy) {
            return;
        }
        if self.publisher.term != term {
            self.publisher = Publisher {
                term,
                term_started: now,
                ..Publisher::default()
            };
        }
        self.publisher.round_started = now;
        match self.publisher.is_confirmed {
            true => self.call_cloud(CloudRequest::Read),
            false => self.confirm_term(AfterVote::Read),
        }
    }

    fn call_cloud(&mut self, request: CloudRequest) {
        let call = self.next_call;
        self.next_call += 1;
        self.calls.insert(call, Purpose::Cloud);
        self.effects.push(Effect::Cloud { call, request });
        self.effects.push(Effect::Expire {
            call,
            after: CLOUD_TIMEOUT,
        });
    }

    /// Follows the steps of `Cluster::confirm_term`.
    fn confirm_term(&mut self, next: AfterVote) {
        let (term, view) = (self.publisher.term, &self.view);
        if !self.setting.keeping.confirms_terms() {
            return self.finish_vote(next, view.has_majority());
        }
        let may_win = view.leadership.role == Role::Leader(term) && view.has_majority();
        let peers = write::live_peers(view);
        let vote = may_win.then(|| TermVote::start(&self.id, view, term, peers, &self.documents));
        let Some(Ok(mut vote)) = vote else {
            return self.finish_vote(next, false);
        };
        for peer in vote.pending() {
            match self.way(&peer) {
                Some(to) => self.ask(
                    to,
                    Request::Heads { term },
                    VOTE_TIMEOUT,
                    Purpose::Vote(peer),
                ),
                None => drop(vote.record(&peer, false)),
            }
        }
        self.continue_vote(vote, next);
    }

    pub(super) fn on_vote_reply(&mut self, peer: &NodeId, reply: &Reply) {
        if let Err(AskError::LaterTerm(later)) = reply
            && !is_far_above(*later, self.publisher.term)
        {
            self.learn(Some(*later));
        }
        if let Some((mut vote, next)) = self.publisher.vote.take() {
            vote.record(peer, reply.is_ok());
            self.continue_vote(vote, next);
        }
    }

    fn continue_vote(&mut self, vote: TermVote, next: AfterVote) {
        match vote.outcome() {
            Some(is_won) => self.finish_vote(next, is_won),
            None => self.publisher.vote = Some((vote, next)),
        }
    }

    fn finish_vote(&mut self, next: AfterVote, is_won: bool) {
        self.calls
            .retain(|_, pending_call| !matches!(pending_call, Purpose::Vote(_)));
        match next {
            AfterVote::Read => {
                self.publisher.is_confirmed = is_won;
                self.call_cloud(CloudRequest::Read);
            }
            AfterVote::Move(pending) => self.move_address(&pending, is_won),
        }
    }

    /// Handles a response from AWS. `unreachable` holds the nodes whose listeners do not respond to this node's probes.
    ///
    /// A leader that was replaced in the meantime finishes its round, as a stalled agent would.
    pub(crate) fn on_cloud_reply(
        &mut self,
        call: u64,
        reply: CloudReply,
        unreachable: &BTreeSet<usize>,
        now: Millis,
        nonce: u64,
    ) {
        if self.calls.remove(&call).is_none() {
            return;
        }
        let (records, association) = match reply {
            CloudReply::State {
                records,
                association,
            } => (records, association),
            CloudReply::Moved { from, to } => {
                let now = self.setting.clock.now();
                return self.publisher.fence.moved(ALLOCATION_ID, from, to, now);
            }
            CloudReply::Done => return,
        };
        let probe = |id: &NodeId| index_of(id).is_some_and(|index| !unreachable.contains(&index));
        let has_quorum = self.view.has_majority() && self.publisher.is_confirmed;
        let leader = Leading {
            fleet: &self.setting.fleet,
            view: &self.view,
            term: self.publisher.term,
            has_majority: self.setting.keeping.has_majority(has_quorum),
        };
        let publication = &mut self.publisher.publication;
        match publication.decide(&leader, &records, probe, now, nonce) {
            Verdict::Write(changes) => {
                self.note(|| format!("writes {changes:?}"));
                let changes = self.setting.keeping.batch(changes, &records);
                let quorum_context = self.basis(self.publisher.term_started);
                self.call_cloud(CloudRequest::Change { changes, basis: quorum_context });
            }
            Verdict::Superseded(later) => {
                self.note(|| format!("finds term {later} in DNS"));
                self.learn(Some(later));
                self.effects.push(Effect::Look);
            }
            Verdict::Nothing => {}
        }
        self.plan_move(association, unreachable);
    }

    /// Moves the Elastic IP to this node if its current holder is out of service.
    fn plan_move(&mut self, mut from: Option<Association>, unreachable: &BTreeSet<usize>) {
        let (has_quorum, now) = (self.view.has_majority(), self.setting.clock.now());
        let fence = &mut self.publisher.fence;
        fence.observe(ALLOCATION_ID, &mut from, has_quorum, now);
        let is_served = from.is_some_and(|Association { node, .. }| {
            let mut live = self.view.live();
            !unreachable.contains(&node)
                || live.any(|member| index_of(&member.report.id) == Some(node))
        });
        if is_served {
            return fence.set_quorum(has_quorum, now);
        }
        self.confirm_term(AfterVote::Move(PendingMove {
            from,
            to: self.setting.index,
            holds_dns: self.publisher.publication.is_held(),
        }));
    }

    fn move_address(&mut self, pending: &PendingMove, has_quorum: bool) {
        let now = self.setting.clock.now();
        let PendingMove {
            from,
            to,
            holds_dns,
        } = *pending;
        let fence = &mut self.publisher.fence;
        fence.set_quorum(has_quorum || !self.setting.keeping.fences_addresses(), now);
        if fence.hold(ALLOCATION_ID, holds_dns, LEASE, now).is_none() {
            let quorum_context = self.basis(self.publisher.round_started);
            self.call_cloud(CloudRequest::Move { from, to, basis: quorum_context });
        }
    }

    fn basis(&self, since: Millis) -> Basis {
        Basis {
            since,
            members: self.view.known_count(),
        }
    }
}
