//! etcd goes away, comes back, forgets, and says nothing.

use hafleet_discovery::etcd::Etcd;
use hafleet_discovery::query::EtcdQuery;
use hafleet_discovery::{SourceError, SourceSettings};

use crate::watcher::{SourceWatcher, SETTINGS};
use crate::proxy::TcpProxy;
use crate::fixture::{DEADLINE, EtcdFixture, PREFIX};

#[tokio::test]
async fn down_at_start_is_an_error_until_it_is_there() {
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
async fn down_later_is_an_error_and_what_changed_meanwhile_is_found() {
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
async fn one_that_stands_still_is_an_error_until_it_goes_on() {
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

/// Follows the servers of `fixture` through `proxy`.
fn through(proxy: &TcpProxy, fixture: &EtcdFixture, settings: SourceSettings) -> SourceWatcher {
    let query = EtcdQuery {
        endpoints: [format!("http://{}", proxy.address)].into(),
        prefix: PREFIX.to_owned(),
    };
    SourceWatcher::of(Etcd::new(fixture.settings()).servers(&query, settings))
}

#[tokio::test]
async fn a_history_that_was_compacted_meanwhile_is_no_loss() {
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
async fn a_watch_that_fell_behind_a_compaction_is_no_loss() {
    let fixture = EtcdFixture::start().await;
    fixture.add("gone", "192.0.2.9:80").await;
    let proxy = TcpProxy::before(fixture.address()).await;
    let patient = SourceSettings {
        timeout: DEADLINE,
        ..SETTINGS
    };
    let mut watcher = through(&proxy, &fixture, patient);
    watcher.servers_are(&["gone=192.0.2.9:80"]).await;
    proxy.stall();
    fixture.remove("gone").await;
    // More than the buffers on the way hold, so that etcd itself falls behind with telling.
    let large = |n: usize| {
        format!(
            r#"{{"address": "192.0.2.1:{}", "note": "{}"}}"#,
            n + 1,
            "x".repeat(50_000)
        )
    };
    let key = format!("{PREFIX}large");
    fixture
        .put_all((0..1_000).map(|n| (key.clone(), large(n))))
        .await;
    // Those were under way at once, in any order.
    fixture.put(&key, large(1_000)).await;
    fixture.compact().await;
    proxy.open();
    watcher.servers_are(&["large=192.0.2.1:1001"]).await;
    watcher.stop().await;
}

#[tokio::test]
async fn it_stops_while_etcd_says_nothing_and_leaves_no_connection() {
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
async fn no_members_are_a_fault_of_the_spec() {
    let fixture = EtcdFixture::down(0);
    let mut watcher = SourceWatcher::servers(&fixture);
    let error = watcher.error().await;
    assert!(matches!(error, SourceError::Unconfigured { .. }), "{error}");
    watcher.stop().await;
}
