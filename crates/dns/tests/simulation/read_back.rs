//! Tests that the DNS publisher reads records back from the provider, to report their status and to detect external
//! changes. A *round* is one run of the publisher.
//!
//! `publication_input(leader, term)` is the input for a round. It has the nodes n1 to n3 (192.0.2.1 to 192.0.2.3) and
//! three DNS names, including `www.test`.
//!
//! `take_calls` returns the provider calls since its last use. A `records` call reads the whole zone, and a
//! `records_at` call reads specific names.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use hafleet_dns::provider::{Change, ChangeId, ChangeStatus};
use hafleet_dns::{Budget, Provider, ProviderError, Publisher, RecordSet, RecordType, ZoneLookup};
use hafleet_model::spec::DnsProvider;
use tokio::time::advance;

use crate::fixtures::{publication_input, published_name};
use crate::rounds::{Harness, held_back, status_of, with_dead_node};
use crate::zone::{Faults, FaultyClient, Zone};

const MINUTE: Duration = Duration::from_secs(60);

fn address_record(name: &str, address: &str) -> RecordSet {
    RecordSet::simple(name, RecordType::A, 30, [address.to_owned()])
}

#[tokio::test(start_paused = true)]
async fn status_shows_the_last_read_and_not_the_last_write() {
    let mut harness = Harness::new();
    let input = publication_input("a", 1);
    harness.round(&input).await;
    harness.client.set_faults(Faults {
        are_reads_down: true,
        ..Faults::default()
    });
    let round = harness.round(&with_dead_node(input, "n3")).await;
    // The round removed n3 from the zone, but could not read the result back. The status therefore reflects the first
    // round's read, which still includes n3.
    assert_eq!(harness.zone.values("www.test").len(), 2);
    let status = status_of(&round, "www.test");
    assert!(status.read_at.is_some() && !status.is_in_sync());
}

#[tokio::test(start_paused = true)]
async fn names_are_reread_every_five_seconds_while_a_member_is_unreachable() {
    let mut harness = Harness::new();
    let input = with_dead_node(publication_input("a", 1), "n3");
    harness.run_for(&input, MINUTE).await;
    harness.client.take_calls();
    harness.run_for(&input, MINUTE).await;
    let calls = harness.client.take_calls();
    let reads = calls.iter().filter(|call| **call == "records").count();
    assert!((11..=14).contains(&reads), "{calls:?}");

    // The frequent reads let the publisher repair an external change within seconds.
    harness.zone.put(address_record("www.test", "198.51.100.1"));
    harness.run_for(&input, Duration::from_secs(6)).await;
    assert_eq!(harness.zone.values("www.test"), ["192.0.2.1", "192.0.2.2"]);
}

#[tokio::test(start_paused = true)]
async fn rereads_of_a_large_zone_use_at_most_half_the_rate_limit() {
    let mut harness = Harness::new();
    for number in 0..3_000 {
        harness.zone.put(address_record(
            &format!("host{number}.test"),
            "198.51.100.1",
        ));
    }
    let mut input = with_dead_node(publication_input("a", 1), "n3");
    input.publication.requests_per_second = 1;
    harness.run_for(&input, MINUTE).await;
    harness.client.take_calls();
    let round = harness.run_for(&input, MINUTE).await;
    let calls = harness.client.take_calls();
    // A reread is one `records_at` call, which costs 7 API requests: two for each of the three names, and one for the
    // zone apex. Rereads may use half of the rate limit, so 0.5 requests per second. That allows one reread every 14 s.
    let reads = calls.iter().filter(|call| **call == "records_at").count();
    assert!((3..=5).contains(&reads), "{calls:?}");
    assert!(
        round
            .names
            .iter()
            .all(hafleet_dns::publisher::NameStatus::is_in_sync)
    );
}

#[tokio::test(start_paused = true)]
async fn name_in_a_delegated_subzone_gets_a_warning() {
    let mut harness = Harness::new();
    // The NS records of `test` mark the zone's apex, and those of `eu.test` delegate a subzone.
    for ns_name in ["test", "eu.test"] {
        let servers = ["ns.example.net.".to_owned()];
        harness.zone.put(RecordSet::simple(
            ns_name,
            RecordType::Other("NS".into()),
            300,
            servers,
        ));
    }
    let mut input = publication_input("a", 1);
    input.publication.records = ["www.eu.test", "eu.test", "www.neu.test", "test"]
        .map(published_name)
        .into();
    let round = harness.round(&input).await;
    let is_reported = |name| {
        status_of(&round, name)
            .held_back
            .iter()
            .any(|reason| reason.contains("delegates eu.test"))
    };
    assert!(is_reported("www.eu.test") && is_reported("eu.test"));
    assert!(!is_reported("www.neu.test") && !is_reported("test"));
}

#[tokio::test(start_paused = true)]
async fn leader_without_quorum_creates_no_name_while_another_holds_a_lease() {
    let zone = Arc::new(Zone::default());
    let (mut active, mut isolated) = (Harness::with_zone(&zone, 1), Harness::with_zone(&zone, 2));
    // Two leaders share the zone. `active` has a quorum, and keeps renewing its *lease*, the right to write its names.
    // `isolated` has the higher term but no quorum. Its outdated spec still has the name `removed.test`.
    let mut outdated_input = publication_input("b", 3);
    outdated_input.claimant.has_quorum = false;
    outdated_input
        .publication
        .records
        .push(published_name("removed.test"));
    for _ in 0..12 {
        active.round(&publication_input("a", 2)).await;
        isolated.round(&outdated_input).await;
        assert_eq!(zone.owner("removed.test"), None);
        advance(MINUTE / 3).await;
    }
    // The active leader stops renewing its lease. After the lease expires, the isolated leader may create the name.
    let round = isolated.run_for(&outdated_input, MINUTE * 2).await;
    assert_eq!(held_back(&round), "");
    assert!(zone.owner("removed.test").is_some());
}

/// A mock hosted zone whose ID changes when the zone is recreated.
///
/// The type has two roles. The original instance is the publisher's `ZoneLookup`. Each `open` returns a copy, which is
/// a `Provider` that works only as long as the zone keeps its ID.
#[derive(Clone)]
struct HostedZone {
    /// The zone's ID when `open` created this copy. Empty in the original instance.
    id: String,
    /// The ID and the client of the zone that exists now.
    current: Arc<Mutex<(String, Arc<FaultyClient>)>>,
}

impl HostedZone {
    /// Returns the zone's client. Fails if the zone has been recreated since this `Provider` was opened.
    fn client(&self) -> Result<Arc<FaultyClient>, ProviderError> {
        let (id, client) = self.current.lock().unwrap().clone();
        (id == self.id)
            .then_some(client)
            .ok_or(ProviderError::InvalidZone {
                what: self.id.clone(),
                reason: "NoSuchHostedZone".into(),
            })
    }
}

#[async_trait]
impl ZoneLookup for HostedZone {
    async fn open(&self, _: &DnsProvider, _: &str) -> Result<Arc<dyn Provider>, ProviderError> {
        let id = self.current.lock().unwrap().0.clone();
        Ok(Arc::new(Self { id, ..self.clone() }))
    }
}

#[async_trait]
impl Provider for HostedZone {
    fn zone(&self) -> &str {
        &self.id
    }

    async fn records(&self) -> Result<Vec<RecordSet>, ProviderError> {
        self.client()?.records().await
    }

    async fn change(&self, batch: &[Change]) -> Result<ChangeId, ProviderError> {
        self.client()?.change(batch).await
    }

    async fn status(&self, _: &ChangeId) -> Result<ChangeStatus, ProviderError> {
        Ok(ChangeStatus::InSync)
    }

    fn max_changes(&self) -> usize {
        1000
    }

    fn max_characters(&self) -> usize {
        32_000
    }
}

#[tokio::test(start_paused = true)]
async fn recreated_zone_is_looked_up_again() {
    let create = |id: &str, zone| (id.to_owned(), FaultyClient::new(zone, 1));
    let (old_zone, new_zone) = (Arc::new(Zone::default()), Arc::new(Zone::default()));
    let current = Arc::new(Mutex::new(create("Z1", &old_zone)));
    let zones = HostedZone {
        id: String::new(),
        current: Arc::clone(&current),
    };
    let mut publisher = Publisher::seeded(Arc::new(zones), Budget::new(100), 1);
    let input = publication_input("a", 1);
    let mut round = publisher.run_round(&input).await;
    // Delete the zone and create it again, empty and with a new ID.
    *current.lock().unwrap() = create("Z2", &new_zone);
    for _ in 0..5 {
        advance(round.next_round_in).await;
        round = publisher.run_round(&input).await;
    }
    assert_eq!(new_zone.values("www.test").len(), 3);
    assert!(round.zone_errors.is_empty() && round.names.iter().all(|name| name.zone == "Z2"));
}

#[tokio::test(start_paused = true)]
async fn first_plan_finds_a_recreated_zone() {
    let create = |id: &str| {
        (
            id.to_owned(),
            FaultyClient::new(&Arc::new(Zone::default()), 1),
        )
    };
    let current = Arc::new(Mutex::new(create("Z1")));
    let zones = HostedZone {
        id: String::new(),
        current: Arc::clone(&current),
    };
    let mut publisher = Publisher::seeded(Arc::new(zones), Budget::new(100), 1);
    let input = publication_input("a", 1);
    publisher.run_round(&input).await;
    *current.lock().unwrap() = create("Z2");
    let plan = publisher.plan(&input).await.unwrap();
    assert_eq!(plan.len(), 3);
    assert!(
        plan.iter()
            .all(|name| name.zone == "Z2" && !name.changes.is_empty())
    );
}

struct MissingZone;

#[async_trait]
impl ZoneLookup for MissingZone {
    async fn open(&self, _: &DnsProvider, zone: &str) -> Result<Arc<dyn Provider>, ProviderError> {
        Err(ProviderError::InvalidZone {
            what: zone.to_owned(),
            reason: "not found".into(),
        })
    }
}

#[tokio::test(start_paused = true)]
async fn plan_fails_if_a_zone_is_not_found() {
    let mut publisher = Publisher::seeded(Arc::new(MissingZone), Budget::new(100), 1);
    let error = publisher
        .plan(&publication_input("a", 1))
        .await
        .unwrap_err();
    assert_eq!(error.to_string(), "zone test: not found");
}
