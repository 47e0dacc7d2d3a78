//! Quorum rules for a new node, which has never been part of a quorum. Such a node knows its fleet only through its
//! *seeds*, the peer addresses in `agent.toml`, so it needs a majority of the seeds to be live.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use hafleet_model::NodeId;

use crate::membership::MembershipInputs;
use crate::view::{PeerObservation, SeedShortfall};

#[derive(Debug, Default)]
pub(crate) struct SeedStatus {
    /// The seeds that have never been reached. Each counts as a dead member, because a node may exist at that address.
    pub(crate) unreached_seeds: Vec<String>,
    /// Set unless a majority of the seeds is live. While it is set, this node has no quorum.
    pub(crate) seed_shortfall: Option<SeedShortfall>,
    /// See [`View::founding_seeds`](crate::View::founding_seeds).
    pub(crate) founding_seeds: Vec<Vec<NodeId>>,
}

impl SeedStatus {
    /// Classifies the seeds. A seed is *reached* if its node is known, whether or not that node is still live.
    pub(crate) fn evaluate(
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &MembershipInputs,
    ) -> Self {
        let observation_at = |address| peer_at(observations, inputs, address);
        let is_local = |address: SocketAddr| inputs.local_addresses.contains(&address);
        let is_reached = |address| is_local(address) || observation_at(address).is_some();
        let is_live = |address| {
            let is_peer_live = |observation: &PeerObservation| observation.liveness().is_live();
            is_local(address) || observation_at(address).is_some_and(is_peer_live)
        };

        let seed_count = inputs.seeds.len();
        let is_local_node_a_seed = inputs.seeds.unmatched(is_local).len() < seed_count;
        let unreachable = inputs.seeds.unmatched(is_live);
        // This node counts towards the total even if it is not listed as a seed.
        let total = seed_count + usize::from(!is_local_node_a_seed);
        let lacks_majority = unreachable.len() * 2 >= total;
        Self {
            unreached_seeds: inputs.seeds.unmatched(is_reached),
            seed_shortfall: lacks_majority.then_some(SeedShortfall { unreachable, total }),
            founding_seeds: Vec::new(),
        }
    }
}

/// Returns the known nodes at each seed. This node counts as a seed even if it is not listed.
pub(crate) fn nodes_by_seed(
    local_id: &NodeId,
    observations: &BTreeMap<NodeId, PeerObservation>,
    inputs: &MembershipInputs,
) -> Vec<Vec<NodeId>> {
    let node_at = |address: &SocketAddr| match inputs.local_addresses.contains(address) {
        true => Some(local_id.clone()),
        false => peer_at(observations, inputs, *address).map(|peer| peer.report.id.clone()),
    };
    let nodes_at = |addresses: &[SocketAddr]| addresses.iter().filter_map(node_at).collect();
    let mut seeds: Vec<Vec<_>> = inputs.seeds.iter().map(nodes_at).collect();
    if !seeds.iter().any(|nodes| nodes.contains(local_id)) {
        seeds.push(vec![local_id.clone()]);
    }
    seeds
}

/// Returns the node that responded at `address`, which may advertise another address, or else a node that advertises it.
fn peer_at<'a>(
    observations: &'a BTreeMap<NodeId, PeerObservation>,
    inputs: &MembershipInputs,
    address: SocketAddr,
) -> Option<&'a PeerObservation> {
    let link = inputs.links.get(&address);
    let peer = link.and_then(|link| link.peer.as_ref());
    let mut peers = observations.values();
    peer.and_then(|peer| observations.get(peer))
        .or_else(|| peers.find(|observation| observation.report.address == address))
}

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use super::*;
    use crate::links::LinkStatus;
    use crate::seeds::ResolvedSeeds;
    use crate::view::LinkState;

    fn address(number: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, number], 7400))
    }

    /// Evaluates the `seeds` of node 1. Node 1 knows the nodes in `reached`, and the nodes in `live` are up.
    fn evaluate_seeds(seeds: &[u8], reached: &[u8], live: &[u8]) -> SeedStatus {
        let id = |number: u8| NodeId::new(format!("n{number}")).unwrap();
        let observation = |number: u8| PeerObservation {
            report: crate::facts::blank_report(id(number), 1, address(number)).into(),
            is_current: true,
            is_alive_in_gossip: live.contains(&number),
            has_recent_heartbeat: live.contains(&number),
            may_have_exited: false,
            has_left: false,
            successor: None,
            quorum_size: None,
            is_refusal_outweighed: false,
            link: None,
            conflict_digests: BTreeMap::new(),
            last_seen_ms: 0,
        };
        let connected = |number: &u8| {
            let status = LinkStatus::new(LinkState::Connecting, Some(id(*number)));
            (address(*number), status)
        };
        let observations = reached
            .iter()
            .map(|number| (id(*number), observation(*number)));
        let seeds = seeds
            .iter()
            .map(|number| (format!("n{number}:7400"), vec![address(*number)]));
        let inputs = MembershipInputs {
            links: reached.iter().map(connected).collect::<HashMap<_, _>>(),
            local_addresses: HashSet::from([address(1)]),
            seeds: ResolvedSeeds::new(seeds),
            ..MembershipInputs::default()
        };
        SeedStatus::evaluate(&observations.collect(), &inputs)
    }

    #[test]
    fn majority_of_seeds_must_be_live() {
        let shortfall = |status: SeedStatus| {
            status
                .seed_shortfall
                .map(|shortfall| shortfall.unreachable.len())
        };
        assert_eq!(shortfall(evaluate_seeds(&[1, 2, 3], &[2], &[2])), None);
        assert_eq!(shortfall(evaluate_seeds(&[1, 2, 3], &[2, 3], &[])), Some(2));
        // Live nodes that are not seeds do not count, because most seeds may be on the other side of a partition.
        let live_nodes = [2, 4, 5, 6, 7];
        assert_eq!(
            shortfall(evaluate_seeds(&[2, 3, 8], &live_nodes, &live_nodes)),
            Some(2)
        );
        assert_eq!(
            shortfall(evaluate_seeds(&[2, 3, 8], &[2, 3], &[2, 3])),
            None
        );
    }

    #[test]
    fn node_counts_itself_when_not_among_its_seeds() {
        assert!(evaluate_seeds(&[2, 3], &[2], &[2]).seed_shortfall.is_none());
        let alone = evaluate_seeds(&[2, 3], &[], &[]);
        assert_eq!(alone.seed_shortfall.unwrap().total, 3);
        assert_eq!(alone.unreached_seeds.len(), 2);
        assert!(
            evaluate_seeds(&[], &[], &[]).seed_shortfall.is_none(),
            "a single-node fleet needs no seeds"
        );
    }
}
