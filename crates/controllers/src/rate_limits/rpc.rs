//! Clients that load balancers have counted for rate limits of the whole fleet: the leader adds them up.

use hafleet_api::call::{Answer, calling_node};
use hafleet_api::{Failure, v1};
use hafleet_state::Fleet;
use tokio::time::Instant;
use tonic::{Request, Response};

use super::controller::Counts;
use super::controller::{from_messages, to_messages};

/// Handles `ShareCounts`.
pub async fn share(
    fleet: &Fleet,
    counts: &Counts,
    request: Request<v1::ShareCountsRequest>,
) -> Answer<v1::ShareCountsResponse> {
    let node = calling_node(&request)?;
    fleet.expect_leader()?;
    let counted = from_messages(request.into_inner().limits)
        .map_err(|problem| Failure::invalid("limits", problem))?;
    let others = counts.exchange(node, counted, Instant::now());
    Ok(Response::new(v1::ShareCountsResponse {
        limits: to_messages(others),
    }))
}
