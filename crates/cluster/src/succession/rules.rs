//! The rules of one attempt to take over, without the wire: whom to ask, and what the answers mean.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_model::{NodeId, Term};

use crate::documents::Documents;
use crate::exchange::answer::Refusal;
use crate::exchange::client::AskError;
use crate::view::{LinkState, View};
use crate::vote::TermVote;

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Nothing, until another answer is there.
    Wait,
    /// [`Succession::promise`], and if that is done, ask those for their promise in [`Succession::term`], as a leader does before
    /// it writes; then [`Succession::promised`].
    AskPromises(Vec<NodeId>),
    /// The attempt is over.
    End(Outcome),
}

/// What an attempt came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// A majority hears nobody lead, and has promised this term: it is to be claimed at once.
    Elected(Term),
    /// A peer hears this node lead.
    Heard(NodeId),
    /// Too few have answered, or promised.
    Missed,
}

/// An attempt to take over from a leader that is not heard here.
#[derive(Debug, Clone)]
pub struct Succession {
    me: NodeId,
    view: Arc<View>,
    /// The peers that have not reported their leader yet.
    missing: BTreeSet<NodeId>,
    /// Who hears nobody lead.
    deaf: BTreeSet<NodeId>,
    heard: Option<NodeId>,
    /// The vote on the next term, which starts once a majority hears no leader.
    vote: Option<TermVote>,
}

impl Succession {
    /// Begins one on the node `me`. Ask each of [`Succession::peers`] whom it hears lead; then [`Succession::heard`].
    pub fn begin(me: &NodeId, view: &Arc<View>) -> Self {
        Self {
            me: me.clone(),
            view: Arc::clone(view),
            missing: connected(view),
            deaf: BTreeSet::from([me.clone()]),
            heard: None,
            vote: None,
        }
    }

    /// All who are connected: they answer soon, or not at all.
    pub fn peers(&self) -> Vec<NodeId> {
        self.missing.iter().cloned().collect()
    }

    /// The term that is asked for; none before a majority was found to hear nobody.
    pub fn term(&self) -> Option<Term> {
        self.vote.as_ref().map(TermVote::term)
    }

    /// Whom a peer hears lead, if it answered.
    pub fn heard(&mut self, from: &NodeId, answer: Result<Option<NodeId>, AskError>) -> Next {
        if self.vote.is_some() || !self.missing.remove(from) {
            return Next::Wait;
        }
        match answer {
            Ok(None) => drop(self.deaf.insert(from.clone())),
            Ok(heard) => self.heard = heard,
            Err(_) => {}
        }
        if self.view.is_majority(&self.deaf) {
            let mut others = self.deaf.clone();
            others.remove(&self.me);
            return Next::AskPromises(others.into_iter().collect());
        }
        if !self.missing.is_empty() {
            return Next::Wait;
        }
        Next::End(self.heard.take().map_or(Outcome::Missed, Outcome::Heard))
    }

    /// Promises itself the next term, so that nobody else gets it from here.
    ///
    /// # Errors
    /// When it has promised another node a later one, or the promise cannot be made durable.
    pub fn promise(&mut self, documents: &Documents) -> Result<Term, Refusal> {
        let term = documents.highest_term()?.next();
        let peers = self.deaf.iter().cloned();
        self.vote = Some(TermVote::start(
            &self.me, &self.view, term, peers, documents,
        )?);
        Ok(term)
    }

    /// Whether a peer has promised [`Succession::term`] to this node.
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
