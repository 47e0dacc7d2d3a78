//! Tests of the comparison of endpoints.

use std::net::IpAddr;

use hafleet_model::endpoints::Endpoint;

use super::*;

/// Builds endpoints from pairs of a backend name and its server names.
fn endpoints(backends: &[(&str, &[&str])]) -> Endpoints {
    let server = |name: &&str| Endpoint {
        name: (*name).to_owned(),
        address: IpAddr::from([192, 0, 2, 1]),
        port: 80,
        weight: 100,
        zone: None,
        source: "file /x".into(),
    };
    let backend = |(name, servers): &(&str, &[&str])| {
        ((*name).to_owned(), servers.iter().map(server).collect())
    };
    Endpoints {
        backends: backends.iter().map(backend).collect(),
        ..Endpoints::default()
    }
}

#[test]
fn summary_counts_added_and_removed_servers() {
    let before = endpoints(&[("app", &["a", "b"]), ("same", &["x"])]);
    let after = endpoints(&[("app", &["b", "c", "d"]), ("same", &["x"])]);
    assert_eq!(summarize_change(&before, &after), "app +2 -1");
    let names: Vec<_> = (0..8).map(|number| format!("b{number}")).collect();
    let many: Vec<_> = names
        .iter()
        .map(|name| (name.as_str(), &["x"][..]))
        .collect();
    let summary = summarize_change(&endpoints(&[]), &endpoints(&many));
    assert!(summary.ends_with("b4 +1 -0 and 3 more"), "{summary}");
}

#[test]
fn only_services_with_missing_certificates_are_reverted() {
    let service = |name: &str, port: u16, certificate: &str| Service {
        name: name.into(),
        port,
        balance: None,
        upstreams: Vec::new(),
        kind: ServiceKind::Http {
            domain: Some(format!("{name}.test")),
            path_prefix: None,
            certificate: Some(certificate.into()),
        },
    };
    let with_services = |services| Endpoints {
        services,
        ..Endpoints::default()
    };
    let before = with_services(vec![service("a", 1, "old.pem"), service("b", 1, "b.pem")]);
    let after = with_services(vec![
        service("a", 2, "bad.pem"),
        service("b", 2, "b.pem"),
        service("c", 2, "bad.pem"),
    ]);
    let missing = [CertificateName::new("bad.pem").unwrap()].into();
    let result = revert_services_missing_certs(after, &missing, &before);
    // Service `c` is new, so reverting it removes it.
    let expected = [service("a", 1, "old.pem"), service("b", 2, "b.pem")];
    assert_eq!(result.services, expected);
}
