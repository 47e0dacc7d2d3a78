//! The part of the cluster's view by which nodes are in service: for publication in DNS, and for Elastic IPs. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hafleet_cluster::{Liveness, Member, View};
use hafleet_dns::service::{NodeEvidence, Probe};
use hafleet_model::report::{ApplyState, DataPlaneHealth, MachineTrouble};
use hafleet_model::{DocumentKind, NodeId, Term};
use hafleet_state::{OverridesCache, term_led};

/// What of the fleet matters here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceState {
    /// The term that this node leads.
    pub(crate) term: Option<Term>,
    /// Whether a majority of the known nodes is alive.
    pub(crate) has_majority: bool,
    /// All known nodes, before they are probed.
    pub(crate) nodes: BTreeMap<NodeId, Seen>,
}

/// A node before it is probed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Seen {
    /// Where its HAProxy listens.
    pub(super) data_address: IpAddr,
    /// Whether its agent says nothing of its HAProxy: it is silent, or has just begun.
    pub(super) is_unsure: bool,
    /// Whether a majority of the fleet hears nothing of it.
    is_unheard: bool,
    evidence: NodeEvidence,
}

impl ServiceState {
    pub(crate) fn of(view: &View, drained: &BTreeSet<NodeId>) -> Self {
        let connected = view.members.iter().filter(|member| is_connected(member));
        // Where most connections are broken, it is more likely to be this node that is cut off.
        let connected = connected.map(|member| &member.report.id);
        let are_links_believed = view.is_majority(connected);
        // A witness is never in service.
        let members = view.members.iter();
        let members = members.filter(|member| !member.report.is_witness);
        let has_majority = view.has_majority();
        let seen = members.map(|member| {
            let id = member.report.id.clone();
            let is_live = match are_links_believed {
                true => is_connected(member),
                false => member.liveness.is_live(),
            };
            let is_drained = drained.contains(&id);
            let seen = Seen {
                is_unheard: has_majority && !member.liveness.is_live(),
                ..Seen::of(member, is_live, is_drained)
            };
            (id, seen)
        });
        Self {
            term: term_led(view),
            has_majority,
            nodes: seen.collect(),
        }
    }

    /// Returns whether the agent of any node does not respond.
    pub(super) fn has_silent_node(&self) -> bool {
        self.nodes.values().any(|seen| !seen.evidence.is_live)
    }
}

/// To whom no client is to be sent: who is drained, and who was, has left, and still has its HAProxy. Its drain is over with the
/// write that it left; the view takes a moment longer.
pub(crate) fn drained(overrides: &OverridesCache) -> BTreeSet<NodeId> {
    let holding = overrides.holding();
    let removed = holding.removed.into_keys();
    holding.nodes.into_keys().chain(removed).collect()
}

/// Whether it answers this node, rather than others that tell of it.
fn is_connected(member: &Member) -> bool {
    member.is_self || member.liveness == Liveness::Live
}

impl Seen {
    fn of(member: &Member, is_live: bool, is_drained: bool) -> Self {
        let report = &member.report;
        // An agent that was just started has applied nothing yet, beside an HAProxy that has. One that holds a spec is
        // judged by whether HAProxy serves.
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
                // Whoever is sent to an address that the machine has lost reaches nobody.
                is_serving: health == DataPlaneHealth::Up
                    && !report.troubles.contains_key(&MachineTrouble::Address),
                has_spec,
                is_drained,
                probe: None,
            },
        }
    }

    /// All that is known of it, with what a probe says; none where nothing may be asked.
    pub(super) fn probed(&self, probe: Option<Probe>) -> NodeEvidence {
        let told = match self.is_unheard {
            true => Probe::Fails,
            false => Probe::Unclear,
        };
        NodeEvidence {
            probe: self.is_unsure.then_some(probe.unwrap_or(told)),
            ..self.evidence.clone()
        }
    }
}

#[cfg(test)]
#[path = "service_state_tests.rs"]
mod tests;
