//! What a provider promises, and the publisher over it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_dns::lease::Claimant;
use hafleet_dns::provider::Change;
use hafleet_dns::rfc2136::{NameServer, UpdateKey};
use hafleet_dns::route53::{Route53, Route53Settings};
use hafleet_dns::service::{NodeEvidence, Probe};
use hafleet_dns::zones::Providers;
use hafleet_dns::{
    Budget, Provider, ProviderError, PublicationInput, Publisher, RecordSet, RecordType,
};
use hafleet_model::spec::{
    DnsAlias, DnsProvider, NodeAddress, Publication, PublishedName, Rfc2136, TimeSpan,
};
use hafleet_model::{FleetName, NodeId, Term};

use crate::knot::{Knot, SECRET};

fn key() -> UpdateKey {
    UpdateKey::new("fleet", "hmac-sha256", SECRET).unwrap()
}

pub(crate) fn server(knot: &Knot) -> NameServer {
    NameServer::new(knot.address(), "example.com", Some(key())).unwrap()
}

pub(crate) fn set(name: &str, record_type: RecordType, values: &[&str]) -> RecordSet {
    let values = values.iter().map(|value| (*value).to_owned());
    RecordSet::simple(name, record_type, 30, values)
}

fn text(value: &str) -> RecordSet {
    let quoted = format!("\"{value}\"");
    set("_hafleet.www.example.com", RecordType::Txt, &[&quoted])
}

/// How many sets there are beside the zone's own.
async fn written(server: &NameServer) -> usize {
    let records = server.records().await.unwrap();
    let own = |set: &RecordSet| {
        set.key.name == "ns.example.com" || matches!(set.key.record_type, RecordType::Other(_))
    };
    records.iter().filter(|set| !own(set)).count()
}

fn is_rejected<T>(answer: &Result<T, ProviderError>) -> bool {
    matches!(answer, Err(ProviderError::Rejected { .. }))
}

#[tokio::test]
async fn what_is_written_reads_back_and_goes_again() {
    let knot = Knot::start();
    let server = server(&knot);
    let all = [
        set(
            "www.example.com",
            RecordType::A,
            &["192.0.2.1", "192.0.2.2"],
        ),
        set("*.example.com", RecordType::Aaaa, &["2001:db8::1"]),
        set("shop.example.com", RecordType::Cname, &["www.example.com"]),
        text("a b"),
    ];
    let batch: Vec<_> = all.iter().cloned().map(Change::Create).collect();
    server.change(&batch).await.unwrap();
    let records = server.records().await.unwrap();
    for set in &all {
        assert!(records.contains(set), "{set:?} is not in {records:?}");
    }
    let batch: Vec<_> = all.iter().cloned().map(Change::Delete).collect();
    server.change(&batch).await.unwrap();
    assert_eq!(written(&server).await, 0);

    // Of whichever type its neighbours are.
    let beside = set("mail.example.com", RecordType::Cname, &["www.example.com"]);
    assert!(is_rejected(&server.change(&[Change::Create(beside)]).await));
}

#[tokio::test]
async fn of_two_that_read_the_same_one_writes_and_a_batch_is_one() {
    let knot = Knot::start();
    let server = server(&knot);
    let www = |address| set("www.example.com", RecordType::A, &[address]);
    let first = [Change::Create(text("1")), Change::Create(www("192.0.2.1"))];
    server.change(&first).await.unwrap();
    let swap = |from, to, address| {
        [
            Change::Delete(text(from)),
            Change::Create(text(to)),
            Change::Upsert(www(address)),
        ]
    };
    server.change(&swap("1", "2", "192.0.2.2")).await.unwrap();
    assert!(is_rejected(
        &server.change(&swap("1", "3", "192.0.2.3")).await
    ));
    assert!(is_rejected(&server.change(&first).await));
    let half = set(
        "www.example.com",
        RecordType::A,
        &["192.0.2.2", "192.0.2.9"],
    );
    assert!(is_rejected(&server.change(&[Change::Delete(half)]).await));
    let beside = set("www.example.com", RecordType::Cname, &["x.example.com"]);
    assert!(is_rejected(&server.change(&[Change::Create(beside)]).await));
    let records = server.records().await.unwrap();
    assert!(records.contains(&www("192.0.2.2")) && records.contains(&text("2")));
}

#[tokio::test]
async fn strangers_and_silence_are_told_apart() {
    let mut knot = Knot::start();
    let wrong = UpdateKey::new("fleet", "hmac-sha256", "d3Jvbmc=").unwrap();
    let other = UpdateKey::new("other", "hmac-sha256", SECRET).unwrap();
    let strangers = [
        (None, "requires a TSIG key"),
        (Some(wrong), "the secret of the key fleet does not match"),
        (Some(other), "does not know the key other"),
    ];
    for (key, words) in strangers {
        let stranger = NameServer::new(knot.address(), "example.com", key).unwrap();
        let change = [Change::Create(text("1"))];
        let changed = stranger.change(&change).await.map(|_| ());
        let read = stranger.records().await.map(|_| ());
        for error in [changed.unwrap_err(), read.unwrap_err()] {
            assert!(matches!(error, ProviderError::Refused { .. }), "{error:?}");
            assert!(error.to_string().contains(words), "{error}");
        }
    }
    let elsewhere = NameServer::new(knot.address(), "example.org", Some(key())).unwrap();
    let error = elsewhere.records().await.unwrap_err();
    assert!(matches!(error, ProviderError::Zone { .. }), "{error:?}");
    let error = error.to_string();
    assert!(error.contains("not the primary for this zone"), "{error}");
    let server = server(&knot);
    knot.stop();
    let error = server.records().await.unwrap_err();
    assert!(matches!(error, ProviderError::Unknown { .. }), "{error:?}");
}

fn scene(knot: &Knot, leader: &str, term: u64, up: [bool; 3]) -> PublicationInput {
    let node = |last: u8, is_up: bool| NodeEvidence {
        addresses: [(NodeAddress::Public, [192, 0, 2, last].into())].into(),
        weight: 1,
        is_live: is_up,
        is_serving: is_up,
        has_spec: true,
        is_drained: false,
        probe: (!is_up).then_some(Probe::Fails),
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
        moving: Default::default(),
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
            authorities: Vec::new(),
            node: NodeId::new(leader).unwrap(),
            term: Term(term),
            has_majority: true,
        },
        nodes: (1..)
            .zip(up)
            .map(|(last, is_up)| (NodeId::new(format!("n{last}")).unwrap(), node(last, is_up)))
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
    let updater = UpdateKey::new("updater", "hmac-sha256", SECRET).unwrap();
    let keys = BTreeMap::from([("fleet".to_owned(), key()), ("updater".to_owned(), updater)]);
    Publisher::new(Arc::new(Providers::new(route53, keys)), budget)
}

async fn addresses(knot: &Knot) -> Vec<String> {
    let records = server(knot).records().await.unwrap();
    let www = set("www.example.com", RecordType::A, &[]).key;
    let found = records.into_iter().find(|set| set.key == www);
    match found.map(|set| set.data) {
        Some(hafleet_dns::RecordData::Values { values, .. }) => values.into_iter().collect(),
        _ => Vec::new(),
    }
}

#[tokio::test]
async fn a_fleet_is_published_fenced_and_released() {
    let mut knot = Knot::start();
    let (mut old, mut new) = (publisher(), publisher());
    let round = old.round(&scene(&knot, "n1", 1, [true; 3])).await;
    assert!(
        round.names.iter().all(|name| name.held_back.is_empty()),
        "{round:?}"
    );
    assert_eq!(addresses(&knot).await.len(), 3);
    let two = scene(&knot, "n2", 2, [false, true, true]);
    new.round(&two).await;
    let round = old.round(&scene(&knot, "n1", 1, [true, false, true])).await;
    assert_eq!(round.rival.unwrap().term, Term(2));
    assert_eq!(addresses(&knot).await, ["192.0.2.2", "192.0.2.3"]);

    // It is down, and back.
    knot.stop();
    let one = scene(&knot, "n2", 2, [false, true, false]);
    let round = new.round(&one).await;
    assert!(
        round.names[0]
            .held_back
            .concat()
            .contains("is unreachable")
    );
    knot.start_again();
    let end = tokio::time::Instant::now() + Duration::from_secs(60);
    while addresses(&knot).await != ["192.0.2.2"] {
        assert!(tokio::time::Instant::now() < end, "{round:?}");
        let round = new.round(&one).await;
        tokio::time::sleep(round.next.min(Duration::from_millis(200))).await;
    }
    let released = new.release(&one, &[]).await.unwrap();
    assert_eq!(released, ["shop.example.com", "www.example.com"]);
    assert_eq!(written(&server(&knot)).await, 0);
}

/// The same scene with another key for its record.
fn with_key(mut scene: PublicationInput, key: &str) -> PublicationInput {
    if let DnsProvider::Rfc2136(server) = &mut scene.publication.records[0].provider {
        server.key = Some(key.into());
    }
    scene
}

#[tokio::test]
async fn a_key_that_is_corrected_is_used_from_the_next_round_on() {
    let knot = Knot::start();
    let mut publisher = publisher();
    let scene = scene(&knot, "n1", 1, [true; 3]);
    let round = publisher.round(&with_key(scene.clone(), "updater")).await;
    let why = round.names[0].held_back.concat();
    assert!(why.contains("the key updater, or has not authorised it"), "{why}");
    assert_eq!(addresses(&knot).await, [""; 0]);
    publisher.round(&scene).await;
    assert_eq!(addresses(&knot).await.len(), 3);
}

#[tokio::test]
async fn each_record_is_written_by_its_own_key() {
    let knot = Knot::start();
    let mut publisher = publisher();
    let mut both = scene(&knot, "n1", 1, [true; 3]);
    let mut api = with_key(both.clone(), "updater")
        .publication
        .records
        .remove(0);
    api.name = "api.example.com".into();
    api.aliases.clear();
    both.publication.records.push(api);
    let round = publisher.round(&both).await;
    assert!(round.troubles.is_empty(), "{round:?}");
    let records = server(&knot).records().await.unwrap();
    let api = set(
        "api.example.com",
        RecordType::A,
        &["192.0.2.1", "192.0.2.2", "192.0.2.3"],
    );
    assert!(records.iter().any(|set| set.key == api.key), "{records:?}");
    assert_eq!(addresses(&knot).await.len(), 3);

    // A key that the server does not know keeps only its own name back.
    let unknown = UpdateKey::new("unknown", "hmac-sha256", SECRET).unwrap();
    let budget = Budget::new(1000);
    let route53 = Route53::new(Route53Settings::default(), budget.clone());
    let keys = BTreeMap::from([("fleet".to_owned(), key()), ("updater".to_owned(), unknown)]);
    let mut next = Publisher::new(Arc::new(Providers::new(route53, keys)), budget);
    both.claimant.term = Term(2);
    let dead = scene(&knot, "n1", 2, [true, false, true]).nodes;
    both.nodes = dead;
    let round = next.round(&both).await;
    assert_eq!(addresses(&knot).await, ["192.0.2.1", "192.0.2.3"]);
    let mut names = round.names.iter();
    let api = names.find(|name| name.name == "api.example.com").unwrap();
    let why = api.held_back.concat();
    assert!(why.contains("does not know the key unknown"), "{why}");
}
