//! Tests with unhealthy containers and failing Docker engines.

use hafleet_discovery::docker::{DockerEngine, DockerSource};
use hafleet_discovery::source::Reading;
use hafleet_discovery::{AddressKind, Condition, SourceError};
use tempfile::TempDir;

use super::RARELY;
use crate::watcher::{SourceWatcher, has};
use crate::fixture::{SETTINGS, Fixture, start};
use crate::fixtures::{DockerFixture, DockerProxy};

/// Starts a source whose poll interval is so long that only events trigger updates.
fn listening(fixture: &DockerFixture) -> SourceWatcher {
    SourceWatcher::running(fixture.source(RARELY))
}

fn condition(update: &Reading) -> Option<Condition> {
    let server = update.result.as_ref().ok()?.found.first()?;
    Some(server.condition)
}

fn left_out(update: &Reading) -> Vec<&str> {
    let skipped = update
        .result
        .as_ref()
        .map(|response| response.left_out.as_slice());
    let skipped = skipped.unwrap_or_default().iter();
    skipped.map(|item| item.what.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readiness_follows_the_container_health_check() {
    let Some(fixture) = start::<DockerFixture>().await else {
        return;
    };
    let flags = fixture.home().join("flags");
    std::fs::create_dir(&flags).unwrap();
    let mount = format!("--volume={}:/flags", flags.display());
    let mut watcher = listening(&fixture);
    fixture.run("server-1", &["hafleet.backend=web"], &[&mount], "checked");
    let has_readiness = |expected| move |update: &Reading| condition(update) == Some(expected);
    watcher.until(has_readiness(Condition::SetAside)).await;
    std::fs::write(flags.join("well"), "").unwrap();
    watcher.until(has_readiness(Condition::InService)).await;
    std::fs::remove_file(flags.join("well")).unwrap();
    watcher.until(has_readiness(Condition::SetAside)).await;
    watcher.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_stopped_and_mislabelled_containers_are_not_servers() {
    let Some(mut fixture) = start::<DockerFixture>().await else {
        return;
    };
    fixture.add(1).await;
    fixture.add(2).await;
    let mut watcher = listening(&fixture);
    watcher.until_numbers::<DockerFixture>(&[1, 2]).await;
    fixture.docker(&["pause", "server-1"]);
    watcher.until(|update| left_out(update) == ["server-1"]).await;
    fixture.docker(&["unpause", "server-1"]);
    watcher.until_numbers::<DockerFixture>(&[1, 2]).await;
    fixture.docker(&["stop", "--time=0", "server-1"]);
    watcher.until_numbers::<DockerFixture>(&[2]).await;
    fixture.docker(&["start", "server-1"]);
    watcher.until_numbers::<DockerFixture>(&[1, 2]).await;
    let labels = ["hafleet.backend=web", "hafleet.port=http"];
    fixture.run("wrong", &labels, &[], "test");
    fixture.run("another", &["other=1"], &[], "test");
    let last_update = watcher.until(|update| left_out(update) == ["wrong"]).await;
    assert!(has::<DockerFixture>(&last_update, &[1, 2]), "{last_update:?}");
    watcher.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_each_network_and_skips_host_networking() {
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
    let server = first.result.unwrap().found.remove(0);
    let networks = ["bridge", "more"].map(|name| AddressKind::Network(name.into()));
    let kinds: Vec<_> = server
        .addresses
        .into_iter()
        .map(|address| address.kind)
        .collect();
    assert_eq!(kinds, networks);
    watcher.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_containers_are_removed_only_after_the_engine_restarts() {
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
    let before_restart = watcher.history.iter().filter(|update| update.count <= before);
    assert!(
        before_restart
            .filter(|update| update.result.is_ok())
            .all(|update| found(update) == 1)
    );
    fixture.add(2).await;
    watcher.until_numbers::<DockerFixture>(&[2]).await;
    watcher.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_engine_is_an_error_within_the_interval() {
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

fn found(update: &Reading) -> usize {
    update.result.as_ref().map_or(0, |response| response.found.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_or_insecure_endpoint_is_an_error() {
    let temp_dir = TempDir::new().unwrap();
    for (engine, fragment) in [
        (DockerEngine::Socket(temp_dir.path().join("none")), "none"),
        (
            DockerEngine::Loopback("192.0.2.1:2375".parse().unwrap()),
            "loopback",
        ),
    ] {
        let source = DockerSource::new(engine, SETTINGS);
        let mut watcher = SourceWatcher::running(Box::new(source));
        let error = watcher.until_error().await.to_string();
        assert!(error.contains(fragment), "{error}");
        watcher.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connects_over_loopback_tcp_and_mutual_tls() {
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
    let mut invalid_certificate = with_key("client.key");
    if let DockerEngine::Tls { certificate, .. } = &mut invalid_certificate {
        *certificate = file("server.key");
    }
    for engine in [with_key("none.key"), invalid_certificate] {
        let source = DockerSource::new(engine, SETTINGS);
        let mut watcher = SourceWatcher::running(Box::new(source));
        watcher.until_error().await;
        watcher.stop().await;
    }
}
