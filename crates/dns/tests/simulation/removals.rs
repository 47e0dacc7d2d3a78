//! A dead node is removed from DNS even if other changes fail, and no name is ever left without nodes (invariant I8).
//!
//! A *round* is one pass of the publisher, and a *foreign* record set belongs to another program. These helpers are
//! used:
//!
//! - `held_back` returns the reasons why a round deferred changes.
//! - `publication_input("a", 1)` describes three healthy nodes, and the leader `a` in term 1.
//! - `take_calls` returns the calls to the DNS provider: `records` is a read, and `change` is a write.

use std::time::Duration;

use hafleet_dns::{PublicationInput, RecordSet, RecordType};
use hafleet_model::spec::{NodeAddress, Routing};

use crate::fixtures::{id, node, nodes, publication, publication_input, published_name};
use crate::rounds::{Harness, held_back, status_of, with_dead_node};
use crate::zone::{Faults, REJECTED_ADDRESS};

/// Returns an input with 120 nodes and only the multivalue name `each.test`, which has one record set per node.
fn large_fleet() -> PublicationInput {
    let mut input = publication_input("a", 1);
    input.nodes = nodes(&[true; 120]);
    input.publication.records = vec![publication().records.remove(1)];
    input
}

/// Marks the node `n{last_octet}` as failed. Unlike `with_dead_node`, this does not change the node's address.
fn with_failed_node(mut input: PublicationInput, last_octet: u8) -> PublicationInput {
    input
        .nodes
        .insert(id(&format!("n{last_octet}")), node(last_octet, false));
    input
}

struct MaxCalls(usize);

/// Marks the node `n{last_octet}` as failed. Asserts that one round removes it in at most `max_calls` provider calls.
async fn assert_node_removed(
    harness: &mut Harness,
    input: PublicationInput,
    last_octet: u8,
    MaxCalls(max_calls): MaxCalls,
) {
    let is_published = |harness: &Harness| {
        let values = harness.zone.values("each.test");
        values.contains(&format!("192.0.2.{last_octet}"))
    };
    assert!(is_published(harness));
    harness.client.take_calls();
    harness.round(&with_failed_node(input, last_octet)).await;
    assert!(
        !is_published(harness),
        "the node is still published after a round"
    );
    let mut calls = harness.client.take_calls();
    // Do not count the final read. It happens after the removal, and only verifies the write.
    calls.pop_if(|call| *call == "records");
    assert!(calls.len() <= max_calls, "{calls:?}");
    assert_eq!(harness.zone.violations(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn routing_change_and_removal_share_one_batch() {
    let mut harness = Harness::new();
    let mut input = large_fleet();
    input.nodes = nodes(&[true; 90]);
    let routings = [
        Routing::Weighted,
        Routing::Multivalue,
        Routing::Simple,
        Routing::Weighted,
    ];
    for routing in routings {
        input.publication.records[0].routing = routing;
        harness.round(&input).await;
        assert_eq!(harness.zone.values("each.test").len(), 90);
        let calls = harness.client.take_calls();
        assert!(calls.iter().filter(|call| **call == "change").count() <= 1);
    }
    // Change the routing once more, in the same round in which a node fails.
    let mut multivalue = input.clone();
    multivalue.publication.records[0].routing = Routing::Multivalue;
    assert_node_removed(&mut harness, multivalue, 7, MaxCalls(1)).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_beyond_capacity_are_excluded_and_reported() {
    let mut harness = Harness::new();
    let mut input = large_fleet();
    let round = harness.round(&input).await;
    assert_eq!(harness.zone.values("each.test").len(), 100);
    let messages = held_back(&round);
    assert!(messages.contains("at most 100 nodes"), "{messages}");
    // The message names 8 of the 20 excluded nodes, and counts the rest.
    assert!(messages.contains("12 more are not published"), "{messages}");
    // When n7 fails, an excluded node replaces it, so 100 nodes are still published.
    assert_node_removed(&mut harness, input.clone(), 7, MaxCalls(1)).await;
    assert_eq!(harness.zone.values("each.test").len(), 100);

    // Simple routing is limited to 400 addresses. Add three copies of each of the 120 nodes, for a total of 480.
    input.publication.records[0].routing = Routing::Simple;
    input.publication.records[0].addresses = vec![NodeAddress::Public, NodeAddress::Private];
    let original_nodes = input.nodes.clone();
    for (index, node) in (0u16..).zip(original_nodes.values()) {
        for copy in 0..3u16 {
            let [high, low] = (index * 3 + copy).to_be_bytes();
            let mut node = node.clone();
            node.addresses = [(NodeAddress::Private, [10, 1, high, low].into())].into();
            let name = format!("m{index}-{copy}");
            input.nodes.insert(id(&name), node);
        }
    }
    let round = harness.round(&input).await;
    assert_eq!(harness.zone.values("each.test").len(), 400);
    assert!(held_back(&round).contains("at most 400 addresses"));
    assert_node_removed(&mut harness, input, 8, MaxCalls(1)).await;
}

#[tokio::test(start_paused = true)]
async fn removal_is_sent_separately_after_a_rejection() {
    let mut harness = Harness::new();
    let input = large_fleet();
    harness.round(&input).await;
    // In the same round, n1 changes to an address that the provider rejects, and n7 fails.
    let mut invalid_input = input.clone();
    let rejected_address = REJECTED_ADDRESS.parse().unwrap();
    let changed_node = invalid_input.nodes.get_mut(&id("n1")).unwrap();
    changed_node
        .addresses
        .insert(NodeAddress::Public, rejected_address);
    assert_node_removed(&mut harness, invalid_input.clone(), 7, MaxCalls(4)).await;
    // Of the 100 published addresses, two were removed: that of n7 and the old address of n1. No address was added.
    assert_eq!(harness.zone.values("each.test").len(), 98);

    // When n8 fails too, its removal is sent first. The other changes follow in a separate batch.
    let two_failed = with_failed_node(with_failed_node(invalid_input, 7), 8);
    let round = harness.round(&two_failed).await;
    let calls = harness.client.take_calls();
    assert_eq!(calls[0], "change");
    assert!(
        !harness
            .zone
            .values("each.test")
            .contains(&"192.0.2.8".to_owned())
    );
    assert!(
        status_of(&round, "each.test")
            .held_back
            .iter()
            .any(|reason| reason.contains("rejected the change"))
    );
    // The rejected change is not retried in every round. Expect six writes that renew the leader's lease on the name,
    // and at most one retry.
    harness.run_for(&two_failed, Duration::from_secs(250)).await;
    let calls = harness.client.take_calls();
    let changes = calls.iter().filter(|call| **call == "change").count();
    assert!(changes <= 7, "{changes} within 250 s, six of them renewals");
}

#[tokio::test(start_paused = true)]
async fn rejected_name_does_not_delay_removals_from_any_name() {
    let mut harness = Harness::new();
    let mut input = publication_input("a", 1);
    input.publication.records = (0..16)
        .map(|number| published_name(&format!("w{number:02}.test")))
        .collect();
    harness.round(&input).await;
    // One name uses addresses that the provider rejects.
    input.publication.records[5].addresses = vec![NodeAddress::Private];
    for node in input.nodes.values_mut() {
        node.addresses
            .insert(NodeAddress::Private, REJECTED_ADDRESS.parse().unwrap());
    }
    let mut n3_dead = with_dead_node(input, "n3");
    // `with_dead_node` changed the address of n3, so restore the address that is in DNS.
    let address = "192.0.2.3".parse().unwrap();
    let node = n3_dead.nodes.get_mut(&id("n3")).unwrap();
    node.addresses = [(NodeAddress::Public, address)].into();
    harness.client.take_calls();
    harness.round(&n3_dead).await;
    for number in 0..16 {
        let values = harness.zone.values(&format!("w{number:02}.test"));
        assert_eq!(values, ["192.0.2.1", "192.0.2.2"], "w{number:02}");
    }
    let calls = harness.client.take_calls();
    assert!(calls.len() <= 6, "{calls:?}");
}

#[tokio::test(start_paused = true)]
async fn many_rejected_names_do_not_prolong_a_round() {
    let mut harness = Harness::new();
    let mut input = publication_input("a", 1);
    input.publication.records = (0..60)
        .map(|number| published_name(&format!("w{number:02}.test")))
        .collect();
    harness.round(&input).await;
    let node = input.nodes.get_mut(&id("n1")).unwrap();
    node.addresses
        .insert(NodeAddress::Public, REJECTED_ADDRESS.parse().unwrap());
    harness.client.set_faults(Faults {
        delay: Duration::from_millis(100),
        ..Faults::default()
    });
    // A node that fails during a round stays in DNS until the next round.
    for _ in 0..20 {
        let started = tokio::time::Instant::now();
        harness.round(&input).await;
        assert!(
            started.elapsed() < Duration::from_secs(2),
            "{:?}",
            started.elapsed()
        );
    }
    let round = harness.round(&input).await;
    assert!(round.names.iter().all(|name| !name.held_back.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn denied_name_does_not_block_other_names() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    harness.round(&input).await;
    harness.zone.deny_writes_to("shop.test");
    // Remove the alias `shop.test` from the spec, so that the publisher attempts a write to the denied name.
    let mut without_alias = input.clone();
    without_alias.publication.records[0].aliases.clear();
    let round = harness.round(&with_dead_node(without_alias, "n2")).await;
    for name in ["www.test", "each.test"] {
        assert_eq!(
            harness.zone.values(name),
            ["192.0.2.1", "192.0.2.3"],
            "{name}"
        );
    }
    assert!(round.zone_errors.is_empty());
    assert!(held_back(&round).contains("AccessDenied: shop.test"));
    // Now the provider denies every name.
    for name in ["www.test", "each.test"] {
        harness.zone.deny_writes_to(name);
    }
    let round = harness.round(&with_dead_node(input, "n1")).await;
    assert_eq!(
        round.zone_errors.len(),
        1,
        "denial of all writes must be reported as a zone error"
    );
}

#[tokio::test(start_paused = true)]
async fn dead_node_is_removed_despite_foreign_sets() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    harness.round(&input).await;
    harness.put_foreign_set();
    harness.run_for(&input, Duration::from_secs(60)).await;
    harness.round(&with_dead_node(input, "n3")).await;
    // The values are ordered by set identifier, so the foreign set comes first.
    let remaining = ["198.51.100.1", "192.0.2.1", "192.0.2.2"];
    assert_eq!(harness.zone.values("each.test"), remaining);
}

#[tokio::test(start_paused = true)]
async fn cname_conflict_blocks_only_that_name() {
    let mut harness = Harness::new();
    let mail = RecordType::Other("MX".into());
    harness.zone.put(RecordSet::simple(
        "shop.test",
        mail,
        30,
        ["10 mx.test".to_owned()],
    ));
    let round = harness.round(&publication_input("a", 1)).await;
    let reason = &status_of(&round, "shop.test").held_back[0];
    assert!(
        reason.contains("shop.test cannot be a CNAME") && reason.contains("shop.test MX"),
        "{reason}"
    );
    assert_eq!(harness.zone.values("www.test").len(), 3);
    assert_eq!(
        harness.client.take_calls(),
        ["records", "change", "records"]
    );
}

#[tokio::test(start_paused = true)]
async fn repeated_external_edits_are_reported() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    harness.round(&input).await;
    let edited_set =
        || RecordSet::simple("www.test", RecordType::A, 30, ["198.51.100.1".to_owned()]);
    // Each iteration ends with an external edit, which the publisher reverts in the next iteration. The third revert
    // triggers the warning.
    for external_edits in 0..4 {
        let round = harness.run_for(&input, Duration::from_secs(60)).await;
        let messages = held_back(&round);
        assert_eq!(
            messages.contains("repeatedly modified externally"),
            external_edits >= 3,
            "{external_edits}: {messages}"
        );
        harness.zone.put(edited_set());
    }
}
