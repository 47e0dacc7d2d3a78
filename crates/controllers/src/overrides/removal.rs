//! The checks of `node remove` and `node leave`, around the write that records the removal.

use std::sync::Arc;
use std::time::Duration;

use hafleet_api::Failure;
use hafleet_cluster::{Member, View};
use hafleet_model::NodeId;
use hafleet_state::{Fleet, now_ms};
use tokio::sync::MutexGuard;
use tokio::time::timeout;

/// How long a departure waits for new nodes to get their votes, which takes ten gossip intervals.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a removal waits for the remaining voters to store the documents.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns `view` as it will be without `node`.
fn remaining(fleet: &Fleet, view: &View, node: &NodeId) -> View {
    // The view may not show the latest removal yet.
    let overrides = fleet.overrides.newest().value;
    view.without(&overrides.removed.keys().chain([node]).cloned().collect())
}

/// Waits for new nodes to get their votes, if the quorum needs them once `node` is gone.
pub(crate) async fn wait_for_votes(fleet: &Fleet, node: &NodeId) {
    let is_decided = |view: &Arc<View>| {
        let has_vote = |member: &Member| !member.is_counted || view.votes(member);
        require_remaining_quorum(fleet, view, node).is_ok() || view.live().all(has_vote)
    };
    let mut views = fleet.cluster.view();
    let _ = timeout(ADMISSION_TIMEOUT, views.wait_for(is_decided)).await;
}

/// Fails if the departure of `node` would end the quorum.
pub(crate) fn require_remaining_quorum(
    fleet: &Fleet,
    view: &View,
    node: &NodeId,
) -> Result<(), Failure> {
    let remaining = remaining(fleet, view, node);
    // The write itself rejects the last node, and reports a missing quorum.
    if !view.has_quorum() || remaining.has_quorum() || remaining.live_count() == 0 {
        return Ok(());
    }
    let dead = remaining
        .absent(now_ms())
        .into_iter()
        .map(|absent| absent.to_string());
    let new = remaining.live().filter(|member| !remaining.votes(member));
    let new = new.map(|member| format!("{} (does not vote yet)", member.report.id));
    Err(Failure::WouldEndQuorum {
        node: node.clone(),
        missing: dead.chain(new).collect(),
    })
}

/// Waits for earlier removals, and checks that a quorum remains without `node`. Hold the guard while recording the removal.
pub(super) async fn begin<'f>(
    fleet: &'f Fleet,
    node: &NodeId,
    author: &str,
) -> Result<MutexGuard<'f, ()>, Failure> {
    wait_for_votes(fleet, node).await;
    let guard = fleet.membership_lock.lock().await;
    let view = fleet.view();
    require_remaining_quorum(fleet, &view, node)?;
    if view.has_quorum() && !fleet.overrides.ensure_committed(author).await {
        return Err(Failure::TimedOut(
            "a quorum has not yet confirmed the previous change; nothing was written, try again"
                .to_owned(),
        ));
    }
    Ok(guard)
}

/// Waits until the members task has taken the vote of the removed `node`.
pub(super) async fn finish(fleet: &Fleet, node: &NodeId) -> Result<(), Failure> {
    let mut views = fleet.cluster.view();
    let has_no_seat = views.wait_for(|view| !view.voting.roll.voters.names(node));
    match timeout(HANDOVER_TIMEOUT, has_no_seat).await {
        Ok(_) => Ok(()),
        Err(_) => Err(Failure::TimedOut(format!(
            "the removal of {node} is recorded, but the node votes until the others have stored all \
             documents: check `hafleet status`, and repeat the command"
        ))),
    }
}
