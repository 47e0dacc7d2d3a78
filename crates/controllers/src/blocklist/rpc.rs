//! Clients that every HAProxy refuses: who is blocked, and who is no longer.
#![expect(missing_docs, reason = "admin.proto documents the RPCs")]

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use hafleet_api::call::{Answer, Intent, caller, optional, received, required};
use hafleet_api::convert::timestamp;
use hafleet_api::gate::Note;
use hafleet_api::overrides::lasting;
use hafleet_api::{Failure, v1};
use hafleet_cluster::MAX_COMMENT_LEN;
use hafleet_kit::abridged;
use hafleet_model::blocks::MAX_BLOCKS;
use hafleet_model::overrides::Provenance;
use hafleet_model::spec::{Network, parse_networks};
use hafleet_model::{Blocks, BodyError, Document, DocumentKind, Revision, with_causes};
use hafleet_state::{Author, Draft, Peer, Written, now_ms};
use tonic::{Request, Response};

use super::controller::Blocklist;

/// How long a node may take to have its HAProxy refuse whom a revision names, before that is told.
const EFFECT: Duration = Duration::from_secs(2);

pub async fn block(
    blocklist: &Blocklist,
    request: Request<v1::BlockNetworksRequest>,
) -> Answer<v1::WriteBlocksResponse> {
    let from = caller(&request)?.remote.ip();
    let (note, author, request) = received(request)?;
    note.about(request.networks.join(" "));
    let networks = networks(&request.networks)?;
    check_size(&networks, &request.comment)?;
    let lasting = lasting(request.lasting)?;
    let also: Option<IpAddr> = optional("caller_address", &request.caller_address)?;
    if !request.force {
        let guard = blocklist.lists.guard();
        let callers: Vec<_> = [Some(from), also].into_iter().flatten().collect();
        for &network in &networks {
            if let Some(why) = guard.objection_to_block(network, &callers) {
                return Err(Failure::LocksOut { network, why }.into());
            }
        }
    }
    let intent = Intent::new(author, request.comment, request.force_without_majority);
    let done = format!("block {}", abridged(&networks, 1));
    blocklist
        .change_blocks(&intent, &done, &note, |blocked, now_ms| {
            let end = |lasting: Duration| {
                let ms = i64::try_from(lasting.as_millis()).unwrap_or(i64::MAX);
                now_ms.saturating_add(ms)
            };
            let by = Provenance {
                author: intent.author.clone(),
                comment: intent.comment.clone(),
                since_ms: now_ms,
                until_ms: lasting.map(end),
            };
            blocked.extend(networks.iter().map(|network| (*network, by.clone())));
            Ok(true)
        })
        .await
}

pub async fn unblock(
    blocklist: &Blocklist,
    request: Request<v1::UnblockNetworksRequest>,
) -> Answer<v1::WriteBlocksResponse> {
    let (note, author, request) = received(request)?;
    note.about(request.networks.join(" "));
    let networks = networks(&request.networks)?;
    let intent = Intent::new(author, request.comment, request.force_without_majority);
    let done = format!("unblock {}", abridged(&networks, 1));
    blocklist.change_blocks(&intent, &done, &note, |blocked, _| {
        let before = blocked.len();
        for network in &networks {
            blocked.remove(network);
        }
        let mut left = networks.iter().filter_map(|network| {
            // Networks are ordered by their first address, so a narrower one directly follows.
            let narrower = blocked.range(network..).next().map(|(other, _)| *other);
            let narrower = narrower.filter(|other| other.overlaps(network));
            let wider = network.supernets().find(|wider| blocked.contains_key(wider));
            Some((network, wider.or(narrower)?))
        });
        match left.next() {
            Some((network, wider)) => Err(Failure::invalid("networks", format!(
                    "{wider} is also blocked and overlaps {network}; unblock it too"
                ))),
            None => Ok(blocked.len() < before),
        }
    })
    .await
}

pub async fn list(
    blocklist: &Blocklist,
    request: Request<v1::ListBlocksRequest>,
) -> Answer<v1::ListBlocksResponse> {
    let request = request.into_inner();
    let revision: Option<Revision> = optional("revision", &request.revision)?;
    let own = blocklist.own_blocks(revision).await;
    if request.this_node_only {
        return Ok(Response::new(own));
    }
    let (nodes, refused) = blocklist.blocks_elsewhere(&request.revision).await;
    let mut list = own;
    list.nodes.extend(nodes);
    list.nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    for network in &mut list.networks {
        network.refused += refused.get(&network.network).copied().unwrap_or_default();
    }
    Ok(Response::new(list))
}

/// The networks that `texts` name. Of one IPv6 address it is the network out of which its client may take any other.
fn networks(texts: &[String]) -> Result<Vec<Network>, Failure> {
    if texts.is_empty() {
        required::<Network>("networks", "")?;
    }
    let mut networks = Vec::new();
    for text in texts {
        let parsed = parse_networks(text)
            .map_err(|error| Failure::invalid("networks", error.to_string()))?;
        networks.extend(parsed.into_iter().map(Network::of_client));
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
        found => Err(too_many(&BodyError::TooMany {
            kind: DocumentKind::Blocks,
            found,
            most: MAX_BLOCKS,
        })),
    }
}

impl Blocklist {
    /// Has `change` make of the networks that are blocked now, by this node's clock, what they are to be, and writes that while this node
    /// leads; then waits a moment until HAProxies have it. `change` returns whether it has changed anything.
    async fn change_blocks(
        &self,
        intent: &Intent,
        done: &str,
        note: &Note,
        change: impl Fn(&mut BTreeMap<Network, Provenance>, i64) -> Result<bool, Failure>,
    ) -> Answer<v1::WriteBlocksResponse> {
        self.fleet.expect_leader()?;
        let cache = &self.fleet.blocks;
        let comment = match intent.comment.as_str() {
            "" => done.to_owned(),
            comment => format!("{done}: {comment}"),
        };
        let draft = |current: Option<&Document>| -> Result<Option<Draft>, Failure> {
            if let Some(current) = current {
                // A document of a later version must not be overwritten.
                let read = Blocks::parse(current.body());
                read.map_err(|error| Failure::Internal(with_causes(&error)))?;
            }
            // This node leads, so its clock is the leader's.
            cache.set_clock(now_ms());
            let stored = cache.newest();
            let ahead_ms = now_ms().saturating_sub(stored.clock.now_ms());
            let mut blocks = stored.holding().by_clock_ahead(ahead_ms);
            if !change(&mut blocks.networks, now_ms())? {
                return Ok(None);
            }
            blocks.check_count().map_err(|error| too_many(&error))?;
            Ok(Some(Draft::new(blocks.body(), comment.clone())))
        };
        let (lock, mut seen) = (cache.lock().await, None);
        let written = cache.update(Author::of(intent), |current| {
            seen = current;
            ready(draft(seen.as_deref()))
        });
        let written = written.await?;
        drop(lock);
        match written {
            Some(written) => Ok(self.with_effect(Written::from(written).answer(note)).await),
            None => self.unchanged_blocks(seen.as_deref(), intent, note).await,
        }
    }

    async fn unchanged_blocks(
        &self,
        current: Option<&Document>,
        intent: &Intent,
        note: &Note,
    ) -> Answer<v1::WriteBlocksResponse> {
        let Some(current) = current else {
            let known_nodes = self.fleet.view().known_count();
            return Ok(Response::new(v1::WriteBlocksResponse {
                known_nodes: u32::try_from(known_nodes).unwrap_or(u32::MAX),
                committed: true,
                unchanged: true,
                ..v1::WriteBlocksResponse::default()
            }));
        };
        let written = Written::as_it_is(&self.fleet.cluster, current, &intent.author);
        let answer = written.await.answer(note);
        Ok(self.with_effect(answer).await)
    }

    /// `answer` with what became of its revision on all nodes.
    async fn with_effect(
        &self,
        mut answer: Response<v1::WriteBlocksResponse>,
    ) -> Response<v1::WriteBlocksResponse> {
        let written = answer.get_mut();
        let revision = written.revision.clone().unwrap_or_default().revision;
        let own = self.own_blocks(revision.parse().ok());
        let (own, (others, _)) = tokio::join!(own, self.blocks_elsewhere(&revision));
        written.nodes = own.nodes;
        written.nodes.extend(others);
        written.nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        answer
    }

    /// What this node knows of the blocks, as soon as its HAProxy has those of `revision` or it is known that it has not.
    async fn own_blocks(&self, revision: Option<Revision>) -> v1::ListBlocksResponse {
        let mut standing = self.standing.subscribe();
        let is_settled = standing
            .wait_for(|standing| standing.applied >= revision || standing.problem.is_some());
        if let Some(blocker) = &self.blocker {
            // Where it takes longer, the revision tells.
            let _ = tokio::time::timeout(EFFECT, is_settled).await;
            let (refused, since) = blocker.refused().await;
            return self.told_blocks(&refused, Some(since));
        }
        self.told_blocks(&BTreeMap::new(), None)
    }

    fn told_blocks(
        &self,
        refused: &BTreeMap<Network, u64>,
        since: Option<SystemTime>,
    ) -> v1::ListBlocksResponse {
        let blocks = self.fleet.blocks.holding();
        let networks = blocks
            .networks
            .into_iter()
            .map(|(network, by)| v1::BlockedNetwork {
                network: network.to_string(),
                provenance: Some(by.into()),
                refused: refused.get(&network).copied().unwrap_or_default(),
            });
        let standing = self.standing.borrow().clone();
        let node = since.map(|since| {
            let since = since.duration_since(UNIX_EPOCH).unwrap_or_default();
            v1::BlocksOnNode {
                node_id: self.fleet.node.to_string(),
                revision: standing
                    .applied
                    .map(|revision| revision.to_string())
                    .unwrap_or_default(),
                problem: standing.problem.unwrap_or_default(),
                live: true,
                counted_since: Some(timestamp(
                    i64::try_from(since.as_millis()).unwrap_or(i64::MAX),
                )),
            }
        });
        let conflicts = self.fleet.conflicts_of(DocumentKind::Blocks).into_iter();
        let header = self.fleet.blocks.document();
        v1::ListBlocksResponse {
            revision: header.map(|document| document.header().clone().into()),
            networks: networks.collect(),
            nodes: node.into_iter().collect(),
            conflicts: conflicts.map(Into::into).collect(),
        }
    }

    /// What the other nodes with an HAProxy say of `revision`, and how many requests they have refused, by network.
    async fn blocks_elsewhere(
        &self,
        revision: &str,
    ) -> (Vec<v1::BlocksOnNode>, BTreeMap<String, u64>) {
        let asked = self
            .fleet
            .others_with_haproxy()
            .into_iter()
            .map(|node| async move {
                let answer = Peer::blocks(&self.fleet.cluster, &node, revision).await;
                (node, answer)
            });
        let (mut nodes, mut refused) = (Vec::new(), BTreeMap::<String, u64>::new());
        for (node, answer) in join_all(asked).await {
            match answer {
                Ok(list) => {
                    for network in list.networks {
                        *refused.entry(network.network).or_default() += network.refused;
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
        let away = view.members.iter().filter(|member| {
            member.is_counted && !member.liveness.is_live() && !member.report.is_witness
        });
        nodes.extend(away.map(|member| v1::BlocksOnNode {
            node_id: member.report.id.to_string(),
            problem: "agent unreachable; if its HAProxy is running, it still enforces the previous blocklist".to_owned(),
            ..v1::BlocksOnNode::default()
        }));
        (nodes, refused)
    }
}

fn too_many(error: &BodyError) -> Failure {
    Failure::invalid(
        "networks",
        format!(
            "{}; put a longer list in a file and reference it with `access.deny_file` in the spec",
            with_causes(error)
        ),
    )
}
