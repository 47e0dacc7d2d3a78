//! The assignment of floating IPs (VIPs and Elastic IPs) to nodes.
//!
//! [`plan`] spreads the addresses evenly, so that the counts of two nodes differ by at most one. Otherwise a node keeps
//! its addresses while it is in service, so a fleet's only address never fails back automatically.

mod fence;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::name::NodeId;

pub use fence::{Fence, Hold};

/// A node's eligibility for floating IPs, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    Serves,
    /// HAProxy is not serving. The node gets an address only if no better node can hold it.
    Fails,
    /// The node is drained, and gets no addresses.
    Drained,
    /// The node is unreachable, and gets no addresses.
    Silent,
}

/// A node that can hold floating IPs of type `A`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host<A> {
    pub fitness: Fitness,
    /// The addresses that the node can hold, such as those in its subnets.
    pub reaches: BTreeSet<A>,
    /// The maximum number of addresses that the node can hold at a time.
    pub room: usize,
}

/// The nodes that should hold one address, by priority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    /// The desired holder followed by its standbys, at most [`FailoverOrder::MAX_NODES`] in total. If no node is
    /// eligible, the list is empty and the address does not move.
    pub nodes: Vec<NodeId>,
    /// Why the address moves; `None` if it stays on its current node.
    pub cause: Option<Cause>,
}

impl Order {
    /// The number of distinct priorities.
    pub const LONGEST: usize = 4;

    fn stays() -> Self {
        Self {
            nodes: Vec::new(),
            cause: None,
        }
    }
}

/// The reason why an address moves to another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    Free,
    /// The previous holder is no longer in service.
    Unfit(NodeId, Fitness),
    /// The previous holder can no longer hold this address.
    Unreachable(NodeId),
    /// The previous holder had at least two more addresses than the new one.
    Balance(NodeId),
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Free => f.write_str("previously unassigned"),
            Self::Unfit(node, Fitness::Drained) => write!(f, "{node} is drained"),
            Self::Unfit(node, Fitness::Silent) => write!(f, "{node} is unreachable"),
            Self::Unfit(node, _) => write!(f, "HAProxy on {node} is not serving"),
            Self::Unreachable(node) => write!(f, "{node} cannot hold the address"),
            Self::Balance(node) => write!(f, "rebalanced from {node}"),
        }
    }
}

/// Computes the failover order of each address, given its current holder.
///
/// Each standby is the node that would be chosen if the nodes before it failed. An address therefore ends up on the
/// same node whether it fails over to its standby or moves under a new plan.
pub fn plan<A: Ord + Clone>(
    hosts: &BTreeMap<NodeId, Host<A>>,
    holders: &BTreeMap<A, NodeId>,
) -> BTreeMap<A, Order> {
    let mut cache = Shares {
        hosts,
        known: BTreeMap::new(),
    };
    let initial = cache.without(&BTreeSet::new(), holders);
    let addresses: BTreeSet<_> = hosts.values().flat_map(|host| &host.reaches).collect();
    let orders = addresses.into_iter().map(|address| {
        let (mut nodes, mut failed, mut assignment) = (Vec::new(), BTreeSet::new(), initial.clone());
        while let Some(next) = assignment.get(address).cloned() {
            failed.insert(next.clone());
            nodes.push(next);
            if nodes.len() == Order::LONGEST {
                break;
            }
            assignment = cache.without(&failed, &assignment);
        }
        let order = nodes.first().map(|next| Order {
            cause: cause(hosts, address, holders.get(address), next),
            nodes: nodes.clone(),
        });
        (address.clone(), order.unwrap_or_else(Order::stays))
    });
    orders.collect()
}

fn cause<A: Ord>(
    hosts: &BTreeMap<NodeId, Host<A>>,
    address: &A,
    holder: Option<&NodeId>,
    next: &NodeId,
) -> Option<Cause> {
    let Some(holder) = holder else {
        return Some(Cause::Free);
    };
    if holder == next {
        return None;
    }
    let node = holder.clone();
    Some(match hosts.get(holder) {
        None => Cause::Unfit(node, Fitness::Silent),
        Some(host) if !host.reaches.contains(address) => Cause::Unreachable(node),
        Some(host) if host.fitness != Fitness::Serves => Cause::Unfit(node, host.fitness),
        Some(_) => Cause::Balance(node),
    })
}

/// The holder of each address.
type Holders<A> = BTreeMap<A, NodeId>;

/// Assignments memoized by the set of failed nodes, because many addresses need the same one.
struct Shares<'h, A> {
    hosts: &'h BTreeMap<NodeId, Host<A>>,
    known: BTreeMap<BTreeSet<NodeId>, Holders<A>>,
}

impl<A: Ord + Clone> Shares<'_, A> {
    /// Returns the assignment that follows from `holders` when the `failed` nodes are excluded.
    fn without(&mut self, failed: &BTreeSet<NodeId>, holders: &Holders<A>) -> Holders<A> {
        if let Some(cached) = self.known.get(failed) {
            return cached.clone();
        }
        let assignment = share(self.hosts, failed, holders);
        self.known.insert(failed.clone(), assignment.clone());
        assignment
    }
}

/// Keeps each address on its holder where possible, assigns the others to the least loaded nodes, and then rebalances.
fn share<A: Ord + Clone>(
    hosts: &BTreeMap<NodeId, Host<A>>,
    failed: &BTreeSet<NodeId>,
    holders: &Holders<A>,
) -> Holders<A> {
    let remaining = hosts.iter().filter(|(id, _)| !failed.contains(*id));
    let best_hosts = |address: &A| {
        let eligible = remaining.clone().filter(|(_, host)| {
            host.fitness <= Fitness::Fails && host.reaches.contains(address) && host.room > 0
        });
        let best = eligible.clone().map(|(_, host)| host.fitness).min();
        let best = eligible.filter(|(_, host)| Some(host.fitness) == best);
        best.collect::<Vec<_>>()
    };
    let addresses: BTreeSet<_> = remaining.clone().flat_map(|(_, host)| &host.reaches).collect();
    let mut assignment = Holders::new();
    let mut counts: BTreeMap<&NodeId, usize> = BTreeMap::new();
    for address in &addresses {
        let holder = holders.get(*address);
        let kept = best_hosts(address).into_iter().find(|(id, host)| {
            Some(*id) == holder && counts.get(id).copied().unwrap_or_default() < host.room
        });
        if let Some((id, _)) = kept {
            assignment.insert((*address).clone(), id.clone());
            *counts.entry(id).or_default() += 1;
        }
    }
    let least_loaded = |address: &A, counts: &BTreeMap<&NodeId, usize>| {
        let loads = best_hosts(address).into_iter().map(|(id, host)| {
            let count = counts.get(id).copied().unwrap_or_default();
            (count, id, host.room)
        });
        let free = loads.filter(|(count, _, capacity)| count < capacity);
        free.min().map(|(count, id, _)| (count, id))
    };
    for address in &addresses {
        if assignment.contains_key(*address) {
            continue;
        }
        if let Some((_, id)) = least_loaded(address, &counts) {
            assignment.insert((*address).clone(), id.clone());
            *counts.entry(id).or_default() += 1;
        }
    }
    // Each move narrows the gap between two nodes, so the loop terminates.
    while let Some((address, from, to)) = addresses.iter().find_map(|address| {
        let from = assignment.get(*address)?;
        let (from, from_count) = counts.get_key_value(from)?;
        let (count, to) = least_loaded(address, &counts)?;
        (*from_count >= count + 2).then_some((*address, *from, to))
    }) {
        assignment.insert(address.clone(), to.clone());
        *counts.entry(from).or_default() -= 1;
        *counts.entry(to).or_default() += 1;
    }
    assignment
}

#[cfg(test)]
#[path = "moving_tests.rs"]
mod tests;
