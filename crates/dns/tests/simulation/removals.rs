//! A dead node leaves DNS, whatever becomes of what is added or changed (and invariant I8 holds).

use std::time::Duration;

use hafleet_dns::{PublicationInput, RecordSet, RecordType};
use hafleet_model::spec::{NodeAddress, Routing};

use crate::rounds::{Stage, held_back, of, without};
use crate::scene::{id, name, node, nodes, publication, scene};
use crate::zone::BAD;

/// 120 nodes at `each.test`, and nothing else.
fn many() -> PublicationInput {
    let mut scene = scene("a", 1);
    scene.nodes = nodes(&[true; 120]);
    scene.publication.records = vec![publication().records.remove(1)];
    scene
}

fn dead(mut scene: PublicationInput, last: u8) -> PublicationInput {
    scene
        .nodes
        .insert(id(&format!("n{last}")), node(last, false));
    scene
}

/// The node `last` dies in the round in which the spec becomes that of `scene`.
async fn assert_leaves(stage: &mut Stage, scene: PublicationInput, last: u8, most_calls: usize) {
    let is_there = |stage: &Stage| {
        let values = stage.zone.values("each.test");
        values.contains(&format!("192.0.2.{last}"))
    };
    assert!(is_there(stage));
    stage.access.calls();
    stage.round(&dead(scene, last)).await;
    assert!(!is_there(stage), "the node is still published after a round");
    let mut calls = stage.access.calls();
    // The read that verifies the result delays nothing.
    calls.pop_if(|call| *call == "records");
    assert!(calls.len() <= most_calls, "{calls:?}");
    assert_eq!(stage.zone.wrongs(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn routing_changes_in_one_batch() {
    let mut stage = Stage::new();
    let mut scene = many();
    scene.nodes = nodes(&[true; 90]);
    let routings = [
        Routing::Weighted,
        Routing::Multivalue,
        Routing::Simple,
        Routing::Weighted,
    ];
    for routing in routings {
        scene.publication.records[0].routing = routing;
        stage.round(&scene).await;
        assert_eq!(stage.zone.values("each.test").len(), 90);
        assert!(
            stage
                .access
                .calls()
                .iter()
                .filter(|call| **call == "change")
                .count()
                <= 1
        );
    }
    let mut other = scene.clone();
    other.publication.records[0].routing = Routing::Multivalue;
    assert_leaves(&mut stage, other, 7, 1).await;
}

#[tokio::test(start_paused = true)]
async fn the_101st_node_and_the_401st_address_are_left_out_and_named() {
    let mut stage = Stage::new();
    let mut scene = many();
    let round = stage.round(&scene).await;
    assert_eq!(stage.zone.values("each.test").len(), 100);
    let words = held_back(&round);
    assert!(words.contains("at most 100 nodes"), "{words}");
    assert!(words.contains("12 more are not published"), "{words}");
    // Its place is taken by one who waited.
    assert_leaves(&mut stage, scene.clone(), 7, 1).await;
    assert_eq!(stage.zone.values("each.test").len(), 100);

    scene.publication.records[0].routing = Routing::Simple;
    scene.publication.records[0].addresses = vec![NodeAddress::Public, NodeAddress::Private];
    let last = scene.nodes.clone();
    for (index, node) in (0u16..).zip(last.values()) {
        for more in 0..3u16 {
            let [high, low] = (index * 3 + more).to_be_bytes();
            let mut node = node.clone();
            node.addresses = [(NodeAddress::Private, [10, 1, high, low].into())].into();
            let name = format!("m{index}-{more}");
            scene.nodes.insert(id(&name), node);
        }
    }
    let round = stage.round(&scene).await;
    assert_eq!(stage.zone.values("each.test").len(), 400);
    assert!(held_back(&round).contains("at most 400 addresses"));
    assert_leaves(&mut stage, scene, 8, 1).await;
}

#[tokio::test(start_paused = true)]
async fn who_dies_beside_a_change_that_is_refused_leaves_alone() {
    let mut stage = Stage::new();
    let scene = many();
    stage.round(&scene).await;
    // A node comes whose address the provider does not take, in the round in which another dies.
    let mut bad = scene.clone();
    let public = BAD.parse().unwrap();
    let newcomer = bad.nodes.get_mut(&id("n1")).unwrap();
    newcomer.addresses.insert(NodeAddress::Public, public);
    assert_leaves(&mut stage, bad.clone(), 7, 4).await;
    assert_eq!(stage.zone.values("each.test").len(), 98);

    // The next one costs one batch, and then the rest is tried.
    let next = dead(dead(bad, 7), 8);
    let round = stage.round(&next).await;
    let calls = stage.access.calls();
    assert_eq!(calls[0], "change");
    assert!(
        !stage
            .zone
            .values("each.test")
            .contains(&"192.0.2.8".to_owned())
    );
    assert!(
        of(&round, "each.test")
            .held_back
            .iter()
            .any(|why| why.contains("rejected the change"))
    );
    stage.run(&next, Duration::from_secs(250)).await;
    let calls = stage.access.calls();
    let changes = calls.iter().filter(|call| **call == "change").count();
    assert!(changes <= 7, "{changes} within 250 s, six of them renewals");
}

#[tokio::test(start_paused = true)]
async fn removals_of_all_names_go_before_the_search_for_the_one_at_fault() {
    let mut stage = Stage::new();
    let mut scene = scene("a", 1);
    scene.publication.records = (0..16)
        .map(|number| name(&format!("w{number:02}.test")))
        .collect();
    stage.round(&scene).await;
    // One of them wants what the provider does not take.
    scene.publication.records[5].addresses = vec![NodeAddress::Private];
    for node in scene.nodes.values_mut() {
        node.addresses
            .insert(NodeAddress::Private, BAD.parse().unwrap());
    }
    let mut gone = without(scene, "n3");
    let address = "192.0.2.3".parse().unwrap();
    let node = gone.nodes.get_mut(&id("n3")).unwrap();
    node.addresses = [(NodeAddress::Public, address)].into();
    stage.access.calls();
    stage.round(&gone).await;
    for number in 0..16 {
        let values = stage.zone.values(&format!("w{number:02}.test"));
        assert_eq!(values, ["192.0.2.1", "192.0.2.2"], "w{number:02}");
    }
    let calls = stage.access.calls();
    assert!(calls.len() <= 6, "{calls:?}");
}

#[tokio::test(start_paused = true)]
async fn a_name_that_nobody_may_write_stops_no_other() {
    let mut stage = Stage::new();
    let scene = scene("a", 1);
    stage.round(&scene).await;
    stage.zone.deny("shop.test");
    let mut other = scene.clone();
    other.publication.records[0].aliases.clear();
    let round = stage.round(&without(other, "n2")).await;
    for name in ["www.test", "each.test"] {
        assert_eq!(
            stage.zone.values(name),
            ["192.0.2.1", "192.0.2.3"],
            "{name}"
        );
    }
    assert!(round.troubles.is_empty());
    assert!(held_back(&round).contains("AccessDenied: shop.test"));
    for name in ["www.test", "each.test"] {
        stage.zone.deny(name);
    }
    let round = stage.round(&without(scene, "n1")).await;
    assert_eq!(round.troubles.len(), 1, "denial of all writes must be reported as a zone error");
}

#[tokio::test(start_paused = true)]
async fn a_dead_node_leaves_beside_records_of_others() {
    let mut stage = Stage::new();
    let scene = scene("a", 1);
    stage.round(&scene).await;
    stage.put_stranger();
    stage.run(&scene, Duration::from_secs(60)).await;
    stage.round(&without(scene, "n3")).await;
    let left = ["192.0.2.1", "192.0.2.2", "198.51.100.1"];
    assert_eq!(stage.zone.values("each.test"), left);
}

#[tokio::test(start_paused = true)]
async fn a_cname_beside_other_records_is_refused_by_name() {
    let mut stage = Stage::new();
    let mail = RecordType::Other("MX".into());
    stage.zone.put(RecordSet::simple(
        "shop.test",
        mail,
        30,
        ["10 mx.test".to_owned()],
    ));
    let round = stage.round(&scene("a", 1)).await;
    let why = &of(&round, "shop.test").held_back[0];
    assert!(
        why.contains("shop.test cannot be a CNAME") && why.contains("shop.test MX"),
        "{why}"
    );
    assert_eq!(stage.zone.values("www.test").len(), 3);
    assert_eq!(stage.access.calls(), ["records", "change", "records"]);
}

#[tokio::test(start_paused = true)]
async fn somebody_who_keeps_changing_a_name_is_reported() {
    let mut stage = Stage::new();
    let scene = scene("a", 1);
    stage.round(&scene).await;
    let theirs = || RecordSet::simple("www.test", RecordType::A, 30, ["198.51.100.1".to_owned()]);
    for times in 0..4 {
        let round = stage.run(&scene, Duration::from_secs(60)).await;
        let words = held_back(&round);
        assert_eq!(
            words.contains("repeatedly modified externally"),
            times >= 3,
            "{times}: {words}"
        );
        stage.zone.put(theirs());
    }
}
