//! The RPC handlers for reloads and for a node's local configuration.

use std::time::Duration;

use hafleet_api::call::{Answer, note, this_node};
use hafleet_api::v1::own_file::Found;
use hafleet_api::{Failure, v1};
use hafleet_haproxy::import::Readers;
use hafleet_kit::occupy;
use hafleet_model::spec::{self, SpecFile};
use tonic::{Request, Response};

use crate::local_node::LocalNode;

/// How long a reload may take, with the pause after the one before it. It fits in the 30 s that clients give a call.
const PATIENCE: Duration = Duration::from_secs(24);

/// A new HAProxy process because somebody asks for one.
pub async fn reload(
    local: &LocalNode,
    request: Request<v1::ReloadNodeRequest>,
) -> Answer<v1::ReloadNodeResponse> {
    this_node(&request.get_ref().node_id)?;
    let node = &local.fleet.node;
    note(&request).about(node.as_str());
    if local.renderer.is_witness {
        return Err(Failure::invalid(
            "node_id",
            format!("{node} is a witness and does not run HAProxy"),
        )
        .into());
    }
    local.renderer.lists.approve(request.get_ref().force_lists);
    let reload = tokio::time::timeout(PATIENCE, local.reloads.ask()).await;
    let reload = reload.map_err(|_| {
        Failure::TimedOut(format!(
            "{node} did not reload HAProxy within {} s; run `hafleet node show {node}` for its state and the cause",
            PATIENCE.as_secs()
        ))
    })?;
    Ok(Response::new(v1::ReloadNodeResponse {
        node_id: node.to_string(),
        reload: Some(reload.into()),
    }))
}

/// The fleet's spec again in place of a configuration that this node alone has.
pub async fn follow_fleet(
    local: &LocalNode,
    request: Request<v1::FollowFleetRequest>,
) -> Answer<v1::FollowFleetResponse> {
    this_node(&request.get_ref().node_id)?;
    note(&request).about(local.fleet.node.as_str());
    let given_up = local.local_config.give_up().await;
    let given_up = given_up.map_err(|error| Failure::Internal(error.to_string()))?;
    if let Some(own) = &given_up {
        tracing::info!(was = own.words(), "removed the local configuration; following the fleet's spec again");
    }
    Ok(Response::new(v1::FollowFleetResponse {
        node_id: local.fleet.node.to_string(),
        given_up: given_up.map(|own| own.report(None).into()),
    }))
}

/// What this node runs in place of the fleet's spec.
pub async fn own_configuration(
    local: &LocalNode,
    request: Request<v1::GetOwnConfigurationRequest>,
) -> Answer<v1::GetOwnConfigurationResponse> {
    this_node(&request.get_ref().node_id)?;
    note(&request).about(local.fleet.node.as_str());
    let own = local.local_config.newest();
    let files = own.as_ref().map(|own| occupy(|| files(local, own.spec())));
    Ok(Response::new(v1::GetOwnConfigurationResponse {
        node_id: local.fleet.node.to_string(),
        files: files.unwrap_or_default(),
        spec: own
            .as_ref()
            .map(|own| own.spec().to_owned())
            .unwrap_or_default(),
        own_configuration: own.map(|own| own.report(None).into()),
    }))
}

/// The files that the haproxy.cfg in `spec` names and a spec can have, if there is one.
fn files(local: &LocalNode, spec: &str) -> Vec<v1::OwnFile> {
    let text = spec::load(spec)
        .ok()
        .and_then(|loaded| loaded.spec.haproxy_cfg);
    let named = local
        .renderer
        .inspector
        .files_named_in(&text.unwrap_or_default());
    // So that they fit in one answer.
    let mut left = SpecFile::MAX_BYTES;
    let files = named.into_iter().filter(|file| file.kind.is_for_spec());
    let files = files.map(|file| {
        let content = file.read(Readers::Everybody);
        let content = content.and_then(|content| {
            let rest = left.checked_sub(content.len());
            left =
                rest.ok_or_else(|| "the total size of this node's files exceeds the limit".to_owned())?;
            Ok(content)
        });
        v1::OwnFile {
            name: file.name,
            found: Some(match content {
                Ok(content) => Found::Content(content),
                Err(fault) => Found::Fault(fault),
            }),
        }
    });
    files.collect()
}
