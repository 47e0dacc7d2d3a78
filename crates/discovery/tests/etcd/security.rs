//! Tests of password and mutual TLS authentication.

use hafleet_discovery::SourceError;
use hafleet_discovery::etcd::{Etcd, EtcdSettings};

use crate::fixture::{EtcdFixture, NEW_PASSWORD, PASSWORD, PREFIX};
use crate::watcher::{SETTINGS, SourceWatcher};

#[tokio::test]
async fn requires_a_password_and_read_permission() {
    let mut fixture = EtcdFixture::start().await;
    fixture.add("a", "192.0.2.1:80").await;
    fixture.enable_auth(PREFIX).await;
    let mut watcher = SourceWatcher::watch_servers(&fixture);
    watcher.wait_for_servers(&["a=192.0.2.1:80"]).await;
    fixture.add("b", "192.0.2.2:80").await;
    watcher
        .wait_for_servers(&["a=192.0.2.1:80", "b=192.0.2.2:80"])
        .await;

    // Access is denied without credentials, and also for a prefix outside the user's permission.
    let watch_with = |settings: EtcdSettings, prefix: &str| {
        SourceWatcher::spawn(Etcd::new(settings).servers(&fixture.query(prefix), SETTINGS))
    };
    let anonymous = EtcdSettings::default();
    for mut denied_watcher in [
        watch_with(anonymous, PREFIX),
        watch_with(fixture.settings(), "/hafleet/other/"),
    ] {
        let error = denied_watcher.wait_for_error().await;
        assert!(matches!(error, SourceError::Denied { .. }), "{error}");
        denied_watcher.stop().await;
    }
    watcher.stop().await;
}

#[tokio::test]
async fn new_password_is_read_from_its_file() {
    let mut fixture = EtcdFixture::start().await;
    fixture.enable_auth(PREFIX).await;
    let settings = fixture.settings();
    let mut watcher = SourceWatcher::watch_servers(&fixture);
    watcher.wait_for_servers(&[]).await;
    fixture.change_password().await;
    // Restart etcd, so that the source must log in again.
    fixture.kill_all();
    fixture.start_all().await;
    let error = watcher
        .wait_for(|result| matches!(result, Err(SourceError::Denied { .. })))
        .await;
    assert!(
        !format!("{error:?}").contains(PASSWORD),
        "the error must not leak the password"
    );
    std::fs::write(settings.password_file.unwrap(), format!("{NEW_PASSWORD}\n")).unwrap();
    watcher.wait_for_servers(&[]).await;
    watcher.stop().await;
}

#[tokio::test]
async fn requires_a_client_certificate_and_a_trusted_ca() {
    let fixture = EtcdFixture::with_tls().await;
    fixture.add("a", "192.0.2.1:80").await;
    let mut watcher = SourceWatcher::watch_servers(&fixture);
    watcher.wait_for_servers(&["a=192.0.2.1:80"]).await;
    fixture.add("b", "192.0.2.2:80").await;
    watcher
        .wait_for_servers(&["a=192.0.2.1:80", "b=192.0.2.2:80"])
        .await;

    let watch_with = |settings: EtcdSettings| {
        SourceWatcher::spawn(Etcd::new(settings).servers(&fixture.query(PREFIX), SETTINGS))
    };

    // Without a client certificate, etcd rejects the connection.
    let anonymous = EtcdSettings {
        certificate: None,
        key: None,
        ..fixture.settings()
    };
    let mut anonymous = watch_with(anonymous);
    let error = anonymous.wait_for_error().await;
    assert!(matches!(error, SourceError::Unreachable { .. }), "{error}");

    // Without a CA certificate, the source cannot use an `https://` endpoint.
    let mut without_ca = watch_with(EtcdSettings::default());
    let error = without_ca.wait_for_error().await;
    assert!(matches!(error, SourceError::Unconfigured { .. }), "{error}");

    // Another cluster's CA does not verify this cluster's certificate.
    let other_cluster = EtcdFixture::with_tls().await;
    let mut wrong_ca = watch_with(other_cluster.settings());
    let error = wrong_ca.wait_for_error().await;
    assert!(error.to_string().contains("certificate"), "{error}");

    for running in [anonymous, without_ca, wrong_ca, watcher] {
        running.stop().await;
    }
}
