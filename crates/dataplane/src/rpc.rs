//! The RPC handlers for reloads and for a node's *local configuration*, which the node runs instead of the fleet's
//! spec. The API calls it the node's "own configuration".

use std::time::Duration;

use hafleet_api::call::{RpcResult, audit_context, validate_node_id};
use hafleet_api::v1::own_file::Found;
use hafleet_api::{Failure, v1};
use hafleet_kit::block_in_place;
use hafleet_model::spec::{self, SpecFile};
use tonic::{Request, Response};

use crate::local_node::LocalNode;

/// The time allowed for a reload, including the minimum interval between reloads. Clients time out after 30 s.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(24);

/// Forces a reload of HAProxy.
///
/// The request also approves pending updates of this node's address list files. An update needs approval if it empties
/// an allow list, or removes most of a deny list's networks. Entries that would lock out all clients, a node or a
/// trusted proxy are approved only if the request sets `force_lists`.
pub async fn reload(
    local: &LocalNode,
    request: Request<v1::ReloadNodeRequest>,
) -> RpcResult<v1::ReloadNodeResponse> {
    // Requests for other nodes have already been forwarded, so `node_id` need not be compared with this node's ID.
    validate_node_id(&request.get_ref().node_id)?;
    let node = &local.fleet.node;
    audit_context(&request).set_subject(node.as_str());
    if local.renderer.is_witness {
        return Err(Failure::invalid(
            "node_id",
            format!("{node} is a witness and does not run HAProxy"),
        )
        .into());
    }
    local.renderer.lists.approve(request.get_ref().force_lists);
    let outcome = tokio::time::timeout(RELOAD_TIMEOUT, local.reloads.request_and_wait()).await;
    let outcome = outcome.map_err(|_| {
        Failure::TimedOut(format!(
            "{node} did not reload HAProxy within {} s; run `hafleet node show {node}` for its state and the cause",
            RELOAD_TIMEOUT.as_secs()
        ))
    })?;
    Ok(Response::new(v1::ReloadNodeResponse {
        node_id: node.to_string(),
        reload: Some(outcome.into()),
    }))
}

/// Removes this node's local configuration, so that it runs the fleet's spec again.
pub async fn follow_fleet(
    local: &LocalNode,
    request: Request<v1::FollowFleetRequest>,
) -> RpcResult<v1::FollowFleetResponse> {
    validate_node_id(&request.get_ref().node_id)?;
    audit_context(&request).set_subject(local.fleet.node.as_str());
    let removed = local.local_config.remove().await;
    let removed = removed.map_err(|error| Failure::Internal(error.to_string()))?;
    if let Some(config) = &removed {
        tracing::info!(
            was = config.describe(),
            "removed the local configuration; following the fleet's spec again"
        );
    }
    Ok(Response::new(v1::FollowFleetResponse {
        node_id: local.fleet.node.to_string(),
        // The local configuration that was removed, if there was one.
        given_up: removed.map(|config| config.report(None).into()),
    }))
}

/// Returns this node's local configuration, if any, with the files that it references.
pub async fn own_configuration(
    local: &LocalNode,
    request: Request<v1::GetOwnConfigurationRequest>,
) -> RpcResult<v1::GetOwnConfigurationResponse> {
    validate_node_id(&request.get_ref().node_id)?;
    audit_context(&request).set_subject(local.fleet.node.as_str());
    let config = local.local_config.current();
    let files = config
        .as_ref()
        .map(|config| block_in_place(|| referenced_files(local, config.spec())));
    Ok(Response::new(v1::GetOwnConfigurationResponse {
        node_id: local.fleet.node.to_string(),
        files: files.unwrap_or_default(),
        spec: config
            .as_ref()
            .map(|config| config.spec().to_owned())
            .unwrap_or_default(),
        own_configuration: config.map(|config| config.report(None).into()),
    }))
}

/// Reads the files that `haproxy_cfg` in `spec` references. Skips the kinds of file that a spec cannot embed.
fn referenced_files(local: &LocalNode, spec: &str) -> Vec<v1::OwnFile> {
    let text = spec::load(spec)
        .ok()
        .and_then(|loaded| loaded.spec.haproxy_cfg);
    let referenced = local
        .renderer
        .inspector
        .referenced_files(&text.unwrap_or_default());
    // Limit the total size, so that all files fit in one response.
    let mut remaining_bytes = SpecFile::MAX_BYTES;
    let files = referenced
        .into_iter()
        .filter(|file| file.kind.is_allowed_in_spec());
    let files = files.map(|file| {
        let content = file.read().and_then(|content| {
            let remaining_after_file = remaining_bytes.checked_sub(content.len());
            remaining_bytes = remaining_after_file.ok_or_else(|| {
                "the total size of this node's files exceeds the limit".to_owned()
            })?;
            Ok(content)
        });
        v1::OwnFile {
            name: file.name,
            // The file's content, or the reason why it cannot be returned.
            found: Some(match content {
                Ok(content) => Found::Content(content),
                Err(error) => Found::Fault(error),
            }),
        }
    });
    files.collect()
}
