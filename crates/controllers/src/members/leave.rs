//! This node's way out of the fleet: it yields, has the leader write down that it left, and lets the agent end.

use std::sync::Arc;
use std::time::Duration;

use hafleet_api::call::{Answer, author, caller, note, received, this_node};
use hafleet_api::overrides::OverrideWrite;
use hafleet_api::relay::OwnClient;
use hafleet_api::v1::admin_server::Admin;
use hafleet_api::{Failure, v1};
use hafleet_cluster::View;
use hafleet_dataplane::LocalNode;
use hafleet_model::NodeId;
use hafleet_state::Fleet;
use tokio::sync::{Mutex, watch};
use tonic::{Request, Response};

use crate::overrides::rpc::write_override;

/// Why a node that is leaving does not lead.
const UNFIT: &str = "it is leaving the fleet";

/// How long a leader may take to notice that it is unfit.
const YIELDING: Duration = Duration::from_secs(3);

/// How long it may take until the leader hears that.
const HEARING: Duration = Duration::from_secs(5);

/// What the agent ends with once the fleet goes on without this node. Cheap to clone; all clones are one.
#[derive(Debug, Clone, Default)]
pub struct Leaving {
    left: watch::Sender<Option<Left>>,
    turn: Arc<Mutex<()>>,
}

/// The fleet goes on without this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Left {
    /// Whether HAProxy ends as well.
    pub stops_haproxy: bool,
}

impl Leaving {
    /// Ends when this node has left.
    pub async fn done(&self) -> Left {
        let mut left = self.left.subscribe();
        let found = left.wait_for(Option::is_some).await;
        match found.ok().and_then(|left| *left) {
            Some(left) => left,
            None => std::future::pending().await,
        }
    }
}

/// Has this node leave the fleet; its agent ends after that.
pub async fn leave<A: Admin>(
    fleet: &Fleet,
    leaving: &Leaving,
    client: &OwnClient<A>,
    request: Request<v1::LeaveFleetRequest>,
) -> Answer<v1::WriteOverrideResponse> {
    let (note, author, request) = received(request)?;
    this_node(&request.node_id)?;
    note.about(fleet.node.as_str());
    let _turn = leaving.turn.lock().await;
    if fleet.others().is_empty() {
        return Err(Failure::LastNode(fleet.node.clone()).into());
    }
    tracing::info!(by = author, "leaving the fleet");
    fleet.cluster.resign(Some(UNFIT));
    match have_it_written(fleet, client, &request).await {
        Ok(written) => {
            let stops_haproxy = request.stop_haproxy;
            leaving.left.send_replace(Some(Left { stops_haproxy }));
            let revision = written.revision.as_ref();
            note.made(revision.and_then(|info| info.revision.parse().ok()));
            Ok(Response::new(written))
        }
        Err(failure) => {
            tracing::warn!(%failure, "failed to leave the fleet");
            fleet.cluster.resign(None);
            Err(failure.into())
        }
    }
}

/// Writes down, where this node leads, that the node that calls has left.
pub async fn accept(
    local: &LocalNode,
    request: Request<v1::AcceptLeaveRequest>,
) -> Answer<v1::WriteOverrideResponse> {
    let node = caller(&request)?.via.clone();
    let node = node.ok_or_else(|| Failure::NoLeader {
        reason: format!("{} became the leader again while leaving", local.fleet.node),
    })?;
    let (note, author) = (note(&request), author(&request)?);
    note.about(node.as_str());
    hear_unfit(&local.fleet, &node).await?;
    let write = OverrideWrite::leave(author, node, request.into_inner());
    write_override(local, write, None, &note).await
}

/// Waits until `node` says that it does not lead, as each does that leaves. Agents of 0.2.0 hand on what a person asks here
/// as if they left themselves.
async fn hear_unfit(fleet: &Fleet, node: &NodeId) -> Result<(), Failure> {
    let mut view = fleet.cluster.view();
    let says = |view: &View| view.member(node)?.report.unfit.clone();
    let heard = view.wait_for(|view| says(view).is_some());
    let heard = tokio::time::timeout(HEARING, heard).await;
    heard.map(drop).map_err(|_| {
            Failure::TimedOut(format!(
                "{node} has not announced that it is leaving and remains a member; run `hafleet \
                 node leave {node}` to remove it"
            ))
        })
}

/// Has whoever leads, after this node has yielded, write down that it left.
async fn have_it_written<A: Admin>(
    fleet: &Fleet,
    client: &OwnClient<A>,
    leave: &v1::LeaveFleetRequest,
) -> Result<v1::WriteOverrideResponse, Failure> {
    let mut view = fleet.cluster.view();
    let yielded = view.wait_for(|view| !view.leadership.is_leader());
    if tokio::time::timeout(YIELDING, yielded).await.is_err() {
        return Err(Failure::TimedOut(
            "this node is the leader and did not step down; try again".to_owned(),
        ));
    }
    let own = view.borrow().own().map(|own| own.report.generation);
    let request = v1::AcceptLeaveRequest {
        generation: own.unwrap_or_default(),
        comment: leave.comment.clone(),
        force_without_majority: leave.force_without_majority,
    };
    let written = client.clone().accept_leave(request).await;
    let written = written.map_err(|status| Failure::Answered(Box::new(status)))?;
    let written = written.into_inner();
    if !written.committed && !leave.force_without_majority {
        return Err(Failure::TimedOut(format!(
            "no quorum: only {} stored the removal of {}, which remains a member; try again",
            written.stored_by.join(", "),
            fleet.node
        )));
    }
    Ok(written)
}
