//! Tests of etcd outages, restarts, compaction and hangs.

use hafleet_discovery::etcd::Etcd;
use hafleet_discovery::query::EtcdQuery;
use hafleet_discovery::{SourceError, SourceSettings};

use crate::watcher::{SourceWatcher, SETTINGS};
use crate::proxy::TcpProxy;
use crate::fixture::{DEADLINE, EtcdFixture, PREFIX};

#[tokio::test]
async fn outage_at_startup_is_an_error_until_etcd_starts() {
    let mut fixture = EtcdFixture::down(1);
    let mut watcher = SourceWatcher::servers(&fixture);
    let error = watcher.error().await;
    assert!(matches!(error, SourceError::Unreachable { .. }), "{error}");
    fixture.mend().await;
    watcher.servers_are(&[]).await;
    fixture.add("a", "192.0.2.1:80").await;
    watcher.servers_are(&["a=192.0.2.1:80"]).await;
    watcher.stop().await;
}

#[tokio::test]
async fn reports_an_outage_and_resumes_watching() {
    let mut fixture = EtcdFixture::start().await;
    fixture.add("a", "192.0.2.1:80").await;
    let mut watcher = SourceWatcher::servers(&fixture);
    watcher.servers_are(&["a=192.0.2.1:80"]).await;
    fixture.break_down();
    let error = watcher.error().await;
    assert!(matches!(error, SourceError::Unreachable { .. }), "{error}");
    fixture.mend().await;
    watcher.servers_are(&["a=192.0.2.1:80"]).await;
    fixture.add("b", "192.0.2.2:80").await;
    watcher
        .servers_are(&["a=192.0.2.1:80", "b=192.0.2.2:80"])
        .await;
    watcher.stop().await;
}

#[tokio::test]
async fn frozen_member_is_an_error_until_it_resumes() {
    let fixture = EtcdFixture::start().await;
    fixture.add("a", "192.0.2.1:80").await;
    let mut watcher = SourceWatcher::servers(&fixture);
    watcher.servers_are(&["a=192.0.2.1:80"]).await;
    fixture.freeze();
    let error = watcher.error().await;
    assert!(error.to_string().contains("no response within"), "{error}");
    fixture.thaw();
    watcher.servers_are(&["a=192.0.2.1:80"]).await;
    fixture.remove("a").await;
    watcher.servers_are(&[]).await;
    watcher.stop().await;
}

/// Starts a source that connects to the cluster through `proxy`.
fn through(proxy: &TcpProxy, fixture: &EtcdFixture, settings: SourceSettings) -> SourceWatcher {
    let query = EtcdQuery {
        endpoints: [format!("http://{}", proxy.address)].into(),
        prefix: PREFIX.to_owned(),
    };
    SourceWatcher::of(Etcd::new(fixture.settings()).servers(&query, settings))
}

#[tokio::test]
async fn compaction_during_an_outage_loses_no_changes() {
    let fixture = EtcdFixture::start().await;
    fixture.add("changed", "192.0.2.1:80").await;
    fixture.add("gone", "192.0.2.9:80").await;
    let proxy = TcpProxy::before(fixture.address()).await;
    let mut watcher = through(&proxy, &fixture, SETTINGS);
    watcher
        .servers_are(&["changed=192.0.2.1:80", "gone=192.0.2.9:80"])
        .await;
    proxy.close();
    watcher.error().await;
    fixture.remove("gone").await;
    fixture.change("changed", "192.0.2.2:80").await;
    fixture.compact().await;
    fixture.add("new", "192.0.2.3:80").await;
    proxy.open();
    watcher
        .servers_are(&["changed=192.0.2.2:80", "new=192.0.2.3:80"])
        .await;
    watcher.stop().await;
}

#[tokio::test]
async fn watch_that_lags_behind_compaction_loses_no_changes() {
    let fixture = EtcdFixture::start().await;
    fixture.add("gone", "192.0.2.9:80").await;
    let proxy = TcpProxy::before(fixture.address()).await;
    let long_timeout = SourceSettings {
        timeout: DEADLINE,
        ..SETTINGS
    };
    let mut watcher = through(&proxy, &fixture, long_timeout);
    watcher.servers_are(&["gone=192.0.2.9:80"]).await;
    proxy.stall();
    fixture.remove("gone").await;
    // Write more than the network buffers hold, so that the watch falls behind inside etcd.
    let large_value = |n: usize| {
        format!(
            r#"{{"address": "192.0.2.1:{}", "note": "{}"}}"#,
            n + 1,
            "x".repeat(50_000)
        )
    };
    let key = format!("{PREFIX}large");
    fixture
        .put_all((0..1_000).map(|n| (key.clone(), large_value(n))))
        .await;
    // The concurrent writes finish in any order, so write the final value separately.
    fixture.put(&key, large_value(1_000)).await;
    fixture.compact().await;
    proxy.open();
    watcher.servers_are(&["large=192.0.2.1:1001"]).await;
    watcher.stop().await;
}

#[tokio::test]
async fn stops_without_leaking_connections_while_etcd_is_frozen() {
    let fixture = EtcdFixture::start().await;
    let mut watcher = SourceWatcher::servers(&fixture);
    watcher.servers_are(&[]).await;
    fixture.freeze();
    watcher.error().await;
    watcher.stop().await;
    fixture.thaw();
    fixture.connections_are(0).await;
}

#[tokio::test]
async fn empty_endpoint_list_is_a_configuration_error() {
    let fixture = EtcdFixture::down(0);
    let mut watcher = SourceWatcher::servers(&fixture);
    let error = watcher.error().await;
    assert!(matches!(error, SourceError::Unconfigured { .. }), "{error}");
    watcher.stop().await;
}
