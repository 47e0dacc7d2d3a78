//! Selects the peers to which a node keeps connections.
//!
//! Fleets of up to [`MAX_FULL_MESH_NODES`] nodes use a full mesh. In a larger fleet, the keepalives alone would keep
//! every node busy, so a node connects only to:
//!
//! - Its *neighbours*. A hash of two nodes' addresses decides whether they are neighbours, so both nodes agree and a
//!   membership change affects few links. Gossip between neighbours reaches every node in a few rounds. The hash may
//!   leave a node without any, so the live nodes also form a ring.
//! - The *hubs*: the leader and its likely successors, which are the eligible nodes with the lowest IDs. Hubs connect
//!   to every node, so that all nodes immediately learn of a write, of the leader's exit and of a new leader.
//! - Temporarily, any node that a hub advertises as unreachable, in order to confirm the failure.
//!
//! Failover depends only on the links of hubs, so only those are tested frequently.
//!
//! This module performs no I/O.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};

use hafleet_model::NodeId;

pub(crate) const MAX_FULL_MESH_NODES: usize = 32;
/// In a large fleet, the hash gives a node on average 8 to 16 neighbours, depending on the fleet size.
const MAX_AVERAGE_NEIGHBOURS: u64 = 16;
/// The largest fleet in which nodes start every scheduled gossip exchange. See [`gossip_sample_rate`].
const MAX_FULL_GOSSIP_NODES: u32 = 64;
/// Below this fraction of the exchanges, heartbeats would spread too slowly for the failure detector.
const MIN_GOSSIP_SAMPLE_RATE: f64 = 0.4;
/// The number of eligible nodes with the lowest IDs that are hubs. The leader is always a hub too.
const HUB_COUNT: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TopologyNode {
    pub(crate) id: NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) zone: Option<String>,
    pub(crate) is_live: bool,
    /// Whether the node is live and eligible to lead.
    pub(crate) can_lead: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum PeerSet {
    /// Every member: the fleet is a full mesh, or this node is a hub.
    #[default]
    All,
    Partial {
        /// The peers with which this node gossips.
        neighbours: HashSet<SocketAddr>,
        hubs: HashSet<SocketAddr>,
    },
}

impl PeerSet {
    /// Selects the peers of `local`. `others` holds all other known members, whether live or not.
    pub(crate) fn select(
        local: &TopologyNode,
        others: &[TopologyNode],
        leader: Option<&NodeId>,
    ) -> Self {
        let fleet_size = others.len() + 1;
        if fleet_size <= MAX_FULL_MESH_NODES {
            return Self::All;
        }
        let eligible = others.iter().chain([local]).filter(|node| node.can_lead);
        let hub_ids: HashSet<&NodeId> = likely_successors(eligible).chain(leader).collect();
        if hub_ids.contains(&local.id) {
            return Self::All;
        }
        let threshold = neighbour_threshold(fleet_size);
        let is_neighbour = |address: &SocketAddr| pair_hash(local.address, *address) < threshold;
        Self::Partial {
            neighbours: others
                .iter()
                .map(|node| node.address)
                .filter(is_neighbour)
                .chain(ring_neighbours(local, others))
                .collect(),
            hubs: others
                .iter()
                .filter(|node| hub_ids.contains(&node.id))
                .map(|node| node.address)
                .collect(),
        }
    }

    pub(crate) fn contains(&self, address: SocketAddr) -> bool {
        match self {
            Self::All => true,
            Self::Partial { neighbours, hubs } => {
                neighbours.contains(&address) || hubs.contains(&address)
            }
        }
    }

    pub(crate) fn is_all(&self) -> bool {
        *self == Self::All
    }

    /// Returns whether failover depends on the link to `address`.
    pub(crate) fn is_watched(&self, address: SocketAddr) -> bool {
        match self {
            Self::All => true,
            Self::Partial { hubs, .. } => hubs.contains(&address),
        }
    }
}

/// Returns the nodes with the lowest IDs. These often share a subnet, so the result also has the node that would lead
/// if the first node's whole zone were lost.
fn likely_successors<'n>(
    eligible: impl Iterator<Item = &'n TopologyNode>,
) -> impl Iterator<Item = &'n NodeId> {
    let mut nodes: Vec<_> = eligible.collect();
    nodes.sort_by_key(|node| &node.id);
    let first_zone = nodes.first().map(|node| &node.zone);
    let in_other_zone = nodes.iter().find(|node| Some(&node.zone) != first_zone);
    let in_other_zone = in_other_zone.copied();
    let lowest = nodes.into_iter().take(HUB_COUNT);
    lowest.chain(in_other_zone).map(|node| &node.id)
}

/// Returns the live nodes before and after `local`, on a ring that is ordered by the hashes of the addresses.
fn ring_neighbours(
    local: &TopologyNode,
    others: &[TopologyNode],
) -> impl Iterator<Item = SocketAddr> {
    let position = |address: SocketAddr| mix(address_hash(address));
    let origin = position(local.address);
    let distance = |address: &SocketAddr| position(*address).wrapping_sub(origin);
    let live = others.iter().filter(|node| node.is_live);
    let addresses = live.map(|node| node.address);
    let next = addresses.clone().min_by_key(distance);
    next.into_iter().chain(addresses.max_by_key(distance))
}

/// Returns the fraction of its scheduled gossip exchanges that a node starts, in a fleet of `nodes` nodes.
///
/// Gossip messages grow with the fleet. Above [`MAX_FULL_GOSSIP_NODES`], a node therefore skips some exchanges.
pub(crate) fn gossip_sample_rate(nodes: usize) -> f64 {
    let nodes = u32::try_from(nodes.max(1)).unwrap_or(u32::MAX);
    (f64::from(MAX_FULL_GOSSIP_NODES) / f64::from(nodes)).clamp(MIN_GOSSIP_SAMPLE_RATE, 1.0)
}

/// Returns the `pair_hash` below which two nodes are neighbours, in a fleet of `nodes` nodes.
///
/// The fleet size is first rounded up to a power of two, so that nodes with slightly different counts usually get the
/// same threshold. Two nodes are then neighbours with probability `MAX_AVERAGE_NEIGHBOURS / rounded size`.
fn neighbour_threshold(nodes: usize) -> u64 {
    let nodes = u64::try_from(nodes).unwrap_or(u64::MAX);
    let rounded_nodes = nodes.checked_next_power_of_two().unwrap_or(u64::MAX);
    (u64::MAX / rounded_nodes).saturating_mul(MAX_AVERAGE_NEIGHBOURS)
}

/// Hashes a pair of addresses. The result must be the same at both ends and in every release.
fn pair_hash(a: SocketAddr, b: SocketAddr) -> u64 {
    let (low, high) = (a.min(b), a.max(b));
    mix(mix(address_hash(low)) ^ address_hash(high))
}

fn address_hash(address: SocketAddr) -> u64 {
    let ip = match address.ip() {
        IpAddr::V4(ip) => u64::from(ip.to_bits()),
        IpAddr::V6(ip) => {
            let [a, b, c, d, e, f, g, h] = ip.segments().map(u64::from);
            mix(a << 48 | b << 32 | c << 16 | d) ^ (e << 48 | f << 32 | g << 16 | h)
        }
    };
    mix(ip) ^ u64::from(address.port())
}

/// Mixes the bits of `number` with the SplitMix64 finalizer (Steele, Lea and Flood, 2014, section 3).
fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of hops between neighbours within which gossip must reach every node.
    const MAX_HOPS: usize = 6;
    const MAX_AVERAGE_LINKS: usize = 40;

    /// Returns `size` eligible nodes, in the order of their IDs.
    fn fleet(size: usize) -> Vec<TopologyNode> {
        (0..size)
            .map(|number| TopologyNode {
                id: NodeId::new(format!("lb{number:04}")).unwrap(),
                address: format!("10.0.{}.{}:7440", number / 250, number % 250)
                    .parse()
                    .unwrap(),
                zone: None,
                is_live: true,
                can_lead: true,
            })
            .collect()
    }

    /// Returns the peers of `fleet[index]` if `fleet[leader]` is the leader.
    fn peers_of(fleet: &[TopologyNode], index: usize, leader: usize) -> PeerSet {
        let other_nodes: Vec<_> = fleet
            .iter()
            .filter(|node| node.id != fleet[index].id)
            .cloned()
            .collect();
        PeerSet::select(&fleet[index], &other_nodes, Some(&fleet[leader].id))
    }

    #[test]
    fn only_a_small_fleet_is_a_full_mesh() {
        let small = fleet(MAX_FULL_MESH_NODES);
        assert!((0..MAX_FULL_MESH_NODES).all(|index| peers_of(&small, index, 0).is_all()));
        let large = fleet(MAX_FULL_MESH_NODES + 1);
        let non_hub = 20;
        assert!(!peers_of(&large, non_hub, 0).is_all());
    }

    #[test]
    fn links_are_symmetric_and_neighbours_reach_all_nodes() {
        for size in [33, 50, 200] {
            let fleet = fleet(size);
            let (leader, non_hub) = (20, 30);
            let peer_sets: Vec<_> = (0..size)
                .map(|index| peers_of(&fleet, index, leader))
                .collect();
            let mut links = 0;
            for (from, peers) in peer_sets.iter().enumerate() {
                for (to, node) in fleet.iter().enumerate() {
                    let is_linked = peers.contains(node.address);
                    assert_eq!(is_linked, peer_sets[to].contains(fleet[from].address));
                    links += usize::from(is_linked && from != to);
                }
            }
            assert!(links / size < MAX_AVERAGE_LINKS, "{size}: {links}");
            // Starting from one node, follow only the links between neighbours, without the hubs.
            let mut reached = HashSet::from([non_hub]);
            for _ in 0..MAX_HOPS {
                let next_hop = reached
                    .iter()
                    .flat_map(|from: &usize| match &peer_sets[*from] {
                        PeerSet::All => Vec::new(),
                        PeerSet::Partial { neighbours, .. } => (0..size)
                            .filter(|to| neighbours.contains(&fleet[*to].address))
                            .collect(),
                    });
                let next_hop: Vec<_> = next_hop.collect();
                reached.extend(next_hop);
            }
            assert_eq!(reached.len(), size);
        }
    }

    #[test]
    fn hubs_connect_to_all_nodes() {
        let mut fleet = fleet(200);
        let (ineligible, leader, non_hub) = (1, 77, 150);
        fleet[ineligible].can_lead = false;
        // The hubs are the first three eligible nodes and the leader.
        for hub in [0, 2, 3, leader] {
            assert!(peers_of(&fleet, hub, leader).is_all(), "{hub}");
            assert!(
                peers_of(&fleet, non_hub, leader).contains(fleet[hub].address),
                "{hub}"
            );
        }
        assert!(!peers_of(&fleet, ineligible, leader).is_all());
    }

    #[test]
    fn hub_in_another_zone_can_replace_the_first_zone() {
        let mut fleet = fleet(200);
        for (index, node) in fleet.iter_mut().enumerate() {
            node.zone = Some(format!("zone-{}", index / 70));
        }
        let hubs = (0..200).filter(|index| peers_of(&fleet, *index, 0).is_all());
        assert_eq!(hubs.collect::<Vec<_>>(), [0, 1, 2, 70]);
    }

    #[test]
    fn every_node_has_two_live_neighbours() {
        // The hash gives 10.0.15.14 no neighbour in this fleet.
        let mut fleet = fleet(33);
        for (node, host) in fleet.iter_mut().zip(1..) {
            node.address = ([10, 0, 15, host], 7440).into();
            node.is_live = host % 2 == 0;
        }
        for index in HUB_COUNT..fleet.len() {
            let PeerSet::Partial { neighbours, .. } = peers_of(&fleet, index, 0) else {
                panic!("{index} is a hub");
            };
            let live = fleet.iter().filter(|node| node.is_live);
            let count = live
                .filter(|node| neighbours.contains(&node.address))
                .count();
            assert!(count >= 2, "{index}: {neighbours:?}");
        }
    }

    #[test]
    fn adding_a_node_changes_only_the_links_beside_it_on_the_ring() {
        let (before, after) = (fleet(200), fleet(201));
        let addresses: Vec<_> = before.iter().map(|node| node.address).collect();
        // Skip the first nodes, which include the hubs that connect to every node.
        let changed = (4..200).filter(|index| {
            let (before, after) = (peers_of(&before, *index, 0), peers_of(&after, *index, 0));
            addresses
                .iter()
                .any(|address| before.contains(*address) != after.contains(*address))
        });
        assert!(changed.count() <= 2);
    }
}
