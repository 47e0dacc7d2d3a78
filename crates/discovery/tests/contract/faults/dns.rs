//! Tests with name servers that fail, are slow, drop queries or flap.

use std::time::Duration;

use hafleet_discovery::{Answer, SourceError};
use hafleet_model::spec::DnsRecord;
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::RData;

use crate::watcher::{SourceWatcher, has};
use crate::fixture::{SETTINGS, Fixture};
use crate::fixtures::{DnsFixture, ServerMode};

const NAME: &str = "app.test.";

/// A delay that exceeds the source's timeout.
const TOO_LONG: Duration = SETTINGS.interval.saturating_mul(2);

async fn fixture() -> DnsFixture {
    DnsFixture::start().await.unwrap()
}

fn asking_a(fixture: &DnsFixture) -> SourceWatcher {
    SourceWatcher::running(Box::new(fixture.asking(NAME, DnsRecord::A, SETTINGS)))
}

fn addresses(count: u8) -> Vec<RData> {
    let ip = |number| std::net::IpAddr::from([192, 0, 2, number]);
    (1..=count).map(|number| RData::from(ip(number))).collect()
}

#[tokio::test]
async fn missing_records_are_an_empty_response_but_failures_are_errors() {
    let fixture = fixture().await;
    let mut watcher = asking_a(&fixture);
    assert_eq!(watcher.next().await.result, Ok(Answer::default()));
    fixture.write(NAME, 1, vec![RData::from(std::net::Ipv6Addr::LOCALHOST)]);
    let result = watcher.next().await.result;
    assert_eq!(result, Ok(Answer::default()));
    for code in [
        ResponseCode::ServFail,
        ResponseCode::FormErr,
        ResponseCode::NotImp,
        ResponseCode::NotAuth,
    ] {
        fixture.be(ServerMode::Saying(code));
        watcher.until_error().await;
        let error = watcher.until_error().await;
        assert!(matches!(error, SourceError::Malformed { .. }), "{error}");
    }
    fixture.be(ServerMode::Saying(ResponseCode::Refused));
    let is_refused = |update: &hafleet_discovery::source::Reading| {
        matches!(update.result, Err(SourceError::Refused { .. }))
    };
    watcher.until(is_refused).await;
    fixture.be(ServerMode::Referring);
    watcher.until_error().await;
    let error = watcher.until_error().await;
    assert!(error.to_string().contains("referral"), "{error}");
    fixture.be(ServerMode::Well);
    watcher.until(|update| update.result.is_ok()).await;
    watcher.stop().await;
}

#[tokio::test]
async fn flapping_records_never_cause_a_partial_response() {
    let fixture = fixture().await;
    let mut watcher = asking_a(&fixture);
    for _ in 0..3 {
        fixture.write(NAME, 1, addresses(20));
        watcher.until(|update| found(update) == Some(20)).await;
        fixture.write(NAME, 1, Vec::new());
        watcher.until(|update| found(update) == Some(0)).await;
    }
    let counts: Vec<_> = watcher.history.iter().map(found).collect();
    let are_complete = counts
        .iter()
        .all(|count| [Some(0), Some(20)].contains(count));
    assert!(are_complete, "{counts:?}");
    watcher.stop().await;
}

fn found(update: &hafleet_discovery::source::Reading) -> Option<usize> {
    update.result.as_ref().ok().map(|response| response.found.len())
}

#[tokio::test]
async fn slow_name_server_is_an_error_only_after_the_timeout() {
    let fixture = fixture().await;
    fixture.write(NAME, 1, addresses(3));
    fixture.be(ServerMode::Slow(SETTINGS.interval / 5));
    let mut watcher = asking_a(&fixture);
    assert_eq!(found(&watcher.next().await), Some(3));
    fixture.be(ServerMode::Slow(TOO_LONG));
    let error = watcher.until_error().await;
    assert!(matches!(error, SourceError::Unreachable { .. }), "{error}");
    fixture.be(ServerMode::Well);
    watcher.until(|update| found(update) == Some(3)).await;
    watcher.stop().await;
}

#[tokio::test]
async fn dropped_queries_are_retried_and_never_cause_an_empty_response() {
    let mut fixture = fixture().await;
    let all: Vec<_> = (1..=5).collect();
    for number in &all {
        fixture.add(*number).await;
    }
    fixture.be(ServerMode::Dropping(30));
    let mut watcher = SourceWatcher::of(&fixture);
    for _ in 0..3 {
        watcher.until_numbers::<DnsFixture>(&all).await;
    }
    fixture.be(ServerMode::Dropping(100));
    let error = watcher.until_error().await;
    assert!(matches!(error, SourceError::Unreachable { .. }), "{error}");
    for update in &watcher.history {
        assert!(update.result.is_err() || has::<DnsFixture>(update, &all));
    }
    watcher.stop().await;
}

#[tokio::test]
async fn one_failing_srv_target_fails_the_whole_response() {
    let mut fixture = fixture().await;
    for number in 1..=3 {
        fixture.add(number).await;
    }
    let mut watcher = SourceWatcher::of(&fixture);
    watcher.until_numbers::<DnsFixture>(&[1, 2, 3]).await;
    fixture.be(ServerMode::FailingAt("server-2.test."));
    let error = watcher.until_error().await;
    assert!(matches!(error, SourceError::Malformed { .. }), "{error}");
    fixture.be(ServerMode::Well);
    watcher.until_numbers::<DnsFixture>(&[1, 2, 3]).await;
    watcher.stop().await;
}

#[tokio::test]
async fn fails_over_to_the_next_name_server() {
    let (first, second) = (fixture().await, fixture().await);
    first.write(NAME, 1, addresses(4));
    second.write(NAME, 1, addresses(4));
    let resolvers = [first.address(), second.address()];
    let source = DnsFixture::asking_these(&resolvers, NAME, DnsRecord::A, SETTINGS);
    let mut watcher = SourceWatcher::running(Box::new(source));
    for (failing, healthy) in [(&first, &second), (&second, &first)] {
        healthy.be(ServerMode::Well);
        for mode in [
            ServerMode::Saying(ResponseCode::ServFail),
            ServerMode::Saying(ResponseCode::Refused),
            ServerMode::Slow(TOO_LONG),
        ] {
            failing.be(mode);
            let before = watcher.next().await.count;
            watcher.until(|update| update.count > before + 1).await;
        }
    }
    for update in &watcher.history {
        assert_eq!(found(update), Some(4), "{update:?}");
    }
    watcher.stop().await;
}
