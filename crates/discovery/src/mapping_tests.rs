use std::net::Ipv4Addr;

use hafleet_model::endpoints::deduplicate;
use hafleet_model::spec::{DnsSource, Ec2Source, FileSource};

use super::*;
use crate::response::Address;

fn discovered_server(id: &str, last_octet: u8) -> DiscoveredServer {
    DiscoveredServer {
        id: id.into(),
        addresses: vec![Address {
            kind: AddressKind::Private,
            ip: Ipv4Addr::new(192, 0, 2, last_octet).into(),
        }],
        port: None,
        weight: None,
        zone: Some("eu-west-1a".into()),
        readiness: Readiness::InService,
        labels: BTreeMap::new(),
    }
}

fn labelled(id: &str, last_octet: u8, labels: &[(&str, &str)]) -> DiscoveredServer {
    let labels = labels
        .iter()
        .map(|(name, value)| ((*name).into(), (*value).into()));
    DiscoveredServer {
        labels: labels.collect(),
        ..discovered_server(id, last_octet)
    }
}

fn ec2_source() -> Ec2Source {
    Ec2Source {
        port: Some(80),
        port_tag: Some("port".into()),
        weight_tag: Some("weight".into()),
        name_tag: Some("Name".into()),
        ..Ec2Source::default()
    }
}

fn skip_reasons(mapped: &MappedServers) -> Vec<&str> {
    mapped
        .skipped
        .iter()
        .map(|item| item.reason.as_str())
        .collect()
}

#[test]
fn ec2_tags_override_name_port_and_weight() {
    let tagged = labelled(
        "i-2",
        2,
        &[("port", "8080"), ("weight", "7"), ("Name", "web two")],
    );
    let mapped = to_endpoints(
        &Source::Ec2(ec2_source()),
        "app",
        "ec2",
        &[tagged, discovered_server("i-1", 1)],
    );
    let actual: Vec<_> = mapped
        .endpoints
        .iter()
        .map(|endpoint| (endpoint.name.as_str(), endpoint.port, endpoint.weight))
        .collect();
    assert_eq!(actual, [("i-1", 80, 100), ("web-two", 8080, 7)]);
}

#[test]
fn unusable_servers_are_skipped_with_a_reason() {
    let servers = [
        labelled("i-1", 1, &[("port", "http")]),
        labelled("i-2", 2, &[("weight", "257")]),
        DiscoveredServer {
            addresses: Vec::new(),
            ..discovered_server("i-3", 3)
        },
        DiscoveredServer {
            readiness: Readiness::OutOfService,
            ..discovered_server("i-4", 4)
        },
        discovered_server("i-5", 5),
    ];
    let mapped = to_endpoints(&Source::Ec2(ec2_source()), "app", "ec2", &servers);
    assert_eq!(mapped.endpoints.len(), 1);
    let expected_in_reasons = ["number", "256", "no private", "out of service"];
    let reasons = skip_reasons(&mapped);
    assert_eq!(reasons.len(), expected_in_reasons.len(), "{reasons:?}");
    for (reason, expected) in reasons.into_iter().zip(expected_in_reasons) {
        assert!(reason.contains(expected), "{reason}");
    }
}

#[test]
fn standby_instances_can_be_drained() {
    let source = Ec2Source {
        standby: Standby::Drain,
        ..ec2_source()
    };
    let standby = DiscoveredServer {
        readiness: Readiness::OutOfService,
        ..labelled("i-1", 1, &[("weight", "50")])
    };
    let mapped = to_endpoints(&Source::Ec2(source), "app", "ec2", &[standby]);
    assert_eq!(mapped.endpoints[0].weight, 0);
}

#[test]
fn containers_are_selected_by_label_and_network() {
    let network = |name: &str, last_octet| Address {
        kind: AddressKind::Network(name.into()),
        ip: Ipv4Addr::new(172, 17, 0, last_octet).into(),
    };
    let matching = DiscoveredServer {
        addresses: vec![network("a", 1), network("b", 2)],
        port: Some(80),
        ..labelled("matching", 1, &[(BACKEND_LABEL, "app")])
    };
    let other = labelled("other", 1, &[(BACKEND_LABEL, "shop")]);
    let source = |network: Option<&str>| {
        Source::Docker(DockerSource {
            network: network.map(str::to_owned),
            ..DockerSource::default()
        })
    };
    let map = |source| to_endpoints(&source, "app", "docker", &[matching.clone(), other.clone()]);
    // The matching container is in two networks, so it is skipped unless the source selects one of them.
    let ambiguous = map(source(None));
    assert!(
        ambiguous.endpoints.is_empty() && skip_reasons(&ambiguous)[0].contains("several networks")
    );
    assert_eq!(
        map(source(Some("b"))).endpoints[0].address,
        network("b", 2).ip
    );
    assert!(skip_reasons(&map(source(Some("c"))))[0].contains("\"c\""));
}

#[test]
fn result_is_independent_of_server_order() {
    let source = Source::Dns(DnsSource {
        name: "app.test".into(),
        record: Default::default(),
        port: Some(80),
        weight: None,
        resolvers: Vec::new(),
        loopback: false,
    });
    let (first, second) = (
        discovered_server("192.0.2.1", 1),
        discovered_server("192.0.2.2", 2),
    );
    let forward = to_endpoints(&source, "app", "dns", &[first.clone(), second.clone()]);
    assert_eq!(
        forward,
        to_endpoints(&source, "app", "dns", &[second, first])
    );
}

#[test]
fn merge_drops_duplicate_addresses_and_renames_duplicate_names() {
    let source = Source::File(FileSource {
        path: "/x".into(),
        port: Some(80),
        weight: None,
        loopback: false,
    });
    let map_server = |id: &str, last_octet| {
        to_endpoints(&source, "app", "file", &[discovered_server(id, last_octet)]).endpoints
    };
    // `b` repeats the address of the first server, and the second `a` repeats its name.
    let servers =
        deduplicate([map_server("a", 1), map_server("b", 1), map_server("a", 2)].concat());
    let names: Vec<_> = servers
        .iter()
        .map(|endpoint| endpoint.name.as_str())
        .collect();
    assert_eq!(names, ["a", "a-192.0.2.2:80"]);
}
