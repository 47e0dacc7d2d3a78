//! What nodes send each other.

use std::sync::Arc;

use hafleet_cluster::machines::{AskError, Facts, PushOutcome, Refusal};
use hafleet_dns::RecordSet;
use hafleet_dns::provider::Change;
use hafleet_model::{Document, DocumentKind, NodeId, Origin, Stamp, Term};

use crate::elastic_ip::Association;
use crate::plan::Millis;

/// What gossip carries of one run of a node.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) node: usize,
    pub(crate) generation: u64,
    /// Grows with each change of the facts.
    pub(crate) version: u64,
    /// Grows while it is alive.
    pub(crate) heartbeat: u64,
    pub(crate) facts: Arc<Facts>,
}

/// One message.
#[derive(Debug, Clone)]
pub(crate) enum Packet {
    /// All that the sender has heard; the receiver answers a first one in kind.
    Gossip {
        entries: Vec<Entry>,
        is_answer: bool,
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

/// What is asked of a peer.
#[derive(Debug, Clone)]
pub(crate) enum Request {
    Heads {
        term: Term,
    },
    Store {
        term: Term,
        origin: Option<Origin>,
        document: Arc<Document>,
        ancestry: Vec<Stamp>,
    },
    Fetch {
        kind: DocumentKind,
        stamp: Option<Stamp>,
    },
    Conflicts {
        kind: DocumentKind,
    },
    /// Whether it knows whom the fleet has thrown out.
    ThrownOut,
    /// Whom it hears lead.
    WhoLeads,
}

/// What a peer answers.
#[derive(Debug, Clone)]
pub(crate) enum Answer {
    Heads(Vec<(DocumentKind, Stamp)>),
    Pushed(PushOutcome),
    Document(Box<Document>, Vec<Stamp>),
    Conflicts(Vec<Stamp>),
    ThrownOut(bool),
    Leader(Option<NodeId>),
}

pub(crate) type Reply = Result<Answer, AskError>;

/// A refusal as it comes over the wire.
pub(crate) fn refused(refusal: Refusal) -> AskError {
    match refusal {
        Refusal::LaterTerm(term) => AskError::LaterTerm(term),
        Refusal::NotFound => AskError::NotFound,
        other => AskError::Failed(other.to_string()),
    }
}

/// A call to Route 53 or EC2.
#[derive(Debug, Clone)]
pub(crate) enum CloudRequest {
    Read,
    Change {
        changes: Vec<Change>,
        basis: Basis,
    },
    Move {
        from: Option<Association>,
        to: usize,
        basis: Basis,
    },
}

/// The facts that the checker needs to decide whether the author of a change could have had a quorum.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Basis {
    /// The start of the period in which a quorum had to confirm the term.
    pub(crate) since: Millis,
    /// The size of the fleet as the author knows it.
    pub(crate) members: usize,
}

/// A response from Route 53 or EC2. A lost response appears as a timeout.
#[derive(Debug, Clone)]
pub(crate) enum CloudReply {
    State {
        records: Vec<RecordSet>,
        association: Option<Association>,
    },
    Moved {
        from: Option<Association>,
        to: Association,
    },
    /// The next round reads the outcome.
    Done,
}
