//! Tests with name servers that fail, are slow, drop queries or flap.

use std::time::Duration;

use hafleet_discovery::{SourceError, SourceResponse};
use hafleet_model::spec::DnsRecord;
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::RData;

use crate::fixture::{Fixture, SETTINGS};
use crate::fixtures::{DnsFixture, ServerMode};
use crate::watcher::{SourceWatcher, has_servers};

const NAME: &str = "app.test.";
const TTL_SECS: u32 = 1;

/// A delay that exceeds the source's timeout.
const EXCESSIVE_DELAY: Duration = SETTINGS.interval.saturating_mul(2);

async fn fixture() -> DnsFixture {
    DnsFixture::start().await.unwrap()
}

fn watch_ipv4_records(fixture: &DnsFixture) -> SourceWatcher {
    SourceWatcher::spawn(Box::new(fixture.source_for(NAME, DnsRecord::A, SETTINGS)))
}

fn addresses(count: u8) -> Vec<RData> {
    let ip = |number| std::net::IpAddr::from([192, 0, 2, number]);
    (1..=count).map(|number| RData::from(ip(number))).collect()
}

#[tokio::test]
async fn missing_records_are_an_empty_response_but_failures_are_errors() {
    let fixture = fixture().await;
    let mut watcher = watch_ipv4_records(&fixture);
    // The name does not exist (NXDOMAIN).
    assert_eq!(watcher.next().await.result, Ok(SourceResponse::default()));

    // The name now exists but has no A record: NODATA instead of NXDOMAIN.
    fixture.set_records(
        NAME,
        TTL_SECS,
        vec![RData::from(std::net::Ipv6Addr::LOCALHOST)],
    );
    let result = watcher.next().await.result;
    assert_eq!(result, Ok(SourceResponse::default()));

    for code in [
        ResponseCode::ServFail,
        ResponseCode::FormErr,
        ResponseCode::NotImp,
        ResponseCode::NotAuth,
    ] {
        fixture.set_mode(ServerMode::Failing(code));
        // Skip one error, because its query may have been sent before the mode changed.
        watcher.wait_for_error().await;
        let error = watcher.wait_for_error().await;
        assert!(matches!(error, SourceError::Malformed { .. }), "{error}");
    }

    fixture.set_mode(ServerMode::Failing(ResponseCode::Refused));
    let is_denied = |update: &hafleet_discovery::source::SourceUpdate| {
        matches!(update.result, Err(SourceError::Denied { .. }))
    };
    watcher.wait_for(is_denied).await;

    // A referral only points to other name servers, and does not show that the name has no records. It must therefore
    // be an error rather than an empty response.
    fixture.set_mode(ServerMode::Referring);
    // Skip one error, as above.
    watcher.wait_for_error().await;
    let error = watcher.wait_for_error().await;
    assert!(error.to_string().contains("referral"), "{error}");

    fixture.set_mode(ServerMode::Healthy);
    watcher.wait_for(|update| update.result.is_ok()).await;
    watcher.stop().await;
}

#[tokio::test]
async fn flapping_records_never_cause_a_partial_response() {
    let fixture = fixture().await;
    let mut watcher = watch_ipv4_records(&fixture);
    for _ in 0..3 {
        fixture.set_records(NAME, TTL_SECS, addresses(20));
        watcher
            .wait_for(|update| server_count(update) == Some(20))
            .await;
        fixture.set_records(NAME, TTL_SECS, Vec::new());
        watcher
            .wait_for(|update| server_count(update) == Some(0))
            .await;
    }
    let counts: Vec<_> = watcher.history.iter().map(server_count).collect();
    let are_complete = counts
        .iter()
        .all(|count| [Some(0), Some(20)].contains(count));
    assert!(are_complete, "{counts:?}");
    watcher.stop().await;
}

fn server_count(update: &hafleet_discovery::source::SourceUpdate) -> Option<usize> {
    update
        .result
        .as_ref()
        .ok()
        .map(|response| response.servers.len())
}

#[tokio::test]
async fn slow_name_server_is_an_error_only_after_the_timeout() {
    let fixture = fixture().await;
    fixture.set_records(NAME, TTL_SECS, addresses(3));
    fixture.set_mode(ServerMode::Slow(SETTINGS.interval / 5));
    let mut watcher = watch_ipv4_records(&fixture);
    assert_eq!(server_count(&watcher.next().await), Some(3));
    fixture.set_mode(ServerMode::Slow(EXCESSIVE_DELAY));
    let error = watcher.wait_for_error().await;
    assert!(matches!(error, SourceError::Unreachable { .. }), "{error}");
    fixture.set_mode(ServerMode::Healthy);
    watcher
        .wait_for(|update| server_count(update) == Some(3))
        .await;
    watcher.stop().await;
}

#[tokio::test]
async fn dropped_queries_are_retried_and_never_cause_an_empty_response() {
    let mut fixture = fixture().await;
    let all_numbers: Vec<_> = (1..=5).collect();
    for number in &all_numbers {
        fixture.add(*number).await;
    }
    fixture.set_mode(ServerMode::Dropping(30));
    let mut watcher = SourceWatcher::for_fixture(&fixture);
    for _ in 0..3 {
        watcher.wait_for_servers::<DnsFixture>(&all_numbers).await;
    }
    fixture.set_mode(ServerMode::Dropping(100));
    let error = watcher.wait_for_error().await;
    assert!(matches!(error, SourceError::Unreachable { .. }), "{error}");
    for update in &watcher.history {
        assert!(update.result.is_err() || has_servers::<DnsFixture>(update, &all_numbers));
    }
    watcher.stop().await;
}

#[tokio::test]
async fn one_failing_srv_target_fails_the_whole_response() {
    let mut fixture = fixture().await;
    for number in 1..=3 {
        fixture.add(number).await;
    }
    let mut watcher = SourceWatcher::for_fixture(&fixture);
    watcher.wait_for_servers::<DnsFixture>(&[1, 2, 3]).await;
    fixture.set_mode(ServerMode::FailingFor("server-2.test."));
    let error = watcher.wait_for_error().await;
    assert!(matches!(error, SourceError::Malformed { .. }), "{error}");
    fixture.set_mode(ServerMode::Healthy);
    watcher.wait_for_servers::<DnsFixture>(&[1, 2, 3]).await;
    watcher.stop().await;
}

#[tokio::test]
async fn fails_over_to_the_next_name_server() {
    let (first, second) = (fixture().await, fixture().await);
    first.set_records(NAME, TTL_SECS, addresses(4));
    second.set_records(NAME, TTL_SECS, addresses(4));
    let resolvers = [first.address(), second.address()];
    let source = DnsFixture::source_with_resolvers(&resolvers, NAME, DnsRecord::A, SETTINGS);
    let mut watcher = SourceWatcher::spawn(Box::new(source));

    // Make one name server fail in three ways while the other stays healthy. Then swap their roles.
    for (failing, healthy) in [(&first, &second), (&second, &first)] {
        healthy.set_mode(ServerMode::Healthy);
        for mode in [
            ServerMode::Failing(ResponseCode::ServFail),
            ServerMode::Failing(ResponseCode::Refused),
            ServerMode::Slow(EXCESSIVE_DELAY),
        ] {
            failing.set_mode(mode);
            let count_before = watcher.next().await.count;
            // Wait for a poll that started after the mode changed.
            watcher
                .wait_for(|update| update.count > count_before + 1)
                .await;
        }
    }

    // The source never reported an error or an incomplete response.
    for update in &watcher.history {
        assert_eq!(server_count(update), Some(4), "{update:?}");
    }
    watcher.stop().await;
}
