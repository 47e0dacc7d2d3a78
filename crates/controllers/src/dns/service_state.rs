//! Derives from the cluster view which nodes are in service, for DNS records and Elastic IPs. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hafleet_cluster::{Liveness, Member, View};
use hafleet_dns::service::{NodeEvidence, Probe};
use hafleet_model::report::{ApplyState, DataPlaneHealth, MachineTrouble};
use hafleet_model::{DocumentKind, NodeId, Term};
use hafleet_state::{OverridesCache, term_led};

/// The part of the cluster view that determines which nodes receive traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceState {
    /// The current term, if this node is the leader.
    pub(crate) term: Option<Term>,
    /// Whether a majority of the known nodes is alive.
    pub(crate) has_majority: bool,
    /// The state of all known nodes except witnesses, before probing.
    pub(crate) nodes: BTreeMap<NodeId, Seen>,
}

/// The state of one node according to gossip, before probing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Seen {
    /// The address on which the node's HAProxy listens.
    pub(super) data_address: IpAddr,
    /// Whether the state of HAProxy is unknown, because the agent is unreachable or has just started.
    pub(super) is_unsure: bool,
    /// Whether a majority of the fleet receives no gossip from the node.
    is_unheard: bool,
    evidence: NodeEvidence,
}

impl ServiceState {
    pub(crate) fn of(view: &View, drained: &BTreeSet<NodeId>) -> Self {
        let connected = view.members.iter().filter(|member| is_connected(member));
        // If most connections are broken, this node is more likely to be the partitioned one.
        let connected = connected.map(|member| &member.report.id);
        let trusts_links = view.is_majority(connected);
        // A witness is never in service.
        let members = view.members.iter();
        let members = members.filter(|member| !member.report.is_witness);
        let has_majority = view.has_majority();
        let nodes = members.map(|member| {
            let id = member.report.id.clone();
            let is_live = match trusts_links {
                true => is_connected(member),
                false => member.liveness.is_live(),
            };
            let is_drained = drained.contains(&id);
            let node = Seen {
                is_unheard: has_majority && !member.liveness.is_live(),
                ..Seen::of(member, is_live, is_drained)
            };
            (id, node)
        });
        Self {
            term: term_led(view),
            has_majority,
            nodes: nodes.collect(),
        }
    }

    /// Returns whether the agent of any node does not respond.
    pub(super) fn has_silent_node(&self) -> bool {
        self.nodes.values().any(|node| !node.evidence.is_live)
    }
}

/// Returns the nodes that must receive no clients: drained nodes, and removed nodes, whose HAProxy may still run.
///
/// The write that records a node's removal also ends its drain, but the view reflects the removal slightly later.
pub(crate) fn drained(overrides: &OverridesCache) -> BTreeSet<NodeId> {
    let active = overrides.holding();
    let removed = active.removed.into_keys();
    active.nodes.into_keys().chain(removed).collect()
}

/// Returns whether `member` responds to this node directly, as opposed to being live only according to gossip.
fn is_connected(member: &Member) -> bool {
    member.is_self || member.liveness == Liveness::Live
}

impl Seen {
    fn of(member: &Member, is_live: bool, is_drained: bool) -> Self {
        let report = &member.report;
        // A newly started agent has applied nothing yet, although its HAProxy may be configured. If the agent has
        // stored a spec, the node's state depends on whether HAProxy is serving.
        let has_spec = report.apply != ApplyState::Waiting
            || report.held.contains_key(&DocumentKind::Spec)
            || report.own_configuration.is_some();
        let health = report.data_plane.health;
        Self {
            data_address: report.data_address,
            is_unsure: !is_live || (has_spec && health == DataPlaneHealth::Idle),
            is_unheard: false,
            evidence: NodeEvidence {
                addresses: report.addresses.clone(),
                weight: report.weight,
                is_live,
                // Clients cannot reach an address that the machine has lost.
                is_serving: health == DataPlaneHealth::Up
                    && !report.troubles.contains_key(&MachineTrouble::Address),
                has_spec,
                is_drained,
                probe: None,
            },
        }
    }

    /// Combines the gossiped state with the result of a probe. `probe` is `None` if there is no listener to probe.
    pub(super) fn probed(&self, probe: Option<Probe>) -> NodeEvidence {
        let fallback = match self.is_unheard {
            true => Probe::Fails,
            false => Probe::Unclear,
        };
        NodeEvidence {
            probe: self.is_unsure.then_some(probe.unwrap_or(fallback)),
            ..self.evidence.clone()
        }
    }
}

#[cfg(test)]
#[path = "service_state_tests.rs"]
mod tests;
