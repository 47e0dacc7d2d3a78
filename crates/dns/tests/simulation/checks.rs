//! The DNS provider's health checks are created and deleted in the background, without delaying record changes.
//!
//! `publication_input("a", 1)` describes a fleet with the leader `a` in term 1, and the healthy nodes `n1` to `n3`.
//! `held_back` returns the reasons why a round of the DNS publisher deferred changes.
//!
//! `take_calls` returns and clears the log of calls to the provider. The log has these entries:
//!
//! - `records`: read the zone.
//! - `change`: write records.
//! - `status`: poll the progress of a write.
//! - `sync_checks`: create health checks.
//! - `prune_checks`: delete unused health checks.

use std::sync::Arc;
use std::time::Duration;

use hafleet_dns::PublicationInput;
use hafleet_model::spec::{DnsHealthCheck, NodeAddress, Routing, TimeSpan};

use crate::fixtures::{id, publication_input};
use crate::rounds::{Harness, held_back, status_of, with_dead_node};
use crate::zone::{Faults, Zone};

/// Enough time to sync health checks and attach them to the records.
const SYNC_TIME: Duration = Duration::from_secs(2);

/// Removes `www.test` from `input`, and gives the remaining name, `each.test`, a health check.
pub(crate) fn with_checks(mut input: PublicationInput) -> PublicationInput {
    input.publication.records.remove(0);
    input.publication.records[0].health_check = Some(DnsHealthCheck {
        port: 80,
        path: None,
        interval: TimeSpan::from_secs(10),
        fall: 3,
    });
    input
}

fn attached_check_ids(zone: &Zone) -> Vec<String> {
    let sets = zone.records().into_iter();
    sets.filter_map(|set| set.health_check).collect()
}

#[tokio::test(start_paused = true)]
async fn health_checks_never_delay_records() {
    let zone = Arc::new(Zone::default());
    let (mut old_leader, mut new_leader) =
        (Harness::with_zone(&zone, 1), Harness::with_zone(&zone, 2));
    old_leader
        .round(&with_checks(publication_input("a", 1)))
        .await;
    assert_eq!(
        zone.values("each.test").len(),
        3,
        "records must be published before any check exists"
    );
    old_leader
        .run_for(&with_checks(publication_input("a", 1)), SYNC_TIME)
        .await;
    assert_eq!(attached_check_ids(&zone).len(), 3);

    // When a node fails, its record is deleted first. Its health check is deleted later.
    let n1_dead = with_checks(with_dead_node(publication_input("a", 1), "n1"));
    old_leader.client.take_calls();
    old_leader.round(&n1_dead).await;
    assert_eq!(old_leader.client.take_calls(), ["change", "records"]);
    assert_eq!(
        attached_check_ids(&zone),
        ["id of each.test n2", "id of each.test n3"]
    );
    old_leader.run_for(&n1_dead, SYNC_TIME).await;
    assert!(old_leader.client.take_calls().contains(&"prune_checks"));

    // The new leader is denied access to the health check API. It must leave the existing checks attached.
    new_leader.client.set_faults(Faults {
        are_checks_denied: true,
        ..Faults::default()
    });
    let input = with_checks(with_dead_node(publication_input("b", 2), "n2"));
    new_leader.round(&input).await;
    assert_eq!(zone.values("each.test"), ["192.0.2.1", "192.0.2.3"]);
    assert_eq!(attached_check_ids(&zone), ["id of each.test n3"]);
    let round = new_leader.run_for(&input, SYNC_TIME).await;
    assert!(held_back(&round).contains("failed to update health checks"));
    assert!(round.zone_errors.is_empty());
}

#[tokio::test(start_paused = true)]
async fn failed_check_sync_backs_off() {
    let mut harness = Harness::new();
    harness.client.set_faults(Faults {
        are_checks_denied: true,
        ..Faults::default()
    });
    let input = with_checks(publication_input("a", 1));
    harness.run_for(&input, Duration::from_secs(3600)).await;
    let calls = harness.client.take_calls();
    let attempts = calls.iter().filter(|call| **call == "sync_checks").count();
    assert!((8..=14).contains(&attempts), "{attempts} within an hour");
    harness.client.set_faults(Faults::default());
    harness.run_for(&input, Duration::from_secs(700)).await;
    assert_eq!(attached_check_ids(&harness.zone).len(), 3);
}

#[tokio::test(start_paused = true)]
async fn new_leader_deletes_checks_that_are_not_in_its_spec() {
    let zone = Arc::new(Zone::default());
    let (mut old_leader, mut new_leader) =
        (Harness::with_zone(&zone, 1), Harness::with_zone(&zone, 2));
    old_leader
        .run_for(&with_checks(publication_input("a", 1)), SYNC_TIME)
        .await;
    assert_eq!(attached_check_ids(&zone).len(), 3);

    // The new leader's spec has no health checks, so it detaches the old checks and then deletes them.
    new_leader
        .run_for(&publication_input("b", 2), SYNC_TIME)
        .await;
    let mut calls = new_leader.client.take_calls();
    calls.retain(|call| *call != "status");
    assert_eq!(calls, ["records", "change", "records", "prune_checks"]);
    assert_eq!(attached_check_ids(&zone), [""; 0]);

    // The pruning is not repeated.
    new_leader
        .run_for(&publication_input("b", 2), SYNC_TIME)
        .await;
    assert!(!new_leader.client.take_calls().contains(&"prune_checks"));
}

#[tokio::test(start_paused = true)]
async fn failover_name_is_published_only_after_its_health_check_exists() {
    let mut harness = Harness::new();
    harness.client.set_faults(Faults {
        are_checks_denied: true,
        ..Faults::default()
    });
    let mut input = with_checks(publication_input("a", 1));
    // With failover routing, Route 53 rejects the primary record set unless it has a health check. The fault above
    // prevents that check from being created.
    input.publication.records[0].routing = Routing::Failover {
        primary: vec![id("n1"), id("n2")],
    };
    let round = harness.run_for(&input, SYNC_TIME).await;
    assert!(held_back(&round).contains("waiting for the primary nodes' health check"));
    assert_eq!(harness.zone.values("each.test"), [""; 0]);
    assert_eq!(
        harness.zone.write_count(),
        0,
        "a change that would be rejected must not be sent"
    );

    // Once the check exists, the name is published. If a primary node then fails, a single round removes its record.
    harness.client.set_faults(Faults::default());
    harness.run_for(&input, Duration::from_secs(30)).await;
    assert_eq!(harness.zone.values("each.test").len(), 3);
    harness.round(&with_dead_node(input, "n1")).await;
    assert_eq!(harness.zone.values("each.test"), ["192.0.2.2", "192.0.2.3"]);
}

#[tokio::test(start_paused = true)]
async fn node_without_public_address_is_published_without_health_check() {
    let mut harness = Harness::new();
    let mut input = with_checks(publication_input("a", 1));
    input.publication.records[0].addresses = vec![NodeAddress::Private, NodeAddress::Public];
    for (last_octet, node) in (1..).zip(input.nodes.values_mut()) {
        node.addresses
            .insert(NodeAddress::Private, [10, 0, 0, last_octet].into());
    }
    let private_node = input.nodes.get_mut(&id("n2")).unwrap();
    private_node.addresses.remove(&NodeAddress::Public);
    let round = harness.run_for(&input, SYNC_TIME).await;
    assert_eq!(attached_check_ids(&harness.zone).len(), 2);
    let reasons = &status_of(&round, "each.test").held_back;
    assert!(
        (reasons.iter()).any(|reason| reason.starts_with("n2 is published without a health check")),
        "{reasons:?}"
    );
    assert!(
        harness
            .zone
            .values("each.test")
            .contains(&"10.0.0.2".to_owned())
    );
}
