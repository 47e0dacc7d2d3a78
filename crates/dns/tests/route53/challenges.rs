//! Tests the TXT records of ACME DNS-01 challenges against moto, a mock Route 53.

use std::collections::BTreeMap;

use hafleet_dns::challenge::{
    ChallengeDigests, ChallengeError, ChallengeOwner, ChallengeZone, record_name,
};
use hafleet_dns::provider::Change;
use hafleet_dns::zones::Providers;
use hafleet_dns::{Provider as _, RecordSet, RecordType};
use hafleet_model::FleetName;
use hafleet_model::spec::DnsProvider;

use crate::harness::{Harness, a_record, wait_for};

/// Returns challenges for `name`, with one fake digest per character. A digest repeats its character 43 times, which is
/// the length of a real digest.
fn challenges(name: &str, fill_chars: &[char]) -> ChallengeDigests {
    let digests = fill_chars.iter().map(|fill| fill.to_string().repeat(43));
    [(record_name(name), digests.collect())].into()
}

#[tokio::test]
async fn challenges_are_written_and_removed_in_a_paginated_zone() {
    // Each change stays pending for 100 ms, during which the zone throttles other changes.
    let harness = Harness::start(&[("STRICT_R53_PRIOR_MS", "100")]);
    harness.create_zone("example.com", false).await;
    let route53 = harness.route53();
    let provider = route53.zone("example.com").await.unwrap();
    let txt = |name: &str, value: &str| {
        RecordSet::simple(name, RecordType::Txt, 300, [format!("\"{value}\"")])
    };
    let sets = [
        a_record("www.example.com", "192.0.2.1"),
        a_record("*.shop.example.com", "192.0.2.1"),
        txt("_acme-challenge.www.example.com", "of another"),
    ];
    // The harness reads three sets per page, so these records spread the zone over several pages.
    let filler = (0..6).map(|number| a_record(&format!("a{number}.example.com"), "192.0.2.1"));
    let batch: Vec<_> = filler.chain(sets.clone()).map(Change::Create).collect();
    provider.change(&batch).await.unwrap();
    let before = provider.records().await.unwrap();

    let zones = Providers::new(route53, BTreeMap::new());
    let owner = ChallengeOwner {
        fleet: FleetName::new("shop").unwrap(),
        ca_fingerprints: Vec::new(),
    };
    let zone = ChallengeZone::open(&zones, &DnsProvider::Route53, "example.com", owner).await;
    let zone = zone.unwrap();

    // Two concurrent writes succeed despite the throttling. They keep the existing TXT value "of another".
    let www = challenges("www.example.com", &['a', 'b']);
    let shop = challenges("shop.example.com", &['c']);
    let (www_written, shop_written) = tokio::join!(zone.put(&www), zone.put(&shop));
    shop_written.unwrap();
    let www_written = www_written.unwrap();
    wait_for("propagation to all name servers", async || {
        zone.is_ready(&www_written).await.then_some(())
    })
    .await;
    let records = provider.records().await.unwrap();
    let mut formatted = records.iter().map(|set| format!("{set:?}"));
    assert!(formatted.any(|set| set.contains("of another") && set.contains(&"b".repeat(43))));

    // Creating `_acme-challenge.x.shop` would make the name `x.shop` exist, so `*.shop` would stop matching `x.shop`.
    let under_wildcard = zone.put(&challenges("x.shop.example.com", &['d'])).await;
    assert!(matches!(
        under_wildcard,
        Err(ChallengeError::ShadowsWildcard { .. })
    ));

    zone.remove(&www).await.unwrap();
    // `sweep` returns the number of names that it cleaned. Only `shop.example.com` still has a challenge.
    assert_eq!(zone.sweep(&Default::default()).await, Ok(1));
    assert_eq!(provider.records().await.unwrap(), before);
}
