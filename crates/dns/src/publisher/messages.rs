//! Status messages for DNS names whose records differ from the desired state.

use std::collections::BTreeMap;

use hafleet_model::NodeId;
use hafleet_model::spec::Drift;
use hafleet_model::spec::NodeAddress;

use crate::lease::Lease;
use crate::service::{NodeObservation, PublicationState};

pub(super) fn describe_drift(drift: Drift) -> String {
    let reaction = match drift {
        Drift::Report => "not reverting them, because `drift` is `report`",
        Drift::Repair => "reverting them",
    };
    format!("records were modified externally; {reaction}")
}

/// Describes a name that is hidden by the NS records of `subzone`.
pub(super) fn describe_delegation(subzone: &str) -> String {
    format!(
        "resolvers do not see this record, because the zone delegates {subzone} to other name servers; set `zone` to {subzone}, or delete the NS record"
    )
}

pub(super) fn describe_repeated_drift(repair_count: usize) -> String {
    format!(
        "records are repeatedly modified externally (reverted {repair_count} times within an hour); check \
         for another program that manages them, such as Terraform or external-dns"
    )
}

/// Formats `nodes` as the subject and verb of a sentence: "lb1 is", or "lb1, lb2 are". A long list is abridged.
pub(super) fn nodes_with_verb(nodes: &[NodeId]) -> String {
    const MAX_LISTED: usize = 8;
    let verb = if nodes.len() == 1 { "is" } else { "are" };
    format!("{} {verb}", hafleet_kit::abridged(nodes.iter(), MAX_LISTED))
}

/// Names the nodes that are in service, but lack an address of one of the `kinds` that a name publishes.
pub(super) fn describe_missing_addresses(
    kinds: &[NodeAddress],
    nodes: &BTreeMap<NodeId, NodeObservation>,
) -> Vec<String> {
    let messages = kinds.iter().filter_map(|kind| {
        let key = match kind {
            NodeAddress::Public => "public",
            NodeAddress::Private => "private",
            NodeAddress::Ipv6 => "ipv6",
            NodeAddress::Vip => return None,
        };
        let lacking = nodes.iter().filter(|(_, node)| {
            node.publication_state() == PublicationState::InService && !node.addresses.contains_key(kind)
        });
        let lacking: Vec<_> = lacking.map(|(id, _)| id.clone()).collect();
        (!lacking.is_empty()).then(|| {
            let nodes = nodes_with_verb(&lacking);
            format!("{nodes} in service without an address to publish; check `addresses.{key}` in agent.toml")
        })
    });
    messages.collect()
}

pub(super) fn describe_rejection(reason: &str) -> String {
    format!("the provider rejected the change: {reason}")
}

/// Explains why `lease` forbids a write. Returns `None` if writing is allowed.
pub(super) fn describe_lease_conflict(lease: &Lease) -> Option<String> {
    match lease {
        Lease::Held | Lease::Free | Lease::Acquirable => None,
        Lease::Wait(wait) => Some(format!(
            "another leader holds the lease and this leader has no quorum; it can take over after \
             another {} s without writes",
            wait.as_secs()
        )),
        Lease::Tied { leader } => Some(format!(
            "{leader} holds the lease in the same term; one of the two leaders must claim a higher term"
        )),
        Lease::Superseded { term, leader } => Some(format!(
            "{leader} publishes in term {}, which is higher than this leader's term",
            term.0
        )),
        Lease::Foreign { fleet } => Some(format!(
            "the name belongs to another fleet ({fleet}); run `hafleet dns release` in that fleet"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_in_service_needs_the_published_addresses() {
        let node = NodeObservation {
            addresses: [(NodeAddress::Private, [10, 0, 0, 1].into())].into(),
            weight: 100,
            is_live: true,
            is_serving: true,
            lacks_servers: false,
            is_behind: false,
            has_spec: true,
            is_drained: false,
            is_leaving: false,
            probe: None,
        };
        let drained = NodeObservation {
            is_drained: true,
            ..node.clone()
        };
        let nodes = [
            ("lb1".parse().unwrap(), node),
            ("lb2".parse().unwrap(), drained),
        ]
        .into();
        let describe = |kinds: &[NodeAddress]| describe_missing_addresses(kinds, &nodes).concat();
        assert_eq!(describe(&[NodeAddress::Private, NodeAddress::Vip]), "");
        assert_eq!(
            describe(&[NodeAddress::Private, NodeAddress::Public]),
            "lb1 is in service without an address to publish; check `addresses.public` in agent.toml"
        );
    }
}
