//! Simulates how the leader manages resources outside the fleet: one DNS name and one Elastic IP.
//!
//! A *round* reads both resources and changes those that are out of date. In a *vote*, a quorum confirms that the
//! leader's term is still current (I21). Every round starts with a vote, until the leader has won such a vote in its
//! term and with its current voters. In addition, every Elastic IP move needs its own vote.
//!
//! A *rival* is another leader, for example across a partition. A leader without a quorum may make changes once all
//! rivals have been inactive for [`LEASE`].
//!
//! The `injector` can plant a deliberate bug, to test that the simulation finds the bug. Normally it changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_cluster::View;
use hafleet_cluster::leadership::Role;
use hafleet_cluster::machines::write::Mandate;
use hafleet_cluster::machines::{PeerCallError, TermVote, is_far_above, write};
use hafleet_model::floating_ip::Fence;
use hafleet_model::{NodeId, Term};

use super::{Effect, NodeProcess, PendingCall, heads_of, index_of};
use crate::elastic_ip::Association;
use crate::packet::{CloudReply, CloudRequest, QuorumContext, Reply, Request};
use crate::plan::Millis;
use crate::publication::{DnsDecision, LEASE, LeaderContext, Publication};

const CLOUD_TIMEOUT: Millis = 4_000;
const VOTE_TIMEOUT: Millis = 3_000;
const ALLOCATION_ID: &str = "eipalloc-1";

/// The state of a leader for the duration of one term.
#[derive(Debug, Default)]
pub(super) struct Publisher {
    term: Term,
    term_started: Millis,
    round_started: Millis,
    /// The term and the voters of the last vote that the leader has won.
    confirmed: Option<Mandate>,
    /// Whether a quorum had confirmed `term` when this round started.
    is_confirmed: bool,
    /// The vote in progress, and the step that follows it.
    vote: Option<(TermVote, AfterVote)>,
    publication: Publication,
    /// Prevents an Elastic IP move while a rival leader may still be active.
    fence: Fence<Association>,
}

#[derive(Debug)]
enum AfterVote {
    Read,
    Move(PendingMove),
}

#[derive(Debug)]
struct PendingMove {
    /// The Elastic IP's current association with a node, if any.
    from: Option<Association>,
    /// The index of the target node.
    to: usize,
    /// Whether the DNS ownership record names this leader as the last writer.
    holds_dns: bool,
}

impl NodeProcess {
    /// Starts a round if this node leads and the previous round has finished.
    pub(crate) fn publish(&mut self, now: Millis) {
        let Role::Leader(term) = self.view.leadership.role else {
            return;
        };
        let belongs_to_round = |pending_call: &PendingCall| {
            matches!(pending_call, PendingCall::Cloud | PendingCall::Vote(_))
        };
        if self.calls.values().any(belongs_to_round) {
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
        match self.publisher.confirmed == Some(Mandate::of(&self.voting_view())) {
            true => self.finish_vote(AfterVote::Read, true),
            false => self.confirm_term(AfterVote::Read),
        }
    }

    fn voting_view(&self) -> Arc<View> {
        write::with_stored_voters(&self.view, &self.documents)
    }

    fn call_cloud(&mut self, request: CloudRequest) {
        let call = self.next_call;
        self.next_call += 1;
        self.calls.insert(call, PendingCall::Cloud);
        self.effects.push(Effect::Cloud { call, request });
        self.effects.push(Effect::StartTimeout {
            call,
            after: CLOUD_TIMEOUT,
        });
    }

    /// Starts a vote, as `Cluster::confirm_term` does. The step `next` runs after the vote.
    fn confirm_term(&mut self, next: AfterVote) {
        let term = self.publisher.term;
        let view = &self.view;
        if !self.config.injector.confirms_terms() {
            return self.finish_vote(next, view.has_quorum());
        }
        let Some(mut vote) = self.start_vote_if_winnable(term) else {
            let is_won = false;
            return self.finish_vote(next, is_won);
        };

        // `Heads` requests a peer's promise for the term. A successful response counts as that peer's confirmation.
        for peer in vote.pending() {
            match self.linked_peer(&peer) {
                Some(to) => self.call_peer(
                    to,
                    Request::Heads {
                        term,
                        store_id: hafleet_cluster::machines::write::expected_store(
                            &self.view, &peer,
                        ),
                    },
                    VOTE_TIMEOUT,
                    PendingCall::Vote(peer),
                ),
                None => {
                    // This node has no connection to the peer, so the peer cannot confirm the term.
                    vote.record(&self.documents, &peer, None);
                }
            }
        }
        self.continue_vote(vote, next);
    }

    fn start_vote_if_winnable(&self, term: Term) -> Option<TermVote> {
        let view = &self.voting_view();
        if view.leadership.role != Role::Leader(term) || !view.has_quorum() {
            return None;
        }
        let peers = write::live_peers(view);
        TermVote::start(&self.id, view, term, peers, &self.documents).ok()
    }

    pub(super) fn on_vote_reply(&mut self, peer: &NodeId, reply: Reply) {
        if let Err(PeerCallError::LaterTerm(later)) = reply
            && !is_far_above(later, self.publisher.term)
        {
            self.learn_term(Some(later));
        }
        if let Some((mut vote, next)) = self.publisher.vote.take() {
            vote.record(&self.documents, peer, heads_of(reply).ok());
            self.continue_vote(vote, next);
        }
    }

    fn continue_vote(&mut self, vote: TermVote, next: AfterVote) {
        let Some(is_won) = vote.outcome(&self.documents) else {
            self.publisher.vote = Some((vote, next));
            return;
        };
        if is_won {
            self.publisher.confirmed = Some(vote.mandate());
        }
        self.finish_vote(next, is_won);
    }

    fn finish_vote(&mut self, next: AfterVote, is_won: bool) {
        self.calls
            .retain(|_, pending_call| !matches!(pending_call, PendingCall::Vote(_)));
        match next {
            // Read even after a lost vote. A leader without a quorum may still write once its rival's lease expires.
            AfterVote::Read => {
                self.publisher.is_confirmed = is_won;
                self.call_cloud(CloudRequest::Read);
            }
            AfterVote::Move(pending) => self.move_address(&pending, is_won),
        }
    }

    /// Handles a response from AWS. `unreachable` holds the nodes whose listeners do not respond to this node's probes.
    /// `nonce` is a random value for the DNS name's next ownership record.
    ///
    /// The round continues even if this node has lost leadership since the request. A real agent that stalls in
    /// mid-round behaves the same way.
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
                let now = self.config.clock.now();
                return self
                    .publisher
                    .fence
                    .record_move(ALLOCATION_ID, from, to, now);
            }
            CloudReply::Empty => return,
        };

        // The reply is to a read. Update the DNS records first, and then the Elastic IP.
        let probe = |id: &NodeId| index_of(id).is_some_and(|index| !unreachable.contains(&index));
        let has_quorum = self.view.has_quorum() && self.publisher.is_confirmed;
        let leader = LeaderContext {
            fleet: &self.config.fleet,
            view: &self.view,
            term: self.publisher.term,
            has_quorum: self.config.injector.assumes_quorum(has_quorum),
        };
        let publication = &mut self.publisher.publication;
        match publication.decide(&leader, &records, probe, now, nonce) {
            DnsDecision::Write(changes) => {
                self.log(|| format!("writes {changes:?}"));
                let changes = self.config.injector.batch(changes, &records);
                let quorum_context = self.quorum_context(self.publisher.term_started);
                self.call_cloud(CloudRequest::Change {
                    changes,
                    quorum_context,
                });
            }
            DnsDecision::Superseded(later) => {
                self.log(|| format!("finds term {later} in DNS"));
                self.learn_term(Some(later));
                self.effects.push(Effect::Refresh);
            }
            DnsDecision::NoChange => {}
        }
        self.plan_move(association, unreachable);
    }

    /// Starts moving the Elastic IP to this node, unless the node that holds the IP is in service. A node is in service
    /// if it responds to probes or is live in gossip.
    fn plan_move(&mut self, mut from: Option<Association>, unreachable: &BTreeSet<usize>) {
        let has_quorum = self.view.has_quorum();
        let now = self.config.clock.now();
        let fence = &mut self.publisher.fence;
        // EC2 may still report the association from before this leader's last move. `observe` then corrects `from`.
        fence.observe(ALLOCATION_ID, &mut from, has_quorum, now);
        let is_holder_in_service = from.is_some_and(|Association { node, .. }| {
            let mut live = self.view.live();
            !unreachable.contains(&node)
                || live.any(|member| index_of(&member.report.id) == Some(node))
        });
        if is_holder_in_service {
            // The fence must know whether there is a quorum. Without a move there is no vote, so rely on gossip.
            fence.set_quorum(has_quorum, now);
            return;
        }
        self.confirm_term(AfterVote::Move(PendingMove {
            from,
            to: self.config.index,
            holds_dns: self.publisher.publication.is_held(),
        }));
    }

    /// Sends the move to EC2 unless the fence forbids it. `has_quorum` is the result of the preceding vote.
    fn move_address(&mut self, pending: &PendingMove, has_quorum: bool) {
        let now = self.config.clock.now();
        let PendingMove {
            from,
            to,
            holds_dns,
        } = *pending;
        let fence = &mut self.publisher.fence;
        fence.set_quorum(has_quorum || !self.config.injector.fences_addresses(), now);
        let may_move = fence
            .hold_reason(ALLOCATION_ID, holds_dns, LEASE, now)
            .is_none();
        if may_move {
            let quorum_context = self.quorum_context(self.publisher.round_started);
            self.call_cloud(CloudRequest::Move {
                from,
                to,
                quorum_context,
            });
        }
    }

    /// Returns data for the invariant checker, which verifies that this leader could have had a quorum after `since`.
    fn quorum_context(&self, since: Millis) -> QuorumContext {
        let lists = self.view.voting.roll.voters.lists();
        QuorumContext {
            since,
            members: lists
                .map(BTreeMap::len)
                .fold(self.view.known_count(), usize::min),
        }
    }
}
