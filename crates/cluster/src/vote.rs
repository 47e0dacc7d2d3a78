//! One round of promises for a term, as a state machine without I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_model::{DocumentKind, NodeId, Term};

use crate::documents::Documents;
use crate::exchange::handlers::{self, HandlerError};
use crate::view::View;
use crate::write::rules::{Heads, Mandate, holder_of_newer_head};

/// A vote in which a node asks its peers to promise that they accept only this node as the leader of a term.
///
/// A node starts a vote to win an election. A leader starts a vote to confirm its term before it changes an external
/// system.
///
/// Only the current voters can decide a vote. A peer with newer overrides therefore does not count: if the list has
/// changed, every majority of the old list includes such a peer. The node can win once it has fetched those overrides.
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

    /// Records a peer's response, which has its `heads` if it has promised. Returns `false` if the peer was not asked or
    /// has already responded.
    pub fn record(&mut self, documents: &Documents, peer: &NodeId, heads: Option<Heads>) -> bool {
        let is_expected = self.pending.remove(peer);
        if is_expected && let Some(heads) = heads {
            let (kind, response) = (DocumentKind::Overrides, [(peer.clone(), Ok(heads))]);
            if holder_of_newer_head(&self.view, self.term, kind, documents, &response).is_none() {
                self.promised.insert(peer.clone());
            }
        }
        is_expected
    }

    /// Returns whether a quorum has promised the term. Returns `None` while the vote is still undecided.
    pub fn outcome(&self, documents: &Documents) -> Option<bool> {
        if self.view.voting.roll.voters != documents.roll().voters {
            return Some(false);
        }
        let is_won = self.view.forms_quorum(&self.promised);
        (is_won || self.pending.is_empty()).then_some(is_won)
    }

    pub fn mandate(&self) -> Mandate {
        Mandate {
            term: self.term,
            voters: Arc::clone(&self.view.voting.roll.voters),
        }
    }
}
