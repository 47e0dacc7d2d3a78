//! Live traffic, for `hafleet tail` and `hafleet top clients|paths|hosts`.
//!
//! The agent that receives `WatchTraffic` calls `WatchNodeTraffic` on every node in the caller's name, and merges the
//! streams (`fleet_watch`). Each node authorizes the caller itself, and filters and counts its own requests
//! (`node_watch`). `failures` does the same for the failed requests that the nodes have kept.

mod access;
pub mod failures;
mod fleet_watch;
mod node_watch;
mod ranking;
mod request_queue;
pub mod rpc;
mod top_keys;

use std::time::Duration;

use hafleet_api::Failure;
use hafleet_api::call::required;
use hafleet_model::NodeId;
use hafleet_state::Fleet;

/// The reason that a status gives for a node that did not respond.
const UNREACHABLE: &str = "the agent is unreachable; see `hafleet status`";

/// The interval at which a stream sends the captured requests that it has queued.
const FLUSH_INTERVAL: Duration = Duration::from_millis(50);
/// The interval at which a stream sends its counts and status, and rechecks the caller's access.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

fn validate_nodes(fleet: &Fleet, node_ids: &[String]) -> Result<(), Failure> {
    for node_id in node_ids {
        let node = required("node_ids", node_id)?;
        if !fleet.is_member(&node) {
            return Err(Failure::UnknownNode(node));
        }
    }
    Ok(())
}

/// Returns the members among `node_ids`. If that is empty, returns each node that is live or counts toward the quorum,
/// apart from witnesses, which run no HAProxy.
fn selected_nodes(fleet: &Fleet, node_ids: &[String]) -> Vec<NodeId> {
    let view = fleet.view();
    let members = view
        .members
        .iter()
        .filter(|member| match node_ids.is_empty() {
            true => !member.report.is_witness && (member.is_counted || member.liveness.is_live()),
            false => node_ids.contains(&member.report.id.to_string()),
        });
    members.map(|member| member.report.id.clone()).collect()
}
