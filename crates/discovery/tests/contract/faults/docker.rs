//! Containers that are not well, and engines that die.

use hafleet_discovery::docker::{DockerEngine, DockerSource};
use hafleet_discovery::source::Reading;
use hafleet_discovery::{AddressKind, Condition, SourceError};
use tempfile::TempDir;

use super::RARELY;
use crate::watcher::{SourceWatcher, has};
use crate::fixture::{SETTINGS, Fixture, start};
use crate::fixtures::{DockerFixture, DockerProxy};

/// A source that only hears events, and does not look by the interval.
fn listening(fixture: &DockerFixture) -> SourceWatcher {
    SourceWatcher::running(fixture.source(RARELY))
}

fn condition(said: &Reading) -> Option<Condition> {
    let found = said.result.as_ref().ok()?.found.first()?;
    Some(found.condition)
}

fn left_out(said: &Reading) -> Vec<&str> {
    let left_out = said
        .result
        .as_ref()
        .map(|answer| answer.left_out.as_slice());
    let left_out = left_out.unwrap_or_default().iter();
    left_out.map(|left_out| left_out.what.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_container_is_in_service_while_its_health_check_says_so() {
    let Some(fixture) = start::<DockerFixture>().await else {
        return;
    };
    let flags = fixture.home().join("flags");
    std::fs::create_dir(&flags).unwrap();
    let mount = format!("--volume={}:/flags", flags.display());
    let mut watcher = listening(&fixture);
    fixture.run("server-1", &["hafleet.backend=web"], &[&mount], "checked");
    let is = |wanted| move |said: &Reading| condition(said) == Some(wanted);
    watcher.until(is(Condition::SetAside)).await;
    std::fs::write(flags.join("well"), "").unwrap();
    watcher.until(is(Condition::InService)).await;
    std::fs::remove_file(flags.join("well")).unwrap();
    watcher.until(is(Condition::SetAside)).await;
    watcher.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_paused_stopped_or_labelled_wrongly_is_no_server() {
    let Some(mut fixture) = start::<DockerFixture>().await else {
        return;
    };
    fixture.add(1).await;
    fixture.add(2).await;
    let mut watcher = listening(&fixture);
    watcher.until_numbers::<DockerFixture>(&[1, 2]).await;
    fixture.docker(&["pause", "server-1"]);
    watcher.until(|said| left_out(said) == ["server-1"]).await;
    fixture.docker(&["unpause", "server-1"]);
    watcher.until_numbers::<DockerFixture>(&[1, 2]).await;
    fixture.docker(&["stop", "--time=0", "server-1"]);
    watcher.until_numbers::<DockerFixture>(&[2]).await;
    fixture.docker(&["start", "server-1"]);
    watcher.until_numbers::<DockerFixture>(&[1, 2]).await;
    let labels = ["hafleet.backend=web", "hafleet.port=http"];
    fixture.run("wrong", &labels, &[], "test");
    fixture.run("another", &["other=1"], &[], "test");
    let both = watcher.until(|said| left_out(said) == ["wrong"]).await;
    assert!(has::<DockerFixture>(&both, &[1, 2]), "{both:?}");
    watcher.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_network_is_named_and_the_hosts_own_gives_no_server() {
    let Some(mut fixture) = start::<DockerFixture>().await else {
        return;
    };
    fixture.add(1).await;
    fixture.change(1).await;
    let labels = ["hafleet.backend=web"];
    fixture.run("hosts", &labels, &["--network=host"], "test");
    let mut watcher = listening(&fixture);
    let first = watcher.next().await;
    assert_eq!(left_out(&first), ["hosts"]);
    let found = first.result.unwrap().found.remove(0);
    let networks = ["bridge", "more"].map(|name| AddressKind::Network(name.into()));
    let kinds: Vec<_> = found
        .addresses
        .into_iter()
        .map(|address| address.kind)
        .collect();
    assert_eq!(kinds, networks);
    watcher.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_that_end_with_their_engine_are_gone_and_not_before_it_is_back() {
    let Ok(mut fixture) = DockerFixture::that_loses_containers().await else {
        return;
    };
    fixture.add(1).await;
    let mut watcher = SourceWatcher::of(&fixture);
    watcher.until_numbers::<DockerFixture>(&[1]).await;
    fixture.break_down().await;
    let error = watcher.until_error().await;
    assert!(matches!(error, SourceError::Unreachable { .. }), "{error}");
    let before = watcher.next().await.count;
    fixture.mend().await;
    watcher.until_numbers::<DockerFixture>(&[]).await;
    let meanwhile = watcher.history.iter().filter(|said| said.count <= before);
    assert!(
        meanwhile
            .filter(|said| said.result.is_ok())
            .all(|said| found(said) == 1)
    );
    fixture.add(2).await;
    watcher.until_numbers::<DockerFixture>(&[2]).await;
    watcher.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_stands_still_is_an_error_within_the_interval() {
    let Some(mut fixture) = start::<DockerFixture>().await else {
        return;
    };
    fixture.add(1).await;
    let mut watcher = SourceWatcher::of(&fixture);
    watcher.until_numbers::<DockerFixture>(&[1]).await;
    fixture.signal("STOP");
    for _ in 0..2 {
        let error = watcher.until_error().await;
        assert!(matches!(error, SourceError::Unreachable { .. }), "{error}");
    }
    fixture.signal("CONT");
    watcher.until_numbers::<DockerFixture>(&[1]).await;
    watcher.stop().await;
}

fn found(said: &Reading) -> usize {
    said.result.as_ref().map_or(0, |answer| answer.found.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_is_not_there_is_an_error() {
    let home = TempDir::new().unwrap();
    for (engine, words) in [
        (DockerEngine::Socket(home.path().join("none")), "none"),
        (
            DockerEngine::Loopback("192.0.2.1:2375".parse().unwrap()),
            "loopback",
        ),
    ] {
        let source = DockerSource::new(engine, SETTINGS);
        let mut watcher = SourceWatcher::running(Box::new(source));
        let error = watcher.until_error().await.to_string();
        assert!(error.contains(words), "{error}");
        watcher.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_is_reached_by_tcp_on_loopback_and_by_tls_with_certificates() {
    let Some(mut fixture) = start::<DockerFixture>().await else {
        return;
    };
    fixture.add(1).await;
    let plain = DockerProxy::plain(fixture.socket()).await;
    let tls = DockerProxy::with_tls(fixture.socket(), fixture.home()).await;
    let file = |name| fixture.home().join(name);
    let with_key = |key| DockerEngine::Tls {
        address: tls.address.to_string(),
        authority: file("ca.pem"),
        certificate: file("client.pem"),
        key: file(key),
    };
    for engine in [
        DockerEngine::Loopback(plain.address),
        with_key("client.key"),
    ] {
        let source = DockerSource::new(engine, RARELY);
        let mut watcher = SourceWatcher::running(Box::new(source));
        let first = watcher.next().await;
        assert!(has::<DockerFixture>(&first, &[1]), "{first:?}");
        fixture.docker(&["pause", "server-1"]);
        watcher.until_numbers::<DockerFixture>(&[]).await;
        fixture.docker(&["unpause", "server-1"]);
        watcher.until_numbers::<DockerFixture>(&[1]).await;
        watcher.stop().await;
    }
    let mut stranger = with_key("client.key");
    if let DockerEngine::Tls { certificate, .. } = &mut stranger {
        *certificate = file("server.key");
    }
    for engine in [with_key("none.key"), stranger] {
        let source = DockerSource::new(engine, SETTINGS);
        let mut watcher = SourceWatcher::running(Box::new(source));
        watcher.until_error().await;
        watcher.stop().await;
    }
}
