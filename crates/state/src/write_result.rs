//! Conversion of write results and errors to API responses.

use std::time::Duration;

use hafleet_api::gate::AuditContext;
use hafleet_api::{Failure, WriteResponse as _, v1};
use hafleet_cluster::{Cluster, ConfirmedRevision, Expect, Role, WriteError};
use hafleet_model::spec::Diagnostic;
use hafleet_model::{Document, DocumentKind, Header, NodeId, RevisionId, with_causes};
use tonic::Response;

use crate::traces::TraceId;

/// How long to wait for gossip to confirm that a quorum has stored an existing revision.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// A written revision and its replication status, from which the responses of write RPCs are built.
#[derive(Debug, Clone)]
pub struct WriteResult {
    pub header: Header,
    stored_by: Vec<NodeId>,
    known_nodes: usize,
    /// Whether a quorum has stored the revision.
    is_committed: bool,
    /// Whether the document already had this content, so nothing was written.
    pub is_unchanged: bool,
    /// Warnings from validation with HAProxy.
    pub warnings: Vec<Diagnostic>,
    /// The changes that a spec revision makes to sign-in providers and rules.
    pub sign_in_changes: Vec<String>,
    /// The hosts and paths whose access rules a spec revision removes, widens or bypasses.
    pub exposures: Vec<String>,
    /// The backends that a spec revision adds, and that may have no server up.
    pub new_backends: Vec<String>,
    /// Whether the leader watches the spec revision at the caller's request.
    pub is_watched: bool,
}

impl WriteResult {
    /// Returns the result for a write request whose content equals the `current` revision.
    ///
    /// Normally a quorum has already stored `current`, and nothing is written. If that cannot be confirmed, a fork
    /// could still replace `current`. This function then writes the same content as a new revision by `author`, and
    /// returns that revision. The result is not committed if another leader may have replaced `current`.
    pub async fn confirm_existing(cluster: &Cluster, current: &Document, author: &str) -> Self {
        let confirmed = cluster
            .ensure_committed(current, author, CONFIRM_TIMEOUT)
            .await;
        let ConfirmedRevision {
            header,
            mut replication,
        } = confirmed;
        let is_unchanged = header.id == current.revision_id();
        if is_unchanged
            && replication.is_committed
            && !cluster.confirm_newest(header.kind, Some(header.id)).await
        {
            let view = cluster.view().borrow().clone();
            replication.is_committed = false;
            replication
                .nodes
                .retain(|id| view.member(id).is_some_and(|member| member.is_self));
        }
        Self {
            is_unchanged,
            header,
            stored_by: replication.nodes,
            known_nodes: replication.known_members,
            is_committed: replication.is_committed,
            warnings: Vec::new(),
            sign_in_changes: Vec::new(),
            exposures: Vec::new(),
            new_backends: Vec::new(),
            is_watched: false,
        }
    }

    pub fn with_warnings(self, warnings: Vec<Diagnostic>) -> Self {
        Self { warnings, ..self }
    }

    /// Converts the result to an RPC response, and records its revision and trace ID for the audit log.
    pub fn into_response<T: From<Self>>(self, audit: &AuditContext) -> Response<T> {
        audit.set_revision(self.header.kind, Some(self.header.id.revision));
        if self.header.kind == DocumentKind::Spec && !self.is_unchanged {
            audit.set_trace_id(TraceId::from_header(&self.header).to_string());
        }
        Response::new(self.into())
    }

    fn stored_by(&self) -> Vec<String> {
        self.stored_by.iter().map(ToString::to_string).collect()
    }

    fn known_nodes(&self) -> u32 {
        // A node that is leaving still stores revisions, but no longer counts as a member.
        let count = self.known_nodes.max(self.stored_by.len());
        u32::try_from(count).unwrap_or(u32::MAX)
    }
}

impl From<hafleet_cluster::WriteReceipt> for WriteResult {
    fn from(written: hafleet_cluster::WriteReceipt) -> Self {
        Self {
            header: written.header,
            stored_by: written.stored_by,
            known_nodes: written.known_members,
            is_committed: written.committed,
            is_unchanged: false,
            warnings: Vec::new(),
            sign_in_changes: Vec::new(),
            exposures: Vec::new(),
            new_backends: Vec::new(),
            is_watched: false,
        }
    }
}

impl From<WriteResult> for v1::WriteSpecResponse {
    fn from(written: WriteResult) -> Self {
        Self {
            stored_by: written.stored_by(),
            known_nodes: written.known_nodes(),
            revision: Some(written.header.into()),
            committed: written.is_committed,
            unchanged: written.is_unchanged,
            warnings: written.warnings.into_iter().map(Into::into).collect(),
            rollout: None,
            rollback: None,
            sign_in_changes: written.sign_in_changes,
            exposures: written.exposures,
            new_backends: written.new_backends,
            watched: written.is_watched,
        }
    }
}

impl From<WriteResult> for v1::WriteCertificateResponse {
    fn from(written: WriteResult) -> Self {
        let warnings = written.warnings.iter();
        Self {
            stored_by: written.stored_by(),
            known_nodes: written.known_nodes(),
            committed: written.is_committed,
            unchanged: written.is_unchanged,
            warnings: warnings.map(|warning| warning.message.clone()).collect(),
            revision: Some(written.header.into()),
        }
    }
}

impl From<WriteResult> for v1::WriteOverrideResponse {
    fn from(written: WriteResult) -> Self {
        Self {
            stored_by: written.stored_by(),
            known_nodes: written.known_nodes(),
            revision: Some(written.header.into()),
            committed: written.is_committed,
            unchanged: written.is_unchanged,
            until: None,
            warning: String::new(),
        }
    }
}

impl From<WriteResult> for v1::WriteBlocksResponse {
    fn from(written: WriteResult) -> Self {
        Self {
            stored_by: written.stored_by(),
            known_nodes: written.known_nodes(),
            revision: Some(written.header.into()),
            committed: written.is_committed,
            unchanged: written.is_unchanged,
            nodes: Vec::new(),
            remaining: Vec::new(),
        }
    }
}

/// Confirms with a quorum that no other leader has replaced `read`, the revision that this leader has read. With an
/// `author`, also commits it, as [`WriteResult::confirm_existing`] does.
///
/// # Errors
/// Fails if no quorum confirms the revision.
pub async fn confirm_read(
    cluster: &Cluster,
    kind: DocumentKind,
    read: Option<&Document>,
    author: Option<&str>,
) -> Result<(), Failure> {
    if let Some((document, author)) = read.zip(author) {
        let confirmed = WriteResult::confirm_existing(cluster, document, author).await;
        return v1::WriteSpecResponse::from(confirmed).require_commit();
    }
    let read = read.map(Document::revision_id);
    match cluster.confirm_newest(kind, read).await {
        true => Ok(()),
        false => Err(Failure::NoLeader {
            reason: "no quorum has confirmed the leader".to_owned(),
        }),
    }
}

pub fn quorum_size(members: usize) -> usize {
    members / 2 + 1
}

/// Describes the leadership state for error messages.
pub fn describe_role(role: &Role) -> String {
    match role {
        Role::Leader(term) => format!("this node is the leader in term {term}"),
        Role::Follower(leader, term) => format!("{leader} is the leader in term {term}"),
        Role::Undecided { reason } => format!("no leader yet: {reason}"),
        Role::Unfit { reason } => format!("no leader, and this node is ineligible: {reason}"),
    }
}

pub fn write_failure(error: WriteError) -> Failure {
    let message = with_causes(&error);
    match error {
        // In these three cases nothing was written, so a retry is safe. They all map to `NoLeader`, because callers
        // retry on that failure. In the third case, a concurrent write has created the document's first revision.
        WriteError::NotLeader { .. }
        | WriteError::Superseded
        | WriteError::PreconditionFailed {
            expected: Expect::Absent,
            ..
        } => Failure::NoLeader { reason: message },
        WriteError::NoQuorum {
            live,
            known,
            missing,
        } => Failure::NoQuorum {
            live,
            known,
            needed: quorum_size(known),
            missing: missing.iter().map(ToString::to_string).collect(),
        },
        WriteError::PreconditionFailed {
            expected:
                Expect::Revision(expected)
                | Expect::Exactly(RevisionId {
                    revision: expected, ..
                }),
            found: current,
            ..
        } => Failure::Conflict { expected, current },
        WriteError::TooLarge { what, .. } => Failure::invalid(what, message),
        WriteError::Store(_) => Failure::unconfirmed_by_disk(&message),
        _ => Failure::Internal(message),
    }
}
