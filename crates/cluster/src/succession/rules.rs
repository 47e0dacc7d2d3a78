//! The state machine of one attempt to replace an unreachable leader. The node first asks its peers which leader they
//! can reach. If the nodes that cannot reach any leader form a quorum, the node asks them to promise it the next term.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_model::{NodeId, Term};

use crate::documents::Documents;
use crate::exchange::client::PeerCallError;
use crate::exchange::handlers::HandlerError;
use crate::view::{LinkState, View};
use crate::vote::TermVote;
use crate::write::rules::Heads;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SuccessionAction {
    Wait,
    /// Call [`Succession::start_vote`]. If that succeeds, ask these peers to promise [`Succession::term`], and pass
    /// each response to [`Succession::on_promise`].
    RequestPromises(Vec<NodeId>),
    Finish(SuccessionOutcome),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SuccessionOutcome {
    /// A quorum has promised this term to this node. This node should claim the term immediately.
    Elected(Term),
    /// A peer can still reach this leader.
    LeaderReachable(NodeId),
    /// Too few peers responded or promised.
    NoQuorum,
}

#[derive(Debug, Clone)]
pub struct Succession {
    local_id: NodeId,
    view: Arc<View>,
    /// The peers that have not yet responded to the query for their leader.
    pending: BTreeSet<NodeId>,
    /// The nodes that cannot reach any leader, including this node.
    leaderless: BTreeSet<NodeId>,
    reported_leader: Option<NodeId>,
    /// The vote on the next term, which starts once the `leaderless` nodes form a quorum.
    vote: Option<TermVote>,
}

impl Succession {
    /// Starts an attempt. The caller queries each of [`Succession::peers`] for its leader, and passes the responses to
    /// [`Succession::on_leader_response`].
    pub fn begin(local_id: &NodeId, view: &Arc<View>) -> Self {
        Self {
            local_id: local_id.clone(),
            view: Arc::clone(view),
            pending: connected_peers(view),
            leaderless: BTreeSet::from([local_id.clone()]),
            reported_leader: None,
            vote: None,
        }
    }

    /// Returns the peers to query. Only connected peers are included, because the others would not respond in time.
    pub fn peers(&self) -> Vec<NodeId> {
        self.pending.iter().cloned().collect()
    }

    /// Returns the term being voted on, once the vote has started.
    pub fn term(&self) -> Option<Term> {
        self.vote.as_ref().map(TermVote::term)
    }

    pub fn on_leader_response(
        &mut self,
        from: &NodeId,
        response: Result<Option<NodeId>, PeerCallError>,
    ) -> SuccessionAction {
        if self.vote.is_some() || !self.pending.remove(from) {
            return SuccessionAction::Wait;
        }
        match response {
            Ok(None) => drop(self.leaderless.insert(from.clone())),
            Ok(leader) => self.reported_leader = leader,
            // A peer that fails to respond is no evidence for or against a reachable leader.
            Err(_) => {}
        }
        if self.view.forms_quorum(&self.leaderless) {
            let mut voters = self.leaderless.clone();
            voters.remove(&self.local_id);
            return SuccessionAction::RequestPromises(voters.into_iter().collect());
        }
        if !self.pending.is_empty() {
            return SuccessionAction::Wait;
        }
        SuccessionAction::Finish(self.reported_leader.take().map_or(
            SuccessionOutcome::NoQuorum,
            SuccessionOutcome::LeaderReachable,
        ))
    }

    /// Starts the vote. This node first promises the next term to itself, so that it cannot also promise that term to
    /// another node.
    ///
    /// # Errors
    /// Fails if this node has promised a later term to another node, or if the promise cannot be persisted.
    pub fn start_vote(&mut self, documents: &Documents) -> Result<Term, HandlerError> {
        let term = documents.highest_term()?.next();
        let peers = self.leaderless.iter().cloned();
        self.vote = Some(TermVote::start(
            &self.local_id,
            &self.view,
            term,
            peers,
            documents,
        )?);
        Ok(term)
    }

    /// Records a response to the request for a promise. It has the peer's `heads` if the peer has promised.
    pub fn on_promise(
        &mut self,
        documents: &Documents,
        from: &NodeId,
        heads: Option<Heads>,
    ) -> SuccessionAction {
        let Some(vote) = &mut self.vote else {
            return SuccessionAction::Wait;
        };
        let was_pending = vote.record(documents, from, heads);
        if !was_pending {
            return SuccessionAction::Wait;
        }
        match vote.outcome(documents) {
            Some(true) => SuccessionAction::Finish(SuccessionOutcome::Elected(vote.term())),
            Some(false) => SuccessionAction::Finish(SuccessionOutcome::NoQuorum),
            None => SuccessionAction::Wait,
        }
    }
}

fn connected_peers(view: &View) -> BTreeSet<NodeId> {
    let peers = view.live_peers();
    let connected = peers.filter(|peer| peer.link == Some(LinkState::Connected));
    connected.map(|peer| peer.report.id.clone()).collect()
}

#[cfg(test)]
#[path = "rules_tests.rs"]
mod tests;
