//! Health checks come and go beside the records, and never hold them up.

use std::sync::Arc;
use std::time::Duration;

use hafleet_dns::PublicationInput;
use hafleet_model::spec::{DnsHealthCheck, NodeAddress, Routing, TimeSpan};

use crate::rounds::{Stage, held_back, of, without};
use crate::scene::{id, scene};
use crate::zone::{Faults, Zone};

/// How long work on checks may take until records have them.
const A_MOMENT: Duration = Duration::from_secs(2);

/// `each.test` alone, with a health check.
pub(crate) fn with_checks(mut scene: PublicationInput) -> PublicationInput {
    scene.publication.records.remove(0);
    scene.publication.records[0].health_check = Some(DnsHealthCheck {
        port: 80,
        path: None,
        interval: TimeSpan::from_secs(10),
        fall: 3,
    });
    scene
}

fn checks(zone: &Zone) -> Vec<String> {
    let sets = zone.records().into_iter();
    sets.filter_map(|set| set.health_check).collect()
}

#[tokio::test(start_paused = true)]
async fn health_checks_never_hold_records_up() {
    let zone = Arc::new(Zone::default());
    let (mut old, mut new) = (Stage::at(&zone, 1), Stage::at(&zone, 2));
    old.round(&with_checks(scene("a", 1))).await;
    assert_eq!(zone.values("each.test").len(), 3, "records must be published before any check exists");
    old.run(&with_checks(scene("a", 1)), A_MOMENT).await;
    assert_eq!(checks(&zone).len(), 3);

    // A node that goes needs none; its own is removed after its record.
    let gone = with_checks(without(scene("a", 1), "n1"));
    old.access.calls();
    old.round(&gone).await;
    assert_eq!(old.access.calls(), ["change", "records"]);
    assert_eq!(checks(&zone), ["id of each.test n2", "id of each.test n3"]);
    old.run(&gone, A_MOMENT).await;
    assert!(old.access.calls().contains(&"drop_checks"));

    // A leader that may not see them leaves those that there are.
    new.access.set(Faults {
        are_checks_refused: true,
        ..Faults::default()
    });
    let scene = with_checks(without(scene("b", 2), "n2"));
    new.round(&scene).await;
    assert_eq!(zone.values("each.test"), ["192.0.2.1", "192.0.2.3"]);
    assert_eq!(checks(&zone), ["id of each.test n3"]);
    let round = new.run(&scene, A_MOMENT).await;
    assert!(held_back(&round).contains("failed to update health checks"));
    assert!(round.troubles.is_empty());
}

#[tokio::test(start_paused = true)]
async fn checks_that_cannot_be_made_are_asked_for_less_and_less() {
    let mut stage = Stage::new();
    stage.access.set(Faults {
        are_checks_refused: true,
        ..Faults::default()
    });
    let scene = with_checks(scene("a", 1));
    stage.run(&scene, Duration::from_secs(3600)).await;
    let calls = stage.access.calls();
    let tries = calls.iter().filter(|call| **call == "keep_checks").count();
    assert!((8..=14).contains(&tries), "{tries} within an hour");
    stage.access.set(Faults::default());
    stage.run(&scene, Duration::from_secs(700)).await;
    assert_eq!(checks(&stage.zone).len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_spec_has_no_health_checks_removes_those_of_the_one_before_it() {
    let zone = Arc::new(Zone::default());
    let (mut old, mut new) = (Stage::at(&zone, 1), Stage::at(&zone, 2));
    old.run(&with_checks(scene("a", 1)), A_MOMENT).await;
    assert_eq!(checks(&zone).len(), 3);
    new.run(&scene("b", 2), A_MOMENT).await;
    let mut calls = new.access.calls();
    calls.retain(|call| *call != "status");
    assert_eq!(calls, ["records", "change", "records", "drop_checks"]);
    assert_eq!(checks(&zone), [""; 0]);
    new.run(&scene("b", 2), A_MOMENT).await;
    assert!(!new.access.calls().contains(&"drop_checks"));
}

#[tokio::test(start_paused = true)]
async fn primary_nodes_wait_for_their_check_and_the_dead_do_not() {
    let mut stage = Stage::new();
    stage.access.set(Faults {
        are_checks_refused: true,
        ..Faults::default()
    });
    let mut scene = with_checks(scene("a", 1));
    scene.publication.records[0].routing = Routing::Failover {
        primary: vec![id("n1"), id("n2")],
    };
    let round = stage.run(&scene, A_MOMENT).await;
    assert!(held_back(&round).contains("waiting for the primary nodes' health check"));
    assert_eq!(stage.zone.values("each.test"), [""; 0]);
    assert_eq!(
        stage.zone.writes(),
        0,
        "a change that would be rejected must not be sent"
    );
    stage.access.set(Faults::default());
    stage.run(&scene, Duration::from_secs(30)).await;
    assert_eq!(stage.zone.values("each.test").len(), 3);
    stage.round(&without(scene, "n1")).await;
    assert_eq!(stage.zone.values("each.test"), ["192.0.2.2", "192.0.2.3"]);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_nobody_outside_reaches_are_published_without_a_check_and_named() {
    let mut stage = Stage::new();
    let mut scene = with_checks(scene("a", 1));
    scene.publication.records[0].addresses = vec![NodeAddress::Private, NodeAddress::Public];
    for (last, node) in (1..).zip(scene.nodes.values_mut()) {
        node.addresses
            .insert(NodeAddress::Private, [10, 0, 0, last].into());
    }
    let inside = scene.nodes.get_mut(&id("n2")).unwrap();
    inside.addresses.remove(&NodeAddress::Public);
    let round = stage.run(&scene, A_MOMENT).await;
    assert_eq!(checks(&stage.zone).len(), 2);
    let why = &of(&round, "each.test").held_back;
    assert!(
        why[0].starts_with("n2 is published without a health check"),
        "{why:?}"
    );
    assert!(
        stage
            .zone
            .values("each.test")
            .contains(&"10.0.0.2".to_owned())
    );
}
