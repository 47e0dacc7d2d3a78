//! Names that are proved to issuers of certificates.

use std::collections::BTreeMap;

use hafleet_dns::challenge::{ChallengeError, ChallengeZone, Owner, Proofs};
use hafleet_dns::provider::Change;
use hafleet_dns::zones::Providers;
use hafleet_dns::{Provider as _, RecordSet, RecordType};
use hafleet_model::FleetName;
use hafleet_model::spec::DnsProvider;

use crate::stage::{Stage, a, until};

fn proofs(name: &str, digests: &[char]) -> Proofs {
    let digests = digests.iter().map(|digest| digest.to_string().repeat(43));
    [(name.to_owned(), digests.collect())].into()
}

#[tokio::test]
async fn names_of_a_large_zone_are_proved_and_cleaned() {
    // A change is under way for a while, and then the zone takes no other.
    let stage = Stage::start(&[("STRICT_R53_PRIOR_MS", "100")]);
    stage.zone("example.com", false).await;
    let route53 = stage.route53();
    let provider = route53.zone("example.com").await.unwrap();
    let text = |name: &str, value: &str| {
        RecordSet::simple(name, RecordType::Txt, 300, [format!("\"{value}\"")])
    };
    let sets = [
        a("www.example.com", "192.0.2.1"),
        a("*.shop.example.com", "192.0.2.1"),
        text("_acme-challenge.www.example.com", "of another"),
    ];
    let many = (0..6).map(|number| a(&format!("a{number}.example.com"), "192.0.2.1"));
    let batch: Vec<_> = many.chain(sets.clone()).map(Change::Create).collect();
    provider.change(&batch).await.unwrap();
    let before = provider.records().await.unwrap();

    let zones = Providers::new(route53, BTreeMap::new());
    let owner = Owner {
        fleet: FleetName::new("shop").unwrap(),
        authorities: Vec::new(),
    };
    let zone = ChallengeZone::open(&zones, &DnsProvider::Route53, "example.com", owner).await;
    let zone = zone.unwrap();
    let (www, wild) = (
        proofs("www.example.com", &['a', 'b']),
        proofs("shop.example.com", &['c']),
    );
    // Two orders at once.
    let (written, other) = tokio::join!(zone.put(&www), zone.put(&wild));
    other.unwrap();
    let written = written.unwrap();
    until("propagation to all name servers", async || {
        zone.is_ready(&written).await.then_some(())
    })
    .await;
    let records = provider.records().await.unwrap();
    let mut texts = records.iter().map(|set| format!("{set:?}"));
    assert!(texts.any(|set| set.contains("of another") && set.contains(&"b".repeat(43))));
    let hidden = zone.put(&proofs("x.shop.example.com", &['d'])).await;
    assert!(matches!(hidden, Err(ChallengeError::Hides { .. })));

    zone.remove(&www).await.unwrap();
    assert_eq!(zone.sweep(&Default::default()).await, Ok(1));
    assert_eq!(provider.records().await.unwrap(), before);
}
