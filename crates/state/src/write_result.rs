//! Results of writes to the fleet's documents, and the errors of those that failed, as the API tells them.

use std::time::Duration;

use hafleet_api::gate::Note;
use hafleet_api::{Failure, v1};
use hafleet_cluster::{Cluster, Confirmed, Expect, Role, WriteError};
use hafleet_model::spec::Finding;
use hafleet_model::{Document, DocumentKind, Header, NodeId, with_causes};
use tonic::Response;

use crate::traces::TraceId;

/// How long a revision that is written again may take to be known to a majority: gossip may lag behind.
const HOLDERS_WAIT: Duration = Duration::from_secs(2);

/// A write that was accepted.
#[derive(Debug, Clone)]
pub struct Written {
    /// What it became.
    pub header: Header,
    /// Who has stored it.
    stored_by: Vec<NodeId>,
    known_nodes: usize,
    /// A majority has stored it.
    is_committed: bool,
    /// It was there already, so nothing was written.
    pub is_unchanged: bool,
    /// What HAProxy warns of.
    pub warnings: Vec<Finding>,
}

impl Written {
    /// The revision that is there already, when nothing had to be written, and who holds it by now; or, where that one may yet
    /// lose, the one with the same body that `author` has written after it.
    pub async fn as_it_is(cluster: &Cluster, current: &Document, author: &str) -> Self {
        let confirmed = cluster.confirm(current, author, HOLDERS_WAIT).await;
        let Confirmed { header, holding } = confirmed;
        Self {
            is_unchanged: header.stamp == current.stamp(),
            header,
            stored_by: holding.nodes,
            known_nodes: holding.known,
            is_committed: holding.is_committed,
            warnings: Vec::new(),
        }
    }

    /// The same with what HAProxy warns of.
    pub fn with(self, warnings: Vec<Finding>) -> Self {
        Self { warnings, ..self }
    }

    /// The answer to who asked for it, and a line about it for the audit log.
    pub fn answer<T: From<Self>>(self, note: &Note) -> Response<T> {
        note.made(Some(self.header.stamp.revision));
        if self.header.kind == DocumentKind::Spec && !self.is_unchanged {
            note.traced(TraceId::of(&self.header).to_string());
        }
        Response::new(self.into())
    }

    fn stored_by(&self) -> Vec<String> {
        self.stored_by.iter().map(ToString::to_string).collect()
    }

    fn known_nodes(&self) -> u32 {
        u32::try_from(self.known_nodes).unwrap_or(u32::MAX)
    }
}

/// A revision that was made just now.
impl From<hafleet_cluster::Written> for Written {
    fn from(written: hafleet_cluster::Written) -> Self {
        Self {
            header: written.header,
            stored_by: written.stored_by,
            known_nodes: written.known_members,
            is_committed: written.committed,
            is_unchanged: false,
            warnings: Vec::new(),
        }
    }
}

impl From<Written> for v1::WriteSpecResponse {
    fn from(written: Written) -> Self {
        Self {
            stored_by: written.stored_by(),
            known_nodes: written.known_nodes(),
            revision: Some(written.header.into()),
            committed: written.is_committed,
            unchanged: written.is_unchanged,
            warnings: written.warnings.into_iter().map(Into::into).collect(),
            rollout: None,
        }
    }
}

impl From<Written> for v1::WriteCertificateResponse {
    fn from(written: Written) -> Self {
        let warnings = written.warnings.iter();
        Self {
            stored_by: written.stored_by(),
            known_nodes: written.known_nodes(),
            committed: written.is_committed,
            unchanged: written.is_unchanged,
            warnings: warnings.map(|finding| finding.message.clone()).collect(),
            revision: Some(written.header.into()),
        }
    }
}

impl From<Written> for v1::WriteOverrideResponse {
    fn from(written: Written) -> Self {
        Self {
            stored_by: written.stored_by(),
            known_nodes: written.known_nodes(),
            revision: Some(written.header.into()),
            committed: written.is_committed,
            unchanged: written.is_unchanged,
            until: None,
        }
    }
}

impl From<Written> for v1::WriteBlocksResponse {
    fn from(written: Written) -> Self {
        Self {
            stored_by: written.stored_by(),
            known_nodes: written.known_nodes(),
            revision: Some(written.header.into()),
            committed: written.is_committed,
            unchanged: written.is_unchanged,
            nodes: Vec::new(),
        }
    }
}

/// How many of so many known nodes a write needs.
pub fn majority(known: usize) -> usize {
    known / 2 + 1
}

/// What a node that does not lead is, in words.
pub fn describe_role(role: &Role) -> String {
    match role {
        Role::Leader(term) => format!("this node is the leader in term {term}"),
        Role::Follower(leader, term) => format!("{leader} is the leader in term {term}"),
        Role::Settling { reason } => format!("no leader yet: {reason}"),
        Role::Unfit { reason } => format!("no leader, and this node is ineligible: {reason}"),
    }
}

/// Why the cluster did not write.
pub fn unwritten(error: WriteError) -> Failure {
    let words = with_causes(&error);
    match error {
        // Nothing was written, and it may be tried again.
        WriteError::NotLeader { .. }
        | WriteError::Overtaken
        | WriteError::Unexpected {
            expected: Expect::Absent,
            ..
        } => Failure::NoLeader { reason: words },
        WriteError::NoMajority {
            live,
            known,
            missing,
        } => Failure::NoMajority {
            live,
            known,
            needed: majority(known),
            missing: missing.iter().map(ToString::to_string).collect(),
        },
        WriteError::Unexpected {
            expected: Expect::Revision(expected),
            found: current,
            ..
        } => Failure::Conflict { expected, current },
        WriteError::TooLarge { what, .. } => Failure::invalid(what, words),
        _ => Failure::Internal(words),
    }
}
