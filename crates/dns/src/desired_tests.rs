//! Tests the record sets that each routing policy produces for a DNS name and its aliases.

use hafleet_model::spec::{DnsAlias, NodeAddress, TimeSpan};

use super::*;

fn id(text: &str) -> NodeId {
    NodeId::new(text).unwrap()
}

fn fleet() -> FleetName {
    FleetName::new("shop").unwrap()
}

/// Returns a healthy node whose addresses end in `last_octet`. The node's weight is also `last_octet`.
fn node(last_octet: u8) -> NodeObservation {
    let v6 = IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(last_octet)]);
    NodeObservation {
        addresses: [
            (NodeAddress::Public, IpAddr::from([192, 0, 2, last_octet])),
            (NodeAddress::Ipv6, v6),
        ]
        .into(),
        weight: last_octet,
        is_live: true,
        is_serving: true,
        lacks_servers: false,
        is_behind: false,
        has_spec: true,
        is_drained: false,
        is_leaving: false,
        probe: None,
    }
}

fn published_name(routing: Routing) -> PublishedName {
    PublishedName {
        zone: "example.com".into(),
        name: "WWW.example.com.".into(),
        provider: Default::default(),
        ttl: TimeSpan::from_secs(30),
        addresses: vec![NodeAddress::Public, NodeAddress::Ipv6],
        vips: Default::default(),
        routing,
        min_published: 1,
        health_check: None,
        aliases: vec![
            DnsAlias {
                name: "shop.example.com".into(),
                alias_type: DnsAliasType::Cname,
            },
            DnsAlias {
                name: "example.com".into(),
                alias_type: DnsAliasType::Alias,
            },
        ],
    }
}

/// Returns the record sets of each DNS name for a fleet of three nodes.
///
/// The nodes `a` (weight 1) and `b` (weight 2) are published, and `c` is draining. Each node has an IPv4 and an IPv6
/// address. The health check `hc-a` covers `a`, and `hc-p` covers the primary nodes of failover routing.
fn desired_sets(routing: Routing) -> BTreeMap<String, Vec<RecordSet>> {
    let nodes = [(id("a"), node(1)), (id("b"), node(2)), (id("c"), node(3))].into();
    let selection = NodeSelection {
        published: [id("a"), id("b")].into(),
        draining: [id("c")].into(),
        held_back: None,
    };
    let checks = HealthCheckIds {
        by_node: [(id("a"), "hc-a".to_owned())].into(),
        primaries: Some("hc-p".into()),
    };
    desired_records(
        &published_name(routing),
        &fleet(),
        &nodes,
        &selection,
        &checks,
    )
}

/// Formats each set as `NAME TYPE [IDENTIFIER] VALUES POLICY HEALTH_CHECK`.
fn format_sets(sets: &[RecordSet]) -> Vec<String> {
    let line = |set: &RecordSet| {
        let values = match &set.data {
            RecordData::Values { values, .. } => {
                values.iter().cloned().collect::<Vec<_>>().join(",")
            }
            RecordData::Alias { target, .. } => format!("-> {target}"),
        };
        format!(
            "{} {values} {:?} {:?}",
            set.key, set.policy, set.health_check
        )
    };
    sets.iter().map(line).collect()
}

#[test]
fn vips_are_published_regardless_of_node_state() {
    let published = PublishedName {
        addresses: vec![NodeAddress::Vip],
        vips: ["192.0.2.10", "2001:db8::10"]
            .map(|address| address.parse().unwrap())
            .into(),
        ..published_name(Routing::Simple)
    };
    let (nodes, checks) = ([(id("a"), node(1))].into(), HealthCheckIds::default());
    for selection in [
        NodeSelection::default(),
        NodeSelection {
            published: [id("a")].into(),
            ..NodeSelection::default()
        },
    ] {
        let sets = desired_records(&published, &fleet(), &nodes, &selection, &checks);
        let expected = ["192.0.2.10", "2001:db8::10"];
        let lines = format_sets(&sets["www.example.com"]);
        assert!(
            lines
                .iter()
                .zip(expected)
                .all(|(line, ip)| line.contains(ip)),
            "{lines:?}"
        );
        assert_eq!(lines.len(), 2);
    }
}

#[test]
fn simple_routing_has_one_set_per_address_family_plus_aliases() {
    let sets = desired_sets(Routing::Simple);
    assert_eq!(
        format_sets(&sets["www.example.com"]),
        [
            "www.example.com A 192.0.2.1,192.0.2.2 Simple None",
            "www.example.com AAAA 2001:db8::1,2001:db8::2 Simple None",
        ]
    );
    assert_eq!(
        format_sets(&sets["shop.example.com"]),
        ["shop.example.com CNAME www.example.com Simple None"]
    );
    assert_eq!(format_sets(&sets["example.com"]).len(), 2);
}

#[test]
fn weighted_routing_uses_node_weights_and_zero_for_draining_nodes() {
    let sets = desired_sets(Routing::Weighted);
    let lines = format_sets(&sets["www.example.com"]);
    assert_eq!(
        lines[0],
        "www.example.com A hafleet-shop-a 192.0.2.1 Weighted(1) Some(\"hc-a\")"
    );
    assert_eq!(
        lines[2],
        "www.example.com A hafleet-shop-c 192.0.2.3 Weighted(0) None"
    );
    assert_eq!(lines.len(), 6);
}

#[test]
fn multivalue_routing_has_sets_for_each_published_node() {
    // The nodes `a` and `b` each have an A set and an AAAA set.
    assert_eq!(
        desired_sets(Routing::Multivalue)["www.example.com"].len(),
        4
    );
}

#[test]
fn failover_has_primary_and_secondary_sets() {
    let sets = desired_sets(Routing::Failover {
        primary: vec![id("b")],
    });
    let lines = format_sets(&sets["www.example.com"]);
    assert_eq!(
        lines[0],
        "www.example.com A hafleet-shop-primary 192.0.2.2 Primary Some(\"hc-p\")"
    );
    assert_eq!(
        lines[1],
        "www.example.com A hafleet-shop-secondary 192.0.2.1 Secondary None"
    );
}

#[test]
fn aliases_are_omitted_when_no_node_is_published() {
    let no_nodes = NodeSelection::default();
    let names = desired_records(
        &published_name(Routing::Simple),
        &fleet(),
        &BTreeMap::new(),
        &no_nodes,
        &HealthCheckIds::default(),
    );
    assert_eq!(names.len(), 3);
    assert!(names.values().all(Vec::is_empty));
}
