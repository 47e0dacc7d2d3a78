//! Tests of the publisher with the Route 53 provider. In each *round*, the publisher reconciles the DNS records once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_dns::lease::Claimant;
use hafleet_dns::publisher::RoundReport;
use hafleet_dns::service::{NodeObservation, ProbeResult};
use hafleet_dns::zones::Providers;
use hafleet_dns::{Provider as _, PublicationInput, Publisher, RecordData};
use hafleet_model::spec::{
    DnsAlias, DnsAliasType, NodeAddress, Publication, PublishedName, Routing, TimeSpan,
};
use hafleet_model::{FleetName, NodeId, Term};

use crate::aws::AwsFault;
use crate::harness::{Harness, wait_for};

const PUBLIC_ZONE: bool = false;
const UP: bool = true;
const DOWN: bool = false;

pub(crate) fn publisher(harness: &Harness) -> Publisher {
    let zones = Providers::new(harness.route53(), BTreeMap::new());
    Publisher::new(Arc::new(zones), harness.budget.clone())
}

pub(crate) fn id(text: &str) -> NodeId {
    NodeId::new(text).unwrap()
}

pub(crate) fn node(last_octet: u8, is_up: bool) -> NodeObservation {
    NodeObservation {
        addresses: [(NodeAddress::Public, [192, 0, 2, last_octet].into())].into(),
        weight: 10,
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

pub(crate) fn published_name(name: &str, routing: Routing) -> PublishedName {
    PublishedName {
        zone: "example.com".into(),
        name: name.into(),
        provider: Default::default(),
        ttl: TimeSpan::from_secs(30),
        addresses: vec![NodeAddress::Public],
        vips: Default::default(),
        routing,
        min_published: 1,
        health_check: None,
        aliases: Vec::new(),
    }
}

/// Returns the input for one round. `leader` runs the round and has a quorum. The nodes n1 to n3 are up.
pub(crate) fn publication_input(
    leader: &str,
    term: u64,
    records: Vec<PublishedName>,
) -> PublicationInput {
    PublicationInput {
        claimant: Claimant {
            fleet: FleetName::new("shop").unwrap(),
            ca_fingerprints: Vec::new(),
            node: id(leader),
            term: Term(term),
            has_quorum: true,
        },
        nodes: (1..=3)
            .map(|last_octet| (id(&format!("n{last_octet}")), node(last_octet, UP)))
            .collect(),
        publication: Publication {
            records,
            requests_per_second: 1000,
            ..Publication::default()
        },
        tls_ports: Default::default(),
    }
}

/// Returns the sorted values of all record sets at `name`. An alias appears as `-> target`.
async fn values(harness: &Harness, name: &str) -> Vec<String> {
    let zone = harness.route53().zone("example.com").await.unwrap();
    let records = zone.records().await.unwrap();
    let sets = records.into_iter().filter(|set| set.key.name == name);
    let values = sets.map(|set| match set.data {
        RecordData::Values { values, .. } => values.into_iter().collect(),
        RecordData::Alias { target, .. } => vec![format!("-> {target}")],
    });
    let mut values: Vec<_> = values.flatten().collect();
    values.sort();
    values
}

/// Returns the reasons why `round` left changes unwritten, or an empty string if there are none.
pub(crate) fn held_back(round: &RoundReport) -> String {
    let reasons = round.names.iter().flat_map(|name| name.held_back.clone());
    reasons.collect::<Vec<_>>().join("; ")
}

const ALL_ADDRESSES: [&str; 3] = ["192.0.2.1", "192.0.2.2", "192.0.2.3"];

#[tokio::test]
async fn records_and_aliases_are_maintained_for_each_routing_policy() {
    let harness = Harness::start(&[]);
    harness.create_zone("example.com", PUBLIC_ZONE).await;
    let mut www = published_name("www.example.com", Routing::Simple);
    www.aliases = vec![
        DnsAlias {
            name: "shop.example.com".into(),
            alias_type: DnsAliasType::Cname,
        },
        DnsAlias {
            name: "example.com".into(),
            alias_type: DnsAliasType::Alias,
        },
    ];
    let records = vec![
        www,
        published_name("each.example.com", Routing::Multivalue),
        published_name("*.w.example.com", Routing::Weighted),
    ];
    let mut input = publication_input("n1", 1, records);
    let mut publisher = publisher(&harness);
    let round = publisher.run_round(&input).await;
    assert_eq!(held_back(&round), "");
    for name in ["www.example.com", "each.example.com", "*.w.example.com"] {
        assert_eq!(values(&harness, name).await, ALL_ADDRESSES, "{name}");
    }
    assert_eq!(
        values(&harness, "shop.example.com").await,
        ["www.example.com"]
    );
    let apex = values(&harness, "example.com").await;
    assert!(apex.contains(&"-> www.example.com".to_owned()), "{apex:?}");

    // A failed node is removed from every name.
    input.nodes.insert(id("n2"), node(2, DOWN));
    publisher.run_round(&input).await;
    for name in ["www.example.com", "each.example.com", "*.w.example.com"] {
        assert_eq!(
            values(&harness, name).await,
            ["192.0.2.1", "192.0.2.3"],
            "{name}"
        );
    }
    // A new publisher finds the records up to date, so it plans no changes.
    let mut restarted = self::publisher(&harness);
    let plan = restarted.plan(&input).await.unwrap();
    let changes: Vec<_> = plan.iter().flat_map(|name| name.changes.clone()).collect();
    assert_eq!(changes, []);

    // A single round is also enough to change a name's routing policy.
    input.publication.records[0].routing = Routing::Multivalue;
    input.publication.records[1].routing = Routing::Simple;
    let round = publisher.run_round(&input).await;
    assert_eq!(held_back(&round), "");
    assert_eq!(values(&harness, "each.example.com").await.len(), 2);
    // `release` deletes the records of the listed DNS names. An empty list means all names.
    publisher.release(&input, &[]).await.unwrap();
    assert_eq!(values(&harness, "www.example.com").await, [""; 0]);
}

#[tokio::test]
async fn stale_leader_changes_nothing() {
    let harness = Harness::start(&[]);
    harness.create_zone("example.com", PUBLIC_ZONE).await;
    let records = vec![published_name("www.example.com", Routing::Simple)];
    let (mut old_leader, mut new_leader) = (publisher(&harness), publisher(&harness));
    old_leader
        .run_round(&publication_input("n1", 1, records.clone()))
        .await;
    // Each leader believes that the other leader is down. The leader with the higher term must win.
    let mut current_input = publication_input("n2", 2, records.clone());
    current_input.nodes.insert(id("n1"), node(1, DOWN));
    new_leader.run_round(&current_input).await;
    let mut stale_input = publication_input("n1", 1, records);
    stale_input.nodes.insert(id("n2"), node(2, DOWN));
    let round = old_leader.run_round(&stale_input).await;
    assert_eq!(round.rival.unwrap().term, Term(2));
    assert_eq!(
        values(&harness, "www.example.com").await,
        ["192.0.2.2", "192.0.2.3"]
    );
}

#[tokio::test]
async fn records_converge_after_outages_and_throttling() {
    // The mock allows two change batches per second, and keeps the zone busy for 300 ms after each.
    let harness = Harness::start(&[("STRICT_R53_RPS", "2"), ("STRICT_R53_PRIOR_MS", "300")]);
    harness.create_zone("example.com", PUBLIC_ZONE).await;
    let records = vec![published_name("www.example.com", Routing::Simple)];
    let mut input = publication_input("n1", 1, records);
    let mut publisher = publisher(&harness);
    publisher.run_round(&input).await;
    // In each iteration, one node fails during a Route 53 outage. That node must be removed from DNS after the outage.
    for failed_node in 1..=3_u8 {
        harness.proxy.set_fault(AwsFault::Down);
        for number in 1..=3_u8 {
            let is_up = number != failed_node;
            input
                .nodes
                .insert(id(&format!("n{number}")), node(number, is_up));
        }
        let round = publisher.run_round(&input).await;
        assert!(
            held_back(&round).contains("is unreachable"),
            "{}",
            held_back(&round)
        );
        harness.proxy.set_fault(AwsFault::None);
        wait_for("the records to be published", async || {
            let round = publisher.run_round(&input).await;
            let is_done = round.names[0].nodes.len() == 2 && round.names[0].held_back.is_empty();
            tokio::time::sleep(round.next_round_in.min(Duration::from_millis(100))).await;
            is_done.then_some(())
        })
        .await;
        let removed = format!("192.0.2.{failed_node}");
        assert!(!values(&harness, "www.example.com").await.contains(&removed));
    }
}
