//! Tests for saving and loading the root CA, and for the certificates that it issues.

use std::os::unix::fs::PermissionsExt as _;

use super::*;
use crate::principal::{Role, UserName};

fn root_ca() -> RootCa {
    RootCa::create(FleetName::new("shop").unwrap()).unwrap()
}

#[test]
fn saved_root_ca_loads_and_its_key_file_has_mode_0600() {
    let directory = tempfile::tempdir().unwrap();
    root_ca().save(directory.path()).unwrap();
    let loaded = RootCa::load(directory.path()).unwrap();
    assert_eq!(loaded.fleet().as_str(), "shop");
    let mode = std::fs::metadata(directory.path().join(ROOT_CA_KEY_FILE))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2);
}

#[test]
fn missing_root_ca_error_names_the_directory_and_cli_flag() {
    let directory = tempfile::tempdir().unwrap();
    let error = RootCa::load(directory.path()).unwrap_err().to_string();
    let path = directory.path().display().to_string();
    assert!(
        error.contains(&path) && error.contains("--authority"),
        "{error}"
    );
}

#[test]
fn root_ca_is_never_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let first = root_ca();
    first.save(directory.path()).unwrap();
    let error = root_ca().save(directory.path()).unwrap_err();
    assert!(
        error.to_string().contains("ca.pem already exists"),
        "{error}"
    );
    assert_eq!(
        RootCa::load(directory.path()).unwrap().certificate_pem(),
        first.certificate_pem()
    );
}

#[test]
fn mismatched_ca_key_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    root_ca().save(directory.path()).unwrap();
    root_ca().save(other.path()).unwrap();
    std::fs::copy(
        other.path().join(ROOT_CA_KEY_FILE),
        directory.path().join(ROOT_CA_KEY_FILE),
    )
    .unwrap();
    assert!(matches!(
        RootCa::load(directory.path()),
        Err(CaError::WrongKey { .. })
    ));
}

#[test]
fn node_certificate_has_uri_dns_and_ip_sans() {
    let request = IssueRequest {
        host_names: vec!["lb1.example.com".into()],
        ..IssueRequest::node(
            NodeId::new("lb1").unwrap(),
            vec!["10.0.0.1".parse().unwrap()],
        )
    };
    let issued = root_ca().issue(&request).unwrap();
    let details = certificate::parse_pem(&issued.certificate_pem).unwrap();
    assert_eq!(
        details.sans,
        [
            "URI:spiffe://shop/node/lb1",
            "DNS:lb1",
            "DNS:lb1.example.com",
            "IP:10.0.0.1"
        ]
    );
    assert!(!details.is_ca);
    assert_eq!(
        details.identity.unwrap().to_string(),
        "node lb1 of fleet shop"
    );
    let days = details
        .not_after
        .duration_since(details.not_before)
        .as_hours()
        / 24;
    assert_eq!(days, 365);
}

#[test]
fn saved_identity_loads_and_is_never_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let ca = root_ca();
    let issued = ca
        .issue(&IssueRequest::node(NodeId::new("lb1").unwrap(), Vec::new()))
        .unwrap();
    let files = issued.save(ca.certificate_pem(), directory.path()).unwrap();
    assert_eq!(
        crate::Credentials::load(&files)
            .unwrap()
            .identity()
            .to_string(),
        "node lb1 of fleet shop"
    );
    let error = issued
        .save(ca.certificate_pem(), directory.path())
        .unwrap_err();
    assert!(matches!(error, CaError::IdentityExists { .. }), "{error}");
}

#[test]
fn renewal_window_opens_before_the_expiry_warning() {
    use hafleet_model::report::CertificateState;

    const DAY: u64 = 24 * 3600;
    for lifetime_secs in [60, 3600, 9 * DAY, 30 * DAY, 365 * DAY] {
        let request = IssueRequest {
            valid_for: Duration::from_secs(lifetime_secs),
            ..IssueRequest::node(NodeId::new("lb1").unwrap(), Vec::new())
        };
        let issued = root_ca().issue(&request).unwrap();
        let details = certificate::parse_pem(&issued.certificate_pem).unwrap();
        let (not_before, not_after) = (details.not_before, details.not_after);
        let state = CertificateState {
            serial: String::new(),
            not_before_ms: not_before.as_millisecond(),
            not_after_ms: not_after.as_millisecond(),
            error: None,
        };
        let renewable_from = details.renewable_from();
        assert!(
            !state.is_expiring(renewable_from.as_millisecond()),
            "{lifetime_secs} s"
        );
        // The renewal window is the last third of the lifetime. It opens 5 minutes early to tolerate clock skew.
        let lifetime = not_after.duration_since(not_before);
        let earliest = not_after - lifetime / 3 - jiff::SignedDuration::from_mins(5);
        assert_eq!(renewable_from, earliest, "{lifetime_secs} s");
    }
}

#[test]
fn user_certificate_contains_the_role() {
    let principal = Principal::User {
        name: UserName::new("ada").unwrap(),
        role: Role::Operator,
    };
    let issued = root_ca()
        .issue(&IssueRequest::new(principal.clone()))
        .unwrap();
    let details = certificate::parse_pem(&issued.certificate_pem).unwrap();
    assert_eq!(details.identity.unwrap().principal, principal);
}
