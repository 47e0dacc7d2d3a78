//! Plans the moves of Elastic IPs. The module performs no I/O. EC2 attaches an Elastic IP to one private address of an
//! instance. That private address is the *target*, and the node on that instance is the Elastic IP's *holder*. A
//! parameter named `address` is always an Elastic IP.
//!
//! An Elastic IP is *working* while clients may be getting responses through it. A working Elastic IP moves only to a
//! *usable* target, which passes all checks in `Planner::usable_targets`. If an Elastic IP is not working, a move
//! cannot make things worse, so the Elastic IP may *fall back* to a target that fails some checks. Every move obeys the
//! spec's restrictions on targets ([`TargetRules`]).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hafleet_aws::{Association, ElasticIp, PrivateAddress, SourceError};
use hafleet_cluster::MAX_MACHINE_ADDRESSES;
use hafleet_dns::service::{NodeObservation, PublicationState};
use hafleet_model::NodeId;
use hafleet_model::floating_ip::{self, Eligibility, FailoverHost, MoveReason};
use hafleet_model::report::NodeReport;

use super::history::TargetHistory;
use super::rules::TargetRules;
use crate::instance::Ec2Instance;

/// A node that may hold Elastic IPs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) status: PublicationState,
    /// Whether gossip considers the node's agent live.
    pub(super) is_live: bool,
    /// Whether the node is known to serve clients. This can also be true for a drained node.
    can_serve: bool,
    /// See [`NodeObservation::is_leaving`].
    is_leaving: bool,
    pub(super) instance: Option<Ec2Instance>,
    /// The addresses of the node's operating system. Empty if the agent is too old to report them.
    machine_addresses: BTreeSet<IpAddr>,
    /// The address on which a bind with `address: node` listens.
    data_address: Option<IpAddr>,
}

impl Node {
    pub(super) fn new(observation: &NodeObservation, report: Option<&NodeReport>) -> Self {
        Self {
            status: observation.publication_state(),
            is_live: observation.is_live,
            can_serve: observation.can_serve(),
            is_leaving: observation.is_leaving,
            instance: report.and_then(Ec2Instance::from_report),
            machine_addresses: report
                .map(|report| report.machine_addresses.clone())
                .unwrap_or_default(),
            data_address: report.map(|report| report.data_address),
        }
    }

    /// Returns the node's eligibility to keep its current Elastic IPs. For this purpose, a node whose health is
    /// uncertain counts as in service.
    fn eligibility(&self) -> Eligibility {
        match self.status {
            PublicationState::InService | PublicationState::Uncertain(_) => Eligibility::InService,
            PublicationState::Draining => Eligibility::Drained,
            PublicationState::OutOfService(_) if self.is_live => Eligibility::Failing,
            PublicationState::OutOfService(_) => Eligibility::Unreachable,
        }
    }

    /// Returns whether the node may receive additional Elastic IPs. Unlike [`Self::eligibility`], this requires the
    /// node to be in service with certainty.
    pub(super) fn is_in_service(&self) -> bool {
        self.status == PublicationState::InService
    }

    /// Returns whether clients that reach the node may be getting responses.
    fn may_be_serving(&self) -> bool {
        match self.eligibility() {
            Eligibility::InService => true,
            Eligibility::Drained => self.can_serve,
            Eligibility::Failing | Eligibility::Unreachable => false,
        }
    }

    fn runs_on(&self, instance: &str) -> bool {
        self.instance.as_ref().is_some_and(|own| own.id == instance)
    }

    /// Returns whether the node's operating system is known to lack `target`.
    ///
    /// Returns `false` if the agent is unreachable, because its report may be outdated. A report lists only the lowest
    /// [`MAX_MACHINE_ADDRESSES`] machine addresses, so a full list may omit a higher address that the node does have.
    pub(super) fn lacks(&self, target: &PrivateAddress) -> bool {
        let address = IpAddr::from(target.address);
        let reported = &self.machine_addresses;
        let may_be_truncated = reported.len() == MAX_MACHINE_ADDRESSES;
        let is_in_reported_range = reported
            .last()
            .is_some_and(|highest| !may_be_truncated || address < *highest);
        self.is_live && is_in_reported_range && !reported.contains(&address)
    }
}

/// The state of the Elastic IPs and their possible targets, as EC2 reported it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ec2Snapshot {
    /// The spec's Elastic IPs by allocation ID.
    pub(super) addresses: BTreeMap<String, ElasticIp>,
    /// The private addresses of the nodes, and of other instances that hold one of the Elastic IPs.
    pub(super) private_addresses: Vec<PrivateAddress>,
    /// The network border group of each *edge zone* (an AWS Local or Wavelength Zone). An Elastic IP can be used only
    /// within its own border group. `None` if no node is in an edge zone, and `Err` if IAM denies reading the groups.
    pub(super) border_groups: Option<Result<BTreeMap<String, String>, SourceError>>,
}

impl Ec2Snapshot {
    /// Returns the private address with which `address` is associated.
    pub(super) fn current_target(&self, address: &ElasticIp) -> Option<&PrivateAddress> {
        let instance = address.association.as_ref()?.instance.as_ref()?;
        let mut targets = self.private_addresses.iter();
        targets
            .find(|target| target.instance == *instance && target.public == Some(address.address))
    }

    /// Records that the Elastic IP `id` is associated with the target in `to`, or with no target.
    pub(super) fn set_association(&mut self, id: &str, to: Option<&(Association, PrivateAddress)>) {
        let Some(address) = self.addresses.get_mut(id) else {
            return;
        };
        address.association = to.map(|(association, _)| association.clone());
        for target in &mut self.private_addresses {
            if to.is_some_and(|(_, to)| is_same_target(to, target)) {
                target.public = Some(address.address);
            } else if target.public == Some(address.address) {
                target.public = None;
            }
        }
    }

    /// Returns the locations of `address` and `target`, in that order, if they are known to differ. A location is a
    /// region or a network border group.
    pub(super) fn location_mismatch<'s>(
        &'s self,
        address: &'s ElasticIp,
        target: &'s PrivateAddress,
    ) -> Option<(&'s str, &'s str)> {
        if address.region != target.region {
            return Some((&address.region, &target.region));
        }
        let needed = address.border_group.as_deref()?;
        let zone = target.zone.as_ref()?;
        let actual = match target.is_in_edge_zone() {
            true => self.border_groups.as_ref()?.as_ref().ok()?.get(zone)?,
            false => &target.region,
        };
        (needed != actual).then_some((needed, actual))
    }

    /// Returns whether one of the spec's Elastic IPs is associated with `target`.
    fn has_managed_elastic_ip(&self, target: &PrivateAddress) -> bool {
        let mut addresses = self.addresses.values();
        addresses.any(|address| Some(address.address) == target.public)
    }
}

fn is_same_target(first: &PrivateAddress, second: &PrivateAddress) -> bool {
    first.interface == second.interface && first.address == second.address
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) address: ElasticIp,
    /// The new holder.
    pub(super) node: NodeId,
    pub(super) to: PrivateAddress,
    pub(super) cause: MoveReason,
    /// Whether clients can reach the Elastic IP before the move. If so, a failed move must be reverted.
    pub(super) is_working: bool,
}

pub(super) type Nodes = BTreeMap<NodeId, Node>;

/// The quality of a fallback target, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FallbackRank {
    /// The node is in service, but an earlier attempt to move the Elastic IP there failed.
    Retry,
    /// The node is drained, but can serve.
    Drained,
    /// The node is in service, but its operating system or HAProxy is not configured for the private address.
    Unconfigured,
    /// The node cannot serve.
    Failing,
    /// The node is otherwise drained, unreachable or of uncertain health. Having no holder is ranked equally low.
    Unavailable,
}

/// The inputs of all decisions about Elastic IPs.
#[derive(Clone, Copy)]
pub(super) struct Planner<'a> {
    pub(super) snapshot: &'a Ec2Snapshot,
    pub(super) nodes: &'a Nodes,
    pub(super) history: &'a TargetHistory,
    pub(super) rules: &'a TargetRules,
    /// Whether a target is usable only if HAProxy listens on it. This is normally true. It is false if HAProxy listens
    /// on none of the fleet's targets, because NAT rules may then be forwarding the traffic to HAProxy.
    pub(super) checks_listeners: bool,
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        snapshot: &'a Ec2Snapshot,
        nodes: &'a Nodes,
        history: &'a TargetHistory,
        rules: &'a TargetRules,
    ) -> Self {
        let mut planner = Self {
            snapshot,
            nodes,
            history,
            rules,
            checks_listeners: false,
        };
        planner.checks_listeners = nodes.values().any(|node| {
            let mut targets = planner.targets(node);
            targets.any(|target| rules.may_listen_on(target.address, node.data_address))
        });
        planner
    }

    pub(super) fn holder(&self, address: &ElasticIp) -> Option<(&'a NodeId, &'a Node)> {
        let instance = address.association.as_ref()?.instance.as_ref()?;
        self.nodes.iter().find(|(_, node)| node.runs_on(instance))
    }

    /// Returns the private addresses of `node` that hold or can hold one of the spec's Elastic IPs. This excludes VIPs,
    /// and private addresses that are in use for the instance's own public IP or for an Elastic IP outside the spec.
    pub(super) fn targets(
        &self,
        node: &'a Node,
    ) -> impl Iterator<Item = &'a PrivateAddress> + use<'a> {
        let (snapshot, rules) = (self.snapshot, self.rules);
        snapshot.private_addresses.iter().filter(move |target| {
            let is_free = !target.is_primary && target.public.is_none();
            node.runs_on(&target.instance)
                && (is_free || snapshot.has_managed_elastic_ip(target))
                && !rules.is_vip(target)
        })
    }

    /// Returns the free targets of `node` that the spec allows for `address`. Targets that are allowed for the fewest
    /// Elastic IPs come first. This order leaves the less restricted targets free for other Elastic IPs.
    pub(super) fn free_targets(
        &self,
        address: &ElasticIp,
        node: &'a Node,
    ) -> Vec<&'a PrivateAddress> {
        let mut targets: Vec<_> = self.targets(node).collect();
        targets.retain(|target| target.public.is_none() && self.rules.allows(address, target));
        targets.sort_by_cached_key(|target| {
            let addresses = self.snapshot.addresses.values();
            addresses
                .filter(|other| self.rules.allows(other, target))
                .count()
        });
        targets
    }

    /// Returns whether `node` is *configured* for `target`: its operating system has that IP and HAProxy listens on it.
    /// Either condition is assumed to be met if it cannot be checked.
    pub(super) fn is_configured(&self, node: &Node, target: &PrivateAddress) -> bool {
        let has_listener = self.rules.may_listen_on(target.address, node.data_address);
        !node.lacks(target) && (has_listener || !self.checks_listeners)
    }

    fn is_holder_unconfigured(&self, address: &ElasticIp) -> bool {
        let Some((_, node)) = self.holder(address) else {
            return false;
        };
        let target = self.snapshot.current_target(address);
        target.is_some_and(|target| !self.is_configured(node, target))
    }

    /// Returns whether `address` is on a private address that the spec does not allow, for example after a spec change.
    fn is_misplaced(&self, address: &ElasticIp) -> bool {
        let target = self.snapshot.current_target(address);
        target.is_some_and(|target| !self.rules.allows(address, target))
    }

    /// Returns whether clients may be reaching `address`. A holder outside the fleet is assumed to serve them.
    fn is_working(&self, address: &ElasticIp) -> bool {
        match self.holder(address) {
            Some((_, node)) => node.may_be_serving() && !self.is_holder_unconfigured(address),
            None => address.association.is_some(),
        }
    }

    /// Returns whether `address` is *stranded*: it has no holder in service, or the holder is not configured for it.
    pub(super) fn is_stranded(&self, address: &ElasticIp) -> bool {
        let holder = self.holder(address);
        holder.is_none_or(|(_, node)| node.eligibility() != Eligibility::InService)
            || self.is_holder_unconfigured(address)
    }

    /// Returns the free targets of `node` that pass all checks for `address`.
    fn usable_targets(&self, address: &ElasticIp, node: &'a Node) -> Vec<&'a PrivateAddress> {
        // Skip a target if a move of `address` to the target's network interface failed recently. A move is optional
        // unless `address` is stranded. For an optional move, the recent failures of other Elastic IPs count too.
        let is_optional = !self.is_stranded(address);
        let is_backing_off = |target| {
            let addresses = self.snapshot.addresses.values();
            let mut relevant = addresses.filter(|other| is_optional || other.id == address.id);
            relevant.any(|other| self.history.is_backing_off(other, target))
        };
        let mut targets = self.free_targets(address, node);
        targets.retain(|target| {
            node.is_in_service()
                && self.is_configured(node, target)
                && self.snapshot.location_mismatch(address, target).is_none()
                && self.history.denial(address, target).is_none()
                && !is_backing_off(*target)
        });
        targets
    }

    /// Returns the new holder of each Elastic IP that should move, by allocation ID. Only nodes with a usable target
    /// are considered.
    fn new_holders(&self) -> BTreeMap<String, NodeId> {
        let holders = self.valid_holders();
        let hosts = self
            .nodes
            .iter()
            .map(|(id, node)| (id.clone(), self.failover_host(id, node, &holders)));
        let mut new_holders = BTreeMap::new();
        for (allocation_id, order) in floating_ip::plan(&hosts.collect(), &holders) {
            let should_move = order.cause.is_some();
            if should_move && let Some(first_ranked) = order.nodes.into_iter().next() {
                new_holders.insert(allocation_id, first_ranked);
            }
        }
        new_holders
    }

    /// Returns the current holders by allocation ID. Omits stranded and misplaced Elastic IPs, which need a new holder.
    fn valid_holders(&self) -> BTreeMap<String, NodeId> {
        let mut holders = BTreeMap::new();
        for address in self.snapshot.addresses.values() {
            if !self.is_stranded(address)
                && !self.is_misplaced(address)
                && let Some((holder, _)) = self.holder(address)
            {
                holders.insert(address.id.clone(), holder.clone());
            }
        }
        holders
    }

    /// Describes `node` for `floating_ip::plan`: which Elastic IPs the node can hold, and how many.
    fn failover_host(
        &self,
        id: &NodeId,
        node: &'a Node,
        holders: &BTreeMap<String, NodeId>,
    ) -> FailoverHost<String> {
        let held_count = holders.values().filter(|holder| *holder == id).count();
        let free = self
            .targets(node)
            .filter(|target| target.public.is_none() && self.is_configured(node, target));
        let assignable = self.snapshot.addresses.values().filter(|address| {
            holders.get(&address.id) == Some(id) || !self.usable_targets(address, node).is_empty()
        });
        FailoverHost {
            eligibility: node.eligibility(),
            assignable: assignable.map(|address| address.id.clone()).collect(),
            capacity: held_count + free.count(),
        }
    }

    fn fallback_rank(
        &self,
        address: &ElasticIp,
        node: &Node,
        target: &PrivateAddress,
    ) -> FallbackRank {
        if !node.is_in_service() {
            // An address without a holder waits for a node in service, which may merely be slower to apply the spec.
            let can_rescue = node.can_serve && !node.is_leaving && self.holder(address).is_some();
            return match node.eligibility() {
                Eligibility::Drained if can_rescue && self.is_configured(node, target) => {
                    FallbackRank::Drained
                }
                Eligibility::Failing => FallbackRank::Failing,
                _ => FallbackRank::Unavailable,
            };
        }
        if self.is_configured(node, target) {
            FallbackRank::Retry
        } else {
            FallbackRank::Unconfigured
        }
    }

    /// Returns the fallback targets that are better than the current target of `address`, best first. Within a rank,
    /// targets without a failure come first, then the one that failed longest ago, so that retries rotate.
    fn fallback_targets(&self, address: &ElasticIp) -> Vec<(&'a NodeId, &'a PrivateAddress)> {
        let current_rank = match self.holder(address).map(|(_, node)| node.eligibility()) {
            // This function is called only if `address` is not working. If the holder is in service, the cause must be
            // that the holder is not configured for the current target.
            Some(Eligibility::InService) => FallbackRank::Unconfigured,
            Some(Eligibility::Failing) => FallbackRank::Failing,
            _ => FallbackRank::Unavailable,
        };
        let mut candidates = Vec::new();
        for (id, node) in self.nodes {
            for target in self.free_targets(address, node) {
                let rank = self.fallback_rank(address, node, target);
                let is_denied = self.history.denial(address, target).is_some();
                // Skip a target for which IAM denies the association. A move first disassociates `address`, so the
                // denial would leave `address` without a holder.
                let would_lose_association = is_denied && address.association.is_some();
                if rank < current_rank
                    && !would_lose_association
                    && self.snapshot.location_mismatch(address, target).is_none()
                {
                    let failure = self.history.failure(address, target);
                    let failed_at = failure.map(|failure| failure.failed_at);
                    candidates.push(((rank, failed_at), (id, target)));
                }
            }
        }
        candidates.sort_by_key(|(rank_and_failure_time, _)| *rank_and_failure_time);
        candidates
            .into_iter()
            .map(|(_, candidate)| candidate)
            .collect()
    }

    fn move_reason(&self, address: &ElasticIp) -> MoveReason {
        let Some((id, node)) = self.holder(address) else {
            return MoveReason::Unassigned;
        };
        match node.eligibility() {
            Eligibility::InService
                if self.is_holder_unconfigured(address) || self.is_misplaced(address) =>
            {
                MoveReason::NotAssignable(id.clone())
            }
            Eligibility::InService => MoveReason::Rebalance(id.clone()),
            eligibility => MoveReason::Ineligible(id.clone(), eligibility),
        }
    }

    /// Returns the moves that put all Elastic IPs on nodes in service. A move whose target is still occupied is left
    /// for a later round.
    pub(super) fn moves(&self) -> Vec<Move> {
        let new_holders = self.new_holders();
        let mut addresses: Vec<_> = self.snapshot.addresses.values().collect();
        // Handle the Elastic IPs in `new_holders` first, so that a fallback move cannot take a target that they need.
        addresses.sort_by_key(|address| !new_holders.contains_key(&address.id));
        let mut moves: Vec<Move> = Vec::new();
        for address in addresses {
            let is_working = self.is_working(address);
            let new_holder = new_holders.get(&address.id);
            let candidates = match new_holder.and_then(|id| self.nodes.get_key_value(id)) {
                Some((id, node)) => {
                    let targets = self.usable_targets(address, node).into_iter();
                    targets.map(|target| (id, target)).collect()
                }
                None if is_working => continue,
                None => self.fallback_targets(address),
            };
            let unused = candidates
                .into_iter()
                .find(|(_, target)| !moves.iter().any(|other| is_same_target(&other.to, target)));
            let Some((node, to)) = unused else { continue };
            moves.push(Move {
                address: address.clone(),
                node: node.clone(),
                to: to.clone(),
                cause: self.move_reason(address),
                is_working,
            });
        }
        moves
    }

    /// Returns the moves whose permissions are checked with EC2 dry runs. Each Elastic IP is paired with one allowed
    /// target on each network interface of the live nodes.
    pub(super) fn possible_moves(&self) -> Vec<(&'a ElasticIp, &'a PrivateAddress)> {
        let snapshot = self.snapshot;
        let live = self.nodes.values().filter(|node| node.is_live);
        let targets: Vec<_> = live.flat_map(|node| self.targets(node)).collect();
        let mut pairs = Vec::new();
        for address in snapshot.addresses.values() {
            for &target in &targets {
                if self.rules.allows(address, target)
                    && snapshot.location_mismatch(address, target).is_none()
                {
                    pairs.push((address, target));
                }
            }
        }
        pairs.dedup_by_key(|&mut (address, target)| (&address.id, &target.interface));
        pairs
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
