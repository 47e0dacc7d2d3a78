//! Decides which nodes are in service (able to serve clients) and which to publish in DNS. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hafleet_model::NodeId;
use hafleet_model::spec::NodeAddress;

/// The leader's view of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeObservation {
    /// The addresses that the node's agent reports.
    pub addresses: BTreeMap<NodeAddress, IpAddr>,
    /// The weight for weighted routing, from 0 to 255.
    pub weight: u8,
    /// Whether the membership protocol considers the node alive.
    pub is_live: bool,
    /// Whether the agent reports that HAProxy is serving, and has a definite result for `lacks_servers`. This field is
    /// ignored unless `is_live` is set.
    pub is_serving: bool,
    /// Whether the node lacks servers, binds or reachable client ports that other nodes have.
    pub lacks_servers: bool,
    /// Whether the agent has not caught up with the fleet's spec and servers since it started.
    pub is_behind: bool,
    pub has_spec: bool,
    pub is_drained: bool,
    /// Whether the node counts as drained because it is stopping or was removed. Such a node is never given new clients.
    pub is_leaving: bool,
    /// `None` if the node was not probed. The leader probes only nodes whose agent reports no current HAProxy status.
    /// A node that has not confirmed its servers is not probed, and counts as `Inconclusive`.
    pub probe: Option<ProbeResult>,
}

/// The result of the leader's direct probe of a node's HAProxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResult {
    Succeeded,
    /// HAProxy did not respond. Also used if HAProxy has no port to probe and a quorum cannot reach the node.
    Failed,
    /// The node may still be serving, but a probe cannot show that, for example because HAProxy has no port to probe.
    Inconclusive,
}

/// A node's eligibility for publication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PublicationState {
    InService,
    /// The node is drained. Weighted routing publishes it with weight 0, and other routing policies omit it.
    Draining,
    /// The node is not published, for the given reason.
    OutOfService(&'static str),
    /// The node's health is unknown, for the given reason. The node is added to DNS only to replace a node that is
    /// down, and is removed only if it is [behind](NodeObservation::is_behind) and not needed.
    Uncertain(&'static str),
}

const NO_SERVERS: PublicationState =
    PublicationState::OutOfService("lacks servers or client ports that other nodes have");

impl NodeObservation {
    /// Returns whether the node is known to serve any clients that reach it, even if it is drained.
    pub fn can_serve(&self) -> bool {
        self.is_live && self.is_serving && !self.lacks_servers
    }

    /// Classifies the node. If the agent is unreachable, the node goes out of service only if the leader's probe of
    /// HAProxy also fails.
    pub fn publication_state(&self) -> PublicationState {
        if self.is_drained {
            return PublicationState::Draining;
        }
        match (self.is_live, self.probe) {
            (false, Some(ProbeResult::Failed)) => {
                PublicationState::OutOfService("agent and HAProxy are unreachable")
            }
            (false, Some(ProbeResult::Succeeded)) => {
                PublicationState::Uncertain("agent is unreachable, but HAProxy responds")
            }
            (false, _) => PublicationState::Uncertain("agent is unreachable from some nodes only"),
            (true, _) if !self.has_spec => PublicationState::OutOfService("no spec applied yet"),
            (true, None | Some(ProbeResult::Failed)) if !self.is_serving => {
                PublicationState::OutOfService("HAProxy is not responding")
            }
            // The agent does not report HAProxy as serving, but the leader's probe did not fail either.
            (true, _) if !self.is_serving => {
                PublicationState::Uncertain("agent has not confirmed HAProxy and its servers yet")
            }
            (true, _) if self.lacks_servers => NO_SERVERS,
            (true, _) => PublicationState::InService,
        }
    }
}

/// The nodes selected for publication at one name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeSelection {
    pub published: BTreeSet<NodeId>,
    /// The drained nodes, which weighted routing publishes with weight 0.
    pub draining: BTreeSet<NodeId>,
    /// A message for the operator if nodes remain published although they are not in service.
    pub held_back: Option<String>,
}

/// Selects the nodes to publish. `previous` contains the nodes that are currently published.
///
/// The selection fails open (invariant I8), because a node that may be down is better for clients than no node. If
/// removals would leave fewer than `min_published` nodes (at least 1), all previous nodes stay published, except those
/// that have left the fleet. To reach that minimum, a live node that has not confirmed its servers is preferred to one
/// that is down. If it is behind, it stays only until enough nodes are in service. At most half of the nodes are
/// removed for a lack of servers, so that the others are not overloaded.
///
/// A drained node that can serve stays published until another node is known to serve, and returns if all published
/// nodes fail.
pub fn select_nodes(
    nodes: &BTreeMap<NodeId, NodeObservation>,
    previous: &BTreeSet<NodeId>,
    min_published: u32,
) -> NodeSelection {
    let states: BTreeMap<_, _> = nodes
        .iter()
        .map(|(id, node)| (id, node.publication_state()))
        .collect();
    let nodes_where = |predicate: fn(&PublicationState) -> bool| {
        let matching = states.iter().filter(move |(_, state)| predicate(state));
        matching
            .map(|(id, _)| (*id).clone())
            .collect::<BTreeSet<_>>()
    };
    let mut published = nodes_where(|state| *state == PublicationState::InService);
    let has_node_in_service = !published.is_empty();
    let uncertain = nodes_where(|state| matches!(state, PublicationState::Uncertain(_)));
    let minimum = min_published.max(1) as usize;
    let is_short = published.len() < minimum;
    let keeps_place = |id: &&NodeId| is_short || !nodes[*id].is_behind;
    published.extend(
        uncertain
            .intersection(previous)
            .filter(keeps_place)
            .cloned(),
    );
    let lacking = nodes_where(|state| *state == NO_SERVERS);
    let is_last_resort = |id: &NodeId| {
        let node = &nodes[id];
        let is_needed = match (previous.contains(id), node.is_leaving) {
            (true, false) => !has_node_in_service,
            (true, true) => published.is_empty(),
            (false, false) => published.is_empty() && !previous.is_empty(),
            (false, true) => false,
        };
        is_needed && node.can_serve()
    };
    let (last_resorts, draining): (BTreeSet<_>, BTreeSet<_>) =
        nodes_where(|state| *state == PublicationState::Draining)
            .into_iter()
            .partition(is_last_resort);
    let held_back;
    if !last_resorts.is_empty() {
        held_back = Some(format!(
            "no other node is known to serve; keeping {} published despite the drain",
            join(&last_resorts)
        ));
        published.extend(last_resorts);
    } else {
        let kept = beyond_half(lacking, published.len(), previous);
        held_back = (!kept.is_empty()).then(|| {
            format!(
                "more than half of the nodes lack servers or client ports; keeping {} published",
                join(&kept)
            )
        });
        published.extend(kept);
    }
    let down = nodes_where(|state| {
        matches!(state, PublicationState::OutOfService(_)) && *state != NO_SERVERS
    });
    if !down.is_disjoint(previous) {
        let unconfirmed = uncertain.difference(previous);
        let unconfirmed = unconfirmed.filter(|id| nodes[*id].is_live);
        let shortfall = minimum.saturating_sub(published.len());
        published.extend(unconfirmed.take(shortfall).cloned());
    }
    let previous_members: BTreeSet<_> = previous
        .iter()
        .filter(|id| nodes.contains_key(*id))
        .cloned()
        .collect();
    let removal_leaves_too_few =
        published.len() < minimum && !previous_members.is_subset(&published);
    if !removal_leaves_too_few {
        return NodeSelection {
            published,
            draining,
            held_back,
        };
    }

    let held_back = format!(
        "too few nodes in service ({}, but min_published is {minimum}); keeping {} published",
        published.len(),
        join(previous_members.difference(&published))
    );
    // A drained node that stays published must not be in `draining`, which would set its weight to 0.
    let draining = draining.difference(&previous_members).cloned().collect();
    published.extend(previous_members);
    NodeSelection {
        published,
        draining,
        held_back: Some(held_back),
    }
}

/// Returns the nodes among `lacking` that must be published beside `in_service` others, so that at most half of all of
/// them are left out. Prefers nodes in `previous`, which keeps the selection stable.
fn beyond_half(
    lacking: BTreeSet<NodeId>,
    in_service: usize,
    previous: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let removable = lacking.len().midpoint(in_service);
    let mut lacking: Vec<_> = lacking.into_iter().collect();
    lacking.sort_by_key(|id| previous.contains(id));
    lacking.into_iter().skip(removable).collect()
}

fn join<'n>(nodes: impl IntoIterator<Item = &'n NodeId>) -> String {
    let names: Vec<_> = nodes.into_iter().map(NodeId::as_str).collect();
    names.join(", ")
}

#[cfg(test)]
#[path = "service_tests.rs"]
mod tests;
