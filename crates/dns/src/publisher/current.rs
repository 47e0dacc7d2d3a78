//! Derives a DNS name's published nodes and health checks from its current record sets. Performs no I/O.
//!
//! A record set belongs to a node if it contains one of the node's addresses, or if its Route 53 set identifier names
//! the node. A record set with weight 0 belongs to a drained node, and receives no traffic.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::{FleetName, NodeId};

use crate::desired::{HealthCheckIds, record_set_identifier};
use crate::record::{RecordData, RecordSet, RoutingPolicy};
use crate::service::NodeObservation;

/// Returns the nodes that receive traffic through `sets`.
pub(super) fn published_nodes(
    sets: &[RecordSet],
    fleet: &FleetName,
    nodes: &BTreeMap<NodeId, NodeObservation>,
) -> BTreeSet<NodeId> {
    let serving_sets = sets
        .iter()
        .filter(|set| set.policy != RoutingPolicy::Weighted(0))
        .collect::<Vec<_>>();
    let is_published = |id: &NodeId, node: &NodeObservation| {
        let node_identifier = Some(record_set_identifier(fleet, id.as_str()));
        serving_sets.iter().any(|set| {
            let has_address = |values: &BTreeSet<String>| {
                let mut addresses = node.addresses.values();
                addresses.any(|address| values.contains(&address.to_string()))
            };
            set.key.identifier == node_identifier
                || matches!(&set.data, RecordData::Values { values, .. } if has_address(values))
        })
    };
    let published = nodes.iter().filter(|(id, node)| is_published(id, node));
    published.map(|(id, _)| id.clone()).collect()
}

/// Returns the IDs of the provider's health checks that `sets` currently refer to.
pub(super) fn attached_checks(
    sets: &[RecordSet],
    fleet: &FleetName,
    nodes: &BTreeMap<NodeId, NodeObservation>,
) -> HealthCheckIds {
    let mut checks = HealthCheckIds::default();
    let by_identifier = nodes
        .keys()
        .map(|id| (record_set_identifier(fleet, id.as_str()), id));
    let by_identifier: BTreeMap<_, _> = by_identifier.collect();
    for set in sets {
        let Some(check) = set.health_check.clone() else {
            continue;
        };
        let identifier = set.key.identifier.as_ref();
        if set.policy == RoutingPolicy::Primary {
            checks.primaries = Some(check);
        } else if let Some(node) = identifier.and_then(|identifier| by_identifier.get(identifier)) {
            checks.by_node.insert((*node).clone(), check);
        }
    }
    checks
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec::NodeAddress;

    use super::*;
    use crate::record::RecordType;

    fn nodes(ids_and_last_octets: &[(&str, u8)]) -> BTreeMap<NodeId, NodeObservation> {
        let node = |last_octet: u8| NodeObservation {
            addresses: [(NodeAddress::Public, [192, 0, 2, last_octet].into())].into(),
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
        let nodes = ids_and_last_octets.iter();
        nodes
            .map(|(id, last_octet)| (NodeId::new(*id).unwrap(), node(*last_octet)))
            .collect()
    }

    #[test]
    fn nodes_match_by_address_or_identifier_unless_weight_is_zero() {
        let fleet = FleetName::new("shop").unwrap();
        let weighted_set = |identifier: &str, last_octet: u8, weight| {
            let set = RecordSet::simple(
                "w.test",
                RecordType::A,
                30,
                [format!("192.0.2.{last_octet}")],
            );
            RecordSet {
                key: set.key.with_identifier(identifier),
                policy: RoutingPolicy::Weighted(weight),
                ..set
            }
        };
        // Node a matches by identifier, b has weight 0, c matches by address, and d has no set.
        let sets = [
            weighted_set("hafleet-shop-a", 9, 1),
            weighted_set("hafleet-shop-b", 2, 0),
            weighted_set("other", 3, 1),
        ];
        let published = published_nodes(
            &sets,
            &fleet,
            &nodes(&[("a", 1), ("b", 2), ("c", 3), ("d", 4)]),
        );
        let published: Vec<_> = published.iter().map(NodeId::as_str).collect();
        assert_eq!(published, ["a", "c"]);
    }
}
