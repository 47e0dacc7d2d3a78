//! The RPC through which the leader aggregates the counters of fleet-wide rate limits.

use hafleet_api::call::{Answer, calling_node};
use hafleet_api::{Failure, v1};
use hafleet_state::Fleet;
use tokio::time::Instant;
use tonic::{Request, Response};

use super::controller::Counts;
use super::controller::{from_messages, to_messages};

/// Records the calling node's counts, and responds with the sum of the other nodes' counts.
pub async fn share(
    fleet: &Fleet,
    counts: &Counts,
    request: Request<v1::ShareCountsRequest>,
) -> Answer<v1::ShareCountsResponse> {
    let node = calling_node(&request)?;
    fleet.expect_leader()?;
    let received = from_messages(request.into_inner().limits)
        .map_err(|problem| Failure::invalid("limits", problem))?;
    let others = counts.exchange(node, received, Instant::now());
    Ok(Response::new(v1::ShareCountsResponse {
        limits: to_messages(others),
    }))
}
