//! Tests of per-node intermediate CAs, which may certify nodes but not users.
//!
//! The variable `shop` is the root CA of the fleet "shop", and `ada` is an admin user. Node lb1 has the intermediate
//! CA, and uses it to certify the joining node lb9. A `SigningRequest` holds a private key and a CSR for that key.

use super::*;
use crate::credentials::{Credentials, IdentityFiles};
use crate::handshake_tests::{ada, assert_revoked, issue, node, root_ca, serve};
use crate::verify::ExpectedPeer;
use crate::{ConnectError, connect};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Issues lb1's per-node intermediate CA, valid for 90 days, and loads it from its files.
fn lb1_intermediate_ca(ca: &RootCa) -> IntermediateCa {
    let directory = tempfile::tempdir().unwrap();
    let issued = ca
        .issue_node_intermediate(&lb1(), 90 * DAY, None, SystemTime::now())
        .unwrap();
    issued.save_intermediate_ca(directory.path()).unwrap();
    load(ca.fleet(), directory.path()).unwrap()
}

fn lb1() -> NodeId {
    NodeId::new("lb1").unwrap()
}

fn load(fleet: &FleetName, directory: &Path) -> Result<IntermediateCa, CaError> {
    let (certificate, key) = (
        directory.join(INTERMEDIATE_CA_FILE),
        directory.join(INTERMEDIATE_CA_KEY_FILE),
    );
    IntermediateCa::load(fleet, &certificate, &key)
}

/// Builds credentials from `chain` and its private `key`, with `ca` as the trusted root CA.
fn credentials_from(ca: &RootCa, chain: String, key: &SigningRequest) -> Credentials {
    let issued = key.with_certificate(chain);
    let pem = [
        ca.certificate_pem(),
        &issued.certificate_pem,
        &issued.key_pem,
    ];
    let files = IdentityFiles::from_directory("test".as_ref());
    Credentials::from_pem(pem.map(str::as_bytes), &files, SystemTime::now()).unwrap()
}

fn lb9_request() -> IssueRequest {
    IssueRequest::node(
        NodeId::new("lb9").unwrap(),
        vec!["10.0.0.9".parse().unwrap()],
    )
}

#[tokio::test]
async fn node_certified_by_intermediate_ca_is_accepted() {
    let shop = root_ca("shop");
    let (intermediate, key) = (
        lb1_intermediate_ca(&shop),
        SigningRequest::generate().unwrap(),
    );
    let chain = intermediate
        .sign_csr(key.csr(), &lb9_request(), SystemTime::now())
        .unwrap();
    let joined = credentials_from(&shop, chain, &key);
    assert_eq!(joined.identity().to_string(), "node lb9 of fleet shop");
    assert_eq!(
        joined.certificate_details().addresses,
        lb9_request().addresses
    );

    // The new node can act both as a TLS client and as a TLS server.
    for (client, server) in [
        (&joined, &issue(&shop, node("lb1"))),
        (&issue(&shop, ada()), &joined),
    ] {
        let test_server = serve(server).await;
        connect(
            client,
            &test_server.address.to_string(),
            ExpectedPeer::AnyNode,
        )
        .await
        .unwrap();
    }
}

#[tokio::test]
async fn revoking_intermediate_ca_revokes_its_nodes() {
    let shop = root_ca("shop");
    let (intermediate, key) = (
        lb1_intermediate_ca(&shop),
        SigningRequest::generate().unwrap(),
    );
    let chain = intermediate
        .sign_csr(key.csr(), &lb9_request(), SystemTime::now())
        .unwrap();
    let joined = credentials_from(&shop, chain, &key);
    let server = issue(&shop, node("lb1"));
    let serial = intermediate.details().serial.clone();
    let crl = shop
        .revoke(None, &vec![serial].into(), SystemTime::now())
        .unwrap();
    server.add_crl(crl.as_bytes()).unwrap();
    let test_server = serve(&server).await;
    let error = connect(
        &joined,
        &test_server.address.to_string(),
        ExpectedPeer::AnyNode,
    )
    .await
    .unwrap_err();
    assert_revoked(&error);
}

#[tokio::test]
async fn user_certificate_from_per_node_ca_is_rejected() {
    let shop = root_ca("shop");
    let intermediate = lb1_intermediate_ca(&shop);
    // `sign_csr` rejects requests for user certificates, so sign directly with the CA's key, as an attacker could.
    let key = KeyPair::generate().unwrap();
    let params = leaf_params(shop.fleet(), &IssueRequest::new(ada()), SystemTime::now()).unwrap();
    let signer =
        rcgen::Issuer::from_ca_cert_pem(&intermediate.certificate_pem, &intermediate.key).unwrap();
    let certificate = params.signed_by(&key, &signer).unwrap().pem();
    let pem = [
        shop.certificate_pem().to_owned(),
        format!("{certificate}{}", intermediate.certificate_pem),
        key.serialize_pem(),
    ];
    let files = IdentityFiles::from_directory("test".as_ref());
    let pem = [pem[0].as_bytes(), pem[1].as_bytes(), pem[2].as_bytes()];
    // The chain is valid, so loading succeeds. Only the handshake checks whether the CA may certify users.
    let forged = Credentials::from_pem(pem, &files, SystemTime::now()).unwrap();
    let server = issue(&shop, node("lb1"));
    let test_server = serve(&server).await;
    let result = connect(
        &forged,
        &test_server.address.to_string(),
        ExpectedPeer::AnyNode,
    )
    .await;
    assert!(
        matches!(result, Err(ConnectError::RejectedByPeer { .. })),
        "{result:?}"
    );
    assert_eq!(test_server.counts.accepted(), 0);
}

#[test]
fn sign_csr_caps_the_lifetime_and_rejects_invalid_requests() {
    let shop = root_ca("shop");
    let (intermediate, key, now) = (
        lb1_intermediate_ca(&shop),
        SigningRequest::generate().unwrap(),
        SystemTime::now(),
    );
    // The certificate does not outlive the CA.
    let long_lived = IssueRequest {
        valid_for: 1000 * DAY,
        ..lb9_request()
    };
    let chain = intermediate.sign_csr(key.csr(), &long_lived, now).unwrap();
    let details = certificate::parse_pem(&chain).unwrap();
    assert!(details.not_after <= intermediate.details().not_after);
    // The CA rejects a request for a user, a request after its own lifetime of 90 days, and two malformed CSRs.
    for (csr, request, signing_time) in [
        (key.csr(), IssueRequest::new(ada()), now),
        (key.csr(), lb9_request(), now + 100 * DAY),
        (b"nonsense", lb9_request(), now),
        (&key.csr()[1..], lb9_request(), now),
    ] {
        let result = intermediate.sign_csr(csr, &request, signing_time);
        assert!(
            matches!(result, Err(CaError::BadRequest { .. })),
            "{result:?}"
        );
    }
    // The last byte of a CSR is part of its signature.
    let mut bad_signature = key.csr().to_vec();
    *bad_signature.last_mut().unwrap() ^= 1;
    assert!(
        intermediate
            .sign_csr(&bad_signature, &lb9_request(), now)
            .is_err()
    );
}

#[test]
fn save_never_overwrites_and_load_rejects_the_wrong_ca() {
    let shop = root_ca("shop");
    let intermediate_dir = tempfile::tempdir().unwrap();
    let issued = shop
        .issue_node_intermediate(&lb1(), DAY, None, SystemTime::now())
        .unwrap();
    issued
        .save_intermediate_ca(intermediate_dir.path())
        .unwrap();
    assert!(
        issued
            .save_intermediate_ca(intermediate_dir.path())
            .is_err(),
        "existing files must not be overwritten"
    );
    assert!(load(shop.fleet(), intermediate_dir.path()).is_ok());
    // Loading fails for another fleet, even if that fleet's name is a prefix of `shop`.
    let result = load(&FleetName::new("sho").unwrap(), intermediate_dir.path());
    assert!(
        matches!(result, Err(CaError::NotAnIntermediateCa { .. })),
        "{result:?}"
    );

    // A root CA cannot be loaded as an intermediate CA, and vice versa.
    let root_dir = tempfile::tempdir().unwrap();
    shop.save(root_dir.path()).unwrap();
    let (certificate, key) = (
        root_dir.path().join("ca.pem"),
        root_dir.path().join("ca-key.pem"),
    );
    let result = IntermediateCa::load(shop.fleet(), &certificate, &key);
    assert!(
        matches!(result, Err(CaError::NotAnIntermediateCa { .. })),
        "{result:?}"
    );
    let disguised_as_root = tempfile::tempdir().unwrap();
    std::fs::copy(
        intermediate_dir.path().join(INTERMEDIATE_CA_FILE),
        disguised_as_root.path().join("ca.pem"),
    )
    .unwrap();
    std::fs::copy(
        intermediate_dir.path().join(INTERMEDIATE_CA_KEY_FILE),
        disguised_as_root.path().join("ca-key.pem"),
    )
    .unwrap();
    assert!(matches!(
        RootCa::load(disguised_as_root.path()),
        Err(CaError::NotARootCa { .. })
    ));
}
