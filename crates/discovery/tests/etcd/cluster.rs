//! A cluster of three, some of which fail.

use hafleet_discovery::etcd::Etcd;

use crate::watcher::{SourceWatcher, SETTINGS};
use crate::fixture::{EtcdFixture, PREFIX};

#[tokio::test]
async fn a_leader_that_dies_is_no_loss() {
    let mut fixture = EtcdFixture::cluster(3).await;
    fixture.add("a", "192.0.2.1:80").await;
    let mut watcher = SourceWatcher::servers(&fixture);
    watcher.servers_are(&["a=192.0.2.1:80"]).await;
    for server in ["b", "c"] {
        fixture.kill_leader().await;
        fixture
            .change("a", &format!("192.0.2.{}:80", server.len()))
            .await;
        fixture.add(server, "192.0.2.7:80").await;
        let wanted = format!("{server}=192.0.2.7:80");
        watcher.has(&wanted).await;
        fixture.mend().await;
        fixture.remove(server).await;
        watcher.servers_are(&["a=192.0.2.1:80"]).await;
    }
    watcher.stop().await;
}

#[tokio::test]
async fn a_leader_that_stands_still_is_no_loss() {
    let fixture = EtcdFixture::cluster(3).await;
    let mut watcher = SourceWatcher::servers(&fixture);
    watcher.servers_are(&[]).await;
    fixture.freeze_leader().await;
    fixture.add("a", "192.0.2.1:80").await;
    watcher.servers_are(&["a=192.0.2.1:80"]).await;
    fixture.thaw();
    watcher.stop().await;
}

#[tokio::test]
async fn a_member_without_a_majority_is_not_believed() {
    let mut fixture = EtcdFixture::cluster(3).await;
    fixture.add("a", "192.0.2.1:80").await;
    let mut watcher = SourceWatcher::servers(&fixture);
    watcher.servers_are(&["a=192.0.2.1:80"]).await;
    fixture.kill_leader().await;
    fixture.kill_leader().await;
    watcher.error().await;
    fixture.mend().await;
    watcher.servers_are(&["a=192.0.2.1:80"]).await;
    watcher.stop().await;
}

#[tokio::test]
async fn sources_of_a_cluster_share_a_connection_and_leave_none() {
    let fixture = EtcdFixture::cluster(3).await;
    fixture.add("a", "192.0.2.1:80").await;
    let etcd = Etcd::new(fixture.settings());
    let mut all: Vec<_> = (0..5)
        .map(|_| SourceWatcher::of(etcd.servers(&fixture.query(PREFIX), SETTINGS)))
        .collect();
    for watcher in &mut all {
        watcher.servers_are(&["a=192.0.2.1:80"]).await;
    }
    fixture.connections_are(1).await;
    for watcher in all {
        watcher.stop().await;
    }
    fixture.connections_are(0).await;
}
