//! Decides whether a node is *behind*. The *newest* revision of a document is the highest that a live node has stored.
//!
//! 1. This node's store is behind if a peer with the same fleet ID has a newer revision ([`Fleet::is_behind`]). If it
//!    is not, but no leader is known, its [`Freshness`] is unknown.
//! 2. The leader's tasks also wait for a newer spec of any other fleet, or of a fleet whose ID this node lacks.
//! 3. A node [is catching up](is_catching_up) while it applies a spec, or runs an older spec or older endpoints than the
//!    newest. A node that has applied nothing is not known to be behind.
//! 4. This node [is up to date](Fleet::is_up_to_date) if its store is current, and it runs what it stores, has failed to
//!    apply it, or runs a local configuration.
//! 5. A node [is stuck](is_stuck) if it has rejected a spec, or cannot write its disk and runs an older spec.
//!
//! The constants below limit how long a node that is behind waits, or is tolerated.

use std::time::Duration;

use hafleet_cluster::View;
use hafleet_model::DocumentKind::{self, Endpoints, Overrides, Spec};
use hafleet_model::RevisionId;
use hafleet_model::report::{ApplyState, NodeCondition, NodeReport};

use super::Fleet;

/// How long a starting agent leaves a running HAProxy alone while it knows no leader.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a starting node may be catching up before it is removed from DNS. Every agent applies its spec at startup.
pub const DNS_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How long a starting agent leaves a running HAProxy alone while its store is behind. It allows for a slow disk or link.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a starting node stays out of service for lack of evidence, once HAProxy has responded.
pub const MAX_PENDING_TIME: Duration = Duration::from_secs(15);
/// Replaces [`MAX_PENDING_TIME`] while the node is not up to date and another node can take its clients. A machine is
/// often slow just after it has booted, and its old servers may be gone.
pub const MAX_CATCH_UP_TIME: Duration = Duration::from_secs(60);
/// How long a node may take to apply a new spec before `hafleet status` reports it.
pub const MAX_APPLY_LAG_MS: i64 = 60_000;

// Otherwise a booted node could enter service while it still waits for its documents.
const _: () = assert!(FETCH_TIMEOUT.as_millis() < MAX_PENDING_TIME.as_millis());

/// How this node's stored documents compare with those of its live peers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Freshness {
    Current,
    /// The node knows no leader, so newer revisions may exist.
    #[default]
    Unknown,
    Behind,
}

impl Freshness {
    /// Compares the documents of `kinds`. Call this before reading them, because newer ones can arrive at any time.
    pub fn of(fleet: &Fleet, kinds: &[DocumentKind]) -> Self {
        let has_leader = fleet.view().leader().is_some();
        if kinds.iter().any(|kind| fleet.is_behind(*kind)) {
            Self::Behind
        } else if !has_leader {
            Self::Unknown
        } else {
            Self::Current
        }
    }
}

/// The newest revisions of the two documents that determine a node's servers.
#[derive(Debug, Clone, Copy)]
pub struct Newest {
    spec: Option<RevisionId>,
    endpoints: Option<RevisionId>,
}

impl Newest {
    pub fn in_view(view: &View) -> Self {
        Self::among(
            &view
                .live()
                .map(|member| &*member.report)
                .collect::<Vec<_>>(),
        )
    }

    pub(crate) fn among(reports: &[&NodeReport]) -> Self {
        let [spec, endpoints] = [Spec, Endpoints].map(|kind| newest(reports.iter().copied(), kind));
        Self { spec, endpoints }
    }
}

fn newest<'r>(
    reports: impl Iterator<Item = &'r NodeReport>,
    kind: DocumentKind,
) -> Option<RevisionId> {
    let stored = reports.filter_map(|report| report.stored_revisions.get(&kind));
    stored.max().copied()
}

impl Fleet {
    /// Returns whether a live peer with the same fleet ID has a newer revision of `kind` than this node.
    pub fn is_behind(&self, kind: DocumentKind) -> bool {
        let spec = self.specs.document();
        let fleet_id = spec.and_then(|spec| spec.header().fleet_id);
        let view = self.view();
        let peers = view.live_peers().map(|peer| &*peer.report);
        newest(peers.filter(|peer| peer.fleet_id == fleet_id), kind) > self.stored(kind)
    }

    /// Returns whether the leader's tasks must wait. With an older spec, a task would remove whatever the newer spec has
    /// added. With older overrides, it could miss the hold of a restored fleet.
    pub(crate) fn is_leader_behind(&self, view: &View) -> bool {
        Newest::in_view(view).spec > self.stored(Spec) || self.is_behind(Overrides)
    }

    /// Returns whether this node has the newest spec and endpoints, and has finished its attempt to apply them.
    pub fn is_up_to_date(&self, local: &NodeReport) -> bool {
        has_finished_applying(local)
            && Freshness::of(self, &[Spec, Endpoints]) == Freshness::Current
    }

    fn stored(&self, kind: DocumentKind) -> Option<RevisionId> {
        let document = self.cluster.document(kind).borrow().clone();
        document.map(|document| document.revision_id())
    }
}

fn has_finished_applying(report: &NodeReport) -> bool {
    let stored = |kind| report.stored_revisions.get(&kind).map(|id| id.revision);
    let runs_stored =
        report.apply.running() == stored(Spec) && report.endpoints.applied == stored(Endpoints);
    let has_given_up = matches!(report.apply, ApplyState::Failed { .. })
        || report.endpoints.error.is_some()
        || report.local_config.is_some();
    runs_stored || has_given_up
}

/// Returns whether the node is known to have yet to apply the `newest` spec or endpoints.
pub fn is_catching_up(report: &NodeReport, newest: Newest) -> bool {
    let is_older = |running: Option<_>, newest: Option<RevisionId>| {
        running.is_some() && running < newest.map(|id| id.revision)
    };
    matches!(report.apply, ApplyState::Applying { .. })
        || is_older(report.apply.running(), newest.spec)
        || is_older(report.endpoints.applied, newest.endpoints)
}

/// Returns whether the node keeps running its spec because it cannot store or apply a newer one.
pub(crate) fn is_stuck(report: &NodeReport, newest: Newest) -> bool {
    let cannot_store = (report.conditions).contains_key(&NodeCondition::DiskWriteFailure);
    matches!(report.apply, ApplyState::Failed { .. })
        || (cannot_store && report.apply.running() < newest.spec.map(|id| id.revision))
}

#[cfg(test)]
mod tests {
    use hafleet_cluster::machines::blank_report;
    use hafleet_model::Digest;
    use hafleet_model::report::ApplyMethod;

    use super::*;

    fn report(stored: &str, apply: ApplyState) -> NodeReport {
        let (revision, digest) = (stored.parse().unwrap(), Digest::of(b"spec"));
        NodeReport {
            apply,
            stored_revisions: [(Spec, RevisionId { revision, digest })].into(),
            ..blank_report("lb".parse().unwrap(), 1, ([192, 0, 2, 1], 7440).into())
        }
    }

    #[test]
    fn apply_state_determines_how_a_node_is_behind() {
        let [old, new] = ["1.1", "1.2"].map(|revision| revision.parse().unwrap());
        let applied = |revision| ApplyState::Applied {
            revision,
            change: ApplyMethod::Nothing,
        };
        let failed = ApplyState::Failed {
            revision: new,
            error: String::new(),
            running: Some(old),
        };
        let newest = Newest::among(&[&report("1.2", applied(new))]);
        // The expectation is `[finished, catching up, stuck]`.
        for (stored, apply, expected) in [
            ("1.2", applied(new), [true, false, false]),
            ("1.1", applied(old), [true, true, false]),
            ("1.2", applied(old), [false, true, false]),
            (
                "1.2",
                ApplyState::Applying { revision: new },
                [false, true, false],
            ),
            ("1.2", ApplyState::Waiting, [false, false, false]),
            ("1.2", failed, [true, true, true]),
        ] {
            let report = report(stored, apply);
            let actual = [
                has_finished_applying(&report),
                is_catching_up(&report, newest),
                is_stuck(&report, newest),
            ];
            assert_eq!(actual, expected, "{stored}, {:?}", report.apply);
        }
    }
}
