//! Tests of parsing etcd keys into HTTP and TCP services.

use hafleet_model::endpoints::{Service, ServiceKind};
use hafleet_model::secrets::{CertificateName, Confidential};
use proptest::prelude::*;

use super::*;

const PREFIX: &str = "/haproxy-prod/";

/// A certificate store that contains `www.pem` and `etcd-stored.pem`. A certificate from etcd is stored as
/// `etcd-<service>.pem`, so the second one belongs to a service named `stored`.
///
/// The store accepts any PEM bundle that contains the word `good`.
#[derive(Debug)]
struct FakeStore;

impl CertificateStore for FakeStore {
    fn validate(&self, pem: &Confidential) -> Result<Confidential, String> {
        let is_good = pem.expose().contains("good");
        is_good
            .then(|| Confidential::new("normalized"))
            .ok_or_else(|| "missing private key".to_owned())
    }

    fn contains(&self, name: &CertificateName) -> bool {
        ["www.pem", "etcd-stored.pem"].contains(&name.as_str())
    }
}

/// Parses etcd `(key, value)` pairs into services. The keys are relative to [`PREFIX`].
fn parse_pairs(pairs: &[(&str, &str)]) -> SourceResponse {
    let keys = pairs
        .iter()
        .map(|(key, value)| (format!("{PREFIX}{key}"), *value));
    parse_keys(PREFIX, &keys.collect(), &FakeStore)
}

fn service_names(response: &SourceResponse) -> Vec<&str> {
    let services = response.services.iter();
    services.map(|service| service.name.as_str()).collect()
}

fn skip_reason<'a>(response: &'a SourceResponse, key: &str) -> &'a str {
    let key = format!("{PREFIX}{key}");
    let mut skipped = response.skipped.iter();
    skipped.find(|item| item.name == key).map_or_else(
        || panic!("{key} was not skipped: {response:?}"),
        |item| item.reason.as_str(),
    )
}

#[test]
fn parses_all_fields_of_http_and_tcp_services() {
    let response = parse_pairs(&[
        ("services/shop/domain", "Shop.Test.\n"),
        ("services/shop/url_beg", "/cart"),
        ("services/shop/port", " 8080 "),
        ("services/shop/balance", "uri  depth 2"),
        ("services/shop/cert", "www.pem"),
        ("tcp-services/db/external_port", "15432"),
        ("tcp-services/db/internal_port", "5432"),
        ("tcp-services/db/upstreams/b", "192.0.2.8:5433"),
        ("tcp-services/db/upstreams/a", "192.0.2.7"),
        // Keys outside `services` and `tcp-services` are ignored without a warning.
        ("config/maxconn", "5"),
    ]);
    assert_eq!(response.skipped, []);
    let shop = Service {
        name: "shop".into(),
        port: 8080,
        balance: Some("uri depth 2".into()),
        upstreams: Vec::new(),
        kind: ServiceKind::Http {
            domain: Some("shop.test".into()),
            path_prefix: Some("/cart".into()),
            certificate: Some("www.pem".into()),
        },
    };
    let db = Service {
        name: "db".into(),
        port: 5432,
        balance: None,
        upstreams: vec![([192, 0, 2, 7], 5432).into(), ([192, 0, 2, 8], 5433).into()],
        kind: ServiceKind::Tcp {
            external_port: 15432,
        },
    };
    assert_eq!(response.services, [shop, db]);
}

#[test]
fn invalid_services_are_skipped_with_all_their_errors() {
    let response = parse_pairs(&[
        ("services/empty/url_beg", ""),
        ("services/good/url_beg", "/good"),
        ("services/good/port", "80"),
        ("services/wrong/domain", "a b"),
        ("services/wrong/url_beg", "api"),
        ("services/wrong/port", "0"),
        ("services/wrong/balance", "fair"),
        ("services/no name/url_beg", "/x"),
        ("services/no name/port", "80"),
        ("tcp-services/half/external_port", "99999"),
    ]);
    assert_eq!(service_names(&response), ["good"]);
    for fragment in ["`port` is missing", "neither `domain` nor `url_beg`"] {
        assert!(skip_reason(&response, "services/empty").contains(fragment));
    }
    for fragment in ["`domain`: ", "`url_beg`: ", "`port`: ", "`balance`: "] {
        assert!(skip_reason(&response, "services/wrong").contains(fragment));
    }
    assert!(skip_reason(&response, "services/no name").contains("not a valid HAProxy name"));
    for fragment in ["`internal_port` is missing", "`external_port`: "] {
        assert!(skip_reason(&response, "tcp-services/half").contains(fragment));
    }
}

#[test]
fn invalid_keys_are_skipped_but_the_service_is_kept() {
    let response = parse_pairs(&[
        ("services/shop/domain", "shop.test"),
        ("services/shop/port", "80"),
        // The key `cert` is misspelled.
        ("services/shop/certs", "x"),
        ("services/shop/upstreams/a", "192.0.2.7"),
        ("services/shop/upstreams/b", "shop-2.internal"),
    ]);
    assert_eq!(service_names(&response), ["shop"]);
    assert_eq!(
        response.services[0].upstreams,
        [([192, 0, 2, 7], 80).into()]
    );
    assert!(skip_reason(&response, "services/shop/certs").contains("unknown service key"));
    assert!(skip_reason(&response, "services/shop/upstreams/b").contains("not an IP address"));
}

#[test]
fn service_with_only_invalid_upstreams_does_not_fall_back_to_dns() {
    let response = parse_pairs(&[
        ("services/shop/domain", "shop.test"),
        ("services/shop/port", "80"),
        ("services/shop/upstreams/a", "nowhere"),
    ]);
    assert!(response.services.is_empty());
    assert!(skip_reason(&response, "services/shop").contains("all `upstreams` are invalid"));
}

#[test]
fn service_with_invalid_certificate_is_kept_only_if_an_earlier_one_is_stored() {
    let pem = |text: &str| format!("-----BEGIN CERTIFICATE-----\n{text}\n");
    let (good, bad) = (pem("good"), pem("bad"));
    let service = |name: &str, cert: &str| {
        [
            ("url_beg", format!("/{name}")),
            ("port", "80".into()),
            ("cert", cert.into()),
        ]
        .map(|(key, value)| (format!("{PREFIX}services/{name}/{key}"), value))
    };
    // There are four services:
    // - `a:b` has a valid PEM. Its certificate is named `etcd-a@b.pem`, with `@` in place of `:`.
    // - `broken` has an invalid PEM.
    // - `stored` also has an invalid PEM, but its previous certificate is in the store.
    // - `other` refers to a certificate that is not in the store.
    let keys = ["a:b", "broken", "stored", "other"]
        .into_iter()
        .zip([good.as_str(), &bad, &bad, "unknown.pem"])
        .flat_map(|(name, cert)| service(name, cert));
    let response = parse_keys(PREFIX, &keys.collect(), &FakeStore);
    assert_eq!(service_names(&response), ["a:b", "stored"]);
    let certificates: Vec<_> = response.certificates.iter().collect();
    let name = CertificateName::new("etcd-a@b.pem").unwrap();
    assert_eq!(certificates, [(&name, &Confidential::new("normalized"))]);
    assert!(skip_reason(&response, "services/broken").contains("`cert`: missing private key"));
    assert!(
        skip_reason(&response, "services/stored/cert").contains("keeping the previous certificate")
    );
    assert!(skip_reason(&response, "services/other").contains("no certificate unknown.pem"));
}

#[test]
fn first_service_in_sort_order_wins_a_conflict() {
    let response = parse_pairs(&[
        // `a` and `b` have the same route, because a trailing slash is ignored.
        ("services/a/url_beg", "/x/"),
        ("services/a/port", "80"),
        ("services/b/url_beg", "/x"),
        ("services/b/port", "80"),
        // This TCP service has the name of an HTTP service.
        ("tcp-services/a/external_port", "1000"),
        ("tcp-services/a/internal_port", "80"),
        // `c` and `d` have the same external port.
        ("tcp-services/c/external_port", "1001"),
        ("tcp-services/c/internal_port", "80"),
        ("tcp-services/d/external_port", "1001"),
        ("tcp-services/d/internal_port", "81"),
    ]);
    assert_eq!(service_names(&response), ["a", "c"]);
    assert!(skip_reason(&response, "services/b").contains("\"a\""));
    assert!(skip_reason(&response, "tcp-services/a").contains("an HTTP service has the same name"));
    assert!(skip_reason(&response, "tcp-services/d").contains("\"c\""));
}

#[test]
fn accepts_only_valid_balance_algorithms() {
    for valid in [
        "roundrobin",
        "uri depth 3",
        "hdr(X-User)",
        "url_param id",
        "random",
    ] {
        assert_eq!(values::http_balance(valid).as_deref(), Ok(valid));
    }
    for invalid in [
        "uri depth x",
        "uri depth 0",
        "hdr()",
        "hdr(a b)",
        "leastconn 1",
        "url_param",
        "hash x",
        "",
    ] {
        assert!(values::http_balance(invalid).is_err(), "{invalid}");
    }
    assert!(values::tcp_balance("leastconn").is_ok());
    assert!(values::tcp_balance("uri").is_err());
}

/// Generates one segment of a key's path. Most segments are keywords, so that some of the generated keys are valid.
fn key_segment() -> impl Strategy<Value = String> {
    prop_oneof![
        Just("services".to_owned()),
        Just("tcp-services".to_owned()),
        Just("upstreams".to_owned()),
        Just("port".to_owned()),
        Just("domain".to_owned()),
        Just("external_port".to_owned()),
        "[a-b]{0,2}",
        any::<String>(),
    ]
}

proptest! {
    #[test]
    fn arbitrary_keys_do_not_panic(
        pairs in prop::collection::vec((prop::collection::vec(key_segment(), 0..5), any::<Vec<u8>>()), 0..12)
    ) {
        let keys = pairs
            .into_iter()
            .map(|(parts, value)| (format!("{PREFIX}{}", parts.join("/")), value));
        let _ = parse_keys(PREFIX, &keys.collect(), &FakeStore);
    }

    #[test]
    fn accepted_service_has_a_valid_route(domain in any::<String>(), path in any::<String>(), port in any::<String>()) {
        let response = parse_pairs(&[
            ("services/a/domain", &domain),
            ("services/a/url_beg", &path),
            ("services/a/port", &port),
        ]);
        for service in response.services {
            prop_assert!(service.port > 0);
            let ServiceKind::Http { domain, path_prefix, .. } = service.kind else {
                return Err(TestCaseError::fail("expected an HTTP service"));
            };
            prop_assert!(domain.is_some() || path_prefix.is_some());
            prop_assert!(path_prefix.is_none_or(|path| path.starts_with('/')));
        }
    }
}
