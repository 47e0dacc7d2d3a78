//! API errors, their conversion to gRPC statuses with error details, and helpers for clients that read those details.

use std::collections::HashMap;

use hafleet_model::secrets::CertificateName;
use hafleet_model::spec::{Diagnostic, Diagnostics, Network, PartId, PartSelection};
use hafleet_model::{NodeId, Revision};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// The domain of all `google.rpc.ErrorInfo` details.
const DOMAIN: &str = "hafleet";

/// The words by which clients recognise a write with an unknown outcome. Released agents send them too.
const MAY_TAKE_EFFECT: &str = "can still take effect";

/// The error of an RPC. Nothing was changed unless the message says otherwise.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Failure {
    #[error("the spec is invalid")]
    InvalidSpec(Diagnostics),
    /// A request field other than the spec is invalid.
    #[error("{field}: {problem}")]
    InvalidArgument {
        field: &'static str,
        /// The invalid value and the allowed values.
        problem: String,
    },
    #[error(
        "{caller} may not call {method}: the {needed} role is required. Ask an admin for a certificate with that role"
    )]
    Denied {
        caller: String,
        method: &'static str,
        /// The lowest role that may call the method.
        needed: &'static str,
    },
    #[error(
        "{caller} is not a member of team {team}; ask an admin to add the user to that team's `members`, or the team to the user's sign-in rule"
    )]
    NotMember { caller: String, team: String },
    #[error(
        "{0} is not a member of any team; ask an admin to add the user to a team's `members`, or a team to the user's sign-in rule"
    )]
    NoTeam(String),
    #[error(
        "{0} may not see live traffic: the operator role is required, or membership of a team with `view_traffic: true`; ask an admin"
    )]
    NoTrafficAccess(String),
    /// The revision is not in this node's history.
    #[error("there is no revision {0}; `hafleet spec history` lists the retained revisions")]
    UnknownRevision(Revision),
    #[error(
        "the fleet has no spec yet; run `hafleet apply FILE`, or `hafleet adopt --merge` if the \
         load balancers were adopted"
    )]
    NoSpec,
    #[error("there is no node {0}; `hafleet node list` lists the known nodes")]
    UnknownNode(NodeId),
    #[error("the fleet has no certificate {0}; `hafleet certificate list` shows its certificates")]
    UnknownCertificate(CertificateName),
    /// The request needs an intermediate CA, but none is available. The string describes what is missing.
    #[error(
        "{0}: create an intermediate CA with `hafleet pki intermediate`, which requires the root CA's key"
    )]
    NoIntermediateCa(String),
    /// Some live nodes run a version that does not support the request. The string lists those nodes.
    #[error("some agents run an older version that does not support this: upgrade {0} first")]
    AgentTooOld(String),
    /// The caller has a temporary certificate, and the call would extend the caller's access. The string states the
    /// restriction, such as "cannot be renewed".
    #[error(
        "your certificate was issued with --expires-in or by `hafleet login`, and {0}: ask an admin for another certificate"
    )]
    TemporaryCertificate(&'static str),
    #[error(
        "node {0} does not serve the dashboard: run `hafleet dashboard`, which needs no setup on \
         the node, or set http.dashboard = true in its agent.toml"
    )]
    NoDashboard(NodeId),
    #[error(
        "the fleet renews a certificate only in the last third of its lifetime, which starts at \
         {from}; `hafleet pki renew` with the root CA's key works at any time"
    )]
    NotRenewable { from: jiff::Timestamp },
    #[error("there is no join token {0}; `hafleet pki token list` shows the valid tokens")]
    UnknownToken(String),
    #[error("this node has no revocation list for CA {0:?}")]
    UnknownRevocations(String),
    #[error(
        "the spec uses {name} ({}): remove it from the spec first, or use --force if every node has \
         a file with that name", users.join(", ")
    )]
    CertificateInUse {
        name: CertificateName,
        /// The frontends and other sections of the spec that refer to the certificate.
        users: Vec<String>,
    },
    #[error(
        "this node is a witness without HAProxy, and no live node with HAProxy responded to \
         validate the spec: {0}; retry when one is available"
    )]
    NoHaproxy(String),
    /// Adding `network` to the blocklist would lock out clients that must keep access.
    #[error("{network} was not blocked: {why}. Use --force to block it anyway")]
    LocksOut {
        network: Network,
        /// The clients that would be affected.
        why: String,
    },
    #[error(
        "node {0} is live, and only dead nodes can be removed: run `hafleet node leave {0}`, or stop its agent first"
    )]
    NodeLive(NodeId),
    /// The node runs a local configuration instead of the fleet's spec.
    #[error(
        "node {node}: {own}; run `hafleet node follow-fleet {node}` to restore the fleet's spec"
    )]
    HasOwnConfiguration {
        node: NodeId,
        /// A description of the local configuration and its author.
        own: String,
    },
    #[error(
        "the restored fleet is on hold, so it does not manage DNS records or ACME certificates; stop the original \
         fleet, then run `hafleet restore --take-over`"
    )]
    OnHold,
    #[error("no rollout is in progress; `hafleet apply FILE --canary` starts a canary")]
    NoRollout,
    #[error("the canary was started manually and has no waves: promote it or abort it")]
    NoWaves,
    #[error(
        "a rollout by {author} is in progress (wave {wave} of {waves}). See `hafleet rollout`, and use --wait to queue behind it or --replace to abort it"
    )]
    RolloutInProgress {
        author: String,
        /// The current wave, starting at 1.
        wave: usize,
        waves: usize,
    },
    #[error(
        "{part} was not changed, because that would end the rollout by {author}: {reason}; retry when `hafleet rollout` shows that it has finished"
    )]
    WouldEndRollout {
        part: PartSelection,
        author: String,
        reason: String,
    },
    /// A compare-and-swap on a team's part failed, because the stored part does not have the expected digest.
    #[error(
        "{0} has changed in the meantime, so nothing was written; review `hafleet part get {0}` and retry"
    )]
    PartConflict(PartId),
    #[error(
        "this fleet rolls out changes in waves, which your client does not support: install hafleet {} to apply",
        env!("CARGO_PKG_VERSION")
    )]
    ClientLacksRollouts,
    #[error("this spec was rolled back: {0}; use --again to apply it anyway")]
    PreviouslyRolledBack(String),
    /// Another revision was written while the command waited, typically for a rollout. Applying the caller's spec would
    /// undo that revision. The string describes what would be undone.
    #[error(
        "nothing was applied: this spec {0}, which was written while the command waited; merge that change into your file, or use --overwrite"
    )]
    WouldUndo(String),
    #[error("no other live node would remain: stop the agent on {0} instead of leaving the fleet")]
    LastNode(NodeId),
    #[error(
        "the fleet would have no quorum without {node}; missing: {}; wait for these nodes, or remove the permanently \
         lost ones first with `hafleet node remove NODE`; if {node} was drained, `hafleet node undrain {node}` undoes that",
        format_missing(missing)
    )]
    WouldEndQuorum { node: NodeId, missing: Vec<String> },
    /// A compare-and-swap failed, because another write came first.
    #[error("the current revision is {}, not {expected}; review `hafleet spec diff {expected}` and \
         apply again with --expect {}", revision_or_none(*.current), revision_or_none(*.current))]
    Conflict {
        expected: Revision,
        current: Option<Revision>,
    },
    #[error(
        "{live} of {known} voters are live, and a write needs {needed}; missing: {}; restore \
         nodes, or force the write with --force-without-majority; remove permanently lost nodes with \
         `hafleet node remove NODE --force-without-majority`",
        format_missing(missing)
    )]
    NoQuorum {
        live: usize,
        known: usize,
        /// The size of a quorum.
        needed: usize,
        /// One description per member that is not live, with the time when that member was last seen.
        missing: Vec<String>,
    },
    /// There is no leader, or the node that must handle the call is unreachable.
    #[error("the request was not executed: {reason}; try again in a few seconds")]
    NoLeader { reason: String },
    #[error(
        "stored by {stored} of {known} voters only (no quorum): the change is not undone and {MAY_TAKE_EFFECT}, \
         but may be lost if the other nodes accept another write first; see `hafleet status`"
    )]
    NotCommitted { stored: usize, known: u32 },
    #[error("{0}")]
    TimedOut(String),
    /// The call was not started because a resource is in use. It is safe to retry.
    #[error("{0}")]
    Busy(String),
    /// Another agent rejected the forwarded call. Its message and details are passed through.
    #[error("{}", .0.message())]
    Remote(Box<Status>),
    /// An internal error. The agent's log has the details.
    #[error("{0}")]
    Internal(String),
}

impl Failure {
    pub fn invalid(field: &'static str, problem: impl Into<String>) -> Self {
        let problem = problem.into();
        Self::InvalidArgument { field, problem }
    }

    /// Returns the error for a `backend` that has no discovery sources. The `known` backends have some.
    pub fn without_sources(backend: &str, known: &[String]) -> Self {
        let others = match known {
            [] => ", nor does any other backend".to_owned(),
            known => format!("; backends with sources: {}", known.join(", ")),
        };
        Self::invalid("backend", format!("{backend:?} has no sources{others}"))
    }

    /// Returns the error of a write that the leader's disk did not confirm, although it may have stored it.
    pub fn unconfirmed_by_disk(cause: &str) -> Self {
        Self::Internal(format!(
            "{cause}. If the change has reached the disk, it {MAY_TAKE_EFFECT}; see `hafleet status`"
        ))
    }

    /// Adds to a [`Failure::NoQuorum`] that a rollout's candidate already has the change, which a promotion would apply.
    #[must_use]
    pub fn after_candidate_edit(self) -> Self {
        if !matches!(self, Self::NoQuorum { .. }) {
            return self;
        }
        let message =
            format!("{self}. The rollout's candidate has the change, so it {MAY_TAKE_EFFECT}");
        let status = Status::from(self);
        let details = status.details().to_vec().into();
        let status = Status::with_details(status.code(), message, details);
        Self::Remote(Box::new(status))
    }

    /// Returns whether a concurrent write came first, on this node or on the node that handled the call.
    pub fn is_conflict(&self) -> bool {
        match self {
            Self::Conflict { .. } => true,
            Self::Remote(status) => has_reason(status, reason::REVISION_CONFLICT),
            _ => false,
        }
    }
}

fn has_reason(status: &Status, reason: &str) -> bool {
    status
        .get_details_error_info()
        .is_some_and(|info| info.reason == reason)
}

fn revision_or_none(revision: Option<Revision>) -> String {
    revision.map_or_else(|| "none".to_owned(), |revision| revision.to_string())
}

const MAX_LISTED_NODES: usize = 10;

fn format_missing(missing: &[String]) -> String {
    hafleet_kit::abridged(missing, MAX_LISTED_NODES)
}

/// The values of `ErrorInfo.reason`. Clients use them to distinguish errors that have the same status code.
pub mod reason {
    /// A compare-and-swap failed. The metadata key `current` holds the current revision, unless the conflict is on a
    /// team's part.
    pub const REVISION_CONFLICT: &str = "REVISION_CONFLICT";
    /// There is no quorum. Metadata: `live`, `known`, `needed` and the human-readable `missing`.
    pub const NO_MAJORITY: &str = "NO_MAJORITY";
    pub const NO_LEADER: &str = "NO_LEADER";
    pub const NODE_LIVE: &str = "NODE_LIVE";
    /// No node with HAProxy is available to validate the spec.
    pub const NO_HAPROXY: &str = "NO_HAPROXY";
    pub const ROLLOUT_UNDER_WAY: &str = "ROLLOUT_UNDER_WAY";
    pub const LAST_NODE: &str = "LAST_NODE";
    pub const CERTIFICATE_IN_USE: &str = "CERTIFICATE_IN_USE";
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let mut details = ErrorDetails::new();
        let code = match &failure {
            Failure::InvalidSpec(diagnostics) => {
                for diagnostic in &diagnostics.0 {
                    details.add_bad_request_violation(
                        path_with_part(diagnostic),
                        format_with_position(diagnostic),
                    );
                }
                Code::InvalidArgument
            }
            Failure::InvalidArgument { field, problem } => {
                details.add_bad_request_violation(*field, problem);
                Code::InvalidArgument
            }
            Failure::Denied { .. }
            | Failure::NotMember { .. }
            | Failure::NoTeam(_)
            | Failure::NoTrafficAccess(_) => Code::PermissionDenied,
            Failure::UnknownRevision(_)
            | Failure::NoSpec
            | Failure::UnknownNode(_)
            | Failure::UnknownCertificate(_)
            | Failure::UnknownToken(_)
            | Failure::UnknownRevocations(_) => Code::NotFound,
            Failure::NoIntermediateCa(_)
            | Failure::AgentTooOld(_)
            | Failure::NoDashboard(_)
            | Failure::NotRenewable { .. }
            | Failure::TemporaryCertificate(_)
            | Failure::NoRollout
            | Failure::OnHold
            | Failure::LocksOut { .. }
            | Failure::NotCommitted { .. }
            | Failure::NoWaves
            | Failure::ClientLacksRollouts
            | Failure::PreviouslyRolledBack(_)
            | Failure::WouldUndo(_)
            | Failure::WouldEndQuorum { .. }
            | Failure::HasOwnConfiguration { .. } => Code::FailedPrecondition,
            Failure::RolloutInProgress { .. } | Failure::WouldEndRollout { .. } => {
                set_reason(&mut details, reason::ROLLOUT_UNDER_WAY);
                Code::FailedPrecondition
            }
            Failure::CertificateInUse { .. } => {
                set_reason(&mut details, reason::CERTIFICATE_IN_USE);
                Code::FailedPrecondition
            }
            Failure::NodeLive(_) => {
                set_reason(&mut details, reason::NODE_LIVE);
                Code::FailedPrecondition
            }
            Failure::LastNode(_) => {
                set_reason(&mut details, reason::LAST_NODE);
                Code::FailedPrecondition
            }
            Failure::NoHaproxy(_) => {
                set_reason(&mut details, reason::NO_HAPROXY);
                Code::FailedPrecondition
            }
            Failure::PartConflict(_) => {
                set_reason(&mut details, reason::REVISION_CONFLICT);
                Code::Aborted
            }
            Failure::Conflict { current, .. } => {
                let metadata = HashMap::from([("current".to_owned(), revision_or_none(*current))]);
                details.set_error_info(reason::REVISION_CONFLICT, DOMAIN, metadata);
                Code::Aborted
            }
            Failure::NoQuorum {
                live,
                known,
                needed,
                missing,
            } => {
                let counts = [("live", live), ("known", known), ("needed", needed)];
                let mut metadata: HashMap<_, _> = counts
                    .map(|(key, n)| (key.to_owned(), n.to_string()))
                    .into();
                metadata.insert("missing".to_owned(), format_missing(missing));
                details.set_error_info(reason::NO_MAJORITY, DOMAIN, metadata);
                Code::FailedPrecondition
            }
            Failure::NoLeader { .. } => {
                set_reason(&mut details, reason::NO_LEADER);
                Code::Unavailable
            }
            Failure::Remote(status) => {
                return Self::with_details(
                    status.code(),
                    status.message(),
                    status.details().to_vec().into(),
                );
            }
            Failure::TimedOut(_) => Code::DeadlineExceeded,
            Failure::Busy(_) => Code::ResourceExhausted,
            Failure::Internal(_) => Code::Internal,
        };
        Self::with_error_details(code, failure.to_string(), details)
    }
}

fn set_reason(details: &mut ErrorDetails, reason: &str) {
    details.set_error_info(reason, DOMAIN, HashMap::<String, String>::new());
}

/// Returns the diagnostic's path, for use in a gRPC field violation. If the diagnostic is about a team's part, the path
/// gets the prefix `part TEAM/NAME: `.
fn path_with_part(diagnostic: &Diagnostic) -> String {
    match &diagnostic.part {
        Some(part) => format!("part {part}: {}", diagnostic.path),
        None => diagnostic.path.clone(),
    }
}

/// Reverses [`path_with_part`]. Returns the part and the path within it, or `None` if `field` names no part.
fn split_part(field: &str) -> Option<(PartId, String)> {
    let (part, path) = field.strip_prefix("part ")?.split_once(": ")?;
    Some((part.parse().ok()?, path.to_owned()))
}

/// Formats a diagnostic as `LINE:COLUMN: message`, omitting an unknown line or column.
fn format_with_position(diagnostic: &Diagnostic) -> String {
    match (diagnostic.line, diagnostic.column) {
        (Some(line), Some(column)) => format!("{line}:{column}: {}", diagnostic.message),
        (Some(line), None) => format!("{line}: {}", diagnostic.message),
        (None, _) => diagnostic.message.clone(),
    }
}

/// Reverses [`format_with_position`]. Returns `(line, column, message)`, or `None` if `text` has no position.
fn split_position(text: &str) -> Option<(u64, Option<u64>, &str)> {
    let (position, message) = text.split_once(": ")?;
    match position.split_once(':') {
        Some((line, column)) => Some((line.parse().ok()?, Some(column.parse().ok()?), message)),
        None => Some((position.parse().ok()?, None, message)),
    }
}

pub fn is_rollout_in_progress(status: &Status) -> bool {
    has_reason(status, reason::ROLLOUT_UNDER_WAY)
}

/// Returns whether the call failed for lack of a leader. Nothing was written, so it is safe to retry.
pub fn is_no_leader(status: &Status) -> bool {
    has_reason(status, reason::NO_LEADER)
}

/// Returns whether a `FailedPrecondition` status can clear without the caller's intervention.
pub fn is_temporary_precondition(status: &Status) -> bool {
    let reasons = [
        reason::NO_MAJORITY,
        reason::NO_HAPROXY,
        reason::ROLLOUT_UNDER_WAY,
    ];
    reasons.into_iter().any(|reason| has_reason(status, reason))
}

pub fn is_no_quorum(status: &Status) -> bool {
    has_reason(status, reason::NO_MAJORITY)
}

/// Returns whether the failed write may take effect nevertheless; see [`Failure::NotCommitted`],
/// [`Failure::after_candidate_edit`] and [`Failure::unconfirmed_by_disk`]. Only the message identifies such a status.
pub fn may_take_effect(status: &Status) -> bool {
    matches!(status.code(), Code::FailedPrecondition | Code::Internal)
        && status.message().contains(MAY_TAKE_EFFECT)
}

pub fn is_certificate_in_use(status: &Status) -> bool {
    has_reason(status, reason::CERTIFICATE_IN_USE)
}

/// Returns the current revision if `status` reports a revision conflict.
pub fn current_revision(status: &Status) -> Option<Revision> {
    let info = status.get_details_error_info()?;
    let is_conflict = info.reason == reason::REVISION_CONFLICT;
    let current = info.metadata.get("current").filter(|_| is_conflict)?;
    current.parse().ok()
}

/// Extracts the diagnostics from the field violations in `status`, if it has any.
pub fn diagnostics(status: &Status) -> Vec<Diagnostic> {
    let Some(bad_request) = status.get_details_bad_request() else {
        return Vec::new();
    };
    let parse = |violation: tonic_types::FieldViolation| {
        let mut diagnostic = Diagnostic::new(violation.field, violation.description);
        if let Some((part, path)) = split_part(&diagnostic.path) {
            (diagnostic.part, diagnostic.path) = (Some(part), path);
        }
        if let Some((line, column, message)) = split_position(&diagnostic.message) {
            (diagnostic.line, diagnostic.column) = (Some(line), column);
            diagnostic.message = message.to_owned();
        }
        diagnostic
    };
    bad_request
        .field_violations
        .into_iter()
        .map(parse)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diagnostics_round_trip_through_status() {
        // The first two messages contain a colon that must not be mistaken for a position.
        let sent = vec![
            Diagnostic {
                line: Some(12),
                column: Some(3),
                ..Diagnostic::new("frontends[0].name", "invalid name: use a-z")
            },
            Diagnostic::new("", "2 errors: see above"),
            Diagnostic {
                line: Some(1),
                ..Diagnostic::new("", "expected a mapping with `version: 1`")
            },
            Diagnostic {
                part: "shop/cart".parse().ok(),
                ..Diagnostic::new("routes[0].host", "not granted")
            },
        ];
        let status = Status::from(Failure::InvalidSpec(Diagnostics(sent.clone())));
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_eq!(diagnostics(&status), sent);
    }

    #[test]
    fn missing_quorum_is_an_unknown_outcome_only_after_a_candidate_edit() {
        let no_quorum = Failure::NoQuorum {
            live: 1,
            known: 3,
            needed: 2,
            missing: Vec::new(),
        };
        assert!(!may_take_effect(&no_quorum.clone().into()));
        let status = Status::from(no_quorum.after_candidate_edit());
        assert!(may_take_effect(&status) && is_no_quorum(&status));
    }

    #[test]
    fn no_quorum_status_has_reason_and_metadata() {
        let status = Status::from(Failure::NoQuorum {
            live: 1,
            known: 3,
            needed: 2,
            missing: (1..=12)
                .map(|number| format!("lb{number} (gone)"))
                .collect(),
        });
        assert!(
            status.message().contains("lb10 (gone) and 2 more"),
            "{status:?}"
        );
        let info = status.get_details_error_info().unwrap();
        assert_eq!(
            (status.code(), info.reason.as_str()),
            (Code::FailedPrecondition, reason::NO_MAJORITY)
        );
        assert_eq!(info.metadata["needed"], "2");
    }
}
