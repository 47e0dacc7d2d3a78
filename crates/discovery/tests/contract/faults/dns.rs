//! Name servers that fail, are slow, lose questions, or say one thing and then another.

use std::time::Duration;

use hafleet_discovery::{Answer, SourceError};
use hafleet_model::spec::DnsRecord;
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::RData;

use crate::watcher::{SourceWatcher, has};
use crate::fixture::{SETTINGS, Fixture};
use crate::fixtures::{DnsFixture, ServerMode};

const NAME: &str = "app.test.";

/// Nobody waits so long for an answer.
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
async fn names_without_records_are_an_answer_and_failures_are_not() {
    let fixture = fixture().await;
    let mut watcher = asking_a(&fixture);
    assert_eq!(watcher.next().await.result, Ok(Answer::default()));
    fixture.write(NAME, 1, vec![RData::from(std::net::Ipv6Addr::LOCALHOST)]);
    let nothing = watcher.next().await.result;
    assert_eq!(nothing, Ok(Answer::default()));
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
    let refused = |said: &hafleet_discovery::source::Reading| {
        matches!(said.result, Err(SourceError::Refused { .. }))
    };
    watcher.until(refused).await;
    fixture.be(ServerMode::Referring);
    watcher.until_error().await;
    let error = watcher.until_error().await;
    assert!(error.to_string().contains("referral"), "{error}");
    fixture.be(ServerMode::Well);
    watcher.until(|said| said.result.is_ok()).await;
    watcher.stop().await;
}

#[tokio::test]
async fn flapping_between_nothing_and_all_is_told_as_it_is() {
    let fixture = fixture().await;
    let mut watcher = asking_a(&fixture);
    for _ in 0..3 {
        fixture.write(NAME, 1, addresses(20));
        watcher.until(|said| found(said) == Some(20)).await;
        fixture.write(NAME, 1, Vec::new());
        watcher.until(|said| found(said) == Some(0)).await;
    }
    let counts: Vec<_> = watcher.history.iter().map(found).collect();
    let are_whole = counts
        .iter()
        .all(|count| [Some(0), Some(20)].contains(count));
    assert!(are_whole, "{counts:?}");
    watcher.stop().await;
}

fn found(said: &hafleet_discovery::source::Reading) -> Option<usize> {
    said.result.as_ref().ok().map(|answer| answer.found.len())
}

#[tokio::test]
async fn a_slow_name_server_is_waited_for_and_a_very_slow_one_is_an_error() {
    let fixture = fixture().await;
    fixture.write(NAME, 1, addresses(3));
    fixture.be(ServerMode::Slow(SETTINGS.interval / 5));
    let mut watcher = asking_a(&fixture);
    assert_eq!(found(&watcher.next().await), Some(3));
    fixture.be(ServerMode::Slow(TOO_LONG));
    let error = watcher.until_error().await;
    assert!(matches!(error, SourceError::Unreachable { .. }), "{error}");
    fixture.be(ServerMode::Well);
    watcher.until(|said| found(said) == Some(3)).await;
    watcher.stop().await;
}

#[tokio::test]
async fn lost_questions_are_asked_again_and_never_an_empty_answer() {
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
    for said in &watcher.history {
        assert!(said.result.is_err() || has::<DnsFixture>(said, &all));
    }
    watcher.stop().await;
}

#[tokio::test]
async fn one_target_that_fails_is_no_whole_answer() {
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
async fn the_next_name_server_is_asked_when_one_fails() {
    let (one, other) = (fixture().await, fixture().await);
    one.write(NAME, 1, addresses(4));
    other.write(NAME, 1, addresses(4));
    let both = [one.address(), other.address()];
    let source = DnsFixture::asking_these(&both, NAME, DnsRecord::A, SETTINGS);
    let mut watcher = SourceWatcher::running(Box::new(source));
    for (failing, well) in [(&one, &other), (&other, &one)] {
        well.be(ServerMode::Well);
        for mode in [
            ServerMode::Saying(ResponseCode::ServFail),
            ServerMode::Saying(ResponseCode::Refused),
            ServerMode::Slow(TOO_LONG),
        ] {
            failing.be(mode);
            let before = watcher.next().await.count;
            watcher.until(|said| said.count > before + 1).await;
        }
    }
    for said in &watcher.history {
        assert_eq!(found(said), Some(4), "{said:?}");
    }
    watcher.stop().await;
}
