//! Keeps a node from leading with too small a quorum.
//!
//! A node that was down during a join learns of it only through gossip, which forgets unreachable nodes. Peers that
//! still count such nodes therefore gossip the size of their quorum, and one of those peers leads.

use std::collections::BTreeMap;

use hafleet_model::{DocumentKind, NodeId};

use super::{Membership, MembershipInputs};
use crate::view::PeerObservation;

impl Membership {
    /// See [`Facts::quorum_size`](crate::facts::Facts::quorum_size).
    pub(super) fn quorum_size_to_gossip(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &MembershipInputs,
    ) -> Option<usize> {
        let is_propagated = |peer: &PeerObservation| inputs.gossip.propagates(&peer.report.id);
        if self.peers_in_fleet(observations).all(is_propagated) {
            return None;
        }
        // The leader may not have seen a joining node yet, and must not be deposed for that.
        let is_joining = |peer: &PeerObservation| peer.report.is_new && is_propagated(peer);
        let peers = self.peers_in_fleet(observations);
        Some(self.majority_with(peers.filter(|peer| !is_joining(peer)).count()))
    }

    /// Returns whether a peer that can lead needs a larger quorum than this node.
    pub(super) fn has_missed_joins(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
    ) -> bool {
        let sizes = self.peers_in_fleet(observations).filter_map(|peer| {
            let size = peer.quorum_size?;
            // A peer with older overrides may still count removed nodes.
            let overrides = peer.report.stored_revisions.get(&DocumentKind::Overrides);
            let is_informed = overrides.copied() >= self.removed.last_removal();
            let can_lead = peer.report.unfit_reason.is_none() || peer.report.awaits_admission;
            (is_informed && can_lead && peer.liveness().is_live()).then_some(size)
        });
        sizes.max().is_some_and(|size| {
            size > self.majority_with(self.peers_in_fleet(observations).count())
        })
    }

    /// Returns the peers that are neither removed nor known to belong to another fleet.
    fn peers_in_fleet<'a>(
        &'a self,
        observations: &'a BTreeMap<NodeId, PeerObservation>,
    ) -> impl Iterator<Item = &'a PeerObservation> {
        let fleet_id = self.documents.fleet_id();
        observations.values().filter(move |peer| {
            let fleet_ids = peer.report.fleet_id.zip(fleet_id);
            fleet_ids.is_none_or(|(other, own)| other == own)
                && !self.removed.nodes().contains(&peer.report.id)
        })
    }

    /// Returns the size of a majority of this node and `peer_count` peers.
    fn majority_with(&self, peer_count: usize) -> usize {
        let members = peer_count + usize::from(!self.removed.nodes().contains(&self.local_id));
        members / 2 + 1
    }
}
