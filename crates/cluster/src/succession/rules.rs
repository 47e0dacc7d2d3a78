//! The state machine of one succession attempt.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_model::{NodeId, Term};

use crate::documents::Documents;
use crate::exchange::answer::Refusal;
use crate::exchange::client::AskError;
use crate::view::{LinkState, View};
use crate::vote::TermVote;

/// The caller's next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Wait for another response.
    Wait,
    /// Call [`Succession::start_vote`]. If it succeeds, request these peers' promises for [`Succession::term`], as a
    /// leader does before writing, and pass each response to [`Succession::on_promise`].
    AskPromises(Vec<NodeId>),
    End(Outcome),
}

/// The result of a succession attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// A quorum reaches no leader and has promised this term, which the node should claim immediately.
    Elected(Term),
    /// A peer can still reach this leader.
    Heard(NodeId),
    /// Too few peers responded or promised.
    Missed,
}

/// One attempt to replace a leader that this node cannot reach.
#[derive(Debug, Clone)]
pub struct Succession {
    me: NodeId,
    view: Arc<View>,
    /// The peers that have not reported their leader yet.
    missing: BTreeSet<NodeId>,
    /// The nodes that reach no leader.
    deaf: BTreeSet<NodeId>,
    heard: Option<NodeId>,
    /// The vote on the next term, which starts once a quorum reaches no leader.
    vote: Option<TermVote>,
}

impl Succession {
    /// Starts an attempt. The caller queries each of [`Succession::peers`] for its leader, and passes the responses to
    /// [`Succession::on_leader_response`].
    pub fn begin(local_id: &NodeId, view: &Arc<View>) -> Self {
        Self {
            me: local_id.clone(),
            view: Arc::clone(view),
            missing: connected(view),
            deaf: BTreeSet::from([local_id.clone()]),
            heard: None,
            vote: None,
        }
    }

    /// Returns the peers to query. Only connected peers are included, because the others would not respond in time.
    pub fn peers(&self) -> Vec<NodeId> {
        self.missing.iter().cloned().collect()
    }

    /// Returns the term being voted on, once the vote has started.
    pub fn term(&self) -> Option<Term> {
        self.vote.as_ref().map(TermVote::term)
    }

    /// Records which leader a peer can reach.
    pub fn heard(&mut self, from: &NodeId, response: Result<Option<NodeId>, AskError>) -> Next {
        if self.vote.is_some() || !self.missing.remove(from) {
            return Next::Wait;
        }
        match response {
            Ok(None) => drop(self.deaf.insert(from.clone())),
            Ok(leader) => self.heard = leader,
            Err(_) => {}
        }
        if self.view.is_majority(&self.deaf) {
            let mut voters = self.deaf.clone();
            voters.remove(&self.me);
            return Next::AskPromises(voters.into_iter().collect());
        }
        if !self.missing.is_empty() {
            return Next::Wait;
        }
        Next::End(self.heard.take().map_or(Outcome::Missed, Outcome::Heard))
    }

    /// Promises the next term to this node itself, so that it cannot promise that term to another candidate.
    ///
    /// # Errors
    /// Fails if this node has promised a later term to another node, or if the promise cannot be persisted.
    pub fn promise(&mut self, documents: &Documents) -> Result<Term, Refusal> {
        let term = documents.highest_term()?.next();
        let peers = self.deaf.iter().cloned();
        self.vote = Some(TermVote::start(
            &self.me, &self.view, term, peers, documents,
        )?);
        Ok(term)
    }

    /// Records whether a peer has promised [`Succession::term`] to this node.
    pub fn promised(&mut self, from: &NodeId, has_promised: bool) -> Next {
        let Some(vote) = &mut self.vote else {
            return Next::Wait;
        };
        match vote.record(from, has_promised).then(|| vote.outcome()) {
            Some(Some(true)) => Next::End(Outcome::Elected(vote.term())),
            Some(Some(false)) => Next::End(Outcome::Missed),
            Some(None) | None => Next::Wait,
        }
    }
}

fn connected(view: &View) -> BTreeSet<NodeId> {
    let peers = view.live_peers();
    let connected = peers.filter(|peer| peer.link == Some(LinkState::Connected));
    connected.map(|peer| peer.report.id.clone()).collect()
}

#[cfg(test)]
#[path = "rules_tests.rs"]
mod tests;
