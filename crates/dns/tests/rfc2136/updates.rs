//! Tests of the RFC 2136 provider and the publisher, against a real Knot DNS server.
//!
//! Each *round* of the publisher returns a report. In the report, `held_back` lists the reasons why a name was not
//! updated, and `rival` identifies a competing leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_dns::lease::Claimant;
use hafleet_dns::provider::Change;
use hafleet_dns::rfc2136::{NameServer, UpdateKey};
use hafleet_dns::route53::{Route53, Route53Settings};
use hafleet_dns::service::{NodeObservation, ProbeResult};
use hafleet_dns::zones::Providers;
use hafleet_dns::{
    Budget, Provider, ProviderError, PublicationInput, Publisher, RecordSet, RecordType,
};
use hafleet_model::spec::{
    DnsAlias, DnsProvider, NodeAddress, Publication, PublishedName, Rfc2136, TimeSpan,
};
use hafleet_model::{FleetName, NodeId, Term};

use crate::knot::{Knot, TSIG_SECRET};

/// Returns the TSIG key `fleet`, which may both read and update the zone.
fn key() -> UpdateKey {
    UpdateKey::new("fleet", "hmac-sha256", TSIG_SECRET).unwrap()
}

pub(crate) fn name_server(knot: &Knot) -> NameServer {
    NameServer::new(knot.address(), "example.com", Some(key())).unwrap()
}

pub(crate) fn record_set(name: &str, record_type: RecordType, values: &[&str]) -> RecordSet {
    let values = values.iter().map(|value| (*value).to_owned());
    RecordSet::simple(name, record_type, 30, values)
}

/// Returns a fake *ownership record* for `www.example.com`. That TXT record identifies the name's last writer.
fn ownership_txt(value: &str) -> RecordSet {
    let quoted = format!("\"{value}\"");
    record_set("_hafleet.www.example.com", RecordType::Txt, &[&quoted])
}

/// Counts the record sets that the test wrote. Ignores the initial sets from Knot's zone file.
async fn count_written_sets(server: &NameServer) -> usize {
    let records = server.records().await.unwrap();
    let is_initial = |set: &RecordSet| {
        set.key.name == "ns.example.com" || matches!(set.key.record_type, RecordType::Other(_))
    };
    records.iter().filter(|set| !is_initial(set)).count()
}

fn is_rejected<T>(result: &Result<T, ProviderError>) -> bool {
    matches!(result, Err(ProviderError::Rejected { .. }))
}

#[tokio::test]
async fn records_can_be_created_read_and_deleted() {
    let knot = Knot::start();
    let server = name_server(&knot);
    let sets = [
        record_set(
            "www.example.com",
            RecordType::A,
            &["192.0.2.1", "192.0.2.2"],
        ),
        record_set("*.example.com", RecordType::Aaaa, &["2001:db8::1"]),
        record_set("shop.example.com", RecordType::Cname, &["www.example.com"]),
        ownership_txt("a b"),
    ];
    let batch: Vec<_> = sets.iter().cloned().map(Change::Create).collect();
    server.change(&batch).await.unwrap();
    let records = server.records().await.unwrap();
    for set in &sets {
        assert!(records.contains(set), "{set:?} is not in {records:?}");
    }
    let batch: Vec<_> = sets.iter().cloned().map(Change::Delete).collect();
    server.change(&batch).await.unwrap();
    assert_eq!(count_written_sets(&server).await, 0);

    // A CNAME conflicts with records of any type. Knot's zone file already has a record at `mail.example.com`.
    let conflicting = record_set("mail.example.com", RecordType::Cname, &["www.example.com"]);
    assert!(is_rejected(
        &server.change(&[Change::Create(conflicting)]).await
    ));
}

#[tokio::test]
async fn updates_are_atomic_compare_and_swap() {
    let knot = Knot::start();
    let server = name_server(&knot);
    let www = |address| record_set("www.example.com", RecordType::A, &[address]);
    let initial_batch = [
        Change::Create(ownership_txt("1")),
        Change::Create(www("192.0.2.1")),
    ];
    server.change(&initial_batch).await.unwrap();
    let swap = |old_owner, new_owner, address| {
        [
            Change::Delete(ownership_txt(old_owner)),
            Change::Create(ownership_txt(new_owner)),
            Change::Upsert(www(address)),
        ]
    };
    // Both swaps expect the ownership record "1", so only the first swap succeeds.
    server.change(&swap("1", "2", "192.0.2.2")).await.unwrap();
    assert!(is_rejected(
        &server.change(&swap("1", "3", "192.0.2.3")).await
    ));
    // Sets that exist cannot be created again.
    assert!(is_rejected(&server.change(&initial_batch).await));
    // A deletion must list exactly the existing values.
    let mismatched = record_set(
        "www.example.com",
        RecordType::A,
        &["192.0.2.2", "192.0.2.9"],
    );
    assert!(is_rejected(
        &server.change(&[Change::Delete(mismatched)]).await
    ));
    // A CNAME cannot coexist with the A records.
    let conflicting = record_set("www.example.com", RecordType::Cname, &["x.example.com"]);
    assert!(is_rejected(
        &server.change(&[Change::Create(conflicting)]).await
    ));
    let records = server.records().await.unwrap();
    // None of the rejected batches has changed anything.
    assert!(records.contains(&www("192.0.2.2")) && records.contains(&ownership_txt("2")));
}

#[tokio::test]
async fn bad_key_unknown_zone_and_outage_give_different_errors() {
    let mut knot = Knot::start();
    let wrong_secret = UpdateKey::new("fleet", "hmac-sha256", "d3Jvbmc=").unwrap();
    let unknown_key = UpdateKey::new("other", "hmac-sha256", TSIG_SECRET).unwrap();
    // A missing or wrong key is a denial, both for updates and for reads.
    let cases = [
        (None, "requires a TSIG key"),
        (
            Some(wrong_secret),
            "the secret of the key fleet does not match",
        ),
        (Some(unknown_key), "does not know the key other"),
    ];
    for (key, expected) in cases {
        let client = NameServer::new(knot.address(), "example.com", key).unwrap();
        let change = [Change::Create(ownership_txt("1"))];
        let change_result = client.change(&change).await.map(|_| ());
        let read_result = client.records().await.map(|_| ());
        for error in [change_result.unwrap_err(), read_result.unwrap_err()] {
            assert!(matches!(error, ProviderError::Denied { .. }), "{error:?}");
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
    let wrong_zone = NameServer::new(knot.address(), "example.org", Some(key())).unwrap();
    let error = wrong_zone.records().await.unwrap_err();
    assert!(
        matches!(error, ProviderError::InvalidZone { .. }),
        "{error:?}"
    );
    let error = error.to_string();
    assert!(error.contains("not the primary for this zone"), "{error}");
    let server = name_server(&knot);
    knot.stop();
    let error = server.records().await.unwrap_err();
    assert!(
        matches!(error, ProviderError::Unreachable { .. }),
        "{error:?}"
    );
}

/// Returns the input for a round in which `leader` leads `term`. The spec publishes `www.example.com` and its alias
/// `shop.example.com`. `up` specifies which of the nodes n1 to n3 (192.0.2.1 to 192.0.2.3) are up.
fn publication_input(knot: &Knot, leader: &str, term: u64, up: [bool; 3]) -> PublicationInput {
    let node = |last_octet: u8, is_up: bool| NodeObservation {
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
    };
    let record = PublishedName {
        zone: "example.com".into(),
        name: "www.example.com".into(),
        provider: DnsProvider::Rfc2136(Rfc2136 {
            server: knot.address(),
            key: Some("fleet".into()),
        }),
        ttl: TimeSpan::from_secs(5),
        addresses: vec![NodeAddress::Public],
        vips: Default::default(),
        routing: Default::default(),
        min_published: 1,
        health_check: None,
        aliases: vec![DnsAlias {
            name: "shop.example.com".into(),
            alias_type: Default::default(),
        }],
    };
    PublicationInput {
        claimant: Claimant {
            fleet: FleetName::new("shop").unwrap(),
            ca_fingerprints: Vec::new(),
            node: NodeId::new(leader).unwrap(),
            term: Term(term),
            has_quorum: true,
        },
        nodes: (1..)
            .zip(up)
            .map(|(last_octet, is_up)| {
                (
                    NodeId::new(format!("n{last_octet}")).unwrap(),
                    node(last_octet, is_up),
                )
            })
            .collect(),
        publication: Publication {
            records: vec![record],
            requests_per_second: 1000,
            ..Publication::default()
        },
        tls_ports: Default::default(),
    }
}

fn publisher() -> Publisher {
    let budget = Budget::new(1000);
    let route53 = Route53::new(Route53Settings::default(), budget.clone());
    // The key `updater` may update the zone, but may not read it. The publisher must read before it writes. A record
    // can therefore use `updater` only if another record in the spec uses the key `fleet`, which may read.
    let updater = UpdateKey::new("updater", "hmac-sha256", TSIG_SECRET).unwrap();
    let keys = BTreeMap::from([("fleet".to_owned(), key()), ("updater".to_owned(), updater)]);
    Publisher::new(Arc::new(Providers::new(route53, keys)), budget)
}

async fn www_addresses(knot: &Knot) -> Vec<String> {
    let records = name_server(knot).records().await.unwrap();
    let www = record_set("www.example.com", RecordType::A, &[]).key;
    let existing = records.into_iter().find(|set| set.key == www);
    match existing.map(|set| set.data) {
        Some(hafleet_dns::RecordData::Values { values, .. }) => values.into_iter().collect(),
        _ => Vec::new(),
    }
}

#[tokio::test]
async fn publisher_rejects_a_stale_leader_survives_an_outage_and_releases_names() {
    let mut knot = Knot::start();
    let (mut old_leader, mut new_leader) = (publisher(), publisher());
    let round = old_leader
        .run_round(&publication_input(&knot, "n1", 1, [true; 3]))
        .await;
    assert!(
        round.names.iter().all(|name| name.held_back.is_empty()),
        "{round:?}"
    );
    assert_eq!(www_addresses(&knot).await.len(), 3);
    // The new leader removes n1. The old leader then tries to remove n2, but its compare-and-swap is rejected.
    let two_up = publication_input(&knot, "n2", 2, [false, true, true]);
    new_leader.run_round(&two_up).await;
    let round = old_leader
        .run_round(&publication_input(&knot, "n1", 1, [true, false, true]))
        .await;
    assert_eq!(round.rival.unwrap().term, Term(2));
    assert_eq!(www_addresses(&knot).await, ["192.0.2.2", "192.0.2.3"]);

    // Publishing resumes after an outage of the name server.
    knot.stop();
    let one_up = publication_input(&knot, "n2", 2, [false, true, false]);
    let round = new_leader.run_round(&one_up).await;
    assert!(round.names[0].held_back.concat().contains("is unreachable"));
    knot.restart();
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    while www_addresses(&knot).await != ["192.0.2.2"] {
        assert!(tokio::time::Instant::now() < deadline, "{round:?}");
        let round = new_leader.run_round(&one_up).await;
        tokio::time::sleep(round.next_round_in.min(Duration::from_millis(200))).await;
    }
    // Releasing deletes a name's records. The empty list selects all names.
    let released = new_leader.release(&one_up, &[]).await.unwrap();
    assert_eq!(released, ["shop.example.com", "www.example.com"]);
    assert_eq!(count_written_sets(&name_server(&knot)).await, 0);
}

/// Returns `input` with a different TSIG key for its first record.
fn with_key(mut input: PublicationInput, key: &str) -> PublicationInput {
    if let DnsProvider::Rfc2136(server) = &mut input.publication.records[0].provider {
        server.key = Some(key.into());
    }
    input
}

#[tokio::test]
async fn corrected_key_is_used_in_the_next_round() {
    let knot = Knot::start();
    let mut publisher = publisher();
    let input = publication_input(&knot, "n1", 1, [true; 3]);
    // In the first round, the spec uses only the key `updater`, which may not read the zone.
    let round = publisher
        .run_round(&with_key(input.clone(), "updater"))
        .await;
    let reason = round.names[0].held_back.concat();
    assert!(
        reason.contains("the key updater, or has not authorised it"),
        "{reason}"
    );
    assert_eq!(www_addresses(&knot).await, [""; 0]);
    // In the second round, the spec uses the key `fleet`.
    publisher.run_round(&input).await;
    assert_eq!(www_addresses(&knot).await.len(), 3);
}

#[tokio::test]
async fn each_name_is_written_with_its_own_key() {
    let knot = Knot::start();
    let mut publisher = publisher();
    let mut input = publication_input(&knot, "n1", 1, [true; 3]);
    let mut api_record = with_key(input.clone(), "updater")
        .publication
        .records
        .remove(0);
    api_record.name = "api.example.com".into();
    api_record.aliases.clear();
    input.publication.records.push(api_record);
    let round = publisher.run_round(&input).await;
    assert!(round.zone_errors.is_empty(), "{round:?}");
    let records = name_server(&knot).records().await.unwrap();
    let api_set = record_set(
        "api.example.com",
        RecordType::A,
        &["192.0.2.1", "192.0.2.2", "192.0.2.3"],
    );
    assert!(
        records.iter().any(|set| set.key == api_set.key),
        "{records:?}"
    );
    assert_eq!(www_addresses(&knot).await.len(), 3);

    // On the next leader, `updater` is configured with a key that the name server does not know. Only
    // `api.example.com` uses `updater`, so `www.example.com` must still be updated.
    let unknown = UpdateKey::new("unknown", "hmac-sha256", TSIG_SECRET).unwrap();
    let budget = Budget::new(1000);
    let route53 = Route53::new(Route53Settings::default(), budget.clone());
    let keys = BTreeMap::from([("fleet".to_owned(), key()), ("updater".to_owned(), unknown)]);
    let mut successor = Publisher::new(Arc::new(Providers::new(route53, keys)), budget);
    input.claimant.term = Term(2);
    // n2 fails, so both names need a write.
    input.nodes = publication_input(&knot, "n1", 2, [true, false, true]).nodes;
    let round = successor.run_round(&input).await;
    assert_eq!(www_addresses(&knot).await, ["192.0.2.1", "192.0.2.3"]);
    let mut names = round.names.iter();
    let api_status = names.find(|name| name.name == "api.example.com").unwrap();
    let reason = api_status.held_back.concat();
    assert!(reason.contains("does not know the key unknown"), "{reason}");
}
