//! The behaviour of a node whose disk is unresponsive. It cannot persist anything, so it gives up leadership until the
//! disk recovers.

use std::sync::Arc;
use std::time::Duration;

use hafleet_model::report::NodeCondition;
use hafleet_model::{NodeId, Term};

use crate::facts::Facts;
use crate::leadership::Role;
use crate::roster::GossipState;
use crate::view::LeadershipStatus;

/// How long a membership update may block on the disk before this node tells its peers that the disk is unresponsive.
pub const DISK_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const REASON: &str = "the disk that holds the agent's store is not responding";

/// Returns the facts to gossip while the disk is unresponsive. They omit this node's leadership claim, so that peers do
/// not wait for a leader that cannot write.
pub fn degraded_facts(last_facts: &Facts) -> Facts {
    let mut facts = last_facts.clone();
    let report = Arc::make_mut(&mut facts.report);
    report.claim = None;
    report.unfit_reason = Some(REASON.to_owned());
    report.awaits_admission = false;
    report
        .conditions
        .insert(NodeCondition::DiskWriteFailure, REASON.to_owned());
    facts
}

/// Returns this node's leadership status while its disk is unresponsive. The node follows any leader that it sees in
/// gossip. `term` is the last known term.
pub fn leadership_status(
    gossip_state: &GossipState,
    local_id: &NodeId,
    term: Term,
) -> LeadershipStatus {
    let reason = REASON.to_owned();
    let role = gossip_state
        .leader()
        .map_or(Role::Unfit { reason }, |(id, term)| {
            Role::Follower(id.clone(), term)
        });
    LeadershipStatus::from_role(&role, local_id, term)
}
