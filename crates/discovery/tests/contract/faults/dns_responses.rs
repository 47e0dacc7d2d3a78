//! Tests of how the DNS source interprets replies and schedules polls.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use hafleet_discovery::{Found, SourceError, SourceSettings};
use hafleet_model::spec::DnsRecord;
use hickory_resolver::proto::rr::rdata::{CNAME, SRV};
use hickory_resolver::proto::rr::{Name, RData};

use super::RARELY;
use crate::watcher::SourceWatcher;
use crate::fixture::{SETTINGS, Fixture};
use crate::fixtures::DnsFixture;

const NAME: &str = "app.test.";

async fn fixture() -> DnsFixture {
    DnsFixture::start().await.unwrap()
}

fn asking(fixture: &DnsFixture, record: DnsRecord, settings: SourceSettings) -> SourceWatcher {
    // The name is treated as fully qualified even without a trailing dot.
    SourceWatcher::running(Box::new(fixture.asking("app.test", record, settings)))
}

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn v4(number: u8) -> RData {
    RData::from(IpAddr::from([192, 0, 2, number]))
}

fn ids(servers: &[Found]) -> Vec<&str> {
    servers.iter().map(|server| server.id.as_str()).collect()
}

#[tokio::test]
async fn truncated_reply_is_retried_over_tcp() {
    let fixture = fixture().await;
    let records = (0..=255).map(|number| RData::from(IpAddr::from([198, 51, 100, number])));
    fixture.write(NAME, 1, records.collect());
    let mut watcher = asking(&fixture, DnsRecord::A, SETTINGS);
    let response = watcher.next().await.result.unwrap();
    assert_eq!(response.found.len(), 256);
    assert!(fixture.zone.lock().unwrap().by_tcp > 0);
    watcher.stop().await;
}

#[tokio::test]
async fn response_is_independent_of_record_order() {
    let fixture = fixture().await;
    fixture.write(NAME, 1, vec![v4(1), v4(2), v4(3)]);
    let mut watcher = asking(&fixture, DnsRecord::A, SETTINGS);
    let first = watcher.next().await.result.unwrap();
    fixture.write(NAME, 1, vec![v4(3), v4(1), v4(2), v4(1)]);
    watcher.next().await;
    let second = watcher.next().await.result.unwrap();
    assert_eq!(first, second);
    assert_eq!(ids(&first.found), ["192.0.2.1", "192.0.2.2", "192.0.2.3"]);
    watcher.stop().await;
}

#[tokio::test]
async fn responses_are_never_cached() {
    let fixture = fixture().await;
    fixture.write(NAME, 86_400, vec![v4(1)]);
    let mut watcher = asking(&fixture, DnsRecord::A, SETTINGS);
    for count in 1..=3 {
        watcher.next().await;
        assert!(fixture.zone.lock().unwrap().by_udp >= count);
    }
    watcher.stop().await;
}

#[tokio::test]
async fn polls_when_the_ttl_expires_but_at_most_once_per_second() {
    let fixture = fixture().await;
    fixture.write(NAME, 0, vec![v4(1)]);
    let mut watcher = asking(&fixture, DnsRecord::A, RARELY);
    for ttl in [2, 0] {
        watcher.next().await;
        let polled_at = watcher.history.last().unwrap().at;
        fixture.write(NAME, ttl, vec![v4(1)]);
        assert!(watcher.next().await.at - polled_at >= Duration::from_secs(1));
    }
    watcher.stop().await;
}

#[tokio::test]
async fn follows_cname_chains() {
    let fixture = fixture().await;
    let alias = |target| vec![RData::CNAME(CNAME(name(target)))];
    fixture.write(NAME, 1, alias("one.test."));
    fixture.write("one.test.", 1, alias("two.test."));
    fixture.write("two.test.", 1, vec![v4(7)]);
    let mut watcher = asking(&fixture, DnsRecord::A, SETTINGS);
    let response = watcher.next().await.result.unwrap();
    assert_eq!(ids(&response.found), ["192.0.2.7"]);
    fixture.write("two.test.", 1, alias("app.test."));
    let error = watcher.until_error().await;
    assert!(matches!(error, SourceError::Malformed { .. }), "{error}");
    fixture.write("two.test.", 1, Vec::new());
    let empty = watcher.until(|update| update.result.is_ok()).await;
    assert_eq!(empty.result.unwrap().found, []);
    watcher.stop().await;
}

#[tokio::test]
async fn resolves_aaaa_records() {
    let fixture = fixture().await;
    fixture.write(NAME, 1, vec![RData::from(Ipv6Addr::LOCALHOST)]);
    let mut watcher = asking(&fixture, DnsRecord::Aaaa, SETTINGS);
    let response = watcher.next().await.result.unwrap();
    assert_eq!(ids(&response.found), ["::1"]);
    watcher.stop().await;
}

#[tokio::test]
async fn srv_targets_are_resolved_to_servers() {
    let fixture = fixture().await;
    let srv = |priority, weight, target| RData::SRV(SRV::new(priority, weight, 80, name(target)));
    let records = vec![
        srv(1, 10, "one.test."),
        srv(1, 0, "two.test."),
        srv(1, 5, "v6.test."),
        srv(1, 5, "none.test."),
        srv(2, 9, "later.test."),
    ];
    fixture.write(NAME, 1, records);
    fixture.write("one.test.", 1, vec![v4(1)]);
    fixture.write("one.test.", 1, vec![RData::from(Ipv6Addr::LOCALHOST)]);
    fixture.write("two.test.", 1, vec![v4(3), v4(2)]);
    fixture.write("v6.test.", 1, vec![RData::from(Ipv6Addr::LOCALHOST)]);
    fixture.write("later.test.", 1, vec![v4(9)]);
    let mut watcher = asking(&fixture, DnsRecord::Srv, SETTINGS);
    let response = watcher.next().await.result.unwrap();
    let servers: Vec<_> = response
        .found
        .iter()
        .map(|server| {
            (
                server.id.as_str(),
                server.addresses[0].ip.to_string(),
                server.weight,
            )
        })
        .collect();
    let expected = [
        ("one.test:80", "192.0.2.1", 10),
        ("two.test:80:192.0.2.2", "192.0.2.2", 1),
        ("two.test:80:192.0.2.3", "192.0.2.3", 1),
        ("v6.test:80", "::1", 5),
    ];
    let expected = expected.map(|(id, ip, weight)| (id, ip.to_owned(), Some(weight)));
    assert_eq!(servers, expected);
    assert_eq!(response.left_out[0].what, "none.test:80");
    watcher.stop().await;
}
