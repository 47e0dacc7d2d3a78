//! The rules by which 0.5.0 infers the voters. They apply while the fleet has no list: before its first spec, and while
//! a member runs 0.5.0. A fleet without a spec needs only conditions 1 and 2 of [`View::is_inferred_quorum`], so the rest
//! of this module can go with the support for 0.5.0.
//!
//! Each member is *new* until it founds a fleet together with most of its seeds, or until a leader *admits* it.
//!
//! A node that was down during a join learns of it only through gossip, which forgets unreachable nodes. Peers that
//! still count such nodes therefore gossip the size of their quorum, and one of those peers leads.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use hafleet_model::{DocumentKind, NodeId};

use super::{Membership, MembershipInputs};
use crate::facts::MAX_ADMITTED;
use crate::view::{Member, PeerObservation, View};

impl View {
    /// Returns whether the selected members form a quorum. All of these conditions must hold:
    ///
    /// 1. There is no [`SeedShortfall`](crate::SeedShortfall), and the selected members represent most of the [`Self::founding_seeds`].
    /// 2. The selected members are a majority of all members.
    /// 3. They include a majority of the admitted members, or exactly half of them with the *tie-breaker*, which is the
    ///    admitted member with the lowest ID.
    ///
    /// Condition 3 matters if new nodes join during a partition. Neither side knows of the other side's new nodes, so
    /// both sides may meet condition 2. Only one side can meet condition 3.
    pub(crate) fn is_inferred_quorum(&self, is_selected: &dyn Fn(&Member) -> bool) -> bool {
        let selected = self.counted().filter(|member| is_selected(member)).count();
        let (selected_admitted, admitted) = self.count_admitted(is_selected);
        let has_enough_admitted = match (selected_admitted * 2).cmp(&admitted) {
            Ordering::Greater => true,
            Ordering::Equal => match self.tie_breaker() {
                Some(tie_breaker) => is_selected(tie_breaker),
                // New nodes are a quorum only of a fleet that is still forming.
                None => (self.members.iter()).all(|member| member.report.fleet_id.is_none()),
            },
            Ordering::Less => false,
        };
        self.has_enough_seeds(is_selected)
            && selected * 2 > self.member_count()
            && has_enough_admitted
    }

    fn has_enough_seeds(&self, is_selected: impl Fn(&Member) -> bool) -> bool {
        let seeds = &self.founding_seeds;
        let is_selected_id = |id: &NodeId| self.member(id).is_some_and(&is_selected);
        let selected = seeds.iter().filter(|ids| ids.iter().any(is_selected_id));
        self.seed_shortfall.is_none() && (seeds.is_empty() || selected.count() * 2 > seeds.len())
    }

    /// Returns the admitted members. A dead member counts as admitted even if its last report says that it is new,
    /// because that report may be outdated.
    fn admitted(&self) -> impl Iterator<Item = &Member> {
        let is_joining = |member: &Member| member.report.is_new && member.liveness.is_live();
        self.counted().filter(move |member| !is_joining(member))
    }

    fn tie_breaker(&self) -> Option<&Member> {
        self.admitted().min_by_key(|member| &member.report.id)
    }

    /// Counts the admitted members, as `(selected, total)`.
    fn count_admitted(&self, is_selected: impl Fn(&Member) -> bool) -> (usize, usize) {
        let selected = self.admitted().filter(|member| is_selected(member));
        (selected.count(), self.admitted().count())
    }

    /// Returns the `(live, total)` node counts that explain a missing quorum.
    ///
    /// Normally these count the whole fleet. The quorum can also be missing although most of the fleet is live, because
    /// too few seeds or too few admitted members are live. The counts then refer to that group.
    pub(crate) fn inferred_quorum_counts(&self) -> (usize, usize) {
        match &self.seed_shortfall {
            Some(shortfall) if self.are_most_live() => (
                shortfall.total - shortfall.unreachable.len(),
                shortfall.total,
            ),
            None if self.lacks_established_quorum() => {
                let (live, total) = self.count_admitted(|member| member.liveness.is_live());
                (live, total.max(1))
            }
            _ => (self.live_count(), self.member_count()),
        }
    }
}

impl Membership {
    /// Returns the new nodes to admit. Only an established leader with a quorum admits nodes.
    ///
    /// A new node must first be live for `confirmation_delay`. That delay lets a leader that has just been partitioned
    /// from the fleet notice the loss of its quorum before it admits the node.
    pub(super) fn admit_new_nodes(&mut self, view: &View) -> BTreeSet<NodeId> {
        let now = self.clock.now();
        self.track_joining_nodes(view, now);
        let may_admit = !self.is_listed()
            && self.roster.is_established()
            && view.leadership.is_leader()
            && view.has_quorum();
        if !may_admit {
            return BTreeSet::new();
        }
        let due = self
            .joining_since
            .iter()
            .filter(|(_, since)| now.saturating_duration_since(**since) >= self.confirmation_delay);
        due.take(MAX_ADMITTED).map(|(id, _)| id.clone()).collect()
    }

    fn track_joining_nodes(&mut self, view: &View, now: Instant) {
        let previous = std::mem::take(&mut self.joining_since);
        for member in view.live_peers() {
            if member.is_counted && member.report.is_new {
                let id = &member.report.id;
                let since = previous.get(id).copied().unwrap_or(now);
                self.joining_since.insert(id.clone(), since);
            }
        }
    }

    /// See [`Facts::quorum_size`](crate::facts::Facts::quorum_size).
    pub(super) fn quorum_size_to_gossip(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &MembershipInputs,
    ) -> Option<usize> {
        let is_propagated = |peer: &PeerObservation| inputs.gossip.propagates(&peer.report.id);
        if self.is_listed() || self.peers_in_fleet(observations).all(is_propagated) {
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
            let is_informed = overrides.copied() >= self.roll.last_removal;
            let can_lead = peer.report.unfit_reason.is_none() || peer.report.awaits_admission;
            (is_informed && can_lead && peer.liveness().is_live()).then_some(size)
        });
        !self.is_listed()
            && sizes.max().is_some_and(|size| {
                size > self.majority_with(self.peers_in_fleet(observations).count())
            })
    }

    fn peers_in_fleet<'a>(
        &'a self,
        observations: &'a BTreeMap<NodeId, PeerObservation>,
    ) -> impl Iterator<Item = &'a PeerObservation> {
        let peers = observations.values();
        peers.filter(|peer| !self.roll.removed.contains(&peer.report.id))
    }

    /// Returns the size of a majority of this node and `peer_count` peers.
    fn majority_with(&self, peer_count: usize) -> usize {
        let members = peer_count + usize::from(!self.roll.removed.contains(&self.local_id));
        members / 2 + 1
    }
}
