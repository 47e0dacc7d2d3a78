//! Addresses that move between nodes: who should have which ([`plan`]). Pure.
//!
//! All nodes work: each gets as many addresses as the others, within one. What a node has it keeps while it is in service, so a single
//! address never moves back by itself.

mod fence;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::name::NodeId;

pub use fence::{Fence, Hold};

/// How well a node is fit to have addresses, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// It is in service.
    Serves,
    /// Its HAProxy does not serve. It gets addresses only where no other node does better.
    Fails,
    /// An operator drains it. It gets none.
    Drained,
    /// Nobody hears of it. It gets none.
    Silent,
}

/// A node that may have addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host<A> {
    /// How fit it is.
    pub fitness: Fitness,
    /// The addresses that it can have at all: those of its networks, say.
    pub reaches: BTreeSet<A>,
    /// How many it can have at once.
    pub room: usize,
}

/// Who should have one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    /// The node that should have it, then those that get it should the ones before fail; [`Order::LONGEST`] at most. Empty when no
    /// node is fit: then it stays where it is.
    pub nodes: Vec<NodeId>,
    /// Why it moves; none when it stays.
    pub cause: Option<Cause>,
}

impl Order {
    /// How many nodes are told apart.
    pub const LONGEST: usize = 4;

    fn stays() -> Self {
        Self {
            nodes: Vec::new(),
            cause: None,
        }
    }
}

/// Why an address moves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// No node had it.
    Free,
    /// The node that had it is no longer fit.
    Unfit(NodeId, Fitness),
    /// The node that had it has no way to it any more.
    Unreachable(NodeId),
    /// The node that had it had at least two more than the one that gets it.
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

/// Who should have which address, when `holders` have them now.
///
/// Whoever comes second for an address is who the plan would name if the first were gone, and so on. So it is the same whether an address
/// moves by this plan, or to the next in order before anybody has made a new one.
pub fn plan<A: Ord + Clone>(
    hosts: &BTreeMap<NodeId, Host<A>>,
    holders: &BTreeMap<A, NodeId>,
) -> BTreeMap<A, Order> {
    let mut shares = Shares {
        hosts,
        known: BTreeMap::new(),
    };
    let first = shares.without(&BTreeSet::new(), holders);
    let addresses: BTreeSet<_> = hosts.values().flat_map(|host| &host.reaches).collect();
    let orders = addresses.into_iter().map(|address| {
        let (mut nodes, mut gone, mut have) = (Vec::new(), BTreeSet::new(), first.clone());
        while let Some(next) = have.get(address).cloned() {
            gone.insert(next.clone());
            nodes.push(next);
            if nodes.len() == Order::LONGEST {
                break;
            }
            have = shares.without(&gone, &have);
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

/// Who has which address.
type Holders<A> = BTreeMap<A, NodeId>;

/// What the nodes would share, by those that are gone: the same question comes up for many addresses.
struct Shares<'h, A> {
    hosts: &'h BTreeMap<NodeId, Host<A>>,
    known: BTreeMap<BTreeSet<NodeId>, Holders<A>>,
}

impl<A: Ord + Clone> Shares<'_, A> {
    /// Who should have which address without the nodes in `gone`, when `holders` have them now.
    fn without(&mut self, gone: &BTreeSet<NodeId>, holders: &Holders<A>) -> Holders<A> {
        if let Some(known) = self.known.get(gone) {
            return known.clone();
        }
        let share = share(self.hosts, gone, holders);
        self.known.insert(gone.clone(), share.clone());
        share
    }
}

fn share<A: Ord + Clone>(
    hosts: &BTreeMap<NodeId, Host<A>>,
    gone: &BTreeSet<NodeId>,
    holders: &Holders<A>,
) -> Holders<A> {
    let left = hosts.iter().filter(|(id, _)| !gone.contains(*id));
    let fit = |address: &A| {
        let able = left.clone().filter(|(_, host)| {
            host.fitness <= Fitness::Fails && host.reaches.contains(address) && host.room > 0
        });
        let best = able.clone().map(|(_, host)| host.fitness).min();
        let best = able.filter(|(_, host)| Some(host.fitness) == best);
        best.collect::<Vec<_>>()
    };
    let addresses: BTreeSet<_> = left.clone().flat_map(|(_, host)| &host.reaches).collect();
    let mut share = Holders::new();
    let mut counts: BTreeMap<&NodeId, usize> = BTreeMap::new();
    for address in &addresses {
        let holder = holders.get(*address);
        let kept = fit(address).into_iter().find(|(id, host)| {
            Some(*id) == holder && counts.get(id).copied().unwrap_or_default() < host.room
        });
        if let Some((id, _)) = kept {
            share.insert((*address).clone(), id.clone());
            *counts.entry(id).or_default() += 1;
        }
    }
    let fewest = |address: &A, counts: &BTreeMap<&NodeId, usize>| {
        let counted = fit(address).into_iter().map(|(id, host)| {
            let count = counts.get(id).copied().unwrap_or_default();
            (count, id, host.room)
        });
        let free = counted.filter(|(count, _, room)| count < room);
        free.min().map(|(count, id, _)| (count, id))
    };
    for address in &addresses {
        if share.contains_key(*address) {
            continue;
        }
        if let Some((_, id)) = fewest(address, &counts) {
            share.insert((*address).clone(), id.clone());
            *counts.entry(id).or_default() += 1;
        }
    }
    // Each move brings two nodes closer together, so there is a last one.
    while let Some((address, from, to)) = addresses.iter().find_map(|address| {
        let from = share.get(*address)?;
        let (from, has) = counts.get_key_value(from)?;
        let (count, to) = fewest(address, &counts)?;
        (*has >= count + 2).then_some((*address, *from, to))
    }) {
        share.insert(address.clone(), to.clone());
        *counts.entry(from).or_default() -= 1;
        *counts.entry(to).or_default() += 1;
    }
    share
}

#[cfg(test)]
#[path = "moving_tests.rs"]
mod tests;
