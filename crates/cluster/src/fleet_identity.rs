//! Decides which fleet's documents a node keeps when nodes from several fleets meet.
//!
//! A fleet's ID is stored in its spec. The ID is *committed* once a quorum has stored that spec. Each node reports the
//! committed ID of its fleet. A node that has none yet can *adopt* the committed ID of its peers.
//!
//! Fleets meet if, for example, a node first runs standalone and then joins other nodes. `membership::identity` selects
//! the peers that take part, so that two fleets of several nodes never meet here. The fleet with a majority of
//! those nodes wins. The other nodes *switch*: they keep their own documents only as conflicts, and fetch
//! the winning fleet's. If no fleet has a majority, the highest [`FleetRank`] wins, and then the highest ID.

use hafleet_model::{FleetId, FleetRank, RevisionId};

/// The fields of a node's report that identify its fleet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NodeFleetState {
    /// The fleet ID, once the node knows that a quorum has stored it.
    pub(crate) committed_id: Option<FleetId>,
    pub(crate) rank: Option<FleetRank>,
    /// The node's newest spec.
    pub(crate) spec: Option<RevisionId>,
}

#[derive(Debug)]
pub(crate) struct FleetIdInputs<'s, F> {
    pub(crate) local: NodeFleetState,
    /// The fleet ID in the newest local spec, whether or not it is committed.
    pub(crate) spec_fleet_id: Option<FleetId>,
    /// The live peers that count towards the quorum.
    pub(crate) peers: &'s [NodeFleetState],
    /// The number of nodes that count towards the quorum, including this node and dead nodes.
    pub(crate) member_count: usize,
    /// Returns whether a spec revision is in the local history.
    pub(crate) is_in_history: F,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FleetIdDecision {
    Keep,
    /// Record this ID as the node's committed ID. The local documents belong to that fleet, so they are kept.
    Adopt(FleetId),
    /// Switch to another fleet. The value is that fleet's committed ID, or `None` if it has none yet. The caller
    /// switches only after the decision has been stable for a while.
    Switch(Option<FleetId>),
}

impl<F: Fn(RevisionId) -> bool> FleetIdInputs<'_, F> {
    pub(crate) fn decide(&self) -> FleetIdDecision {
        match self.local.committed_id {
            Some(local_fleet_id) => self.decide_with_committed_id(local_fleet_id),
            None => self.decide_without_committed_id(),
        }
    }

    fn is_majority(&self, count: usize) -> bool {
        count * 2 > self.member_count
    }

    fn are_all_live(&self) -> bool {
        self.peers.len() + 1 == self.member_count
    }

    /// Returns the committed ID that enough peers share to form a majority of the members without this node.
    fn majority_fleet_id(&self) -> Option<FleetId> {
        let mut fleet_ids = self.peers.iter().filter_map(|peer| peer.committed_id);
        fleet_ids.find(|fleet_id| {
            let has_same_id = |peer: &&NodeFleetState| peer.committed_id == Some(*fleet_id);
            self.is_majority(self.peers.iter().filter(has_same_id).count())
        })
    }

    fn decide_with_committed_id(&self, local_fleet_id: FleetId) -> FleetIdDecision {
        if let Some(majority_fleet_id) = self.majority_fleet_id() {
            return match majority_fleet_id == local_fleet_id {
                true => FleetIdDecision::Keep,
                false => FleetIdDecision::Switch(Some(majority_fleet_id)),
            };
        }
        // Keep the local documents if this node and the peers with the same ID form a majority together.
        let same_fleet_peers = self
            .peers
            .iter()
            .filter(|peer| peer.committed_id == Some(local_fleet_id));
        if self.is_majority(same_fleet_peers.count() + 1) {
            return FleetIdDecision::Keep;
        }

        // Switch if the majority belongs to another fleet that has no committed ID yet. A peer belongs to such a fleet
        // if the peer has no committed ID and its spec is not in the local history.
        let is_unrelated = |peer: &&NodeFleetState| {
            let has_unknown_spec = peer.spec.is_some_and(|spec| !(self.is_in_history)(spec));
            peer.committed_id.is_none() && has_unknown_spec
        };
        if self.is_majority(self.peers.iter().filter(is_unrelated).count()) {
            return FleetIdDecision::Switch(None);
        }

        self.break_tie(local_fleet_id)
    }

    /// Decides between fleets of which none has a majority. Every live node must have a committed ID.
    fn break_tie(&self, local_fleet_id: FleetId) -> FleetIdDecision {
        let nodes = || self.peers.iter().chain([&self.local]);
        if nodes().any(|node| node.committed_id.is_none()) {
            return FleetIdDecision::Keep;
        }
        // Compare only IDs if a rank is unknown, as one of a later version is.
        let are_all_ranked = nodes().all(|node| node.rank.is_some());
        let claims = nodes().map(|node| (node.rank.filter(|_| are_all_ranked), node.committed_id));
        let (rank, winner) = claims.max().unwrap_or_default();
        // Dead members could change the result, unless this node is alone in its fleet.
        let is_alone = rank == Some(FleetRank::Shared) && self.local.rank < rank;
        match winner != Some(local_fleet_id) && (self.are_all_live() || is_alone) {
            true => FleetIdDecision::Switch(winner),
            false => FleetIdDecision::Keep,
        }
    }

    fn decide_without_committed_id(&self) -> FleetIdDecision {
        // Adopt a peer's committed ID if the local spec contains that ID, or if the peer has the same spec.
        for peer in self.peers {
            let Some(fleet_id) = peer.committed_id else {
                continue;
            };
            let has_id_of_local_spec = self.spec_fleet_id == Some(fleet_id);
            let has_same_spec = self.local.spec.is_some() && peer.spec == self.local.spec;
            if has_id_of_local_spec || has_same_spec {
                return FleetIdDecision::Adopt(fleet_id);
            }
        }

        // A node without a spec has no documents to lose, so it adopts the majority's ID instead of switching.
        let Some(local_spec) = self.local.spec else {
            return match self.majority_fleet_id() {
                Some(fleet_id) => FleetIdDecision::Adopt(fleet_id),
                None => FleetIdDecision::Keep,
            };
        };

        // The local spec matches no peer with a committed ID. Find the winning fleet, if there is one.
        let Some(fleet_id) = self.majority_fleet_id().or_else(|| self.tie_break_winner()) else {
            return FleetIdDecision::Keep;
        };

        // Switch to the winning fleet, unless this node may be a member of it that merely lags behind. That is possible
        // only if both of these hold:
        //
        // - The winning fleet has a newer spec.
        // - The local spec contains no fleet ID. Any ID in it would be another fleet's, since no peer matched it above.
        //
        // In that case, keep the documents. Fetching the newer spec will show whether it descends from the local spec.
        let winning_peers = self
            .peers
            .iter()
            .filter(|peer| peer.committed_id == Some(fleet_id));
        let is_behind = winning_peers
            .filter_map(|peer| peer.spec)
            .any(|spec| spec > local_spec);
        let may_be_lagging = is_behind && self.spec_fleet_id.is_none();
        match may_be_lagging {
            true => FleetIdDecision::Keep,
            false => FleetIdDecision::Switch(Some(fleet_id)),
        }
    }

    /// Returns the highest committed ID among the peers, as the winner of a tie. Only a node without a committed ID
    /// calls this method.
    ///
    /// Returns `None` if a node is down, or if the local fleet has a majority. A peer counts as part of the local fleet
    /// if it has no committed ID either, and its spec is in the local history.
    fn tie_break_winner(&self) -> Option<FleetId> {
        let peers_sharing_history = self.peers.iter().filter(|peer| {
            let spec = peer.spec;
            peer.committed_id.is_none() && spec.is_some_and(|spec| (self.is_in_history)(spec))
        });
        let has_local_majority = self.is_majority(peers_sharing_history.count() + 1);
        if !self.are_all_live() || has_local_majority {
            return None;
        }
        self.peers.iter().filter_map(|peer| peer.committed_id).max()
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::{Digest, Revision, Term};

    use super::*;

    /// Returns two fleet IDs, the lower first.
    fn two_fleet_ids() -> (FleetId, FleetId) {
        (FleetId::generate(1, 0), FleetId::generate(2, 0))
    }

    fn spec(term: u64, sequence: u64) -> Option<RevisionId> {
        Some(RevisionId {
            revision: Revision::new(Term(term), sequence),
            digest: Digest::of(format!("{term}.{sequence}").as_bytes()),
        })
    }

    fn node(committed_id: Option<FleetId>, spec: Option<RevisionId>) -> NodeFleetState {
        NodeFleetState {
            committed_id,
            rank: None,
            spec,
        }
    }

    /// Returns the decision of the node `local`, whose past specs are `history`. `peers` lists only the live peers, but
    /// `member_count` also includes `local` and the dead nodes.
    fn decide(
        local: NodeFleetState,
        history: &[Option<RevisionId>],
        peers: &[NodeFleetState],
        member_count: usize,
    ) -> FleetIdDecision {
        let inputs = FleetIdInputs {
            local,
            spec_fleet_id: None,
            peers,
            member_count,
            is_in_history: |spec| history.contains(&Some(spec)),
        };
        inputs.decide()
    }

    #[test]
    fn standalone_node_switches_only_to_a_majority_fleet() {
        let (fleet_id, standalone_id) = two_fleet_ids();
        let member = node(Some(fleet_id), spec(1, 5));
        let standalone = node(Some(standalone_id), spec(3, 3));
        let decision = decide(standalone, &[], &[member, member, member], 4);
        assert_eq!(decision, FleetIdDecision::Switch(Some(fleet_id)));
        assert_eq!(
            decide(member, &[], &[member, member, standalone], 4),
            FleetIdDecision::Keep
        );
        // Two of the four nodes are down, so no fleet has a majority and neither live node switches.
        assert_eq!(decide(member, &[], &[standalone], 4), FleetIdDecision::Keep);
        assert_eq!(decide(standalone, &[], &[member], 4), FleetIdDecision::Keep);
    }

    #[test]
    fn higher_fleet_id_wins_a_tie_when_all_nodes_are_live() {
        let (lower_id, higher_id) = two_fleet_ids();
        let (lower, higher) = (
            node(Some(lower_id), spec(9, 9)),
            node(Some(higher_id), spec(1, 1)),
        );
        assert_eq!(
            decide(lower, &[], &[lower, higher, higher], 4),
            FleetIdDecision::Switch(Some(higher_id))
        );
        assert_eq!(
            decide(higher, &[], &[higher, lower, lower], 4),
            FleetIdDecision::Keep
        );
        assert_eq!(
            decide(lower, &[], &[higher, higher], 5),
            FleetIdDecision::Keep,
            "two nodes are down"
        );
    }

    #[test]
    fn higher_rank_wins_a_tie_unless_a_rank_is_unknown() {
        use FleetRank::{Joining, Shared, Standalone};
        let (lower_id, higher_id) = two_fleet_ids();
        for (lower_rank, higher_rank, member_count, winner) in [
            (Some(Shared), Some(Standalone), 2, Some(lower_id)),
            (Some(Standalone), Some(Joining), 2, Some(lower_id)),
            (Some(Shared), None, 2, Some(higher_id)),
            (None, Some(Joining), 2, Some(higher_id)),
            // One member is dead.
            (Some(Shared), Some(Joining), 3, Some(lower_id)),
            (Some(Shared), Some(Shared), 3, None),
        ] {
            let ranked = |id, rank| NodeFleetState {
                rank,
                ..node(Some(id), spec(1, 1))
            };
            let (lower, higher) = (ranked(lower_id, lower_rank), ranked(higher_id, higher_rank));
            for (local, peer) in [(lower, higher), (higher, lower)] {
                let expected = match winner == peer.committed_id {
                    true => FleetIdDecision::Switch(winner),
                    false => FleetIdDecision::Keep,
                };
                assert_eq!(
                    decide(local, &[], &[peer], member_count),
                    expected,
                    "{local:?}, {peer:?}"
                );
            }
        }
    }

    #[test]
    fn node_without_a_committed_id_decides_by_comparing_specs() {
        let (fleet_id, _) = two_fleet_ids();
        let with_fleet_id = node(Some(fleet_id), spec(1, 5));
        let up_to_date = node(None, spec(1, 5));
        assert_eq!(
            decide(up_to_date, &[], &[with_fleet_id], 3),
            FleetIdDecision::Adopt(fleet_id)
        );
        // The local spec is older and may be an ancestor of the fleet's spec. The node waits for the fleet's spec.
        let behind = node(None, spec(1, 4));
        assert_eq!(
            decide(behind, &[], &[with_fleet_id, with_fleet_id], 3),
            FleetIdDecision::Keep
        );
        // A node without a spec adopts the majority's ID.
        let empty = node(None, None);
        assert_eq!(
            decide(empty, &[], &[with_fleet_id], 3),
            FleetIdDecision::Keep,
            "a single peer is not enough evidence"
        );
        assert_eq!(
            decide(empty, &[], &[with_fleet_id, with_fleet_id], 3),
            FleetIdDecision::Adopt(fleet_id)
        );
        // The local spec is newer than the fleet's spec, so it cannot be an ancestor. The node switches.
        let diverged = node(None, spec(3, 3));
        assert_eq!(
            decide(diverged, &[], &[with_fleet_id, with_fleet_id], 3),
            FleetIdDecision::Switch(Some(fleet_id))
        );
    }

    #[test]
    fn lagging_peers_are_not_mistaken_for_another_fleet() {
        let (fleet_id, _) = two_fleet_ids();
        let local = node(Some(fleet_id), spec(1, 5));
        let history = [spec(1, 4), spec(1, 5)];
        let lagging = node(None, spec(1, 4));
        assert_eq!(
            decide(local, &history, &[lagging, lagging], 3),
            FleetIdDecision::Keep
        );
        // A majority whose spec is not in the local history is another fleet.
        let unrelated = node(None, spec(7, 1));
        assert_eq!(
            decide(local, &history, &[unrelated, unrelated], 3),
            FleetIdDecision::Switch(None)
        );
        // Peers without a spec do not count as another fleet.
        assert_eq!(
            decide(local, &history, &[node(None, None); 2], 3),
            FleetIdDecision::Keep
        );
    }

    #[test]
    fn committed_id_wins_unless_the_uncommitted_fleet_has_a_majority() {
        let (uncommitted_id, committed_id) = two_fleet_ids();
        let decide_for = |spec_fleet_id, local_spec, peers: &[NodeFleetState], member_count| {
            let inputs = FleetIdInputs {
                local: node(None, local_spec),
                spec_fleet_id,
                peers,
                member_count,
                is_in_history: |spec| Some(spec) == local_spec,
            };
            inputs.decide()
        };
        // As the first leader, this node wrote `uncommitted_id`, but no peer stored it. The next leader chose a new ID.
        let committed_peer = node(Some(committed_id), spec(2, 1));
        let decision = decide_for(
            Some(uncommitted_id),
            spec(1, 1),
            &[committed_peer, committed_peer],
            3,
        );
        assert_eq!(decision, FleetIdDecision::Switch(Some(committed_id)));
        // With two nodes, neither has a majority. The committed ID wins, whichever node has the higher revision.
        for local_spec in [spec(1, 1), spec(9, 9)] {
            let decision = decide_for(Some(uncommitted_id), local_spec, &[committed_peer], 2);
            assert_eq!(decision, FleetIdDecision::Switch(Some(committed_id)));
        }
        assert_eq!(
            decide_for(None, spec(9, 9), &[committed_peer], 3),
            FleetIdDecision::Keep,
            "one node is down"
        );
        // An uncommitted ID wins only with a majority. Here, this node and one peer share a spec, and are two of three.
        let peer_with_same_spec = node(None, spec(1, 1));
        assert_eq!(
            decide_for(
                Some(uncommitted_id),
                spec(1, 1),
                &[peer_with_same_spec, committed_peer],
                3
            ),
            FleetIdDecision::Keep
        );
    }
}
