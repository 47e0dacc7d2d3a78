//! One round of promises for a term, as a state machine without I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_model::{NodeId, Term};

use crate::documents::Documents;
use crate::exchange::handlers::{self, HandlerError};
use crate::view::View;

/// A vote in which a node asks its peers to promise that they accept only this node as the leader of a term.
///
/// A node starts a vote to win an election. A leader starts a vote to confirm its term before it changes an external
/// system.
#[derive(Debug, Clone)]
pub struct TermVote {
    view: Arc<View>,
    term: Term,
    pending: BTreeSet<NodeId>,
    promised: BTreeSet<NodeId>,
}

impl TermVote {
    /// Records this node's own promise, and starts a vote among `peers`.
    ///
    /// # Errors
    /// Fails if this node has already promised `term` or a later term to another node. Also fails if the promise
    /// cannot be persisted.
    pub fn start(
        local_id: &NodeId,
        view: &Arc<View>,
        term: Term,
        peers: impl IntoIterator<Item = NodeId>,
        documents: &Documents,
    ) -> Result<Self, HandlerError> {
        // The handler of the `heads` RPC makes the promise. The revision IDs that it returns are not needed.
        handlers::heads(documents, local_id, term)?;
        Ok(Self {
            view: Arc::clone(view),
            term,
            pending: peers.into_iter().filter(|peer| peer != local_id).collect(),
            promised: BTreeSet::from([local_id.clone()]),
        })
    }

    pub fn term(&self) -> Term {
        self.term
    }

    pub fn pending(&self) -> Vec<NodeId> {
        self.pending.iter().cloned().collect()
    }

    /// Records a peer's response. Returns `false` if the peer was not asked or has already responded.
    pub fn record(&mut self, peer: &NodeId, has_promised: bool) -> bool {
        let is_expected = self.pending.remove(peer);
        if is_expected && has_promised {
            self.promised.insert(peer.clone());
        }
        is_expected
    }

    /// Returns whether a quorum has promised the term. Returns `None` while the vote is still undecided.
    pub fn outcome(&self) -> Option<bool> {
        let is_won = self.view.forms_quorum(&self.promised);
        (is_won || self.pending.is_empty()).then_some(is_won)
    }
}
