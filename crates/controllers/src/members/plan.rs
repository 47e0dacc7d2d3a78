//! What the leader does next about who is in the fleet. Pure: values in, values out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hafleet_cluster::{LinkState, Liveness, Member, View};
use hafleet_model::NodeId;
use hafleet_model::overrides::{Removal, RemovalReason};

use crate::instance::Ec2Instance;

/// One change of who counts. There is one at a time, each stored by a majority before the next: so any two majorities
/// that follow each other have a node in common.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// A node that was removed is back, and counts again.
    TakeIn { node: NodeId },
    /// The fleet goes on without a node that is dead.
    Remove {
        node: NodeId,
        /// Its last run that is known.
        generation: u64,
        reason: RemovalReason,
    },
}

/// The next step, at `now_ms`, in milliseconds since 1970.
pub(crate) fn next(
    view: &View,
    removed: &BTreeMap<NodeId, Removal>,
    terminated: &BTreeSet<NodeId>,
    retention: Duration,
    now_ms: i64,
) -> Option<Step> {
    let back = view.members.iter().find(|member| is_back(member, removed));
    if let Some(back) = back {
        return Some(Step::TakeIn {
            node: back.report.id.clone(),
        });
    }
    let mut dead = view.members.iter().filter(|member| is_missed(member));
    dead.find_map(|member| {
        let unseen_ms = now_ms.saturating_sub(member.last_seen_ms);
        let unseen = Duration::from_millis(u64::try_from(unseen_ms).unwrap_or_default());
        let reason = match terminated.contains(&member.report.id) {
            true => RemovalReason::Terminated,
            false if unseen > retention => RemovalReason::Expired,
            false => return None,
        };
        Some(Step::Remove {
            node: member.report.id.clone(),
            generation: member.report.generation,
            reason,
        })
    })
}

/// Returns the removal of one terminated member, if the fleet has a quorum once all terminated members are removed.
pub(crate) fn recovery(view: &View, terminated: &BTreeSet<NodeId>) -> Option<Step> {
    let is_terminated =
        |member: &Member| is_missed(member) && terminated.contains(&member.report.id);
    let first = view.members.iter().find(|member| is_terminated(member))?;
    let mut remaining = view.clone();
    remaining.members.retain(|member| !is_terminated(member));
    remaining.has_majority().then(|| Step::Remove {
        node: first.report.id.clone(),
        generation: first.report.generation,
        reason: RemovalReason::Terminated,
    })
}

/// Whether it is in its place again. The same run has to answer for that: one that has died is heard of for some seconds more, and one
/// that has left is still live while it says goodbye.
fn is_back(member: &Member, removed: &BTreeMap<NodeId, Removal>) -> bool {
    let Some(removal) = removed.get(&member.report.id) else {
        return false;
    };
    let is_another_run = removal.generation != member.report.generation;
    let answers =
        removal.reason != RemovalReason::Left && member.link == Some(LinkState::Connected);
    member.liveness.is_live() && (is_another_run || answers)
}

fn is_missed(member: &Member) -> bool {
    member.is_counted && matches!(member.liveness, Liveness::Dead { .. })
}

/// The instances of nodes that are missed, for EC2 to be asked.
pub(crate) fn missed_instances(view: &View) -> BTreeMap<Ec2Instance, NodeId> {
    let missed = view.members.iter().filter(|member| is_missed(member));
    let asked = missed.filter_map(|member| {
        let asked = Ec2Instance::of(&member.report)?;
        Some((asked, member.report.id.clone()))
    });
    asked.collect()
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
