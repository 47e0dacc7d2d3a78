//! Tests of trusting and revoking the *fleet-wide* intermediate CA. This CA can certify any node or user, unlike a
//! per-node intermediate CA.
//!
//! In the tests, `shop` is the root CA, `ada` is an admin user, and `local` holds the verifying node's credentials.

use std::path::Path;
use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::credentials::{Credentials, IdentityFiles};
use crate::handshake_tests::{ada, issue, node, root_ca, serve};
use crate::intermediate_ca::{IntermediateCa, SigningRequest};
use crate::principal::Principal;
use crate::revocation::Holder;
use crate::revocation::signing::RevokeRequest;
use crate::root_ca::{IssueRequest, RootCa};
use crate::verify::{ExpectedPeer, TlsRejection};
use crate::{ConnectError, connect};

fn fleet_wide_ca(shop: &RootCa) -> IntermediateCa {
    let issued = shop.issue_fleet_intermediate(SystemTime::now()).unwrap();
    let pem = [&*issued.certificate_pem, &issued.key_pem];
    IntermediateCa::from_pem(shop.fleet(), pem, ["issuer", "key"].map(Path::new)).unwrap()
}

fn der(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

fn credentials_with_chain(
    shop: &RootCa,
    intermediate: &IntermediateCa,
    principal: Principal,
) -> Credentials {
    let sends_chain = true;
    credentials_from(shop, intermediate, principal, sends_chain)
}

/// Returns credentials that `intermediate` signed. With `sends_chain`, they also present the intermediate certificate.
fn credentials_from(
    shop: &RootCa,
    intermediate: &IntermediateCa,
    principal: Principal,
    sends_chain: bool,
) -> Credentials {
    let key = SigningRequest::generate().unwrap();
    let request = IssueRequest::new(principal);
    let chain = intermediate.sign_csr(key.csr(), &request, SystemTime::now());
    let (chain, intermediate_pem) = (chain.unwrap(), intermediate.to_pem().certificate_pem);
    let leaf = chain.strip_suffix(&*intermediate_pem).unwrap();
    // `from_pem` verifies the leaf. If the leaf comes without its chain, the CA file must supply the intermediate CA.
    let (ca, presented) = match sends_chain {
        true => (shop.certificate_pem().to_owned(), &*chain),
        false => (
            format!("{}{intermediate_pem}", shop.certificate_pem()),
            leaf,
        ),
    };
    let issued = key.with_certificate(presented.to_owned());
    let pem = [&ca, presented, &issued.key_pem].map(str::as_bytes);
    let files = IdentityFiles::from_directory(Path::new("test"));
    Credentials::from_pem(pem, &files, SystemTime::now()).unwrap()
}

#[tokio::test]
async fn certificates_are_accepted_until_their_intermediate_ca_is_revoked() {
    let shop = root_ca("shop");
    let intermediate = fleet_wide_ca(&shop);
    for (principal, sends_chain) in [
        (node("lb2"), true),
        (node("lb2"), false),
        (ada(), true),
        (ada(), false),
    ] {
        let case = format!("{principal}, sends chain: {sends_chain}");
        let server = issue(&shop, node("lb1"));
        server
            .live()
            .set_intermediates(vec![intermediate.certificate()]);
        let test_server = serve(&server).await;
        let target = test_server.address.to_string();
        let client = credentials_from(&shop, &intermediate, principal, sends_chain);
        let connection = connect(&client, &target, ExpectedPeer::AnyNode)
            .await
            .unwrap();
        let mut health_client = HealthClient::new(connection.channel);
        // The test server rejects users' requests with `PermissionDenied`, which still proves an open connection.
        let is_open = async |client: &mut HealthClient<_>| {
            let response = client.check(HealthCheckRequest::default()).await;
            response.map_or_else(
                |status| status.code() == tonic::Code::PermissionDenied,
                |_| true,
            )
        };
        assert!(is_open(&mut health_client).await, "{case}");

        let serial = intermediate.details().serial.clone();
        // Revoking the CA closes the open connection and prevents new ones.
        let crl = shop.revoke(None, &vec![serial].into(), SystemTime::now());
        assert!(server.add_crl(crl.unwrap().as_bytes()).unwrap());
        assert!(!is_open(&mut health_client).await, "{case}");
        let result = connect(&client, &target, ExpectedPeer::AnyNode).await;
        assert!(
            matches!(result, Err(ConnectError::RejectedByPeer { .. })),
            "{case}: {result:?}"
        );
        // Removing the revoked CA and adding it again does not restore trust in it.
        server.live().set_intermediates(Vec::new());
        server
            .live()
            .set_intermediates(vec![intermediate.certificate()]);
        assert!(
            connect(&client, &target, ExpectedPeer::AnyNode)
                .await
                .is_err()
        );
    }
}

#[tokio::test]
async fn unknown_intermediate_ca_is_accepted_if_the_peer_sends_it() {
    let shop = root_ca("shop");
    let intermediate = fleet_wide_ca(&shop);
    let test_server = serve(&credentials_with_chain(&shop, &intermediate, node("lb1"))).await;
    let target = test_server.address.to_string();
    let client = issue(&shop, ada());
    connect(&client, &target, ExpectedPeer::AnyNode)
        .await
        .unwrap();
}

#[test]
fn user_leaf_verifies_without_its_chain_once_its_ca_is_known() {
    let shop = root_ca("shop");
    let intermediate = fleet_wide_ca(&shop);
    let local = issue(&shop, node("lb1"));
    let user = credentials_with_chain(&shop, &intermediate, ada());
    let leaf = user.live().material().certified.cert[0].clone();
    assert_eq!(
        local.verify_user_certificate(&leaf),
        Err(TlsRejection::UnknownCa)
    );
    local
        .live()
        .set_intermediates(vec![intermediate.certificate()]);
    assert_eq!(
        local.verify_user_certificate(&leaf).unwrap().principal,
        ada()
    );
    // An agent also trusts the intermediate CA in its own chain.
    let certified_by_intermediate = credentials_with_chain(&shop, &intermediate, node("lb2"));
    assert_eq!(
        certified_by_intermediate
            .verify_user_certificate(&leaf)
            .unwrap()
            .principal,
        ada()
    );
    // Trusting an intermediate CA does not change the root CA fingerprints.
    assert_eq!(
        local.root_ca_fingerprints(),
        issue(&shop, node("lb3")).root_ca_fingerprints()
    );
}

/// An API token or access key acts on behalf of its owner, whom a user certificate identifies. If that certificate has
/// expired, the intermediate CA issues a short-lived *substitute* certificate, so that the token keeps working.
#[test]
fn token_outlives_its_owners_certificate_until_the_owner_is_revoked() {
    let shop = root_ca("shop");
    let local = issue(&shop, node("lb1"));
    let long_ago = SystemTime::now() - std::time::Duration::from_secs(900 * 86_400);
    let expired = shop.issue_at(&IssueRequest::new(ada()), long_ago).unwrap();
    // Without an intermediate CA, no substitute can be issued.
    let error = local
        .verify_token_owner(&expired.certificate_pem)
        .unwrap_err();
    assert!(error.contains("expired"), "{error}");
    local.set_intermediate_ca(fleet_wide_ca(&shop));
    let (identity, substitute) = local.verify_token_owner(&expired.certificate_pem).unwrap();
    assert_eq!(identity.principal, ada());
    assert!(local.verify_user_certificate(&substitute).is_ok());
    assert_eq!(
        local.verify_user_certificate(&der(&expired.certificate_pem)),
        Err(TlsRejection::Expired)
    );

    // Revoking the user invalidates both the token and the substitute.
    let request = RevokeRequest {
        holders: vec![Holder::from(&ada())],
        ..RevokeRequest::default()
    };
    let crl = shop.revoke(None, &request, SystemTime::now()).unwrap();
    local.add_crl(crl.as_bytes()).unwrap();
    assert!(local.verify_token_owner(&expired.certificate_pem).is_err());
    assert_eq!(
        local.verify_user_certificate(&substitute),
        Err(TlsRejection::Revoked)
    );
}

#[test]
fn only_fleet_wide_cas_signed_by_the_root_are_trusted() {
    // `foreign_ca` has the same name as the fleet's root CA, but a different key.
    let (shop, foreign_ca) = (root_ca("shop"), root_ca("shop"));
    let local = issue(&shop, node("lb1"));
    let lb1 = hafleet_model::NodeId::new("lb1").unwrap();
    let per_node_ca = shop.issue_node_intermediate(
        &lb1,
        std::time::Duration::from_secs(60),
        None,
        SystemTime::now(),
    );
    // None of these may become trusted: another root's intermediate CA, a per-node CA, and a leaf certificate.
    let untrusted = [
        foreign_ca
            .issue_fleet_intermediate(SystemTime::now())
            .unwrap(),
        per_node_ca.unwrap(),
        foreign_ca.issue(&IssueRequest::new(node("lb2"))).unwrap(),
    ];
    local.live().set_intermediates(
        untrusted
            .iter()
            .map(|issued| der(&issued.certificate_pem))
            .collect(),
    );
    // Only the root CA is trusted.
    assert_eq!(local.ca_ids().len(), 1);
    assert_eq!(local.live().trust().trusted_intermediates().len(), 0);
}

#[test]
fn intermediate_ca_can_revoke_users_but_not_nodes() {
    let shop = root_ca("shop");
    let intermediate = fleet_wide_ca(&shop);
    let local = issue(&shop, node("lb1"));
    let [user, lb2] = [issue(&shop, ada()), issue(&shop, node("lb2"))]
        .map(|credentials| credentials.certificate_details());
    let request = RevokeRequest {
        serials: vec![lb2.serial.clone()],
        holders: vec![Holder::from(&ada()), Holder::from(&node("lb2"))],
    };
    let crl = intermediate
        .revoke(&[], &request, SystemTime::now())
        .unwrap();
    assert!(
        local.add_crl(crl.as_bytes()).is_err(),
        "a CRL from an unknown intermediate CA must be rejected"
    );
    local
        .live()
        .set_intermediates(vec![intermediate.certificate()]);
    assert!(local.add_crl(crl.as_bytes()).unwrap());
    assert!(local.revocations().is_revoked(&user.revocation_key()));
    assert!(!local.revocations().is_revoked(&lb2.revocation_key()));

    // Revoking the intermediate CA also drops its CRLs.
    let ca_request = vec![intermediate.details().serial.clone()].into();
    let root_crl = shop.revoke(None, &ca_request, SystemTime::now()).unwrap();
    assert!(local.add_crl(root_crl.as_bytes()).unwrap());
    assert!(!local.revocations().is_revoked(&user.revocation_key()));
    assert!(
        local
            .revocations()
            .is_revoked(&intermediate.details().revocation_key())
    );
}
