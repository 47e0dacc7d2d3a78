//! The RPC through which the leader aggregates the counters of fleet-wide rate limits.

use hafleet_api::call::{RpcResult, calling_node};
use hafleet_api::{Failure, v1};
use hafleet_state::Fleet;
use tokio::time::Instant;
use tonic::{Request, Response};

use super::controller::{from_messages, to_messages};
use super::counts::FleetCounts;

/// Records the calling node's counts, and responds with the sum of the other nodes' counts.
pub async fn share(
    fleet: &Fleet,
    counts: &FleetCounts,
    request: Request<v1::ShareCountsRequest>,
) -> RpcResult<v1::ShareCountsResponse> {
    let node = calling_node(&request)?;
    fleet.require_leader()?;
    let received = from_messages(request.into_inner().limits)
        .map_err(|problem| Failure::invalid("limits", problem))?;
    let others = counts.exchange(node, received, Instant::now());
    Ok(Response::new(v1::ShareCountsResponse {
        limits: to_messages(others),
    }))
}
