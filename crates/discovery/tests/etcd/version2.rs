//! Tests of keys that were written with etcd's legacy v2 API, which stores them separately from v3 keys.

use hafleet_discovery::SourceError;

use crate::fixture::{EtcdFixture, PREFIX};
use crate::watcher::SourceWatcher;

#[tokio::test]
async fn v2_keys_are_used_until_a_v3_key_exists() {
    let mut fixture = EtcdFixture::with_version2().await;
    let mut watcher = SourceWatcher::watch_servers(&fixture);
    watcher.wait_for_servers(&[]).await;
    let key = |name: &str| format!("{PREFIX}{name}");
    fixture.create_v2_directory(PREFIX.trim_end_matches('/'));
    fixture.set_v2(&key("a"), "192.0.2.1:80");
    watcher.wait_for_servers(&["a=192.0.2.1:80"]).await;
    fixture.set_v2(&key("b"), "192.0.2.2:80");
    let both = ["a=192.0.2.1:80", "b=192.0.2.2:80"];
    watcher.wait_for_servers(&both).await;
    fixture.remove_v2(&key("a"));
    watcher.wait_for_servers(&both[1..]).await;

    // Disabling the v2 API must cause an error, not an empty response.
    fixture.kill_all();
    fixture.disable_v2();
    fixture.start_all().await;
    let is_denied =
        |result: &Result<_, SourceError>| matches!(result, Err(SourceError::Denied { .. }));
    let error = watcher.wait_for(is_denied).await.result.unwrap_err();
    assert!(error.to_string().contains("--enable-v2"), "{error}");

    fixture.add("c", "192.0.2.3:80").await;
    watcher.wait_for_servers(&["c=192.0.2.3:80"]).await;
    watcher.stop().await;
}

#[tokio::test]
async fn v2_keys_stay_ignored_after_v3_keys_are_deleted() {
    let fixture = EtcdFixture::with_version2().await;
    fixture.set_v2(&format!("{PREFIX}old"), "192.0.2.1:80");
    let mut watcher = SourceWatcher::watch_servers(&fixture);
    watcher.wait_for_servers(&["old=192.0.2.1:80"]).await;
    fixture.add("new", "192.0.2.2:80").await;
    watcher.wait_for_servers(&["new=192.0.2.2:80"]).await;
    fixture.remove("new").await;
    let update = watcher.wait_for_servers(&[]).await;
    let later = watcher.next_after(update.count).await;
    assert!(later.result.unwrap().servers.is_empty());
    watcher.stop().await;
}
