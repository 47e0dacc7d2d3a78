//! Passwords and certificates.

use hafleet_discovery::SourceError;
use hafleet_discovery::etcd::{Etcd, EtcdSettings};

use crate::watcher::{SourceWatcher, SETTINGS};
use crate::fixture::{EtcdFixture, PREFIX};

#[tokio::test]
async fn with_a_password_and_never_without() {
    let mut fixture = EtcdFixture::start().await;
    fixture.add("a", "192.0.2.1:80").await;
    fixture.demand_passwords(PREFIX).await;
    let mut watcher = SourceWatcher::servers(&fixture);
    watcher.servers_are(&["a=192.0.2.1:80"]).await;
    fixture.add("b", "192.0.2.2:80").await;
    watcher
        .servers_are(&["a=192.0.2.1:80", "b=192.0.2.2:80"])
        .await;

    let refused = |settings: EtcdSettings, prefix: &str| {
        SourceWatcher::of(Etcd::new(settings).servers(&fixture.query(prefix), SETTINGS))
    };
    let nobody = EtcdSettings::default();
    for mut other in [
        refused(nobody, PREFIX),
        refused(fixture.settings(), "/hafleet/other/"),
    ] {
        let error = other.error().await;
        assert!(matches!(error, SourceError::Refused { .. }), "{error}");
        other.stop().await;
    }
    watcher.stop().await;
}

#[tokio::test]
async fn a_new_password_is_taken_from_its_file() {
    let mut fixture = EtcdFixture::start().await;
    fixture.demand_passwords(PREFIX).await;
    let settings = fixture.settings();
    let mut watcher = SourceWatcher::servers(&fixture);
    watcher.servers_are(&[]).await;
    fixture.change_password().await;
    fixture.break_down();
    fixture.mend().await;
    let error = watcher
        .until(|said| matches!(said, Err(SourceError::Refused { .. })))
        .await;
    assert!(!format!("{error:?}").contains("a word of its own"));
    std::fs::write(settings.password_file.unwrap(), "another\n").unwrap();
    watcher.servers_are(&[]).await;
    watcher.stop().await;
}

#[tokio::test]
async fn with_certificates_and_never_without() {
    let fixture = EtcdFixture::with_tls().await;
    fixture.add("a", "192.0.2.1:80").await;
    let mut watcher = SourceWatcher::servers(&fixture);
    watcher.servers_are(&["a=192.0.2.1:80"]).await;
    fixture.add("b", "192.0.2.2:80").await;
    watcher
        .servers_are(&["a=192.0.2.1:80", "b=192.0.2.2:80"])
        .await;

    let with = |settings: EtcdSettings| {
        SourceWatcher::of(Etcd::new(settings).servers(&fixture.query(PREFIX), SETTINGS))
    };
    let anonymous = EtcdSettings {
        certificate: None,
        key: None,
        ..fixture.settings()
    };
    let mut anonymous = with(anonymous);
    let error = anonymous.error().await;
    assert!(matches!(error, SourceError::Unreachable { .. }), "{error}");
    let mut trusting = with(EtcdSettings::default());
    let error = trusting.error().await;
    assert!(matches!(error, SourceError::Unconfigured { .. }), "{error}");
    let stranger = EtcdFixture::with_tls().await;
    let mut stranger = with(stranger.settings());
    let error = stranger.error().await;
    assert!(error.to_string().contains("certificate"), "{error}");
    for other in [anonymous, trusting, stranger, watcher] {
        other.stop().await;
    }
}
