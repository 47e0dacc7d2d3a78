//! RPC handlers that add, remove and list blocks. In the API's field names, a `network` is a CIDR, `lasting` is a
//! block's TTL, and `refused` counts rejected requests.
//!
//! An *owner* is a label that lets a program, such as fail2ban, add and remove only its own blocks. A CIDR can have one
//! block per owner, and stays blocked until the last of these blocks expires.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use hafleet_api::call::{RpcResult, WriteIntent, caller, optional, split_write_request};
use hafleet_api::convert::timestamp_at;
use hafleet_api::gate::AuditContext;
use hafleet_api::overrides::parse_duration;
use hafleet_api::{Failure, v1};
use hafleet_kit::abridged;
use hafleet_model::blocks::{Block, BlockEntry};
use hafleet_model::overrides::Provenance;
use hafleet_model::spec::Network;
use hafleet_model::{Blocklist, Document, DocumentKind, Revision, with_causes};
use hafleet_state::{Author, Draft, Peer, WriteResult, now_ms};
use tonic::{Request, Response, Status};

use super::controller::BlocklistHandle;
use super::request::{Selection, check_size, too_many_blocks};

/// How long a handler waits for the local HAProxy to apply a blocklist revision before it responds.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of owners that can block the same CIDR.
const MAX_OWNERS: usize = 100;

pub(super) struct EditOutcome {
    has_changed: bool,
    /// The CIDRs whose existing blocks stay in effect despite the request. The response lists them.
    ///
    /// - For [`block`], the requested CIDRs that already have a block that outlasts the new block.
    /// - For [`unblock`], the CIDRs that are still blocked and overlap a requested CIDR.
    remaining: BTreeSet<Network>,
}

impl EditOutcome {
    pub(super) fn new(has_changed: bool) -> Self {
        Self {
            has_changed,
            remaining: BTreeSet::new(),
        }
    }
}

/// Blocks CIDRs. Unless the request sets `force`, rejects a CIDR that could cause a lockout, for example because it
/// contains the caller's own address.
pub async fn block(
    blocklist: &BlocklistHandle,
    request: Request<v1::BlockNetworksRequest>,
) -> RpcResult<v1::WriteBlocksResponse> {
    let remote_ip = caller(&request)?.remote.ip();
    let (audit, author, request) = split_write_request(request)?;
    // `owned` is an alternative to `networks` that also names an owner.
    let Selection { networks, owner } = Selection::parse(request.networks, request.owned, &audit)?;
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
        .change_blocks(&intent, &summary, &audit, |blocks, now_ms| {
            let block = Block {
                provenance: Provenance::new(&intent.author, &intent.comment, now_ms, ttl),
                owner: owner.clone().unwrap_or_default(),
            };
            add_block(blocks, &networks, &block)
        })
        .await
}

fn add_block<'n>(
    blocks: &mut Blocklist,
    networks: impl IntoIterator<Item = &'n Network>,
    block: &Block,
) -> Result<EditOutcome, Failure> {
    let (mut has_changed, mut remaining) = (false, BTreeSet::new());
    for &network in networks {
        has_changed |= blocks.add(network, block.clone());
        let entry = blocks.networks.get(&network);
        if entry.is_some_and(|entry| entry.blocks().count() > MAX_OWNERS) {
            let problem = format!(
                "{network} already has blocks of {MAX_OWNERS} owners, which is the limit; remove one first"
            );
            return Err(Failure::invalid("owner", problem));
        }
        if entry.is_some_and(|entry| entry.longest.end_ms() > block.end_ms()) {
            remaining.insert(network);
        }
    }
    Ok(EditOutcome {
        has_changed,
        remaining,
    })
}

/// Removes blocks. A request lists the CIDRs either in `networks`, or with an optional owner in `exact`. With
/// `networks`, the call fails if another block would still overlap one of the CIDRs.
pub async fn unblock(
    blocklist: &BlocklistHandle,
    request: Request<v1::UnblockNetworksRequest>,
) -> RpcResult<v1::WriteBlocksResponse> {
    let (audit, author, request) = split_write_request(request)?;
    let is_exact = request.exact.is_some();
    let Selection { networks, owner } = Selection::parse(request.networks, request.exact, &audit)?;
    let intent = WriteIntent::new(author, request.comment, request.force_without_majority);
    let summary = format!("unblock {}", abridged(&networks, 1));
    let networks = BTreeSet::from_iter(networks);
    blocklist
        .change_blocks(&intent, &summary, &audit, |blocks, _| {
            remove_blocks(blocks, &networks, owner.as_deref(), is_exact)
        })
        .await
}

fn remove_blocks(
    blocks: &mut Blocklist,
    networks: &BTreeSet<Network>,
    owner: Option<&str>,
    is_exact: bool,
) -> Result<EditOutcome, Failure> {
    let mut has_changed = false;
    for &network in networks {
        has_changed |= blocks.remove(network, owner);
    }
    let mut remaining = BTreeSet::new();
    for &network in networks {
        for other in blocks.overlapping(network) {
            if !is_exact {
                let problem = format!(
                    "{other} is also blocked and overlaps {network}; unblock it too, or keep it with --exact"
                );
                return Err(Failure::invalid("networks", problem));
            }
            remaining.insert(other);
        }
    }
    Ok(EditOutcome {
        has_changed,
        remaining,
    })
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

impl BlocklistHandle {
    /// Adds the unexpired blocks from a backup. The expiry times in `restored` must be wall-clock times. Returns
    /// whether a quorum has stored the result.
    pub async fn restore(
        &self,
        restored: &Blocklist,
        intent: &WriteIntent,
    ) -> Result<bool, Status> {
        let restore_blocks = |blocks: &mut Blocklist, now_ms| {
            let before = blocks.clone();
            let restored = restored.clone().without_expired(now_ms);
            for (text, block) in restored.user_agents {
                blocks.add_user_agent(text, block);
            }
            for (network, entry) in restored.networks {
                for block in entry.blocks() {
                    blocks.add(network, block.clone());
                }
            }
            Ok(EditOutcome::new(*blocks != before))
        };
        let audit = AuditContext::default();
        let written = self.change_blocks(intent, "add blocks", &audit, restore_blocks);
        Ok(written.await?.into_inner().committed)
    }

    /// Edits the unexpired blocks with `change` and writes the new blocklist. Then waits briefly for the nodes to apply
    /// it. `change` receives the blocks and the current Unix time in milliseconds. This node must be the leader.
    pub(super) async fn change_blocks(
        &self,
        intent: &WriteIntent,
        summary: &str,
        audit: &AuditContext,
        change: impl Fn(&mut Blocklist, i64) -> Result<EditOutcome, Failure>,
    ) -> RpcResult<v1::WriteBlocksResponse> {
        self.fleet.require_leader()?;
        let cache = &self.fleet.blocks;
        let comment = match intent.comment.as_str() {
            "" => summary.to_owned(),
            comment => format!("{summary}: {comment}"),
        };
        let mut remaining = Vec::new();
        // `draft` returns `None` if nothing has to change. After a concurrent write, `cache.update` calls it again.
        let mut draft = |current: Option<&Document>| -> Result<Option<Draft>, Failure> {
            let mut blocks = self.blocks_for_edit(current)?;
            let outcome = change(&mut blocks, now_ms())?;
            let entries = outcome.remaining.into_iter().filter_map(|network| {
                let entry = blocks.networks.get(&network)?;
                // Only `list` reports the counts of rejected requests.
                let rejected = 0;
                Some(blocked_network(network, entry.clone(), rejected))
            });
            remaining = entries.collect();
            if !outcome.has_changed {
                return Ok(None);
            }
            blocks
                .check_count()
                .map_err(|error| too_many_blocks(&error))?;
            Ok(Some(Draft::new(blocks.body(), comment.clone())))
        };
        let lock = cache.lock().await;
        // If nothing is written, the response describes the revision that was read last.
        let mut last_read = None;
        let written = cache.update(Author::from_intent(intent), |current| {
            last_read = current;
            ready(draft(last_read.as_deref()))
        });
        let written = written.await?;
        drop(lock);
        let mut response = match written {
            Some(written) => {
                self.with_node_statuses(WriteResult::from(written).into_response(audit))
                    .await
            }
            None => {
                self.unchanged_response(last_read.as_deref(), intent, audit)
                    .await?
            }
        };
        response.get_mut().remaining = remaining;
        Ok(response)
    }

    fn blocks_for_edit(&self, current: Option<&Document>) -> Result<Blocklist, Failure> {
        if let Some(current) = current {
            // Do not overwrite a blocklist that this agent cannot parse, such as one from a newer release.
            let parsed = Blocklist::parse(current.body());
            parsed.map_err(|error| Failure::Internal(with_causes(&error)))?;
        }
        // Stored expiry times use the previous writer's clock. Convert them to this leader's clock, so that each block
        // keeps its remaining TTL.
        let cache = &self.fleet.blocks;
        cache.sync_clock(now_ms());
        let stored = cache.newest();
        let clock_offset_ms = now_ms().saturating_sub(stored.clock.now_ms());
        Ok(stored.unexpired().with_clock_offset(clock_offset_ms))
    }

    /// Builds the response to a request that changed nothing. `current` is `None` if no blocklist was ever written.
    async fn unchanged_response(
        &self,
        current: Option<&Document>,
        intent: &WriteIntent,
        audit: &AuditContext,
    ) -> RpcResult<v1::WriteBlocksResponse> {
        let Some(current) = current else {
            let confirmation = self
                .fleet
                .cluster
                .confirm_newest(DocumentKind::Blocks, None);
            let known_nodes = self.fleet.view().known_count();
            return Ok(Response::new(v1::WriteBlocksResponse {
                known_nodes: u32::try_from(known_nodes).unwrap_or(u32::MAX),
                committed: confirmation.await,
                unchanged: true,
                ..v1::WriteBlocksResponse::default()
            }));
        };
        let written = WriteResult::confirm_existing(&self.fleet.cluster, current, &intent.author);
        let response = written.await.into_response(audit);
        Ok(self.with_node_statuses(response).await)
    }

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

    /// Waits until the local HAProxy has applied `revision` or an error is reported, and returns this node's blocklist.
    /// The wait lasts at most [`APPLY_TIMEOUT`].
    ///
    /// A node without HAProxy has no `blocker`. Such a node does not wait, and reports no node status.
    async fn wait_for_local_blocks(&self, revision: Option<Revision>) -> v1::ListBlocksResponse {
        let mut status = self.status.subscribe();
        let applied_or_failed =
            status.wait_for(|status| status.applied >= revision || status.problem.is_some());
        if let Some(blocker) = &self.blocker {
            // A timeout is not an error. The response then shows the revision that HAProxy still has.
            let _ = tokio::time::timeout(APPLY_TIMEOUT, applied_or_failed).await;
            let (rejected, since) = blocker.counts().await;
            return self.list_response(&rejected, Some(since));
        }
        self.list_response(&BTreeMap::new(), None)
    }

    /// Describes this node's blocklist. `rejected` counts the rejected requests per CIDR since `counted_since`. On a
    /// node without HAProxy, `counted_since` is `None`.
    fn list_response(
        &self,
        rejected: &BTreeMap<Network, u64>,
        counted_since: Option<SystemTime>,
    ) -> v1::ListBlocksResponse {
        let blocks = self.fleet.blocks.unexpired();
        let networks = blocks.networks.into_iter().map(|(network, entry)| {
            let rejected = rejected.get(&network).copied().unwrap_or_default();
            blocked_network(network, entry, rejected)
        });
        let status = self.status.borrow().clone();
        let node_status = counted_since.map(|counted_since| v1::BlocksOnNode {
            node_id: self.fleet.node.to_string(),
            revision: status
                .applied
                .map(|revision| revision.to_string())
                .unwrap_or_default(),
            problem: status.problem.unwrap_or_default(),
            live: true,
            counted_since: Some(timestamp_at(counted_since)),
        });
        let conflicts = self.fleet.open_conflicts(DocumentKind::Blocks).into_iter();
        let document = self.fleet.blocks.document();
        v1::ListBlocksResponse {
            revision: document.map(|document| document.header().clone().into()),
            networks: networks.collect(),
            user_agents: blocks
                .user_agents
                .into_iter()
                .map(|(text, provenance)| v1::BlockedUserAgent {
                    text: text.to_string(),
                    provenance: Some(provenance.into()),
                })
                .collect(),
            nodes: node_status.into_iter().collect(),
            conflicts: conflicts.map(Into::into).collect(),
        }
    }

    /// Queries the other load balancers. Returns each node's status for `revision`, and the number of rejected requests
    /// per CIDR, summed over those nodes.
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

fn blocked_network(network: Network, entry: BlockEntry, rejected: u64) -> v1::BlockedNetwork {
    let shorter = entry.shorter.into_iter().map(|block| v1::ShorterBlock {
        provenance: Some(block.provenance.into()),
        owner: block.owner,
    });
    v1::BlockedNetwork {
        network: network.to_string(),
        provenance: Some(entry.longest.provenance.into()),
        refused: rejected,
        owner: entry.longest.owner,
        shorter: shorter.collect(),
    }
}
