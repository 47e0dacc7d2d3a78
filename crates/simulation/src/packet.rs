//! The messages that simulated nodes exchange with each other and with AWS.

use std::sync::Arc;

use hafleet_cluster::machines::{Facts, HandlerError, PeerCallError, PushOutcome};
use hafleet_dns::RecordSet;
use hafleet_dns::provider::Change;
use hafleet_model::voters::StoreId;
use hafleet_model::{Document, DocumentKind, FleetId, NodeId, RevisionId, Term};

use crate::elastic_ip::Association;
use crate::plan::Millis;

/// The gossiped state of one generation of a node.
#[derive(Debug, Clone)]
pub(crate) struct GossipEntry {
    pub(crate) node: usize,
    pub(crate) generation: u64,
    /// Incremented whenever the facts change.
    pub(crate) version: u64,
    /// Incremented each time the node gossips.
    pub(crate) heartbeat: u64,
    pub(crate) facts: Arc<Facts>,
}

#[derive(Debug, Clone)]
pub(crate) enum Packet {
    /// The sender's whole gossip state. Unless `is_reply` is set, the receiver replies with its own.
    Gossip {
        entries: Vec<GossipEntry>,
        is_reply: bool,
    },
    Request {
        call: u64,
        request: Request,
    },
    Reply {
        call: u64,
        reply: Reply,
    },
}

#[derive(Debug, Clone)]
pub(crate) enum Request {
    /// Requests a promise for `term`, and the peer's newest revision of each document.
    Heads {
        term: Term,
        store_id: Option<StoreId>,
    },
    /// Pushes a revision from the leader. `ancestry` lists the revisions that it descends from.
    Push {
        term: Term,
        fleet_id: Option<FleetId>,
        store_id: Option<StoreId>,
        document: Arc<Document>,
        ancestry: Vec<RevisionId>,
    },
    /// Fetches the given revision, or the peer's newest revision if `revision_id` is `None`.
    Fetch {
        kind: DocumentKind,
        revision_id: Option<RevisionId>,
    },
    Conflicts {
        kind: DocumentKind,
    },
    /// Asks whether the peer has the certificate revocation list.
    Revocations,
    /// Asks which leader the peer can reach, if any.
    ReachableLeader,
}

/// The successful result of a [`Request`].
#[derive(Debug, Clone)]
pub(crate) enum Response {
    Heads(Vec<(DocumentKind, RevisionId)>),
    Push(PushOutcome),
    /// The fetched revision and its ancestry.
    Document(Box<Document>, Vec<RevisionId>),
    Conflicts(Vec<RevisionId>),
    /// Whether the peer has the revocation list.
    Revocations(bool),
    ReachableLeader(Option<NodeId>),
}

pub(crate) type Reply = Result<Response, PeerCallError>;

/// Converts a handler's error into the error that the caller would receive over gRPC.
pub(crate) fn to_call_error(error: HandlerError) -> PeerCallError {
    match error {
        HandlerError::LaterTerm(term) => PeerCallError::LaterTerm(term),
        HandlerError::NotFound => PeerCallError::NotFound,
        other => PeerCallError::Failed(other.to_string()),
    }
}

/// A call to AWS. The leader works in *rounds*. In each round, it reads the state of AWS and then corrects that state.
#[derive(Debug, Clone)]
pub(crate) enum CloudRequest {
    /// Reads the DNS records and the Elastic IP's association.
    Read,
    Change {
        changes: Vec<Change>,
        quorum_context: QuorumContext,
    },
    /// Moves the Elastic IP to the node with index `to`.
    Move {
        /// The association that the leader last read, or `None` if there was none. EC2 rejects the move if the
        /// association has changed since.
        from: Option<Association>,
        to: usize,
        quorum_context: QuorumContext,
    },
}

/// Extra data for the invariant checker, which verifies that the requesting leader could have had a quorum.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QuorumContext {
    /// The leader must have been in contact with a quorum at or after this time. For a DNS change, the time is the
    /// start of the leader's term. For an Elastic IP move, it is the start of the current round.
    pub(crate) since: Millis,
    /// The number of voters. While they change, this is the smaller number, because the change may end at any time.
    pub(crate) members: usize,
}

/// A response from Route 53 or EC2. A lost response appears as a timeout.
#[derive(Debug, Clone)]
pub(crate) enum CloudReply {
    State {
        records: Vec<RecordSet>,
        association: Option<Association>,
    },
    /// The Elastic IP was moved, and the association `to` has replaced `from`.
    Moved {
        from: Option<Association>,
        to: Association,
    },
    /// The reply to any DNS change, and to a rejected move. The leader learns the outcome only from its next
    /// [`CloudRequest::Read`].
    Empty,
}
