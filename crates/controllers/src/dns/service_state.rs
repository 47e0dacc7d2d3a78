//! Derives from the cluster view which nodes are in service, for DNS records and Elastic IPs. This module does no I/O.
//!
//! If gossip has no current status for a node's HAProxy, the leader then *probes* that HAProxy directly.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hafleet_cluster::{Liveness, Member, View};
use hafleet_dns::service::{NodeObservation, ProbeResult};
use hafleet_model::report::ServingFault;
use hafleet_model::{NodeId, Term};
use hafleet_state::freshness::{DNS_GRACE_PERIOD, Newest, is_catching_up};
use hafleet_state::{OverridesCache, leader_term};
use tokio::time::Instant;

/// The part of the cluster view that determines which nodes receive traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceState {
    /// The current term, if this node is the leader.
    pub(crate) term: Option<Term>,
    pub(crate) has_quorum: bool,
    /// The state of all known nodes, before probing. Witnesses, which run no HAProxy, are omitted.
    pub(crate) nodes: BTreeMap<NodeId, NodeServiceState>,
}

/// The state of one node according to gossip, before probing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeServiceState {
    /// The address on which the node's HAProxy listens.
    pub(super) data_address: IpAddr,
    /// Whether the state of HAProxy is unknown, because the agent is unreachable, has just started, or cannot check.
    pub(super) needs_probe: bool,
    /// Whether a majority of the fleet receives no gossip from the node.
    is_dead_to_quorum: bool,
    observation: NodeObservation,
}

impl ServiceState {
    pub(crate) fn from_view(view: &View, drained: &BTreeSet<NodeId>) -> Self {
        let connected = view.members.iter().filter(|member| is_connected(member));
        // A link is a direct connection to a peer. If this node has links to a quorum, a peer with a broken link is not
        // live. With fewer links, this node is probably partitioned itself, so gossip alone decides liveness.
        let connected = connected.map(|member| &member.report.id);
        let trusts_links = view.forms_quorum(connected);
        let members = view.members.iter();
        let members = members.filter(|member| !member.report.is_witness);
        let has_quorum = view.has_quorum();
        let newest = Newest::in_view(view);
        let nodes = members.map(|member| {
            let id = member.report.id.clone();
            let is_live = match trusts_links {
                true => is_connected(member),
                false => member.liveness.is_live(),
            };
            let is_drained = drained.contains(&id);
            let node = NodeServiceState {
                is_dead_to_quorum: has_quorum && !member.liveness.is_live(),
                ..NodeServiceState::from_member(member, is_live, is_drained, newest)
            };
            (id, node)
        });
        Self {
            term: leader_term(view),
            has_quorum,
            nodes: nodes.collect(),
        }
    }

    pub(super) fn has_unreachable_node(&self) -> bool {
        self.nodes.values().any(|node| !node.observation.is_live)
    }
}

/// Returns the nodes that must receive no clients: drained nodes, and removed nodes, whose HAProxy may still run.
///
/// A removed node has no drain, but stays in the view for a short time. It must not return to DNS during that time.
pub(crate) fn drained_nodes(overrides: &OverridesCache) -> BTreeSet<NodeId> {
    let active = overrides.unexpired();
    let removed = active.removed.into_keys();
    active.nodes.into_keys().chain(removed).collect()
}

/// Returns whether `member` responds to this node directly, as opposed to being live only according to gossip.
fn is_connected(member: &Member) -> bool {
    member.is_self || member.liveness == Liveness::Live
}

/// The time since which each starting node has been behind.
#[derive(Debug, Default)]
pub(super) struct BehindSince(BTreeMap<NodeId, Instant>);

impl BehindSince {
    /// Clears `is_behind` unless it has lasted [`DNS_GRACE_PERIOD`], so that a restart of an agent changes no record.
    pub(super) fn confirm(&mut self, nodes: &mut BTreeMap<NodeId, NodeObservation>, now: Instant) {
        let earlier = std::mem::take(&mut self.0);
        for (id, node) in nodes.iter_mut().filter(|(_, node)| node.is_behind) {
            let since = earlier.get(id).copied().unwrap_or(now);
            self.0.insert(id.clone(), since);
            node.is_behind = now >= since + DNS_GRACE_PERIOD;
        }
    }
}

impl NodeServiceState {
    fn from_member(member: &Member, is_live: bool, is_drained: bool, newest: Newest) -> Self {
        let report = &member.report;
        let fault = report.serving_fault();
        let lacks_servers = matches!(fault, Some(ServingFault::Lacking(_)));
        Self {
            data_address: report.data_address,
            needs_probe: match fault {
                Some(ServingFault::HaproxyUnchecked) => true,
                // An agent that cannot check its HAProxy cannot probe it either.
                Some(ServingFault::LacksDescriptors) => !member.is_self,
                _ => !is_live,
            },
            is_dead_to_quorum: false,
            observation: NodeObservation {
                addresses: report.addresses.clone(),
                weight: report.weight,
                is_live,
                is_serving: fault.is_none() || lacks_servers,
                lacks_servers,
                is_behind: is_live
                    && fault == Some(ServingFault::ServersUnchecked)
                    && is_catching_up(report, newest),
                has_spec: fault != Some(ServingFault::NoSpec),
                // With `drain_on_stop`, a node whose agent is shutting down counts as drained. After the agent has
                // exited, the node stays out of DNS until the agent is reachable again.
                is_drained: is_drained || (is_live && report.is_stopping),
                is_leaving: report.is_stopping || !member.is_counted,
                // HAProxy responds, but no probe can tell whether it has servers.
                probe: matches!(
                    fault,
                    Some(
                        ServingFault::ServersUnchecked
                            | ServingFault::Suspect
                            | ServingFault::LacksDescriptors
                    )
                )
                .then_some(ProbeResult::Inconclusive),
            },
        }
    }

    /// Combines the gossiped state with the result of a probe. `probe` is `None` if HAProxy has no listener to probe.
    pub(super) fn with_probe(&self, probe: Option<ProbeResult>) -> NodeObservation {
        let fallback = match self.is_dead_to_quorum {
            true => ProbeResult::Failed,
            false => ProbeResult::Inconclusive,
        };
        NodeObservation {
            probe: match self.needs_probe {
                true => Some(probe.unwrap_or(fallback)),
                false => self.observation.probe,
            },
            ..self.observation.clone()
        }
    }
}

#[cfg(test)]
#[path = "service_state_tests.rs"]
mod tests;
