//! Selects the nodes of each wave.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::NodeId;
use hafleet_model::spec::Wave;

use crate::baseline::Baseline;
use crate::scope::Scope;

/// A node that can be a canary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Eligible {
    /// Its ID.
    pub node: NodeId,
    /// The version of its HAProxy.
    pub version: String,
    /// How much of the change its traffic exercises; see [`Scope::coverage`].
    pub coverage: usize,
    /// Among nodes with equal coverage, others go first: this one is the leader.
    pub is_spared: bool,
}

impl Eligible {
    /// Returns a key by which better canaries sort first.
    pub fn rank(&self) -> (Reverse<usize>, bool) {
        (Reverse(self.coverage), self.is_spared)
    }
}

impl Scope {
    /// Counts for each node the affected proxies for which it has at least a quarter of the busiest node's traffic. Changed proxies
    /// outweigh all others. Health probes to a passive node therefore do not make it a canary.
    pub fn coverage(&self, baselines: &BTreeMap<NodeId, Baseline>) -> BTreeMap<NodeId, usize> {
        let mut busiest = BTreeMap::new();
        for (proxy, baseline) in baselines.values().flat_map(|one| &one.proxies) {
            let rate = busiest.entry(proxy).or_insert(0.0);
            *rate = baseline.rate.max(*rate);
        }
        let weight = |proxy| match self.changed.contains(proxy) || self.donors.contains(proxy) {
            true => busiest.len() * busiest.len(),
            false if self.covers(proxy) => busiest.len(),
            // A new proxy has no traffic yet, and will get it where the other proxies do.
            false => 1,
        };
        let coverage = baselines.iter().map(|(node, baseline)| {
            let proxies = busiest.iter();
            let busy = proxies.filter(|(proxy, most)| baseline.get(proxy).rate * 4.0 > **most);
            (node.clone(), busy.map(|(proxy, _)| weight(*proxy)).sum())
        });
        coverage.collect()
    }
}

/// What follows a wave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// The wave with this index, and all nodes that run the new spec in it.
    Wave(usize, BTreeSet<NodeId>),
    /// The new spec becomes the fleet's.
    All,
}

/// Returns the first wave from index `from` that adds to the `current` canaries. One node keeps the old spec until the last wave.
pub fn next(
    waves: &[Wave],
    from: usize,
    current: &BTreeSet<NodeId>,
    eligible: &[Eligible],
) -> Next {
    let last = waves.len().saturating_sub(1);
    let current: BTreeSet<_> = ids(eligible)
        .filter(|node| current.contains(node))
        .collect();
    for (index, wave) in waves.iter().enumerate().take(last).skip(from) {
        let mut nodes = extend(wave, &current, eligible);
        if nodes.len() >= eligible.len() {
            let others = eligible.iter().filter(|one| !current.contains(&one.node));
            let kept = others.max_by_key(|one| (one.rank(), one.node.clone()));
            nodes.retain(|node| kept.is_none_or(|kept| kept.node != *node));
        }
        if nodes.len() > current.len() {
            return Next::Wave(index, nodes);
        }
    }
    Next::All
}

fn ids(eligible: &[Eligible]) -> impl Iterator<Item = NodeId> {
    eligible.iter().map(|one| one.node.clone())
}

/// Adds the nodes of `wave` to `current`.
fn extend(wave: &Wave, current: &BTreeSet<NodeId>, eligible: &[Eligible]) -> BTreeSet<NodeId> {
    let mut nodes = current.clone();
    let wanted = match wave {
        Wave::Count(count) => *count,
        Wave::Share(share) => (eligible.len() * usize::from(*share) / 100).max(1),
        Wave::Nodes(names) => {
            nodes.extend(ids(eligible).filter(|node| names.contains(node)));
            return nodes;
        }
    };
    while nodes.len() < wanted {
        let is_in = |one: &&Eligible| nodes.contains(&one.node);
        let versions: BTreeSet<_> = eligible
            .iter()
            .filter(is_in)
            .map(|one| &one.version)
            .collect();
        let others = eligible.iter().filter(|one| !is_in(one));
        // Every HAProxy version should see the spec early.
        let next = others.min_by_key(|one| {
            let has_version = versions.contains(&one.version);
            (one.rank(), has_version, one.node.clone())
        });
        let Some(next) = next else {
            break;
        };
        nodes.insert(next.node.clone());
    }
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fleet(nodes: usize) -> Vec<Eligible> {
        let able = |number| Eligible {
            node: NodeId::new(format!("lb{number}")).unwrap(),
            version: if number == 5 { "3.2" } else { "3.0" }.into(),
            coverage: 0,
            is_spared: number == 1,
        };
        (1..=nodes).map(able).collect()
    }

    fn named(names: &[&str]) -> BTreeSet<NodeId> {
        let names = names.iter().copied();
        names.map(|name| NodeId::new(name).unwrap()).collect()
    }

    fn waves(rules: &[Wave], nodes: usize) -> Vec<String> {
        let (able, mut has, mut from) = (fleet(nodes), BTreeSet::new(), 0);
        let mut told = Vec::new();
        while let Next::Wave(place, nodes) = next(rules, from, &has, &able) {
            assert!(nodes.is_superset(&has));
            let names: Vec<_> = nodes.iter().map(NodeId::as_str).collect();
            told.push(names.join(" "));
            (from, has) = (place + 1, nodes);
        }
        told
    }

    #[test]
    fn waves_grow_and_keep_one_node_on_the_old_spec() {
        let usual = [Wave::Count(1), Wave::Share(25), Wave::ALL];
        assert_eq!(waves(&usual, 9), ["lb2", "lb2 lb5"]);
        assert_eq!(waves(&usual, 3), ["lb2"]);
        assert_eq!(waves(&usual, 1), [""; 0]);
        assert_eq!(waves(&[Wave::Count(3), Wave::ALL], 3), ["lb2 lb3"]);
        let by_name = [
            Wave::Nodes(named(&["lb4", "lb99"])),
            Wave::Nodes(named(&["lb1"])),
            Wave::Share(50),
            Wave::ALL,
        ];
        assert_eq!(waves(&by_name, 6), ["lb4", "lb1 lb4", "lb1 lb4 lb5"]);
    }

    #[test]
    fn lost_node_leaves_the_wave() {
        let rules = [Wave::Count(1), Wave::Count(2), Wave::ALL];
        let next = next(&rules, 1, &named(&["lb9"]), &fleet(5));
        assert_eq!(next, Next::Wave(1, named(&["lb2", "lb5"])));
    }
}
