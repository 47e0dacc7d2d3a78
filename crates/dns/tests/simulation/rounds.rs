//! Scripted tests of the DNS publisher, and the harness that the other simulation tests share.
//!
//! - A *round* is one reconciliation of the DNS records by the publisher.
//! - `publication_input(leader, term)` returns the input of a round. The input has three healthy nodes, n1 to n3
//!   (192.0.2.1 to 192.0.2.3), and three DNS names: `www.test`, its alias `shop.test`, and `each.test`.
//! - `take_calls` returns and clears the log of calls to the DNS provider. In that log, `records` is a read of the
//!   zone, `change` is a write, and `status` is a poll of a write's propagation.
//! - Each name has an *ownership record*, which identifies the last writer and counts writes in `sequence`. The last
//!   writer holds a *lease* on the name, and renews the lease by rewriting that record.
//! - A *foreign* record set belongs to another program. To *release* a name is to delete all its records. To *adopt* a
//!   name is to let the publisher take it over.

use std::sync::Arc;
use std::time::Duration;

use hafleet_dns::plan::PlanError;
use hafleet_dns::publisher::{NameStatus, OperationError, RoundReport};
use hafleet_dns::{Budget, PublicationInput, Publisher, RecordSet, RecordType};
use hafleet_model::Term;
use hafleet_model::spec::{Drift, NodeAddress, Publication, PublishedName};
use tokio::time::{Instant, advance};

use crate::fixtures::{id, nodes, publication, publication_input, published_name};
use crate::zone::{Faults, FaultyClient, REJECTED_ADDRESS, SingleZone, Zone};

const DEAD_NODE_LAST_OCTET: u8 = 9;

pub(crate) struct Harness {
    pub(crate) zone: Arc<Zone>,
    pub(crate) client: Arc<FaultyClient>,
    publisher: Publisher,
}

impl Harness {
    pub(crate) fn new() -> Self {
        Self::with_zone(&Arc::new(Zone::default()), 1)
    }

    /// Creates a harness for `zone`. Harnesses that share a zone need different random seeds.
    pub(crate) fn with_zone(zone: &Arc<Zone>, seed: u64) -> Self {
        let client = FaultyClient::new(zone, seed);
        let zones = Arc::new(SingleZone(client.clone()));
        Self {
            zone: zone.clone(),
            publisher: Publisher::seeded(zones, Budget::new(100), seed),
            client,
        }
    }

    pub(crate) async fn round(&mut self, input: &PublicationInput) -> RoundReport {
        self.publisher.run_round(input).await
    }

    /// Adds a foreign multivalue set with the address 198.51.100.1 to `each.test`.
    pub(crate) fn put_foreign_set(&self) {
        let set = RecordSet::simple("each.test", RecordType::A, 30, ["198.51.100.1".to_owned()]);
        self.zone.put(RecordSet {
            key: set.key.with_identifier("foreign"),
            policy: hafleet_dns::record::RoutingPolicy::Multivalue,
            ..set
        });
    }

    /// Runs each scheduled round until `duration` has elapsed, and returns the last report.
    pub(crate) async fn run_for(
        &mut self,
        input: &PublicationInput,
        duration: Duration,
    ) -> RoundReport {
        let deadline = Instant::now() + duration;
        loop {
            let round = self.round(input).await;
            if Instant::now() + round.next_round_in > deadline {
                return round;
            }
            advance(round.next_round_in).await;
        }
    }
}

pub(crate) fn status_of<'a>(round: &'a RoundReport, name: &str) -> &'a NameStatus {
    round
        .names
        .iter()
        .find(|status| status.name == name)
        .unwrap()
}

/// Returns the reasons why the round deferred changes to any name, joined into one string.
pub(crate) fn held_back(round: &RoundReport) -> String {
    let reasons: Vec<_> = round
        .names
        .iter()
        .flat_map(|name| name.held_back.clone())
        .collect();
    reasons.join("; ")
}

/// Replaces the node `node_id` with a dead node whose address is 192.0.2.9.
pub(crate) fn with_dead_node(mut input: PublicationInput, node_id: &str) -> PublicationInput {
    input.nodes.insert(
        id(node_id),
        crate::fixtures::node(DEAD_NODE_LAST_OCTET, false),
    );
    input
}

#[tokio::test(start_paused = true)]
async fn publishing_and_failover_need_one_write_each() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    let round = harness.round(&input).await;
    assert_eq!(
        harness.client.take_calls(),
        ["records", "change", "records"]
    );
    let all = ["192.0.2.1", "192.0.2.2", "192.0.2.3"];
    assert_eq!(harness.zone.values("www.test"), all);
    assert_eq!(harness.zone.values("shop.test"), ["www.test"]);
    assert_eq!(harness.zone.values("each.test"), all);
    assert_eq!(held_back(&round), "");
    assert_eq!(status_of(&round, "www.test").nodes.len(), 3);
    // A round without changes makes no calls.
    harness.round(&input).await;
    assert_eq!(harness.client.take_calls(), [""; 0]);

    // A node failure causes one write, with no read before it.
    harness.round(&with_dead_node(input.clone(), "n3")).await;
    assert_eq!(harness.client.take_calls(), ["change", "records"]);
    assert_eq!(harness.zone.values("each.test"), ["192.0.2.1", "192.0.2.2"]);
    advance(Duration::from_secs(2)).await;
    let round = harness.round(&with_dead_node(input, "n3")).await;
    // The publisher polls the latest write to each name. The second write did not change `shop.test`, so the first
    // write is polled too.
    assert_eq!(harness.client.take_calls(), ["status", "status"]);
    let change = status_of(&round, "www.test").last_change.unwrap();
    assert!(change.in_sync_at.is_some());
}

#[tokio::test(start_paused = true)]
async fn idle_publisher_makes_fewer_than_200_calls_per_hour() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    harness.run_for(&input, Duration::from_secs(120)).await;
    harness.client.take_calls();
    let writes = harness.zone.write_count();
    harness.run_for(&input, Duration::from_secs(3600)).await;
    let calls = harness.client.take_calls();
    let count = |call| calls.iter().filter(|logged| **logged == call).count();
    println!(
        "idle hour: {} calls, including {} reads",
        calls.len(),
        count("records")
    );
    assert!(calls.len() < 200, "{}", calls.len());
    assert!(count("records") >= 60 && count("status") == 0);
    assert!(
        harness.zone.write_count() - writes >= 3 * 60,
        "the three leases must be renewed at least once per minute"
    );
}

#[tokio::test(start_paused = true)]
async fn write_with_lost_response_is_confirmed_by_a_read() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    harness.client.set_faults(Faults {
        lost_percent: 100,
        ..Faults::default()
    });
    let round = harness.round(&input).await;
    assert_eq!(
        harness.client.take_calls(),
        ["records", "change", "records"]
    );
    assert_eq!((held_back(&round).as_str(), round.rival), ("", None));
    // The read showed that the write was applied, so the write is not repeated.
    harness.round(&input).await;
    assert_eq!(harness.client.take_calls(), [""; 0]);
    let sequence = |harness: &Harness| harness.zone.owner("www.test").unwrap().sequence;
    assert_eq!(sequence(&harness), 1);
    harness.round(&with_dead_node(input, "n1")).await;
    assert_eq!(sequence(&harness), 2);
}

#[tokio::test(start_paused = true)]
async fn rejected_record_does_not_block_other_names() {
    let mut harness = Harness::new();
    let mut input = publication_input("a", 1);
    input.publication.records = (0..9)
        .map(|number| published_name(&format!("w{number}.test")))
        .collect();
    harness.round(&input).await;
    // Switch `w4.test` to the nodes' private addresses. The provider rejects the private address of n2. Also change the
    // public addresses, so that the other names need an update in the same round.
    input.publication.records[4].addresses = vec![NodeAddress::Private];
    for (id, node) in &mut input.nodes {
        let address = if id.as_str() == "n2" {
            REJECTED_ADDRESS
        } else {
            "10.0.0.1"
        };
        node.addresses
            .insert(NodeAddress::Private, address.parse().unwrap());
        node.addresses
            .insert(NodeAddress::Public, "192.0.2.77".parse().unwrap());
    }
    harness.client.take_calls();
    let round = harness.round(&input).await;
    for number in 0..9 {
        let expected = match number {
            4 => vec!["192.0.2.1", "192.0.2.2", "192.0.2.3"],
            _ => vec!["192.0.2.77"],
        };
        assert_eq!(harness.zone.values(&format!("w{number}.test")), expected);
    }
    assert!(status_of(&round, "w4.test").held_back[0].contains("w4.test A has an invalid value"));
    let calls = harness.client.take_calls();
    assert!(calls.len() <= 13, "{calls:?}");
    // In the next 100 s, the publisher does not retry the rejected records, but still renews the lease of `w4.test`.
    harness.run_for(&input, Duration::from_secs(100)).await;
    let mut calls = harness.client.take_calls();
    calls.retain(|call| *call != "status");
    assert!(calls.len() <= 4, "{calls:?}");
    assert_eq!(harness.zone.owner("w4.test").unwrap().sequence, 3);
}

#[tokio::test(start_paused = true)]
async fn throttling_backs_off_and_coalesces_changes() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    harness.client.set_faults(Faults {
        throttled_percent: 100,
        ..Faults::default()
    });
    let round = harness.round(&input).await;
    assert!(held_back(&round).contains("is throttled"));
    assert!(round.next_round_in > Duration::ZERO && round.next_round_in <= Duration::from_secs(1));
    // Rounds make no calls during the backoff, so the log contains only the throttled read of the first round.
    harness.round(&with_dead_node(input.clone(), "n1")).await;
    harness.round(&with_dead_node(input.clone(), "n2")).await;
    assert_eq!(harness.client.take_calls(), ["records"]);
    harness.client.set_faults(Faults::default());
    // After the backoff, only the latest input is written.
    advance(round.next_round_in).await;
    harness.round(&with_dead_node(input, "n2")).await;
    assert_eq!(
        harness.client.take_calls(),
        ["records", "change", "records"]
    );
    assert_eq!(harness.zone.values("www.test"), ["192.0.2.1", "192.0.2.3"]);
}

#[tokio::test(start_paused = true)]
async fn superseded_leader_cannot_write_and_reports_the_new_leader() {
    let zone = Arc::new(Zone::default());
    let (mut old_leader, mut new_leader) =
        (Harness::with_zone(&zone, 1), Harness::with_zone(&zone, 2));
    old_leader.round(&publication_input("a", 1)).await;
    new_leader
        .round(&with_dead_node(publication_input("b", 2), "n1"))
        .await;
    let round = old_leader
        .round(&with_dead_node(publication_input("a", 1), "n2"))
        .await;
    // Skip the three calls of the old leader's first round. Its next write fails, and a read then finds the new leader.
    assert_eq!(old_leader.client.take_calls()[3..], ["change", "records"]);
    let rival = round.rival.clone().unwrap();
    assert_eq!((rival.term, rival.leader), (Term(2), id("b")));
    assert!(held_back(&round).contains("b publishes in term 2"));
    assert_eq!(zone.values("www.test"), ["192.0.2.2", "192.0.2.3"]);
    // A third leader, `c`, has the same term as the new leader and cannot write either.
    let round = old_leader.round(&publication_input("c", 2)).await;
    assert!(held_back(&round).contains("same term"));
    assert_eq!(round.rival.unwrap().term, Term(2));
    assert_eq!(zone.violations(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn superseded_leader_does_not_recreate_a_released_name() {
    let zone = Arc::new(Zone::default());
    let (mut old_leader, mut new_leader) =
        (Harness::with_zone(&zone, 1), Harness::with_zone(&zone, 2));
    old_leader.round(&publication_input("a", 1)).await;
    let mut fewer_names = publication_input("b", 2);
    // The new leader's spec lacks `each.test`.
    fewer_names.publication.records.pop();
    new_leader.round(&fewer_names).await;
    assert_eq!(zone.values("each.test"), [""; 0]);
    for _ in 0..3 {
        let round = old_leader
            .round(&with_dead_node(publication_input("a", 1), "n2"))
            .await;
        assert_eq!(round.rival.unwrap().term, Term(2));
        advance(Duration::from_secs(60)).await;
    }
    assert_eq!(zone.values("each.test"), [""; 0]);
    assert_eq!(zone.values("www.test").len(), 3);
}

#[tokio::test(start_paused = true)]
async fn leader_without_quorum_waits_for_lease_expiry() {
    let zone = Arc::new(Zone::default());
    let (mut old_leader, mut new_leader) =
        (Harness::with_zone(&zone, 1), Harness::with_zone(&zone, 2));
    let mut minority = publication_input("b", 2);
    minority.claimant.has_quorum = false;
    old_leader.round(&publication_input("a", 1)).await;
    // The new leader has no quorum, so it cannot write while the old leader keeps renewing its lease.
    for _ in 0..12 {
        old_leader.round(&publication_input("a", 1)).await;
        let round = new_leader.round(&minority).await;
        assert!(held_back(&round).contains("no quorum"));
        advance(Duration::from_secs(20)).await;
    }
    let stopped_at = Instant::now();
    while zone.owner("www.test").unwrap().term == Term(1) {
        let round = new_leader.round(&minority).await;
        advance(round.next_round_in).await;
    }
    let waited = stopped_at.elapsed().as_secs();
    // The lease lasts 60 s. Allow ±20 s, because the last renewal precedes `stopped_at`, and because the new leader
    // reads the zone only periodically.
    assert!((40..=80).contains(&waited), "{waited}");
}

#[tokio::test(start_paused = true)]
async fn names_removed_from_the_spec_are_released() {
    let mut harness = Harness::new();
    let mut input = publication_input("a", 1);
    harness.round(&input).await;
    // Remove `www.test` and its alias from the spec. A dry run (`plan`) lists one deletion for each of the two names.
    input.publication.records.remove(0);
    let plan = harness.publisher.plan(&input).await.unwrap();
    assert_eq!(plan.iter().map(|name| name.changes.len()).sum::<usize>(), 2);
    assert_eq!(
        harness.zone.values("www.test").len(),
        3,
        "a plan must not write"
    );
    harness.round(&input).await;
    assert_eq!(harness.zone.values("www.test"), [""; 0]);
    assert_eq!(harness.zone.values("_hafleet.shop.test"), [""; 0]);
    assert_eq!(harness.zone.values("each.test").len(), 3);
    let round = harness.round(&input).await;
    assert_eq!(round.names.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn zone_can_be_specified_by_name_or_id() {
    let mut harness = Harness::new();
    let mut input = publication_input("a", 1);
    input.publication.records = vec![
        published_name("a.test"),
        PublishedName {
            zone: "Z1".into(),
            ..published_name("b.test")
        },
    ];
    harness.run_for(&input, Duration::from_secs(200)).await;
    assert_eq!(harness.zone.values("a.test").len(), 3);
    assert_eq!(harness.zone.values("b.test").len(), 3);
    // "Z1" is the ID of the zone that `a.test` specifies by name. The two DNS names therefore share their API calls.
    assert!(harness.client.take_calls().len() < 16);
}

#[tokio::test(start_paused = true)]
async fn external_edit_is_repaired_or_reported_within_a_minute() {
    for (drift, is_repaired) in [(Drift::Repair, true), (Drift::Report, false)] {
        let mut harness = Harness::new();
        let mut input = publication_input("a", 1);
        input.publication.drift = drift;
        harness.round(&input).await;
        let edited = RecordSet::simple("www.test", RecordType::A, 30, ["198.51.100.1".to_owned()]);
        harness.zone.put(edited);
        let round = harness.run_for(&input, Duration::from_secs(60)).await;
        let is_in_sync = harness.zone.values("www.test").len() == 3;
        assert_eq!(is_in_sync, is_repaired);
        assert_eq!(
            held_back(&round).contains("modified externally"),
            !is_repaired
        );
        // A node failure changes the desired records, so the publisher overwrites the edit even with `Drift::Report`.
        harness.round(&with_dead_node(input.clone(), "n1")).await;
        assert_eq!(harness.zone.values("www.test"), ["192.0.2.2", "192.0.2.3"]);
    }
}

#[tokio::test(start_paused = true)]
async fn foreign_records_require_explicit_adoption() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    let foreign = RecordSet::simple("www.test", RecordType::A, 30, ["198.51.100.1".to_owned()]);
    harness.zone.put(foreign);
    let round = harness.round(&input).await;
    assert!(held_back(&round).contains("hafleet dns adopt www.test"));
    assert_eq!(harness.zone.values("www.test"), ["198.51.100.1"]);
    harness.publisher.adopt(&input, "WWW.test.").await.unwrap();
    harness.round(&input).await;
    assert_eq!(harness.zone.values("www.test").len(), 3);
    // A name that is not in the spec cannot be adopted.
    let missing = harness.publisher.adopt(&input, "x.test").await.unwrap_err();
    assert!(matches!(missing, OperationError::NoSuchName { .. }));

    // Another fleet can neither take over nor adopt the name.
    let mut other = Harness::with_zone(&harness.zone, 2);
    let mut other_input = input.clone();
    other_input.claimant.fleet = hafleet_model::FleetName::new("other").unwrap();
    let round = other.round(&other_input).await;
    assert!(held_back(&round).contains("belongs to another fleet (shop)"));
    let error = other.publisher.adopt(&other_input, "www.test").await;
    assert!(matches!(error, Err(OperationError::NotOwner { .. })));
    // A name with an invalid ownership record cannot be adopted either.
    let txt = RecordSet::simple("_hafleet.b.test", RecordType::Txt, 5, ["\"x\"".to_owned()]);
    harness.zone.put(txt);
    other_input.publication.records = vec![published_name("b.test")];
    let error = other.publisher.adopt(&other_input, "b.test").await;
    assert!(matches!(
        error,
        Err(OperationError::Conflict(PlanError::InvalidOwnership { .. }))
    ));
}

#[tokio::test(start_paused = true)]
async fn released_names_stay_deleted_until_adopted() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    harness.round(&input).await;
    // The empty list selects all names.
    let released = harness.publisher.release(&input, &[]).await.unwrap();
    assert_eq!(released, ["each.test", "shop.test", "www.test"]);
    harness.run_for(&input, Duration::from_secs(120)).await;
    assert!(harness.zone.records().is_empty());
    harness.publisher.adopt(&input, "www.test").await.unwrap();
    harness.round(&input).await;
    assert_eq!(harness.zone.values("www.test").len(), 3);
}

#[tokio::test(start_paused = true)]
async fn name_keeps_its_records_when_no_node_is_in_service() {
    let mut harness = Harness::new();
    let mut input = publication_input("a", 1);
    harness.round(&input).await;
    // All nodes fail.
    input.nodes = nodes(&[false, false, false]);
    let round = harness.round(&input).await;
    assert!(held_back(&round).contains("min_published is 1"));
    input.nodes.clear();
    let round = harness.round(&input).await;
    assert!(held_back(&round).contains("keeping the current records"));
    assert_eq!(harness.zone.values("www.test").len(), 3);
    assert_eq!(harness.zone.violations(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn zone_is_reread_after_a_cancelled_round() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    harness.round(&input).await;
    harness.client.set_faults(Faults {
        stall_percent: 100,
        ..Faults::default()
    });
    let short_timeout = Duration::from_millis(1);
    let n1_dead = with_dead_node(input, "n1");
    let round = tokio::time::timeout(short_timeout, harness.round(&n1_dead)).await;
    assert!(round.is_err());
    harness.client.set_faults(Faults::default());
    harness.client.take_calls();
    harness.round(&n1_dead).await;
    assert_eq!(
        harness.client.take_calls(),
        ["records", "change", "records"]
    );
}

#[tokio::test(start_paused = true)]
async fn many_names_use_as_few_batches_as_possible() {
    let mut harness = Harness::new();
    let mut input = publication_input("a", 1);
    input.nodes = nodes(&[true; 50]);
    input.publication = Publication {
        records: (0..20)
            .map(|number| published_name(&format!("w{number}.test")))
            .collect(),
        ..publication()
    };
    harness.round(&input).await;
    // Each of the 20 names has 50 addresses and one ownership record. A write holds 1,000 records, so two are needed.
    assert_eq!(
        harness.client.take_calls(),
        ["records", "change", "change", "records"]
    );
    // A dry run needs only one read, regardless of the number of names.
    let started = std::time::Instant::now();
    harness.publisher.plan(&input).await.unwrap();
    println!("a plan of 20 names and 50 nodes: {:?}", started.elapsed());
    assert_eq!(harness.client.take_calls(), ["records"]);
}

#[tokio::test(start_paused = true)]
async fn lease_is_renewed_despite_foreign_sets() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    harness.round(&input).await;
    harness.put_foreign_set();
    let round = harness.run_for(&input, Duration::from_secs(300)).await;
    assert!(held_back(&round).contains("does not own (each.test A foreign)"));
    // Each renewal increments the sequence.
    assert!(harness.zone.owner("each.test").unwrap().sequence > 6);
    assert!(
        harness
            .zone
            .values("each.test")
            .contains(&"198.51.100.1".to_owned())
    );
    assert!(harness.client.take_calls().len() < 40);
}
