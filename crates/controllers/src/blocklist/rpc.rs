//! RPC handlers that add, remove and list blocks. In the API's released names, a `network` is a CIDR, `lasting` is a
//! block's TTL, and `refused` counts rejected requests.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use hafleet_api::call::{RpcResult, WriteIntent, caller, optional, required, split_write_request};
use hafleet_api::convert::timestamp;
use hafleet_api::gate::AuditContext;
use hafleet_api::overrides::parse_duration;
use hafleet_api::{Failure, v1};
use hafleet_cluster::MAX_COMMENT_LEN;
use hafleet_kit::abridged;
use hafleet_model::blocks::MAX_BLOCKS;
use hafleet_model::overrides::Provenance;
use hafleet_model::spec::{Network, parse_networks};
use hafleet_model::{Blocklist, BodyError, Document, DocumentKind, Revision, with_causes};
use hafleet_state::{Author, Draft, Peer, WriteResult, now_ms};
use tonic::{Request, Response};

use super::controller::BlocklistHandle;

/// How long a response waits for a node to apply a revision of the blocklist.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn block(
    blocklist: &BlocklistHandle,
    request: Request<v1::BlockNetworksRequest>,
) -> RpcResult<v1::WriteBlocksResponse> {
    let remote_ip = caller(&request)?.remote.ip();
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.networks.join(" "));
    let networks = parse_client_networks(&request.networks)?;
    check_size(&networks, &request.comment)?;
    let ttl = parse_duration(request.lasting)?;
    // The caller may name another address to protect from a lockout, such as that of its SSH client.
    let reported_ip: Option<IpAddr> = optional("caller_address", &request.caller_address)?;
    if !request.force {
        let guard = blocklist.lists.guard();
        let caller_ips: Vec<_> = [Some(remote_ip), reported_ip]
            .into_iter()
            .flatten()
            .collect();
        for &network in &networks {
            if let Some(reason) = guard.objection_to_block(network, &caller_ips) {
                return Err(Failure::LocksOut {
                    network,
                    why: reason,
                }
                .into());
            }
        }
    }
    let intent = WriteIntent::new(author, request.comment, request.force_without_majority);
    let summary = format!("block {}", abridged(&networks, 1));
    blocklist
        .change_blocks(&intent, &summary, &audit, |blocked, now_ms| {
            let expiry = |ttl: Duration| {
                let ms = i64::try_from(ttl.as_millis()).unwrap_or(i64::MAX);
                now_ms.saturating_add(ms)
            };
            let provenance = Provenance {
                author: intent.author.clone(),
                comment: intent.comment.clone(),
                since_ms: now_ms,
                until_ms: ttl.map(expiry),
            };
            blocked.extend(
                networks
                    .iter()
                    .map(|network| (*network, provenance.clone())),
            );
            let has_changed = true;
            Ok(has_changed)
        })
        .await
}

pub async fn unblock(
    blocklist: &BlocklistHandle,
    request: Request<v1::UnblockNetworksRequest>,
) -> RpcResult<v1::WriteBlocksResponse> {
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.networks.join(" "));
    let networks = parse_client_networks(&request.networks)?;
    let intent = WriteIntent::new(author, request.comment, request.force_without_majority);
    let summary = format!("unblock {}", abridged(&networks, 1));
    blocklist
        .change_blocks(&intent, &summary, &audit, |blocked, _| {
            let before = blocked.len();
            for network in &networks {
                blocked.remove(network);
            }
            // Fail if another block still covers some of the unblocked addresses.
            let mut overlapping = networks.iter().filter_map(|network| {
                // Blocks are sorted by first address, so a narrower block within `network` would come next.
                let narrower = blocked.range(network..).next().map(|(other, _)| *other);
                let narrower = narrower.filter(|other| other.overlaps(network));
                let wider = network
                    .supernets()
                    .find(|wider| blocked.contains_key(wider));
                Some((network, wider.or(narrower)?))
            });
            match overlapping.next() {
                Some((network, other)) => Err(Failure::invalid(
                    "networks",
                    format!("{other} is also blocked and overlaps {network}; unblock it too"),
                )),
                None => Ok(blocked.len() < before),
            }
        })
        .await
}

pub async fn list(
    blocklist: &BlocklistHandle,
    request: Request<v1::ListBlocksRequest>,
) -> RpcResult<v1::ListBlocksResponse> {
    let request = request.into_inner();
    let revision: Option<Revision> = optional("revision", &request.revision)?;
    let local = blocklist.wait_for_local_blocks(revision).await;
    if request.this_node_only {
        return Ok(Response::new(local));
    }
    let (nodes, rejected) = blocklist.query_peers(&request.revision).await;
    let mut response = local;
    response.nodes.extend(nodes);
    response.nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    for network in &mut response.networks {
        network.refused += rejected.get(&network.network).copied().unwrap_or_default();
    }
    Ok(Response::new(response))
}

/// Parses CIDRs. An IPv6 address is widened to its /64, because the same client can use any address in that prefix.
fn parse_client_networks(texts: &[String]) -> Result<Vec<Network>, Failure> {
    if texts.is_empty() {
        // This fails with the standard error for a missing field.
        required::<Network>("networks", "")?;
    }
    let mut networks = Vec::new();
    for text in texts {
        let parsed = parse_networks(text)
            .map_err(|error| Failure::invalid("networks", error.to_string()))?;
        networks.extend(parsed.into_iter().map(Network::widen_to_client));
    }
    Ok(networks)
}

/// Rejects an oversized request before its comment is copied for each network.
fn check_size(networks: &[Network], comment: &str) -> Result<(), Failure> {
    if comment.len() > MAX_COMMENT_LEN {
        return Err(Failure::invalid(
            "comment",
            format!(
                "{} bytes exceed the limit of {MAX_COMMENT_LEN}; shorten the comment",
                comment.len()
            ),
        ));
    }
    match networks.iter().collect::<BTreeSet<_>>().len() {
        0..=MAX_BLOCKS => Ok(()),
        found => Err(too_many_blocks(&BodyError::TooMany {
            kind: DocumentKind::Blocks,
            found,
            limit: MAX_BLOCKS,
        })),
    }
}

impl BlocklistHandle {
    /// Applies `change` to the active blocks, writes the result as the leader, and waits briefly for the nodes to apply
    /// it. `change` receives the blocks and the current Unix time in milliseconds, and returns whether it modified the
    /// blocks.
    async fn change_blocks(
        &self,
        intent: &WriteIntent,
        summary: &str,
        audit: &AuditContext,
        change: impl Fn(&mut BTreeMap<Network, Provenance>, i64) -> Result<bool, Failure>,
    ) -> RpcResult<v1::WriteBlocksResponse> {
        self.fleet.require_leader()?;
        let cache = &self.fleet.blocks;
        let comment = match intent.comment.as_str() {
            "" => summary.to_owned(),
            comment => format!("{summary}: {comment}"),
        };
        let draft = |current: Option<&Document>| -> Result<Option<Draft>, Failure> {
            if let Some(current) = current {
                // Do not overwrite a blocklist that this agent cannot parse, such as one from a newer release.
                let parsed = Blocklist::parse(current.body());
                parsed.map_err(|error| Failure::Internal(with_causes(&error)))?;
            }
            // Stored expiry times use the previous writer's clock. Convert them to this leader's clock, keeping the
            // remaining time.
            cache.sync_clock(now_ms());
            let stored = cache.newest();
            let clock_offset_ms = now_ms().saturating_sub(stored.clock.now_ms());
            let mut blocks = stored.unexpired().with_clock_offset(clock_offset_ms);
            if !change(&mut blocks.networks, now_ms())? {
                return Ok(None);
            }
            blocks
                .check_count()
                .map_err(|error| too_many_blocks(&error))?;
            Ok(Some(Draft::new(blocks.body(), comment.clone())))
        };
        let lock = cache.lock().await;
        let mut latest = None;
        let written = cache.update(Author::from_intent(intent), |current| {
            latest = current;
            ready(draft(latest.as_deref()))
        });
        let written = written.await?;
        drop(lock);
        match written {
            Some(written) => Ok(self
                .with_node_statuses(WriteResult::from(written).into_response(audit))
                .await),
            None => {
                self.unchanged_response(latest.as_deref(), intent, audit)
                    .await
            }
        }
    }

    /// Builds the response to a request that changed nothing. `current` is `None` if no blocklist was ever written.
    async fn unchanged_response(
        &self,
        current: Option<&Document>,
        intent: &WriteIntent,
        audit: &AuditContext,
    ) -> RpcResult<v1::WriteBlocksResponse> {
        let Some(current) = current else {
            let known_nodes = self.fleet.view().known_count();
            return Ok(Response::new(v1::WriteBlocksResponse {
                known_nodes: u32::try_from(known_nodes).unwrap_or(u32::MAX),
                committed: true,
                unchanged: true,
                ..v1::WriteBlocksResponse::default()
            }));
        };
        let written = WriteResult::confirm_existing(&self.fleet.cluster, current, &intent.author);
        let response = written.await.into_response(audit);
        Ok(self.with_node_statuses(response).await)
    }

    /// Adds each node's status for the written revision to `response`.
    async fn with_node_statuses(
        &self,
        mut response: Response<v1::WriteBlocksResponse>,
    ) -> Response<v1::WriteBlocksResponse> {
        let written = response.get_mut();
        let revision = written.revision.clone().unwrap_or_default().revision;
        let local = self.wait_for_local_blocks(revision.parse().ok());
        let (local, (peer_statuses, _)) = tokio::join!(local, self.query_peers(&revision));
        written.nodes = local.nodes;
        written.nodes.extend(peer_statuses);
        written.nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        response
    }

    /// Returns this node's blocklist once HAProxy has applied `revision`, applying has failed, or [`APPLY_TIMEOUT`] has
    /// elapsed. A *witness*, a node without HAProxy, has no `blocker`: it does not wait, and reports no node status.
    async fn wait_for_local_blocks(&self, revision: Option<Revision>) -> v1::ListBlocksResponse {
        let mut status = self.status.subscribe();
        let settled =
            status.wait_for(|status| status.applied >= revision || status.problem.is_some());
        if let Some(blocker) = &self.blocker {
            // After a timeout, the response shows the older revision.
            let _ = tokio::time::timeout(APPLY_TIMEOUT, settled).await;
            let (rejected, since) = blocker.counts().await;
            return self.list_response(&rejected, Some(since));
        }
        self.list_response(&BTreeMap::new(), None)
    }

    fn list_response(
        &self,
        rejected: &BTreeMap<Network, u64>,
        counted_since: Option<SystemTime>,
    ) -> v1::ListBlocksResponse {
        let blocks = self.fleet.blocks.unexpired();
        let networks =
            blocks
                .networks
                .into_iter()
                .map(|(network, provenance)| v1::BlockedNetwork {
                    network: network.to_string(),
                    provenance: Some(provenance.into()),
                    refused: rejected.get(&network).copied().unwrap_or_default(),
                });
        let status = self.status.borrow().clone();
        let node_status = counted_since.map(|counted_since| {
            let counted_since = counted_since.duration_since(UNIX_EPOCH).unwrap_or_default();
            v1::BlocksOnNode {
                node_id: self.fleet.node.to_string(),
                revision: status
                    .applied
                    .map(|revision| revision.to_string())
                    .unwrap_or_default(),
                problem: status.problem.unwrap_or_default(),
                live: true,
                counted_since: Some(timestamp(
                    i64::try_from(counted_since.as_millis()).unwrap_or(i64::MAX),
                )),
            }
        });
        let conflicts = self.fleet.open_conflicts(DocumentKind::Blocks).into_iter();
        let document = self.fleet.blocks.document();
        v1::ListBlocksResponse {
            revision: document.map(|document| document.header().clone().into()),
            networks: networks.collect(),
            nodes: node_status.into_iter().collect(),
            conflicts: conflicts.map(Into::into).collect(),
        }
    }

    /// Queries the other load balancers. Returns each node's status for `revision`, and their total rejected requests
    /// per CIDR.
    async fn query_peers(&self, revision: &str) -> (Vec<v1::BlocksOnNode>, BTreeMap<String, u64>) {
        let requests = self
            .fleet
            .live_peers_with_haproxy()
            .into_iter()
            .map(|node| async move {
                let response = Peer::blocks(&self.fleet.cluster, &node, revision).await;
                (node, response)
            });
        let (mut nodes, mut rejected) = (Vec::new(), BTreeMap::<String, u64>::new());
        for (node, response) in join_all(requests).await {
            match response {
                Ok(list) => {
                    for network in list.networks {
                        *rejected.entry(network.network).or_default() += network.refused;
                    }
                    nodes.extend(list.nodes);
                }
                Err(problem) => nodes.push(v1::BlocksOnNode {
                    node_id: node.to_string(),
                    problem,
                    live: true,
                    ..v1::BlocksOnNode::default()
                }),
            }
        }
        let view = self.fleet.view();
        let unreachable = view.members.iter().filter(|member| {
            member.is_counted && !member.liveness.is_live() && !member.report.is_witness
        });
        nodes.extend(unreachable.map(|member| v1::BlocksOnNode {
            node_id: member.report.id.to_string(),
            problem: "agent unreachable; if its HAProxy is running, it still enforces the previous blocklist".to_owned(),
            ..v1::BlocksOnNode::default()
        }));
        (nodes, rejected)
    }
}

fn too_many_blocks(error: &BodyError) -> Failure {
    Failure::invalid(
        "networks",
        format!(
            "{}; put a longer list in a file and reference it with `access.deny_file` in the spec",
            with_causes(error)
        ),
    )
}
