//! Fixtures for the publisher's input.

use std::collections::BTreeMap;

use hafleet_dns::PublicationInput;
use hafleet_dns::lease::Claimant;
use hafleet_dns::service::{NodeObservation, ProbeResult};
use hafleet_model::spec::{DnsAlias, NodeAddress, Publication, PublishedName, Routing, TimeSpan};
use hafleet_model::{FleetName, NodeId, Term};

pub(crate) fn id(text: &str) -> NodeId {
    NodeId::new(text).unwrap()
}

pub(crate) fn node(last_octet: u8, is_up: bool) -> NodeObservation {
    NodeObservation {
        addresses: [(NodeAddress::Public, [192, 0, 2, last_octet].into())].into(),
        weight: 1,
        is_live: is_up,
        is_serving: is_up,
        lacks_servers: false,
        is_behind: false,
        has_spec: true,
        is_drained: false,
        is_leaving: false,
        probe: (!is_up).then_some(ProbeResult::Failed),
    }
}

/// Returns nodes `n1`, `n2` and so on, each up or down according to `up`.
pub(crate) fn nodes(up: &[bool]) -> BTreeMap<NodeId, NodeObservation> {
    let nodes = (1..).zip(up);
    nodes
        .map(|(last_octet, is_up)| (id(&format!("n{last_octet}")), node(last_octet, *is_up)))
        .collect()
}

pub(crate) fn published_name(name: &str) -> PublishedName {
    PublishedName {
        zone: "test".into(),
        name: name.into(),
        provider: Default::default(),
        ttl: TimeSpan::from_secs(30),
        addresses: vec![NodeAddress::Public],
        vips: Default::default(),
        routing: Routing::Simple,
        min_published: 1,
        health_check: None,
        aliases: Vec::new(),
    }
}

/// Returns a `dns` section with `www.test`, its alias `shop.test`, and the multivalue name `each.test`.
pub(crate) fn publication() -> Publication {
    let aliased = PublishedName {
        aliases: vec![DnsAlias {
            name: "shop.test".into(),
            alias_type: Default::default(),
        }],
        ..published_name("www.test")
    };
    let multivalue = PublishedName {
        routing: Routing::Multivalue,
        ..published_name("each.test")
    };
    Publication {
        records: vec![aliased, multivalue],
        ..Publication::default()
    }
}

/// Returns the input of a leader with a quorum and three healthy nodes.
pub(crate) fn publication_input(leader: &str, term: u64) -> PublicationInput {
    PublicationInput {
        claimant: Claimant {
            fleet: FleetName::new("shop").unwrap(),
            ca_fingerprints: Vec::new(),
            node: id(leader),
            term: Term(term),
            has_quorum: true,
        },
        nodes: nodes(&[true, true, true]),
        publication: publication(),
        tls_ports: Default::default(),
    }
}
