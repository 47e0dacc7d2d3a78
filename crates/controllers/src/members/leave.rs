//! Graceful removal of this node from the fleet.
//!
//! The node first declares itself *unfit* to lead, which makes it step down and stay out of elections. It then asks the
//! leader to record the removal, and finally signals the agent to exit.

use std::sync::Arc;
use std::time::Duration;

use hafleet_api::call::{
    RpcResult, audit_context, author, caller, split_write_request, validate_node_id,
};
use hafleet_api::overrides::OverrideWrite;
use hafleet_api::relay::InProcessClient;
use hafleet_api::v1::admin_server::Admin;
use hafleet_api::{Failure, v1};
use hafleet_dataplane::LocalNode;
use hafleet_model::DocumentKind;
use hafleet_state::Fleet;
use tokio::sync::{Mutex, watch};
use tonic::{Request, Response};

use crate::overrides::removal;
use crate::overrides::rpc::write_override;

/// The reason that a leaving node gossips for being unfit to lead.
const UNFIT_REASON: &str = "it is leaving the fleet";

/// How long to wait for this node to step down after it has declared itself unfit.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Signals the agent to exit once this node has left the fleet. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct LeaveSignal {
    outcome: watch::Sender<Option<LeaveOutcome>>,
    /// Serializes concurrent `LeaveFleet` calls.
    lock: Arc<Mutex<()>>,
}

/// The result of leaving the fleet, which determines how the agent shuts down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaveOutcome {
    pub stops_haproxy: bool,
}

impl LeaveSignal {
    pub async fn wait(&self) -> LeaveOutcome {
        let mut receiver = self.outcome.subscribe();
        let result = receiver.wait_for(Option::is_some).await;
        match result.ok().and_then(|outcome| *outcome) {
            Some(outcome) => outcome,
            None => std::future::pending().await,
        }
    }
}

/// Handles `LeaveFleet`: removes this node from the fleet, after which the agent exits.
pub async fn leave<A: Admin>(
    fleet: &Fleet,
    signal: &LeaveSignal,
    client: &InProcessClient<A>,
    request: Request<v1::LeaveFleetRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    let (audit, author, request) = split_write_request(request)?;
    validate_node_id(&request.node_id)?;
    audit.set_subject(fleet.node.as_str());
    let _guard = signal.lock.lock().await;
    require_successors(fleet, request.force_without_majority).await?;
    tracing::info!(by = author, "leaving the fleet");
    fleet.cluster.resign(Some(UNFIT_REASON));
    match request_removal(fleet, client, &request).await {
        Ok(response) => {
            let stops_haproxy = request.stop_haproxy;
            signal
                .outcome
                .send_replace(Some(LeaveOutcome { stops_haproxy }));
            let revision = response.revision.as_ref();
            let revision = revision.and_then(|info| info.revision.parse().ok());
            audit.set_revision(DocumentKind::Overrides, revision);
            Ok(Response::new(response))
        }
        Err(failure) => {
            tracing::warn!(%failure, "failed to leave the fleet");
            // Become eligible to lead again.
            fleet.cluster.resign(None);
            Err(failure.into())
        }
    }
}

/// Fails unless the other nodes can continue without this one. The leader checks that too, but only after this node has
/// resigned, and a successor without the documents does not know the voters.
///
/// The only voter cannot leave even by force, because it may have the only copy of the documents.
async fn require_successors(fleet: &Fleet, is_forced: bool) -> Result<(), Failure> {
    let view = fleet.view();
    if is_forced && view.live_peers().any(|peer| view.votes(peer)) {
        return Ok(());
    }
    removal::wait_for_votes(fleet, &fleet.node).await;
    let view = fleet.view();
    if view.live_peers().next().is_none() {
        return Err(Failure::LastNode(fleet.node.clone()));
    }
    removal::require_remaining_quorum(fleet, &view, &fleet.node)
}

/// Handles `AcceptLeave` on the leader: records that the calling node has left.
pub async fn accept(
    local: &LocalNode,
    request: Request<v1::AcceptLeaveRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    // The leaving node forwards this call to the leader, so `via` (the forwarding node) identifies it. `via` is `None`
    // if the call was not forwarded, because the leaving node has become the leader again.
    let node = caller(&request)?.via.clone();
    let node = node.ok_or_else(|| Failure::NoLeader {
        reason: format!("{} became the leader again while leaving", local.fleet.node),
    })?;
    let audit = audit_context(&request);
    let author = author(&request)?;
    audit.set_subject(node.as_str());
    let write = OverrideWrite::leave(author, node, request.into_inner());
    write_override(local, write, None, &audit).await
}

/// Waits until this node has stepped down, then asks the leader to record this node's removal.
async fn request_removal<A: Admin>(
    fleet: &Fleet,
    client: &InProcessClient<A>,
    leave: &v1::LeaveFleetRequest,
) -> Result<v1::WriteOverrideResponse, Failure> {
    let mut view = fleet.cluster.view();
    let stepped_down = view.wait_for(|view| !view.leadership.is_leader());
    if tokio::time::timeout(STEP_DOWN_TIMEOUT, stepped_down)
        .await
        .is_err()
    {
        return Err(Failure::TimedOut(
            "this node is the leader and did not step down; try again".to_owned(),
        ));
    }
    let generation = view
        .borrow()
        .local_member()
        .map(|member| member.report.generation);
    let request = v1::AcceptLeaveRequest {
        generation: generation.unwrap_or_default(),
        comment: leave.comment.clone(),
        force_without_majority: leave.force_without_majority,
    };
    let response = client.clone().accept_leave(request).await;
    let response = response.map_err(|status| Failure::Remote(Box::new(status)))?;
    let response = response.into_inner();
    if !response.committed && !leave.force_without_majority {
        return Err(Failure::TimedOut(format!(
            "no quorum: only {} stored the removal of {}, which may still take effect; try again",
            response.stored_by.join(", "),
            fleet.node
        )));
    }
    Ok(response)
}
