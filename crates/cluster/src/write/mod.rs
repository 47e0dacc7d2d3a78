//! The leader's write path, which validates a request, stores it locally and pushes it to all live peers.
//!
//! [`rules`] contains the logic, and [`Writer`] performs the I/O.

mod catch_up;
mod push;
pub mod rules;
mod writer;

use std::net::SocketAddr;
use std::sync::Arc;

use hafleet_model::{Attachments, Document, DocumentKind, Header, NodeId, Revision, RevisionId};

use crate::absent_node::{self, AbsentNode};
use crate::limits::MAX_ATTACHMENTS;
use crate::store::StoreError;

pub(crate) use push::PushQueue;
pub(crate) use writer::Writer;

/// The precondition of a write, which applies to the document's newest revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    Any,
    /// The document must not exist yet.
    Absent,
    /// A revision that a user named. Two leaders of one term can give it different texts.
    Revision(Revision),
    /// Exactly this revision and text. A write that derives its body from a stored revision must use this variant.
    Exactly(RevisionId),
}

impl Expect {
    /// Returns the precondition that `base` is still the newest revision, or that there is still none.
    pub fn unchanged(base: Option<&Document>) -> Self {
        base.map_or(Self::Absent, |base| Self::Exactly(base.revision_id()))
    }

    /// Returns this precondition, narrowed to exactly `base` if it accepts `base`.
    #[must_use]
    pub fn narrowed_to(self, base: &Document) -> Self {
        match self.accepts(Some(base.revision_id())) {
            true => Self::Exactly(base.revision_id()),
            false => self,
        }
    }

    pub fn accepts(self, newest: Option<RevisionId>) -> bool {
        match self {
            Self::Any => true,
            Self::Absent => newest.is_none(),
            Self::Revision(revision) => newest.is_some_and(|newest| newest.revision == revision),
            Self::Exactly(revision_id) => newest == Some(revision_id),
        }
    }
}

impl std::fmt::Display for Expect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Any => f.write_str("any revision"),
            Self::Absent => f.write_str("no revision"),
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Exactly(revision_id) => write!(f, "revision {revision_id}"),
        }
    }
}

/// A request to write a new revision. `Debug` omits the body, which may contain private keys.
#[derive(Clone)]
pub struct WriteRequest {
    pub kind: DocumentKind,
    /// The complete body, at most [`MAX_BODY_LEN`](crate::MAX_BODY_LEN) bytes. The caller must validate its content.
    pub body: Arc<str>,
    pub expect: Expect,
    /// The requesting user, at most [`MAX_COMMENT_LEN`](crate::MAX_COMMENT_LEN) bytes.
    pub author: String,
    /// The reason for the change, at most [`MAX_COMMENT_LEN`](crate::MAX_COMMENT_LEN) bytes.
    pub comment: String,
    /// Whether to write without a quorum. Endpoints never need a quorum, so discovery continues during a partition.
    pub force: bool,
    /// The files that the body references, at most [`Attachments::MAX_BYTES`] bytes in total.
    pub attachments: Attachments,
}

impl WriteRequest {
    /// Returns a *read barrier*: a write that fetches the newest revision from a quorum, as every write does, and then
    /// fails with [`WriteError::PreconditionFailed`] instead of storing anything.
    pub fn read_barrier(kind: DocumentKind) -> Self {
        Self {
            kind,
            body: Arc::default(),
            // No history contains this revision.
            expect: Expect::Revision(Revision::LOCAL),
            author: String::new(),
            comment: String::new(),
            force: false,
            attachments: Attachments::default(),
        }
    }
}

impl std::fmt::Debug for WriteRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriteRequest")
            .field("kind", &self.kind)
            .field("expect", &self.expect)
            .field("author", &self.author)
            .field("comment", &self.comment)
            .field("force", &self.force)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteReceipt {
    pub header: Header,
    /// The nodes that stored the revision, including this one.
    pub stored_by: Vec<NodeId>,
    /// The fleet size; see [`View::known_count`](crate::View::known_count).
    pub known_members: usize,
    /// Whether a quorum stored the revision. If not, another leader's write may still turn it into a conflict.
    pub committed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// The nodes that have the revision, including dead nodes that acknowledged it to this leader.
    pub nodes: Vec<NodeId>,
    /// The fleet size; see [`View::known_count`](crate::View::known_count).
    pub known_members: usize,
    /// Whether the revision is certain to stay in the history. Either a quorum has acknowledged the revision to the
    /// leader that wrote it, or all nodes have it as their newest revision.
    ///
    /// It is not enough that a majority has the revision now. A node may have fetched it after promising its vote to a
    /// later leader. That leader has not seen the revision, and may overwrite it.
    pub is_committed: bool,
}

/// The result of [`Cluster::ensure_committed`](crate::Cluster::ensure_committed).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfirmedRevision {
    /// The revision's header. If the content was written again to reach a quorum, this is the new revision's header.
    pub header: Header,
    pub replication: ReplicationStatus,
}

/// The reason why nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    #[error("this node is not the leader: {reason}")]
    NotLeader {
        /// The leader to which the write should be sent, if known.
        leader: Option<(NodeId, SocketAddr)>,
        reason: String,
    },
    #[error(
        "no quorum: only {live} of {known} voters are live, and more than half are required \
         (missing: {}): wait for them, or force the write",
        absent_node::format_list(.missing)
    )]
    NoQuorum {
        /// The number of nodes that are live or that responded.
        live: usize,
        /// The number of voters. Without a list of voters, this includes unreached seeds.
        known: usize,
        /// The nodes that count towards the quorum but are unavailable.
        missing: Vec<AbsentNode>,
    },
    /// The newest revision does not match [`WriteRequest::expect`].
    #[error("{kind} is at {}, but {expected} was expected: review the changes and try again", revision_text(.found))]
    PreconditionFailed {
        kind: DocumentKind,
        expected: Expect,
        found: Option<Revision>,
    },
    #[error("the {what} is {len} bytes, which exceeds the limit of {limit}")]
    TooLarge {
        what: &'static str,
        len: usize,
        limit: usize,
    },
    #[error("{0} attached files exceed the limit of {MAX_ATTACHMENTS}")]
    TooManyAttachments(usize),
    /// This leader's term was superseded while the write was being prepared, or it could not fetch a newer revision.
    #[error("another node has become the leader, or has a newer revision: try again")]
    Superseded,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("this agent is stopping")]
    Stopping,
}

fn revision_text(newest: &Option<Revision>) -> String {
    newest.map_or_else(
        || "no revision".to_owned(),
        |revision| format!("revision {revision}"),
    )
}
