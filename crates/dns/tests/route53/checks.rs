//! Route 53 health checks are created, updated and deleted along with the published nodes.
//!
//! The helper `publication_input(leader, term, names)` describes a fleet with the healthy nodes n1 to n3.

use std::time::Duration;

use aws_sdk_route53::types::{HealthCheck, HealthCheckType, TagResourceType};
use hafleet_dns::publisher::RoundReport;
use hafleet_dns::{Provider as _, PublicationInput, Publisher, RecordSet};
use hafleet_model::spec::{DnsHealthCheck, Routing, TimeSpan};

use crate::harness::{Harness, wait_for};
use crate::publishing::{id, node, publication_input, published_name, publisher};

async fn list_checks(harness: &Harness) -> Vec<HealthCheck> {
    let response = harness
        .direct_client
        .list_health_checks()
        .send()
        .await
        .unwrap();
    response.health_checks().to_vec()
}

/// Returns the record sets that have a set identifier. hafleet attaches health checks only to such sets.
async fn sets_with_identifier(harness: &Harness) -> Vec<RecordSet> {
    let zone = harness.route53().zone("example.com").await.unwrap();
    let mut records = zone.records().await.unwrap();
    records.retain(|set| set.key.identifier.is_some());
    records
}

/// Runs the publisher in rounds until it has no health check left to create, update or delete. While it has such work,
/// it requests the next round in less than 1 s.
async fn run_until_settled(publisher: &mut Publisher, input: &PublicationInput) -> RoundReport {
    wait_for("health checks to settle", async || {
        let round = publisher.run_round(input).await;
        let is_busy = round.next_round_in < Duration::from_secs(1);
        tokio::time::sleep(Duration::from_millis(20)).await;
        (!is_busy).then_some(round)
    })
    .await
}

fn health_check(port: u16, path: Option<&str>) -> Option<DnsHealthCheck> {
    Some(DnsHealthCheck {
        port,
        path: path.map(str::to_owned),
        interval: TimeSpan::from_secs(30),
        fall: 3,
    })
}

#[tokio::test]
async fn health_checks_are_created_updated_and_deleted() {
    let harness = Harness::start(&[]);
    harness.create_zone("example.com", false).await;
    let mut multivalue = published_name("each.example.com", Routing::Multivalue);
    multivalue.health_check = health_check(443, None);
    let mut input = publication_input("n1", 1, vec![multivalue]);
    let mut publisher = publisher(&harness);
    run_until_settled(&mut publisher, &input).await;

    // For each node, there is a TCP check of that node's address, tagged with the fleet's name.
    let created = list_checks(&harness).await;
    assert_eq!(created.len(), 3);
    for set in sets_with_identifier(&harness).await {
        let check = created
            .iter()
            .find(|check| Some(check.id()) == set.health_check.as_deref());
        let config = check.unwrap().health_check_config().unwrap();
        assert_eq!(config.r#type(), &HealthCheckType::Tcp);
        assert_eq!(
            (config.port(), config.request_interval()),
            (Some(443), Some(30))
        );
        let hafleet_dns::RecordData::Values { values, .. } = &set.data else {
            panic!("{set:?}");
        };
        assert!(values.contains(config.ip_address().unwrap()));
    }
    let tags = harness.direct_client.list_tags_for_resource();
    let tags = tags
        .resource_type(TagResourceType::Healthcheck)
        .resource_id(created[0].id());
    let tags = tags.send().await.unwrap();
    let tags = tags.resource_tag_set().unwrap().tags();
    assert!(
        tags.iter()
            .any(|tag| tag.key() == Some("hafleet:fleet") && tag.value() == Some("shop"))
    );

    // A new leader reuses the existing checks, and deletes the check of the failed node n3.
    let mut successor = crate::publishing::publisher(&harness);
    input.claimant.term = hafleet_model::Term(2);
    let is_healthy = false;
    input.nodes.insert(id("n3"), node(3, is_healthy));
    let round = run_until_settled(&mut successor, &input).await;
    // `held_back` lists the reasons why the publisher deferred the changes to a DNS name.
    assert_eq!(round.names[0].held_back, [""; 0]);
    let remaining = list_checks(&harness).await;
    assert_eq!(remaining.len(), 2);
    assert!(
        remaining
            .iter()
            .all(|check| created.iter().any(|old| old.id() == check.id()))
    );

    // Changing the port updates the checks in place.
    input.publication.records[0].health_check = health_check(8443, None);
    run_until_settled(&mut successor, &input).await;
    let mut changed: Vec<_> = list_checks(&harness).await;
    assert!(
        changed
            .iter()
            .all(|check| check.health_check_config().unwrap().port() == Some(8443))
    );
    changed.retain(|check| remaining.iter().any(|old| old.id() == check.id()));
    assert_eq!(changed.len(), 2);

    // Adding a path replaces the checks, because their type changes from TCP to HTTP.
    input.publication.records[0].health_check = health_check(80, Some("/up"));
    run_until_settled(&mut successor, &input).await;
    let replacements = list_checks(&harness).await;
    assert_eq!(replacements.len(), 2);
    let config = replacements[0].health_check_config().unwrap();
    let host = Some("each.example.com");
    assert_eq!(
        (
            config.r#type(),
            config.resource_path(),
            config.fully_qualified_domain_name()
        ),
        (&HealthCheckType::Http, Some("/up"), host)
    );
    for set in sets_with_identifier(&harness).await {
        assert!(
            replacements
                .iter()
                .any(|check| Some(check.id()) == set.health_check.as_deref())
        );
    }

    // Now let port 80 use TLS. The checks must switch to HTTPS, because HAProxy would close a plaintext connection.
    input.tls_ports = [80].into();
    run_until_settled(&mut successor, &input).await;
    for check in list_checks(&harness).await {
        let config = check.health_check_config().unwrap();
        assert_eq!(
            (config.r#type(), config.enable_sni()),
            (&HealthCheckType::Https, Some(true))
        );
        assert_eq!(config.fully_qualified_domain_name(), host);
    }

    input.publication.records[0].health_check = None;
    run_until_settled(&mut successor, &input).await;
    assert_eq!(list_checks(&harness).await.len(), 0);
    assert!(
        sets_with_identifier(&harness)
            .await
            .iter()
            .all(|set| set.health_check.is_none())
    );
}

#[tokio::test]
async fn failover_primary_uses_calculated_check() {
    let harness = Harness::start(&[]);
    harness.create_zone("example.com", false).await;
    let routing = Routing::Failover {
        primary: vec![id("n1"), id("n2")],
    };
    let mut failover = published_name("pair.example.com", routing);
    failover.health_check = health_check(80, None);
    let input = publication_input("n1", 1, vec![failover]);
    let mut publisher = publisher(&harness);
    let round = run_until_settled(&mut publisher, &input).await;
    assert_eq!(round.names[0].held_back, [""; 0]);

    // A *calculated* check in Route 53 combines other checks. The primary record set's calculated check passes while n1
    // or n2 is healthy.
    let checks = list_checks(&harness).await;
    let calculated = checks.iter().find(|check| {
        check.health_check_config().unwrap().r#type() == &HealthCheckType::Calculated
    });
    let calculated = calculated.unwrap();
    let config = calculated.health_check_config().unwrap();
    assert_eq!(config.health_threshold(), Some(1));
    assert_eq!(config.child_health_checks().len(), 2);
    let sets = sets_with_identifier(&harness).await;
    let primary = sets
        .iter()
        .find(|set| set.policy == hafleet_dns::record::RoutingPolicy::Primary);
    assert_eq!(
        primary.unwrap().health_check.as_deref(),
        Some(calculated.id())
    );
}
