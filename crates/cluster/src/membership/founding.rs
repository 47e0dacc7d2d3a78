//! Decides when a new node *founds* a fleet together with most of its *seeds*, the peers in its configuration. A node
//! that has founded or joined a fleet is *established*. A node that knows of a fleet ID never founds a fleet.

use std::collections::BTreeMap;

use hafleet_model::{DocumentKind, NodeId};

use super::{Membership, MembershipInputs};
use crate::bootstrap::{SeedStatus, nodes_by_seed};
use crate::storage::Establishment;
use crate::view::PeerObservation;

impl Membership {
    /// Marks this node as established if a leader has admitted it, or if it can found a fleet.
    ///
    /// Returns the status of the missing seeds, which count as dead members in this node's quorum. An admitted node
    /// gets an empty status. For a node that has founded a fleet, see [`Membership::confirm_founding`].
    pub(super) fn evaluate_seeds_and_establish(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &MembershipInputs,
    ) -> SeedStatus {
        if self.is_listed() {
            // Seeds no longer count. The establishment matters only if the fleet returns to the rules of 0.5.0.
            let is_confirmed = self.roster.is_established() && !self.roster.is_founding();
            return match self.votes() && !is_confirmed {
                true => self.set_establishment(Establishment::Confirmed, SeedStatus::default()),
                false => SeedStatus::default(),
            };
        }
        if self.roster.is_established() {
            return self.confirm_founding(observations, inputs);
        }
        let seed_status = SeedStatus::evaluate(observations, inputs);
        if inputs.gossip.has_admitted(&self.local_id) {
            return self.set_establishment(Establishment::Confirmed, seed_status);
        }

        // If a fleet already exists, wait for its leader to admit this node. A majority of live seeds is not
        // enough, because those seeds could be on the minority side of a partition.
        let belongs_to_running_fleet = |peer: &PeerObservation| {
            let report = &peer.report;
            peer.liveness().is_live()
                && !report.is_new
                && report.stored_revisions.contains_key(&DocumentKind::Spec)
        };
        let has_fleet_id = self.documents.effective_fleet_id().is_some()
            || (observations.values()).any(|peer| peer.report.fleet_id.is_some());
        if (has_fleet_id && self.roster.is_new())
            || observations.values().any(belongs_to_running_fleet)
        {
            return seed_status;
        }

        // No fleet is running yet, so this node founds one as soon as most known nodes and seeds are live.
        let removed = &self.roll.removed;
        let counted = observations.iter().filter(|(id, _)| !removed.contains(*id));
        let local_count = usize::from(!removed.contains(&self.local_id));
        let known_count = local_count + counted.clone().count() + seed_status.unreached_seeds.len();
        let live = counted.filter(|(_, observation)| observation.liveness().is_live());
        let is_majority_live = (local_count + live.count()) * 2 > known_count;
        // `seed_shortfall` is set if too few of the seeds are live.
        if !is_majority_live || seed_status.seed_shortfall.is_some() {
            return seed_status;
        }
        self.founding_since = self.clock.now();
        self.set_establishment(Establishment::Founding, seed_status)
    }

    /// Returns the seed status of an established node. The status is empty unless the node has just founded a fleet.
    ///
    /// Until the founding is confirmed, each of the node's quorums must include most of its seeds. This guards
    /// against a partition during the founding: both sides may briefly count the same seed as live, and each side may
    /// then found a fleet. The founding is confirmed in either of these cases:
    ///
    /// - A majority of the seeds is live after `confirmation_delay`, or when this node receives a user's change from
    ///   a leader. The endpoints do not count, because discovery writes them.
    /// - The fleet has committed a spec, or has removed a node, which may be a lost seed.
    fn confirm_founding(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &MembershipInputs,
    ) -> SeedStatus {
        if !self.roster.is_founding() {
            return SeedStatus::default();
        }
        let seed_shortfall = SeedStatus::evaluate(observations, inputs).seed_shortfall;
        let has_delay_passed = self
            .clock
            .now()
            .saturating_duration_since(self.founding_since)
            >= self.confirmation_delay;
        let has_received_change = self.leadership.claim().is_none()
            && self
                .documents
                .heads()
                .iter()
                .any(|(kind, _)| !kind.is_observed());
        let is_running = self.documents.fleet_id().is_some() || !self.roll.removed.is_empty();
        let is_confirmed =
            is_running || (seed_shortfall.is_none() && (has_received_change || has_delay_passed));
        let seed_status = SeedStatus {
            seed_shortfall,
            founding_seeds: nodes_by_seed(&self.local_id, observations, inputs),
            ..SeedStatus::default()
        };
        match is_confirmed {
            true => self.set_establishment(Establishment::Confirmed, seed_status),
            false => seed_status,
        }
    }

    /// Marks this node as established, so that its quorum is computed from the stored member list.
    ///
    /// Returns an empty status, or the unchanged `seed_status` if the write fails.
    fn set_establishment(
        &mut self,
        establishment: Establishment,
        seed_status: SeedStatus,
    ) -> SeedStatus {
        match self.roster.set_establishment(establishment) {
            Ok(()) => SeedStatus::default(),
            Err(error) => {
                let now = self.clock.now();
                let message = error.to_string();
                if self.throttle.should_log(now, "established", &message) {
                    tracing::error!(%error, "failed to persist that this node has joined the fleet");
                }
                seed_status
            }
        }
    }
}
