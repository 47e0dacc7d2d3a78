//! How answers of name servers are read, and when they are asked for anew.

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
    // Without the dot at its end: it is fully qualified all the same.
    SourceWatcher::running(Box::new(fixture.asking("app.test", record, settings)))
}

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn v4(number: u8) -> RData {
    RData::from(IpAddr::from([192, 0, 2, number]))
}

fn ids(found: &[Found]) -> Vec<&str> {
    found.iter().map(|found| found.id.as_str()).collect()
}

#[tokio::test]
async fn an_answer_that_does_not_fit_comes_by_tcp() {
    let fixture = fixture().await;
    let many = (0..=255).map(|number| RData::from(IpAddr::from([198, 51, 100, number])));
    fixture.write(NAME, 1, many.collect());
    let mut watcher = asking(&fixture, DnsRecord::A, SETTINGS);
    let answer = watcher.next().await.result.unwrap();
    assert_eq!(answer.found.len(), 256);
    assert!(fixture.zone.lock().unwrap().by_tcp > 0);
    watcher.stop().await;
}

#[tokio::test]
async fn the_order_of_records_does_not_matter() {
    let fixture = fixture().await;
    fixture.write(NAME, 1, vec![v4(1), v4(2), v4(3)]);
    let mut watcher = asking(&fixture, DnsRecord::A, SETTINGS);
    let one = watcher.next().await.result.unwrap();
    fixture.write(NAME, 1, vec![v4(3), v4(1), v4(2), v4(1)]);
    watcher.next().await;
    let other = watcher.next().await.result.unwrap();
    assert_eq!(one, other);
    assert_eq!(ids(&one.found), ["192.0.2.1", "192.0.2.2", "192.0.2.3"]);
    watcher.stop().await;
}

#[tokio::test]
async fn every_question_reaches_the_name_server() {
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
async fn it_is_asked_again_when_the_time_to_live_is_over_and_not_sooner_than_after_a_second() {
    let fixture = fixture().await;
    fixture.write(NAME, 0, vec![v4(1)]);
    let mut watcher = asking(&fixture, DnsRecord::A, RARELY);
    for ttl in [2, 0] {
        watcher.next().await;
        let asked = watcher.history.last().unwrap().at;
        fixture.write(NAME, ttl, vec![v4(1)]);
        assert!(watcher.next().await.at - asked >= Duration::from_secs(1));
    }
    watcher.stop().await;
}

#[tokio::test]
async fn aliases_are_followed_wherever_they_lead() {
    let fixture = fixture().await;
    let alias = |target| vec![RData::CNAME(CNAME(name(target)))];
    fixture.write(NAME, 1, alias("one.test."));
    fixture.write("one.test.", 1, alias("two.test."));
    fixture.write("two.test.", 1, vec![v4(7)]);
    let mut watcher = asking(&fixture, DnsRecord::A, SETTINGS);
    let answer = watcher.next().await.result.unwrap();
    assert_eq!(ids(&answer.found), ["192.0.2.7"]);
    fixture.write("two.test.", 1, alias("app.test."));
    let error = watcher.until_error().await;
    assert!(matches!(error, SourceError::Malformed { .. }), "{error}");
    fixture.write("two.test.", 1, Vec::new());
    let nothing = watcher.until(|said| said.result.is_ok()).await;
    assert_eq!(nothing.result.unwrap().found, []);
    watcher.stop().await;
}

#[tokio::test]
async fn ipv6_addresses_are_asked_for_by_their_own_type() {
    let fixture = fixture().await;
    fixture.write(NAME, 1, vec![RData::from(Ipv6Addr::LOCALHOST)]);
    let mut watcher = asking(&fixture, DnsRecord::Aaaa, SETTINGS);
    let answer = watcher.next().await.result.unwrap();
    assert_eq!(ids(&answer.found), ["::1"]);
    watcher.stop().await;
}

#[tokio::test]
async fn services_are_the_addresses_of_their_targets() {
    let fixture = fixture().await;
    let srv = |priority, weight, target| RData::SRV(SRV::new(priority, weight, 80, name(target)));
    let services = vec![
        srv(1, 10, "one.test."),
        srv(1, 0, "two.test."),
        srv(1, 5, "v6.test."),
        srv(1, 5, "none.test."),
        srv(2, 9, "later.test."),
    ];
    fixture.write(NAME, 1, services);
    fixture.write("one.test.", 1, vec![v4(1)]);
    fixture.write("one.test.", 1, vec![RData::from(Ipv6Addr::LOCALHOST)]);
    fixture.write("two.test.", 1, vec![v4(3), v4(2)]);
    fixture.write("v6.test.", 1, vec![RData::from(Ipv6Addr::LOCALHOST)]);
    fixture.write("later.test.", 1, vec![v4(9)]);
    let mut watcher = asking(&fixture, DnsRecord::Srv, SETTINGS);
    let answer = watcher.next().await.result.unwrap();
    let servers: Vec<_> = answer
        .found
        .iter()
        .map(|found| {
            (
                found.id.as_str(),
                found.addresses[0].ip.to_string(),
                found.weight,
            )
        })
        .collect();
    let wanted = [
        ("one.test:80", "192.0.2.1", 10),
        ("two.test:80:192.0.2.2", "192.0.2.2", 1),
        ("two.test:80:192.0.2.3", "192.0.2.3", 1),
        ("v6.test:80", "::1", 5),
    ];
    let wanted = wanted.map(|(id, ip, weight)| (id, ip.to_owned(), Some(weight)));
    assert_eq!(servers, wanted);
    assert_eq!(answer.left_out[0].what, "none.test:80");
    watcher.stop().await;
}
