//! RPC handlers that list and change overrides: `drain` and `undrain` a node, set a server's `state` or `weight`,
//! `forget` (remove) a node, and `dismiss` a conflict.

use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::call::{RpcResult, caller, required, split_write_request};
use hafleet_api::convert::timestamp;
use hafleet_api::gate::AuditContext;
use hafleet_api::overrides::{OverrideChange, OverrideWrite, state_to_proto};
use hafleet_api::relay::InProcessClient;
use hafleet_api::v1::admin_server::Admin;
use hafleet_api::{Failure, access, v1};
use hafleet_cluster::Member;
use hafleet_dataplane::{LocalNode, SpecOrigin};
use hafleet_identity::Caller;
use hafleet_model::overrides::{AdminState, MAX_OVERRIDES, NodeDrain, ServerOverride, ServerPath};
use hafleet_model::{DocumentKind, NodeId, Overrides};
use hafleet_state::{Author, Fleet, OverridesUpdate, Substitutes, WriteResult, now_ms};
use tonic::{Request, Response};

use super::removal;
use super::targets::{KnownNode, KnownServers, OverrideTargets};
use super::{change, maintenance};

/// How long to wait for a node to report its disabled servers.
const GET_NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Lists the unexpired overrides. The field `without_effect` reports an override whose node or server does not exist.
pub async fn list(
    local: &LocalNode,
    _: Request<v1::ListOverridesRequest>,
) -> RpcResult<v1::ListOverridesResponse> {
    let overrides = local.fleet.overrides.unexpired();
    let servers = known_servers(local);
    let document = local.fleet.overrides.document();
    let node_message = |(id, drain): (NodeId, NodeDrain)| {
        let without_effect =
            (!local.fleet.is_member(&id)).then(|| "there is no such node".to_owned());
        v1::NodeOverride {
            node_id: id.to_string(),
            provenance: Some(drain.provenance.into()),
            without_effect: without_effect.unwrap_or_default(),
        }
    };
    let server_message = |(path, entry): (ServerPath, ServerOverride)| v1::ServerOverride {
        without_effect: servers.describe_missing(&path).unwrap_or_default(),
        backend: path.backend,
        server: path.server,
        state: entry
            .state
            .map_or(v1::ServerState::Unspecified, state_to_proto)
            .into(),
        weight: entry.weight.map(u32::from),
        provenance: Some(entry.provenance.into()),
    };
    let conflicts = local
        .fleet
        .open_conflicts(DocumentKind::Overrides)
        .into_iter();
    Ok(Response::new(v1::ListOverridesResponse {
        revision: document.map(|document| document.header().clone().into()),
        nodes: overrides.nodes.into_iter().map(node_message).collect(),
        servers: overrides.servers.into_iter().map(server_message).collect(),
        maintenance: overrides
            .maintenance
            .into_iter()
            .map(|(target, entry)| maintenance::to_message(&local.fleet, &target, entry))
            .collect(),
        conflicts: conflicts.map(Into::into).collect(),
    }))
}

pub async fn drain(
    local: &LocalNode,
    request: Request<v1::DrainNodeRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.node_id.as_str());
    let node: NodeId = required("node_id", &request.node_id)?;
    let write = OverrideWrite::drain(author, request)?;
    let mut response = write_override(local, write, None, &audit).await?;
    response.get_mut().warning = drain_warning(&local.fleet, &node).unwrap_or_default();
    Ok(response)
}

fn drain_warning(fleet: &Fleet, node: &NodeId) -> Option<String> {
    fleet.drain_blocker(node).or_else(|| {
        (fleet.substitutes_for(node) == Substitutes::Absent)
            .then(|| format!("{node} keeps its clients, because no other node is in service"))
    })
}

pub async fn undrain(
    local: &LocalNode,
    request: Request<v1::UndrainNodeRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.node_id.as_str());
    write_override(
        local,
        OverrideWrite::undrain(author, request)?,
        None,
        &audit,
    )
    .await
}

pub async fn state<A: Admin>(
    local: &LocalNode,
    client: &InProcessClient<A>,
    request: Request<v1::SetServerStateRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    let caller = caller(&request)?.clone();
    let (audit, author, request) = split_write_request(request)?;
    let target = ServerTarget {
        backend: &request.backend,
        server: &request.server,
        is_forced: request.force_without_majority,
    };
    target.authorize(&local.fleet, &caller, "SetServerState", &audit)?;
    let write = OverrideWrite::state(author, request)?;
    let OverrideChange::State {
        server,
        state: AdminState::Ready,
        ..
    } = &write.change
    else {
        return write_override(local, write, None, &audit).await;
    };
    let server = server.clone();
    if was_disabled_before_adoption(&local.fleet, client, &server).await {
        return write_override(local, write, Some(server), &audit).await;
    }
    let response = write_override(local, write, None, &audit).await?;
    if known_servers(local).is_disabled(&server) {
        let problem = format!(
            "{server} stays in maintenance without an override, because its `server` line has `disabled`; remove that word"
        );
        return Err(Failure::InvalidArgument {
            field: "server",
            problem,
        }
        .into());
    }
    Ok(response)
}

pub async fn weight(
    local: &LocalNode,
    request: Request<v1::SetServerWeightRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    let caller = caller(&request)?.clone();
    let (audit, author, request) = split_write_request(request)?;
    let target = ServerTarget {
        backend: &request.backend,
        server: &request.server,
        is_forced: request.force_without_majority,
    };
    target.authorize(&local.fleet, &caller, "SetServerWeight", &audit)?;
    write_override(local, OverrideWrite::weight(author, request)?, None, &audit).await
}

struct ServerTarget<'r> {
    backend: &'r str,
    server: &'r str,
    /// Whether the request asks for a write without a quorum.
    is_forced: bool,
}

impl ServerTarget<'_> {
    /// Checks that `caller` may override this server, and that this node is the leader. Sets the subject of `audit`.
    ///
    /// An operator may override any server. A team member may override only servers in the team's own backends. A team
    /// member cannot force a write without a quorum, and is subject to [`Self::is_within_team_quota`].
    fn authorize(
        &self,
        fleet: &Fleet,
        caller: &Caller,
        method: &'static str,
        audit: &AuditContext,
    ) -> Result<(), Failure> {
        let newest = fleet.specs.newest();
        let spec = newest.as_ref().map(|newest| &newest.spec);
        let part = spec.and_then(|spec| spec.backend_owner(self.backend));
        let owner = part
            .map(|part| format!(" (team {}, part {part})", part.team()))
            .unwrap_or_default();
        audit.set_subject(format!("{}/{}{owner}", self.backend, self.server));
        let permitted_team = match part {
            Some(part) if !self.is_forced && self.is_within_team_quota(fleet) => Some(part.team()),
            _ => None,
        };
        access::authorize_for_team(caller, method, spec, permitted_team)?;
        fleet.require_leader()
    }

    /// Returns whether the quota allows a team member to override this server. Teams cannot add a server override once
    /// half of `MAX_OVERRIDES` exist, but can still change an existing one. The other half is reserved for operators,
    /// so that they can always act in an emergency.
    fn is_within_team_quota(&self, fleet: &Fleet) -> bool {
        let servers = &fleet.overrides.newest().value.servers;
        let is_target =
            |path: &ServerPath| path.backend == self.backend && path.server == self.server;
        servers.len() < MAX_OVERRIDES / 2 || servers.keys().any(is_target)
    }
}

pub async fn forget(
    local: &LocalNode,
    request: Request<v1::ForgetNodeRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.node_id.as_str());
    write_override(local, OverrideWrite::forget(author, request)?, None, &audit).await
}

pub async fn dismiss(
    local: &LocalNode,
    request: Request<v1::DismissConflictRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.revision.as_str());
    write_override(
        local,
        OverrideWrite::dismiss(author, request)?,
        None,
        &audit,
    )
    .await
}

/// Applies `write` to the overrides document. Fails unless this node is the leader.
///
/// Enabling a server normally clears its override. However, a server has no override to clear if it was already
/// disabled when the agent took over (*adopted*) a running HAProxy. If `write` enables such a server, pass that server
/// as `disabled_before_adoption`. An explicit `ready` override is then stored.
pub(crate) async fn write_override(
    local: &LocalNode,
    write: OverrideWrite,
    disabled_before_adoption: Option<ServerPath>,
    audit: &AuditContext,
) -> RpcResult<v1::WriteOverrideResponse> {
    local.fleet.require_leader()?;
    let intent = &write.intent;
    let overrides = &local.fleet.overrides;
    let removed = match &write.change {
        OverrideChange::Forget { node } | OverrideChange::Leave { node, .. } if !intent.force => {
            Some(node)
        }
        _ => None,
    };
    let lock = match removed {
        Some(node) => Some(removal::begin(&local.fleet, node, &intent.author).await?),
        None => None,
    };
    let targets = OverrideTargets {
        disabled_before_adoption,
        ..override_targets(local)
    };
    let rewrite = |stored: &Overrides| -> Result<Option<OverridesUpdate>, Failure> {
        let now_ms = now_ms();
        let active = stored.clone().without_expired(now_ms);
        change::rewrite(active, &write, &targets, now_ms)
    };
    let written = overrides
        .rewrite(Author::from_intent(intent), rewrite)
        .await?;
    drop(lock);
    if let Some(node) = removed
        && written.as_ref().is_none_or(|written| written.committed)
    {
        removal::finish(&local.fleet, node).await?;
    }
    if let Some(written) = written {
        let mut response: Response<v1::WriteOverrideResponse> =
            WriteResult::from(written).into_response(audit);
        response.get_mut().until = expiry_time(local, &write.change);
        return Ok(response);
    }
    // Nothing changed, so confirm that a quorum has stored the existing revision.
    let Some(current) = overrides.document() else {
        // No overrides were ever written, unless this leader has been replaced.
        let confirmation = local
            .fleet
            .cluster
            .confirm_newest(DocumentKind::Overrides, None);
        let known_nodes = local.fleet.view().known_count();
        return Ok(Response::new(v1::WriteOverrideResponse {
            known_nodes: u32::try_from(known_nodes).unwrap_or(u32::MAX),
            committed: confirmation.await,
            unchanged: true,
            ..v1::WriteOverrideResponse::default()
        }));
    };
    let written = WriteResult::confirm_existing(&local.fleet.cluster, &current, &intent.author);
    Ok(written.await.into_response(audit))
}

/// Returns the expiry time of the override that `change` affects, if it has one.
fn expiry_time(local: &LocalNode, change: &OverrideChange) -> Option<pbjson_types::Timestamp> {
    let overrides = local.fleet.overrides.newest().value;
    let provenance = match change {
        // Report no expiry: the server stays ready even after an explicit `ready` override has expired.
        OverrideChange::State {
            state: AdminState::Ready,
            ..
        } => None,
        OverrideChange::Drain { node, .. } | OverrideChange::Undrain { node } => {
            overrides.nodes.get(node).map(|drain| &drain.provenance)
        }
        OverrideChange::State { server, .. } | OverrideChange::Weight { server, .. } => {
            let server = overrides.servers.get(server);
            server.map(|server| &server.provenance)
        }
        OverrideChange::Maintenance { target, .. } => overrides
            .maintenance
            .get(target)
            .map(|entry| &entry.provenance),
        OverrideChange::Forget { .. }
        | OverrideChange::Leave { .. }
        | OverrideChange::Dismiss { .. } => None,
    };
    provenance?.until_ms.map(timestamp)
}

fn override_targets(local: &LocalNode) -> OverrideTargets {
    let view = local.fleet.view();
    let to_known_node = |member: &Member| KnownNode {
        id: member.report.id.clone(),
        generation: member.report.generation,
        is_live: member.liveness.is_live(),
    };
    // A voter whose store is gone can be removed, even if this node has never seen it or its replacement is running.
    let lost_seats = view.lost_seats().into_iter().filter(|_| !view.has_quorum());
    let lost_voters = lost_seats.map(|id| KnownNode {
        id: id.clone(),
        generation: 0,
        is_live: false,
    });
    let conflicts = DocumentKind::ALL.into_iter().flat_map(|kind| {
        let conflicts = local.fleet.cluster.conflicts(kind);
        let revision_ids = conflicts.iter();
        let revision_ids = revision_ids.map(|conflict| (kind, conflict.header.id));
        revision_ids.collect::<Vec<_>>()
    });
    OverrideTargets {
        nodes: lost_voters
            .chain(view.members.iter().map(to_known_node))
            .collect(),
        servers: known_servers(local),
        conflicts: conflicts.collect(),
        disabled_before_adoption: None,
    }
}

/// Returns whether, on any live node, `server` was already disabled when the agent took over (*adopted*) a running
/// HAProxy. Each node lists such servers in `taken_out`.
async fn was_disabled_before_adoption<A: Admin>(
    fleet: &Fleet,
    client: &InProcessClient<A>,
    server: &ServerPath,
) -> bool {
    let server = server.to_string();
    let nodes = fleet.live_peers_with_haproxy().into_iter();
    let requests = nodes.chain([fleet.node.clone()]).map(|node| async move {
        let node_id = node.to_string();
        let mut client = client.clone();
        let response = client.get_node(v1::GetNodeRequest {
            node_id,
            ..Default::default()
        });
        let response = tokio::time::timeout(GET_NODE_TIMEOUT, response).await;
        response.ok()?.ok().map(Response::into_inner)
    });
    let details = join_all(requests).await;
    let mut details = details.into_iter().flatten();
    details.any(|detail| detail.taken_out.contains(&server))
}

/// Returns the servers of the fleet's spec (including discovered servers), of a rollout's candidate spec, of the specs
/// that rejecting nodes still run, and of this node's local configuration.
fn known_servers(local: &LocalNode) -> KnownServers {
    let local_config = local.local_config.current();
    let local_config = local_config.and_then(|local_config| {
        local
            .renderer
            .read(local_config.spec(), SpecOrigin::Stored)
            .ok()
    });
    let mut known = KnownServers::default();
    let fleet_specs = local
        .renderer
        .all_current()
        .chain(local.renderer.superseded());
    for config in fleet_specs.chain(local_config) {
        known.merge(KnownServers::from_rendered(config.rendered()));
    }
    known
}
