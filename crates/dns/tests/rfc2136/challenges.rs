//! Tests of ACME DNS-01 challenge records on an RFC 2136 name server (Knot DNS).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hafleet_dns::challenge::{
    ChallengeDigests, ChallengeError, ChallengeOwner, ChallengeZone, record_name,
};
use hafleet_dns::provider::Change;
use hafleet_dns::{Provider, ProviderError, RecordData, RecordType, ZoneLookup};
use hafleet_model::FleetName;
use hafleet_model::spec::DnsProvider;
use tokio::time::Instant;

use crate::knot::Knot;
use crate::updates::{name_server, record_set};

const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(60);

/// A zone lookup that returns the same name server for every zone and provider.
struct SingleZone(SharedServer);

type SharedServer = Arc<hafleet_dns::rfc2136::NameServer>;

#[async_trait]
impl ZoneLookup for SingleZone {
    async fn open(&self, _: &DnsProvider, _: &str) -> Result<Arc<dyn Provider>, ProviderError> {
        Ok(self.0.clone())
    }
}

async fn challenge_zone(server: &SharedServer, fleet: &str) -> ChallengeZone {
    let owner = ChallengeOwner {
        fleet: FleetName::new(fleet).unwrap(),
        ca_fingerprints: vec!["a1".to_owned()],
    };
    let zones = SingleZone(server.clone());
    // `Route53` is only a placeholder. `SingleZone` ignores the provider, and always opens the RFC 2136 server.
    let opened = ChallengeZone::open(&zones, &DnsProvider::Route53, "example.com", owner).await;
    opened.unwrap()
}

async fn start(initial_records: &[(&str, RecordType, &str)]) -> (Knot, SharedServer) {
    let knot = Knot::start();
    let server = Arc::new(name_server(&knot));
    let batch: Vec<_> = initial_records
        .iter()
        .map(|(name, kind, value)| Change::Upsert(record_set(name, kind.clone(), &[value])))
        .collect();
    if !batch.is_empty() {
        server.change(&batch).await.unwrap();
    }
    (knot, server)
}

/// Returns a fake challenge digest: `number`, padded to the 43 characters of a real digest.
fn digest(number: usize) -> String {
    format!("{number:_>43}")
}

/// Builds the challenges of one ACME order. Each entry is a domain and a list of numbers. `digest` converts each number
/// into a fake digest for that domain.
fn challenges(entries: &[(&str, &[usize])]) -> ChallengeDigests {
    let entries = entries.iter().map(|(name, digests)| {
        let digests = digests.iter().copied().map(digest);
        (record_name(name), digests.collect())
    });
    entries.collect()
}

async fn txt_values(server: &SharedServer) -> BTreeMap<String, BTreeSet<String>> {
    let records = server.records().await.unwrap().into_iter();
    let txt_sets = records.filter(|set| set.key.record_type == RecordType::Txt);
    let txt_sets = txt_sets.filter_map(|set| match set.data {
        RecordData::Values { values, .. } => {
            let values = values.iter().map(|text| text.trim_matches('"').to_owned());
            Some((set.key.name, values.collect()))
        }
        RecordData::Alias { .. } => None,
    });
    txt_sets.collect()
}

#[tokio::test]
async fn put_and_remove_preserve_txt_values_of_other_programs() {
    let (_knot, server) = start(&[
        (
            "_acme-challenge.example.com",
            RecordType::Txt,
            "\"of another\"",
        ),
        (
            "_acme-challenge.www.example.com",
            RecordType::Cname,
            "www.acme.example.com",
        ),
    ])
    .await;
    let zone = challenge_zone(&server, "shop").await;
    let order = challenges(&[("example.com", &[1, 2]), ("www.example.com", &[3])]);
    let written = zone.put(&order).await.unwrap();
    let deadline = Instant::now() + PROPAGATION_TIMEOUT;
    while !zone.is_ready(&written).await {
        assert!(Instant::now() < deadline, "{:?}", txt_values(&server).await);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let values = txt_values(&server).await;
    let apex = &values["_acme-challenge.example.com"];
    let expected = [digest(1), digest(2), "of another".to_owned()];
    assert!(expected.iter().all(|text| apex.contains(text)), "{apex:?}");
    assert!(values["www.acme.example.com"].contains(&digest(3)));

    // `is_ready` must return false once any of the written values has been removed.
    let www = challenges(&[("www.example.com", &[3])]);
    zone.remove(&www).await.unwrap();
    assert!(!zone.is_ready(&written).await);
    zone.remove(&order).await.unwrap();
    zone.remove(&order).await.unwrap();
    let remaining = BTreeSet::from(["of another".to_owned()]);
    let remaining = BTreeMap::from([("_acme-challenge.example.com".to_owned(), remaining)]);
    assert_eq!(txt_values(&server).await, remaining);
}

#[tokio::test]
async fn concurrent_writers_lose_no_values() {
    let (_knot, server) = start(&[]).await;
    let writers = (0..5).map(|writer| {
        let server = server.clone();
        tokio::spawn(async move {
            let zone = challenge_zone(&server, "shop").await;
            for value in 0..4 {
                let order = challenges(&[("example.com", &[writer * 4 + value])]);
                zone.put(&order).await.unwrap();
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    let values = txt_values(&server).await;
    let values = &values["_acme-challenge.example.com"];
    let lost = (0..20).filter(|number| !values.contains(&digest(*number)));
    assert_eq!(lost.collect::<Vec<_>>(), [0; 0]);
}

#[tokio::test]
async fn sweep_removes_only_stale_values_of_own_fleet() {
    let (_knot, server) = start(&[]).await;
    let old_leader = challenge_zone(&server, "shop").await;
    let other_fleet = challenge_zone(&server, "site").await;
    let stale = challenges(&[("example.com", &[1]), ("ns.example.com", &[2])]);
    old_leader.put(&stale).await.unwrap();
    other_fleet
        .put(&challenges(&[("example.com", &[3])]))
        .await
        .unwrap();
    let new_leader = challenge_zone(&server, "shop").await;
    new_leader
        .put(&challenges(&[("example.com", &[4])]))
        .await
        .unwrap();
    // `sweep` removes this fleet's digests, except those in its argument. It returns how many record names it changed.
    let swept = new_leader.sweep(&[digest(4)].into()).await.unwrap();
    assert_eq!(swept, 2);
    let values = txt_values(&server).await;
    assert_eq!(values.len(), 1, "{values:?}");
    let values = &values["_acme-challenge.example.com"];
    // Compare only the digests, which have 43 characters. The other TXT values record which fleet wrote each digest.
    let digests = values.iter().filter(|text| text.len() == 43);
    assert_eq!(digests.collect::<Vec<_>>(), [&digest(3), &digest(4)]);
    assert_eq!(new_leader.sweep(&[digest(4)].into()).await, Ok(0));
}

#[tokio::test]
async fn wildcard_shadowing_and_invalid_digests_are_rejected() {
    let (_knot, server) = start(&[("*.example.com", RecordType::A, "192.0.2.1")]).await;
    let zone = challenge_zone(&server, "shop").await;
    // Creating `_acme-challenge.www` would make the name `www` exist, so the wildcard would stop matching `www`.
    let error = zone.put(&challenges(&[("www.example.com", &[1])])).await;
    let error = error.unwrap_err();
    assert!(
        matches!(error, ChallengeError::ShadowsWildcard { .. }),
        "{error}"
    );
    assert!(error.to_string().contains("certificate for *.example.com"));

    // The challenge for `*.example.com` is at `_acme-challenge.example.com`, which does not shadow the wildcard.
    let wildcard_order = challenges(&[("example.com", &[1])]);
    zone.put(&wildcard_order).await.unwrap();

    // Quotes in a digest could inject another TXT string.
    let injected = BTreeSet::from(["\" \"x".to_owned()]);
    let error = zone
        .put(&[(record_name("example.com"), injected)].into())
        .await;
    assert!(matches!(error, Err(ChallengeError::InvalidDigest { .. })));
}
