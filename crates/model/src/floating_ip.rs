//! The assignment of floating IPs (VIPs and Elastic IPs) to nodes. The node that has an address is its *holder*, and
//! the nodes that would take over are its *standbys*.
//!
//! [`plan`] spreads the addresses evenly, so that the nodes' address counts differ by at most one. An address leaves a
//! healthy holder only to restore that balance. For example, a fleet's only address does not move back when its former
//! holder recovers.

mod fence;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::name::NodeId;

pub use fence::{Fence, HoldReason};

/// A node's eligibility for floating IPs, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Eligibility {
    InService,
    /// The node cannot serve. It gets an address only if no better node can hold it.
    Failing,
    /// The node is drained, and gets no addresses.
    Drained,
    /// The node is unreachable, and gets no addresses.
    Unreachable,
}

/// A node that can hold floating IPs. Throughout this module, `A` identifies an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailoverHost<A> {
    pub eligibility: Eligibility,
    /// The addresses that the node can hold, such as those in its subnets.
    pub assignable: BTreeSet<A>,
    /// The maximum number of addresses that the node can hold at a time.
    pub capacity: usize,
}

/// The nodes that should hold one address, by priority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailoverOrder {
    /// The desired holder followed by its standbys, at most [`FailoverOrder::MAX_NODES`] in total. If no node is
    /// eligible, the list is empty and the address does not move.
    pub nodes: Vec<NodeId>,
    /// Why the address moves; `None` if it stays on its current node.
    pub cause: Option<MoveReason>,
}

impl FailoverOrder {
    /// The maximum length of `nodes`. Each node in the list needs a distinct failover priority, and only four
    /// priorities are available.
    pub const MAX_NODES: usize = 4;

    fn unchanged() -> Self {
        Self {
            nodes: Vec::new(),
            cause: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveReason {
    Unassigned,
    /// The previous holder is no longer in service.
    Ineligible(NodeId, Eligibility),
    /// The previous holder can no longer hold this address.
    NotAssignable(NodeId),
    /// The previous holder had at least two more addresses than the new one.
    Rebalance(NodeId),
}

impl fmt::Display for MoveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unassigned => f.write_str("previously unassigned"),
            Self::Ineligible(node, Eligibility::Drained) => write!(f, "{node} is drained"),
            Self::Ineligible(node, Eligibility::Unreachable) => write!(f, "{node} is unreachable"),
            Self::Ineligible(node, _) => write!(f, "{node} cannot serve"),
            Self::NotAssignable(node) => write!(f, "{node} cannot hold the address"),
            Self::Rebalance(node) => write!(f, "rebalanced from {node}"),
        }
    }
}

/// Computes the failover order of each address, given the current `holders`.
///
/// The first standby is the node that this function would choose if the holder failed. The second standby is its choice
/// if both of those failed, and so on. After a real failover, the next plan therefore leaves the address where it is.
pub fn plan<A: Ord + Clone>(
    hosts: &BTreeMap<NodeId, FailoverHost<A>>,
    holders: &BTreeMap<A, NodeId>,
) -> BTreeMap<A, FailoverOrder> {
    let mut cache = AssignmentCache {
        hosts,
        by_failed_nodes: BTreeMap::new(),
    };
    let initial_assignment = cache.excluding(&BTreeSet::new(), holders);
    let addresses: BTreeSet<_> = hosts.values().flat_map(|host| &host.assignable).collect();
    let orders = addresses.into_iter().map(|address| {
        let nodes = cache.holder_and_standbys(address, initial_assignment.clone());
        let order = match nodes.first() {
            Some(new_holder) => FailoverOrder {
                cause: move_reason(hosts, address, holders.get(address), new_holder),
                nodes,
            },
            None => FailoverOrder::unchanged(),
        };
        (address.clone(), order)
    });
    orders.collect()
}

fn move_reason<A: Ord>(
    hosts: &BTreeMap<NodeId, FailoverHost<A>>,
    address: &A,
    holder: Option<&NodeId>,
    new_holder: &NodeId,
) -> Option<MoveReason> {
    let Some(holder) = holder else {
        return Some(MoveReason::Unassigned);
    };
    if holder == new_holder {
        return None;
    }
    let node = holder.clone();
    Some(match hosts.get(holder) {
        None => MoveReason::Ineligible(node, Eligibility::Unreachable),
        Some(host) if !host.assignable.contains(address) => MoveReason::NotAssignable(node),
        Some(host) if host.eligibility != Eligibility::InService => {
            MoveReason::Ineligible(node, host.eligibility)
        }
        Some(_) => MoveReason::Rebalance(node),
    })
}

/// An *assignment*: the holder of each address.
type Holders<A> = BTreeMap<A, NodeId>;

/// Assignments, cached by the set of failed nodes. Standbys are found by simulating node failures, and many addresses
/// need the same simulation.
struct AssignmentCache<'h, A> {
    hosts: &'h BTreeMap<NodeId, FailoverHost<A>>,
    by_failed_nodes: BTreeMap<BTreeSet<NodeId>, Holders<A>>,
}

impl<A: Ord + Clone> AssignmentCache<'_, A> {
    /// Returns the holder of `address` in `assignment`, followed by its standbys. Each standby is found by simulating
    /// the failure of the nodes before it.
    fn holder_and_standbys(&mut self, address: &A, mut assignment: Holders<A>) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        let mut failed = BTreeSet::new();
        while let Some(next) = assignment.get(address).cloned() {
            failed.insert(next.clone());
            nodes.push(next);
            if nodes.len() == FailoverOrder::MAX_NODES {
                break;
            }
            assignment = self.excluding(&failed, &assignment);
        }
        nodes
    }

    /// Returns the new assignment after the `failed` nodes fail, starting from the assignment `holders`.
    ///
    /// The result is cached by `failed` alone. A later call with the same `failed` gets the same result, even if its
    /// `holders` differ.
    fn excluding(&mut self, failed: &BTreeSet<NodeId>, holders: &Holders<A>) -> Holders<A> {
        if let Some(cached) = self.by_failed_nodes.get(failed) {
            return cached.clone();
        }
        let assignment = assign(self.hosts, failed, holders);
        self.by_failed_nodes
            .insert(failed.clone(), assignment.clone());
        assignment
    }
}

/// Keeps each address on its holder where possible, assigns the others to the least loaded nodes, and then rebalances.
fn assign<A: Ord + Clone>(
    hosts: &BTreeMap<NodeId, FailoverHost<A>>,
    failed: &BTreeSet<NodeId>,
    holders: &Holders<A>,
) -> Holders<A> {
    let mut assigner = Assigner {
        hosts,
        failed,
        assignment: Holders::new(),
        held_counts: BTreeMap::new(),
    };
    let addresses: BTreeSet<&A> = hosts
        .iter()
        .filter(|(id, _)| !failed.contains(*id))
        .flat_map(|(_, host)| &host.assignable)
        .collect();
    for &address in &addresses {
        if let Some(holder) = holders.get(address)
            && assigner.available_hosts(address).contains(&holder)
        {
            assigner.set_holder(address, holder);
        }
    }
    for &address in &addresses {
        if !assigner.assignment.contains_key(address)
            && let Some(node) = assigner.least_loaded_host(address)
        {
            assigner.set_holder(address, node);
        }
    }
    // The loop terminates, because each move brings the address counts of two nodes closer together.
    while let Some((address, node)) = assigner.next_rebalancing_move(&addresses) {
        assigner.set_holder(address, node);
    }
    assigner.assignment
}

/// An assignment under construction.
struct Assigner<'h, A> {
    hosts: &'h BTreeMap<NodeId, FailoverHost<A>>,
    failed: &'h BTreeSet<NodeId>,
    assignment: Holders<A>,
    held_counts: BTreeMap<&'h NodeId, usize>,
}

impl<'h, A: Ord + Clone> Assigner<'h, A> {
    fn held_count(&self, node: &NodeId) -> usize {
        self.held_counts.get(node).copied().unwrap_or_default()
    }

    fn set_holder(&mut self, address: &A, node: &'h NodeId) {
        let previous = self.assignment.insert(address.clone(), node.clone());
        if let Some(previous) = previous
            && let Some(count) = self.held_counts.get_mut(&previous)
        {
            *count -= 1;
        }
        *self.held_counts.entry(node).or_default() += 1;
    }

    /// Returns the nodes that can take `address` and are below their capacity.
    ///
    /// If the address is assignable to any `InService` node, only `InService` nodes are considered, even if they are
    /// all full. Otherwise `Failing` nodes are considered.
    fn available_hosts(&self, address: &A) -> Vec<&'h NodeId> {
        let eligible = self.hosts.iter().filter(|(id, host)| {
            !self.failed.contains(*id)
                && host.eligibility <= Eligibility::Failing
                && host.assignable.contains(address)
                && host.capacity > 0
        });
        let best_eligibility = eligible.clone().map(|(_, host)| host.eligibility).min();
        let mut available = Vec::new();
        for (id, host) in eligible {
            if Some(host.eligibility) == best_eligibility && self.held_count(id) < host.capacity {
                available.push(id);
            }
        }
        available
    }

    fn least_loaded_host(&self, address: &A) -> Option<&'h NodeId> {
        self.available_hosts(address)
            .into_iter()
            .min_by_key(|node| self.held_count(node))
    }

    /// Returns an address to move, and its new holder. The new holder has at least two fewer addresses than the old.
    fn next_rebalancing_move(&self, addresses: &BTreeSet<&'h A>) -> Option<(&'h A, &'h NodeId)> {
        for &address in addresses {
            if let Some(holder) = self.assignment.get(address)
                && let Some(node) = self.least_loaded_host(address)
                && self.held_count(holder) >= self.held_count(node) + 2
            {
                return Some((address, node));
            }
        }
        None
    }
}

#[cfg(test)]
#[path = "floating_ip_tests.rs"]
mod tests;
