//! Tests of *services*. A service is a backend that is defined by etcd keys, together with its HTTP route or TCP port.

use std::sync::Arc;

use hafleet_discovery::etcd::Etcd;
use hafleet_discovery::services::CertificateStore;
use hafleet_model::secrets::{CertificateName, Confidential};

use crate::fixture::EtcdFixture;
use crate::watcher::{SETTINGS, SourceWatcher};

/// An empty store that accepts every PEM.
#[derive(Debug)]
struct PermissiveStore;

impl CertificateStore for PermissiveStore {
    fn validate(&self, pem: &Confidential) -> Result<Confidential, String> {
        Ok(pem.clone())
    }

    fn contains(&self, _: &CertificateName) -> bool {
        false
    }
}

#[tokio::test]
async fn services_are_updated_as_their_keys_change() {
    let fixture = EtcdFixture::start().await;
    let etcd = Etcd::new(fixture.settings());
    // Users often omit the trailing slash.
    let query = fixture.query("/haproxy-test");
    let mut watcher =
        SourceWatcher::spawn(etcd.services(&query, SETTINGS, Arc::new(PermissiveStore)));
    let wait_for_names = async |watcher: &mut SourceWatcher, expected: &[&str]| {
        let names = watcher.wait_for(|result| {
            result.as_ref().is_ok_and(|response| {
                let services = response.services.iter();
                services
                    .map(|service| service.name.as_str())
                    .collect::<Vec<_>>()
                    == expected
            })
        });
        names.await.result.unwrap()
    };
    wait_for_names(&mut watcher, &[]).await;

    // Define the TCP service `db` completely, and the HTTP service `shop` without a port.
    fixture
        .put("/haproxy-test/services/shop/domain", "shop.test")
        .await;
    fixture
        .put("/haproxy-test/tcp-services/db/external_port", "1")
        .await;
    fixture
        .put("/haproxy-test/tcp-services/db/internal_port", "2")
        .await;
    let response = wait_for_names(&mut watcher, &["db"]).await;
    // `shop` is skipped until it has a port.
    assert_eq!(response.skipped[0].name, "/haproxy-test/services/shop");

    // Complete `shop`, and embed a certificate in it.
    fixture.put("/haproxy-test/services/shop/port", "80").await;
    fixture
        .put(
            "/haproxy-test/services/shop/cert",
            "-----BEGIN CERTIFICATE-----",
        )
        .await;
    let complete = watcher.wait_for(|result| {
        result
            .as_ref()
            .is_ok_and(|response| response.services.len() == 2 && !response.certificates.is_empty())
    });
    let response = complete.await.result.unwrap();
    assert_eq!(response.skipped, []);

    // Deleting `shop` also removes its certificate from the response.
    fixture.delete_prefix("/haproxy-test/services/shop/").await;
    let response = wait_for_names(&mut watcher, &["db"]).await;
    assert!(response.certificates.is_empty());
    watcher.stop().await;
}
