//! Plans the leader's next membership change. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hafleet_cluster::{LinkState, Liveness, Member, View};
use hafleet_model::NodeId;
use hafleet_model::overrides::{Removal, RemovalReason};

use crate::instance::Ec2Instance;

/// A change to the removed nodes. A quorum stores each change before the next change starts, so that the old and the
/// new quorums overlap even if the voters are inferred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MembershipChange {
    /// Readmits a removed node that has returned.
    Readmit { node: NodeId },
    Remove {
        node: NodeId,
        /// The node's last known generation.
        generation: u64,
        reason: RemovalReason,
    },
}

/// Returns the next membership change. A dead node is removed once it has been dead for longer than `retention`, or
/// once it is in `terminated`, the set of nodes whose EC2 instances have been terminated.
pub(crate) fn next_change(
    view: &View,
    removed: &BTreeMap<NodeId, Removal>,
    terminated: &BTreeSet<NodeId>,
    retention: Duration,
    now_ms: i64,
) -> Option<MembershipChange> {
    let returned = view
        .members
        .iter()
        .find(|member| has_returned(member, removed));
    if let Some(returned) = returned {
        return Some(MembershipChange::Readmit {
            node: returned.report.id.clone(),
        });
    }
    let mut dead = view.members.iter().filter(|member| is_dead_member(member));
    dead.find_map(|member| {
        let dead_for_ms = now_ms.saturating_sub(member.last_seen_ms);
        let dead_for = Duration::from_millis(u64::try_from(dead_for_ms).unwrap_or_default());
        let reason = match terminated.contains(&member.report.id) {
            true => RemovalReason::Terminated,
            false if dead_for > retention => RemovalReason::Expired,
            false => return None,
        };
        Some(MembershipChange::Remove {
            node: member.report.id.clone(),
            generation: member.report.generation,
            reason,
        })
    })
}

/// Returns the removal of one terminated member, but only if removing all terminated members would restore the quorum.
pub(crate) fn removal_restoring_quorum(
    view: &View,
    terminated: &BTreeSet<NodeId>,
) -> Option<MembershipChange> {
    let is_terminated =
        |member: &Member| is_dead_member(member) && terminated.contains(&member.report.id);
    let first = view.members.iter().find(|member| is_terminated(member))?;
    let gone = view.members.iter().filter(|member| is_terminated(member));
    let remaining = view.without(&gone.map(|member| member.report.id.clone()).collect());
    // If no voter remains, the leader becomes one.
    (remaining.has_quorum() || remaining.known_count() == 0).then(|| MembershipChange::Remove {
        node: first.report.id.clone(),
        generation: first.report.generation,
        reason: RemovalReason::Terminated,
    })
}

/// Returns whether a removed node has returned: it is live, and has either restarted or is connected to this node.
///
/// Being live is not enough, because gossip shows a crashed node as live for a few more seconds. For a node that left
/// voluntarily, only a restart counts, because such a node is still connected while it shuts down.
fn has_returned(member: &Member, removed: &BTreeMap<NodeId, Removal>) -> bool {
    let Some(removal) = removed.get(&member.report.id) else {
        return false;
    };
    let has_restarted = removal.generation != member.report.generation;
    let is_responding =
        removal.reason != RemovalReason::Left && member.link == Some(LinkState::Connected);
    member.liveness.is_live() && (has_restarted || is_responding)
}

fn is_dead_member(member: &Member) -> bool {
    member.is_counted && matches!(member.liveness, Liveness::Dead { .. })
}

pub(crate) fn dead_instances(view: &View) -> BTreeMap<Ec2Instance, NodeId> {
    let dead = view.members.iter().filter(|member| is_dead_member(member));
    let instances = dead.filter_map(|member| {
        let instance = Ec2Instance::from_report(&member.report)?;
        Some((instance, member.report.id.clone()))
    });
    instances.collect()
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
