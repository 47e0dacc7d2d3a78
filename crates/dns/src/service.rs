//! Nodes in service, and those that stay published though they are not. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hafleet_model::NodeId;
use hafleet_model::spec::NodeAddress;

/// All that is known of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEvidence {
    /// Its addresses, as its agent was told.
    pub addresses: BTreeMap<NodeAddress, IpAddr>,
    /// Its share of clients where they are spread by weight, 0 to 255.
    pub weight: u8,
    /// Whether membership has it alive.
    pub is_live: bool,
    /// Whether its agent says that its HAProxy serves. What a dead agent said last does not count.
    pub is_serving: bool,
    /// Whether it has applied a spec.
    pub has_spec: bool,
    /// Whether an operator drains it.
    pub is_drained: bool,
    /// The leader's own probe of a node whose agent says nothing of its HAProxy; none of others.
    pub probe: Option<Probe>,
}

/// The result of the leader's probe of a node whose agent says nothing of its HAProxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// HAProxy answers.
    Answers,
    /// It does not; or there is nothing that may be asked, and a majority of the fleet hears nothing of the node.
    Fails,
    /// There is nothing that may be asked, and somebody hears of the node.
    Unclear,
}

/// How a node is published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// It is in service.
    InService,
    /// It is drained: weight 0 where there are weights, else not published.
    Draining,
    /// It is not published, for this reason.
    Out(&'static str),
    /// It looks gone to some and not to others; it stays as it was published.
    Doubtful(&'static str),
}

impl NodeEvidence {
    /// Its standing for publication. To take a node out, it needs its agent's word, or more than one node's silence: the
    /// leader's own probe has to fail too.
    pub fn standing(&self) -> Standing {
        if self.is_drained {
            return Standing::Draining;
        }
        match (self.is_live, self.probe) {
            (false, Some(Probe::Fails)) => {
                Standing::Out("agent and HAProxy are unreachable")
            }
            (false, Some(Probe::Answers)) => {
                Standing::Doubtful("agent is unreachable, but HAProxy responds")
            }
            (false, _) => Standing::Doubtful("agent is unreachable from some nodes only"),
            (true, _) if !self.has_spec => Standing::Out("no spec applied yet"),
            (true, None | Some(Probe::Fails)) if !self.is_serving => {
                Standing::Out("HAProxy is not responding")
            }
            (true, _) if !self.is_serving => {
                Standing::Doubtful("agent has just started and has not checked HAProxy yet")
            }
            (true, _) => Standing::InService,
        }
    }
}

/// The nodes that are published, with those that are kept though they would go.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Service {
    /// The nodes whose addresses are published.
    pub published: BTreeSet<NodeId>,
    /// The nodes that are drained, and published with weight 0 where there are weights.
    pub draining: BTreeSet<NodeId>,
    /// Why nodes that were published are so still, though they would go: fewer than `min_published` would be left.
    pub held_back: Option<String>,
}

/// The nodes to publish, when `before` were.
///
/// Fewer than `min_published` nodes, or none, are never published where there were more: then all of `before` that the
/// fleet still has stay, since to send clients to a node in doubt is better than to send them nowhere.
pub fn service(
    nodes: &BTreeMap<NodeId, NodeEvidence>,
    before: &BTreeSet<NodeId>,
    min_published: u32,
) -> Service {
    let standing: BTreeMap<_, _> = nodes
        .iter()
        .map(|(id, node)| (id, node.standing()))
        .collect();
    let of = |wanted: fn(&Standing) -> bool| {
        let found = standing
            .iter()
            .filter(move |(_, standing)| wanted(standing));
        found.map(|(id, _)| (*id).clone()).collect::<BTreeSet<_>>()
    };
    let mut published = of(|standing| *standing == Standing::InService);
    let doubtful = of(|standing| matches!(standing, Standing::Doubtful(_)));
    published.extend(doubtful.intersection(before).cloned());
    let draining = of(|standing| *standing == Standing::Draining);
    let enough = min_published.max(1) as usize;
    let stay: BTreeSet<_> = before
        .iter()
        .filter(|id| nodes.contains_key(*id))
        .cloned()
        .collect();
    let is_too_few = published.len() < enough && !stay.is_subset(&published);
    if !is_too_few {
        return Service {
            published,
            draining,
            held_back: None,
        };
    }
    let going: Vec<_> = stay
        .difference(&published)
        .map(ToString::to_string)
        .collect();
    let held_back = format!(
        "too few nodes in service ({}, but min_published is {enough}); keeping {} published",
        published.len(),
        going.join(", ")
    );
    let draining = draining.difference(&stay).cloned().collect();
    published.extend(stay);
    Service {
        published,
        draining,
        held_back: Some(held_back),
    }
}

#[cfg(test)]
#[path = "service_tests.rs"]
mod tests;
