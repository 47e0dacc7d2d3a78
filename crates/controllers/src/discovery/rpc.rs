//! RPC handlers for service discovery. All of them run on the leader.

use std::time::Duration;

use hafleet_api::call::{RpcResult, audit_context, author, calling_node, required};
use hafleet_api::{Failure, v1};
use hafleet_state::Fleet;
use tonic::{Request, Response};

use super::container_messages::decode_report;
use super::requests::{
    Approval, ApprovalError, DiscoveryHandle, DiscoveryRequest as QueuedRequest,
};
use crate::task_handle::leader_not_ready;

/// How long to wait for an approval to be written.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn list(
    fleet: &Fleet,
    discovery: &DiscoveryHandle,
    _: Request<v1::ListSourcesRequest>,
) -> RpcResult<v1::ListSourcesResponse> {
    fleet.require_leader()?;
    let sources = discovery.status().ok_or_else(|| leader_not_ready(fleet))?;
    let newest = fleet.endpoints.document();
    Ok(Response::new(v1::ListSourcesResponse {
        endpoints: newest.map(|document| document.header().clone().into()),
        ..sources
    }))
}

/// Handles `ConfirmEndpoints`: approves the server removals that discovery deferred because they looked implausible.
pub async fn confirm(
    fleet: &Fleet,
    discovery: &DiscoveryHandle,
    request: Request<v1::ConfirmEndpointsRequest>,
) -> RpcResult<v1::ConfirmEndpointsResponse> {
    let author = author(&request)?;
    audit_context(&request).set_subject(request.get_ref().backend.as_str());
    let backend: String = required("backend", &request.get_ref().backend)?;
    fleet.require_leader()?;
    let expected_removals = request.into_inner().expected;
    let confirm = discovery.confirm(backend.clone(), expected_removals, author);
    let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, confirm).await;
    let timed_out = |_| {
        let message =
            "timed out writing the endpoints; check the result with `hafleet source list`";
        Failure::TimedOut(message.to_owned())
    };
    let confirmed = confirmed.map_err(timed_out)?.map_err(|error| match error {
        ApprovalError::NotLeader => leader_not_ready(fleet),
        ApprovalError::UnknownBackend { known } => Failure::without_sources(&backend, &known),
        ApprovalError::Changed { removals } => Failure::invalid("expected", format!(
                "the held removals have changed: {removals} servers of {backend} would now be removed; \
                 check `hafleet source list` again"
            )),
        ApprovalError::WriteFailed(reason) => Failure::Internal(reason),
    });
    let Approval { removed, header } = confirmed?;
    Ok(Response::new(v1::ConfirmEndpointsResponse {
        gone: removed,
        endpoints: header.map(Into::into),
    }))
}

/// Handles `PublishFound`: passes the calling node's Docker containers (the field `said`) to the discovery controller.
pub async fn publish(
    fleet: &Fleet,
    discovery: &DiscoveryHandle,
    request: Request<v1::PublishFoundRequest>,
) -> RpcResult<v1::PublishFoundResponse> {
    let node = calling_node(&request)?;
    let report = request
        .into_inner()
        .said
        .ok_or(Failure::invalid("said", "a value is required"))?;
    fleet.require_leader()?;
    let result = decode_report(report, node.as_str())
        .map_err(|error| Failure::invalid("found", error.to_string()))?;
    discovery.send(QueuedRequest::Publish { node, result });
    Ok(Response::new(v1::PublishFoundResponse {}))
}
