//! Limits how many nodes are published under one DNS name, to stay within the DNS provider's limits. Performs no I/O.
//!
//! With multivalue or weighted routing, each node has its own record set, and the provider limits the number of sets.
//! With simple or failover routing, nodes share a set, and the provider limits the number of addresses in that set.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::NodeId;
use hafleet_model::spec::{PublishedName, Routing};

use crate::service::{NodeObservation, NodeSelection};

/// A provider's limits for one name and record type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NameCapacity {
    /// The maximum number of record sets, which applies when each node has its own set.
    pub max_sets: usize,
    /// The maximum number of addresses in one set.
    pub max_values: usize,
}

/// A group of records that count toward the same limit.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Bucket {
    is_ipv4: bool,
    /// The label of the set that nodes share, or `None` if each node has its own set.
    shared_set: Option<&'static str>,
}

/// Removes the nodes that exceed `capacity` from `selection` and returns them.
///
/// The nodes in `previous` are already in DNS and have the highest priority. New nodes come next, and draining nodes
/// come last. Only weighted routing publishes draining nodes (with weight 0), so they use no capacity otherwise.
pub fn enforce_capacity(
    published_name: &PublishedName,
    nodes: &BTreeMap<NodeId, NodeObservation>,
    previous: &BTreeSet<NodeId>,
    selection: &mut NodeSelection,
    capacity: NameCapacity,
) -> Vec<NodeId> {
    let (already_published, new): (Vec<_>, Vec<_>) = selection
        .published
        .iter()
        .cloned()
        .partition(|id| previous.contains(id));
    let draining: Vec<_> = match published_name.routing {
        Routing::Weighted => selection.draining.iter().cloned().collect(),
        _ => Vec::new(),
    };

    let mut used: BTreeMap<Bucket, usize> = BTreeMap::new();
    let mut excluded = Vec::new();
    for id in already_published.into_iter().chain(new).chain(draining) {
        let required = required_capacity(published_name, nodes, &id);
        let limit = |bucket: &Bucket| match bucket.shared_set {
            Some(_) => capacity.max_values,
            None => capacity.max_sets,
        };
        let fits = |(bucket, count): (&Bucket, &usize)| {
            used.get(bucket).copied().unwrap_or_default() + count <= limit(bucket)
        };
        if required.iter().all(fits) {
            for (bucket, count) in required {
                *used.entry(bucket).or_default() += count;
            }
            continue;
        }
        selection.published.remove(&id);
        selection.draining.remove(&id);
        excluded.push(id);
    }
    excluded
}

/// Returns how much the node `id` adds to each bucket. If nodes share a set, this counts the node's addresses. If each
/// node has its own sets, this counts those sets: one per address family.
fn required_capacity(
    published_name: &PublishedName,
    nodes: &BTreeMap<NodeId, NodeObservation>,
    id: &NodeId,
) -> BTreeMap<Bucket, usize> {
    let shared_set = match &published_name.routing {
        Routing::Simple => Some("all"),
        Routing::Failover { primary } if primary.contains(id) => Some("primary"),
        Routing::Failover { .. } => Some("secondary"),
        Routing::Multivalue | Routing::Weighted => None,
    };
    let node_addresses = nodes.get(id).map(|node| &node.addresses);
    let address_kinds = published_name.addresses.iter();
    let addresses: BTreeSet<_> = address_kinds
        .filter_map(|kind| node_addresses?.get(kind))
        .copied()
        .collect();
    let mut required = BTreeMap::new();
    for address in addresses {
        let bucket = Bucket {
            is_ipv4: address.is_ipv4(),
            shared_set,
        };
        let count: &mut usize = required.entry(bucket).or_default();
        *count = match shared_set {
            Some(_) => *count + 1,
            None => 1,
        };
    }
    required
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec::{self, NodeAddress};

    use super::*;

    const CAPACITY: NameCapacity = NameCapacity {
        max_sets: 3,
        max_values: 4,
    };

    fn published_name(extra_fields: &str) -> PublishedName {
        let record = format!("{{zone: test, name: w.test{extra_fields}}}");
        let text = format!("version: 1\ndns: {{records: [{record}]}}\n");
        spec::load(&text).unwrap().spec.dns.records.remove(0)
    }

    fn nodes() -> BTreeMap<NodeId, NodeObservation> {
        let node = |last_octet: u8| NodeObservation {
            addresses: [
                (NodeAddress::Public, [192, 0, 2, last_octet].into()),
                (NodeAddress::Private, [10, 0, 0, last_octet].into()),
            ]
            .into(),
            weight: 1,
            is_live: true,
            is_serving: true,
            lacks_servers: false,
            is_behind: false,
            has_spec: true,
            is_drained: false,
            is_leaving: false,
            probe: None,
        };
        let nodes = 1..=6;
        nodes
            .map(|last_octet| (id(&format!("n{last_octet}")), node(last_octet)))
            .collect()
    }

    fn id(text: &str) -> NodeId {
        NodeId::new(text).unwrap()
    }

    /// Applies `CAPACITY` to the nodes n1 to n6, and returns the nodes that do not fit. `extra_fields` is YAML that is
    /// added to the name's entry in the spec. `previous` lists the nodes that are already in DNS.
    fn excluded_nodes(extra_fields: &str, previous: &[&str], draining: &[&str]) -> Vec<String> {
        let nodes = nodes();
        let draining: BTreeSet<_> = draining.iter().map(|node| id(node)).collect();
        let published = nodes.keys().filter(|id| !draining.contains(*id));
        let mut selection = NodeSelection {
            published: published.cloned().collect(),
            draining,
            held_back: None,
        };
        let previous = previous.iter().map(|node| id(node)).collect();
        let excluded = enforce_capacity(
            &published_name(extra_fields),
            &nodes,
            &previous,
            &mut selection,
            CAPACITY,
        );
        assert!(excluded.iter().all(|id| !selection.published.contains(id)));
        excluded.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn nodes_already_in_dns_have_priority_over_new_nodes() {
        let multivalue = ", routing: multivalue";
        assert_eq!(excluded_nodes(multivalue, &[], &[]), ["n4", "n5", "n6"]);
        assert_eq!(
            excluded_nodes(multivalue, &["n5", "n6"], &[]),
            ["n2", "n3", "n4"]
        );
        // With simple routing, the limit is four addresses in one set.
        assert_eq!(excluded_nodes("", &["n6"], &[]), ["n4", "n5"]);
        let two_addresses = ", addresses: [public, private]";
        assert_eq!(
            excluded_nodes(two_addresses, &[], &[]),
            ["n3", "n4", "n5", "n6"]
        );
    }

    #[test]
    fn draining_nodes_have_lowest_priority() {
        let weighted = ", routing: weighted";
        let excluded = excluded_nodes(weighted, &[], &["n1", "n2", "n3", "n4"]);
        assert_eq!(excluded, ["n2", "n3", "n4"]);
        // With failover routing, n1 is alone in the primary set. Only four of the other five fit in the secondary set.
        let failover = ", routing: {failover: {primary: [n1]}}, health_check: {port: 80}";
        assert_eq!(excluded_nodes(failover, &[], &[]), ["n6"]);
    }
}
