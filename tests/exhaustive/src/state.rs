//! The state that the model checker explores: nodes, writes and elections.
//!
//! Nodes are identified by their indices in [`State`]. Before its first write in a term, a leader collects its peers'
//! *heads* (newest revision IDs). The leader then appends the new revision and pushes it to the peers. A write is
//! *acknowledged* once the client has its receipt, and *committed* if a quorum had stored it by then.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use hafleet_cluster::machines::PeerCallError;
use hafleet_cluster::machines::succession::Succession;
use hafleet_cluster::machines::write::{HeadsResponse, Mandate, PendingWrite, WriteStep};
use hafleet_cluster::{Expect, View, WriteRequest};
use hafleet_model::{Attachments, NodeId, RevisionId, Term};

use crate::node::{KIND, Node, id, view_of};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    CollectingHeads,
    Pushing(RevisionId),
    /// The leader has completed or abandoned the write. Contains the revision, if the leader appended one. Pushes of
    /// that revision may still arrive.
    Finished(Option<RevisionId>),
}

/// A peer's reply to a request for heads: the peer's newest revision, or `Err` if the peer knows of a later term.
pub(crate) type Heads = Result<Option<RevisionId>, Term>;

/// A write that has started, and the delivery state of its messages.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct WriteState {
    pub(crate) number: usize,
    pub(crate) leader: usize,
    pub(crate) term: Term,
    pub(crate) phase: Phase,
    /// The peers that have received the request for heads.
    pub(crate) queried: BTreeSet<usize>,
    /// The replies that have reached the leader.
    pub(crate) heads: BTreeMap<usize, Heads>,
    /// The ancestors of the revision, newest first.
    pub(crate) ancestry: Vec<RevisionId>,
    /// The peers that have received the revision.
    pub(crate) pushed_to: BTreeSet<usize>,
    /// The peers that have confirmed to the leader that they stored the revision.
    pub(crate) stored_by: BTreeSet<usize>,
    /// The number of writes that had been acknowledged when this one started.
    pub(crate) acknowledged_before: usize,
}

/// An attempt by the node `candidate` to take over from an unreachable leader. `candidate` needs a promise from `peer`.
#[derive(Debug, Clone)]
pub(crate) struct Election {
    /// The production state machine. `PartialEq` and `Hash` ignore it, because the other fields determine its state.
    pub(crate) machine: Succession,
    pub(crate) candidate: usize,
    pub(crate) peer: usize,
    pub(crate) term: Term,
    pub(crate) is_open: bool,
    pub(crate) is_elected: bool,
}

impl Election {
    fn key(&self) -> (usize, usize, u64, bool, bool) {
        let Self {
            candidate,
            peer,
            term,
            is_open,
            is_elected,
            ..
        } = self;
        (*candidate, *peer, term.0, *is_open, *is_elected)
    }
}

impl PartialEq for Election {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Hash for Election {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.key().hash(hasher);
    }
}

#[derive(Debug, Clone, PartialEq, Hash)]
pub struct State {
    pub(crate) nodes: Vec<Node>,
    pub(crate) writes: Vec<WriteState>,
    pub(crate) elections: Vec<Election>,
    /// The acknowledged writes, as `(revision, is_committed)`.
    pub(crate) acknowledged: Vec<(RevisionId, bool)>,
    pub(crate) crashes: usize,
    pub(crate) claims: usize,
    /// The invariant that the last step violated.
    pub(crate) violation: Option<&'static str>,
}

impl WriteState {
    /// Recreates the write's production state machine for a fleet of `nodes` nodes, and returns it with its first step.
    /// `prepared_term` is the term for which the leader has already collected heads.
    pub(crate) fn machine(
        &self,
        nodes: usize,
        prepared_term: Option<Term>,
    ) -> Option<(PendingWrite, WriteStep)> {
        let request = WriteRequest {
            kind: KIND,
            body: format!("write {}", self.number).into(),
            expect: Expect::Any,
            author: "a client".to_owned(),
            comment: String::new(),
            force: false,
            attachments: Attachments::default(),
        };
        let view = self.view(nodes)?;
        let now_ms = 0;
        let prepared = prepared_term.map(|term| Mandate {
            term,
            voters: Arc::default(),
        });
        PendingWrite::begin(&id(self.leader)?, request, &view, prepared.as_ref(), now_ms).ok()
    }

    /// Returns the leader's view, in which all nodes are live.
    fn view(&self, nodes: usize) -> Option<Arc<View>> {
        let peers = (0..nodes).filter(|node| *node != self.leader);
        view_of(self.leader, Some(self.term), peers.map(|node| (node, None)))
    }

    pub(crate) fn heads_responses(&self) -> Option<Vec<(NodeId, HeadsResponse)>> {
        let to_response = |(node, heads): (&usize, &Heads)| {
            let heads = match heads {
                Ok(newest) => Ok(newest
                    .map(|revision_id| (KIND, revision_id))
                    .into_iter()
                    .collect()),
                Err(later) => Err(PeerCallError::LaterTerm(*later)),
            };
            Some((id(*node)?, heads))
        };
        self.heads.iter().map(to_response).collect()
    }

    pub(crate) fn is_open(&self) -> bool {
        !matches!(self.phase, Phase::Finished(_))
    }

    /// Returns the ID of the revision once the leader has appended it.
    pub(crate) fn revision_id(&self) -> Option<RevisionId> {
        match self.phase {
            Phase::CollectingHeads => None,
            Phase::Pushing(revision_id) => Some(revision_id),
            Phase::Finished(revision_id) => revision_id,
        }
    }
}
