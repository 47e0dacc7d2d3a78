//! Tests of certificate renewal, revocation and expiry while connections are open, with real handshakes on loopback.
//! `shop` is the fleet's root CA, `ada` is an admin user, and a CRL is a certificate revocation list.

use std::time::{Duration, SystemTime};

use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::certificate::Serial;
use crate::connect::{ConnectError, connect, connect_lazy};
use crate::credentials::Credentials;
use crate::handshake_tests::{
    ada, assert_revoked, issue, issue_at, node, root_ca, serve, serve_with,
};
use crate::revocation::{RevocationError, RevocationList};
use crate::root_ca::{CERTIFICATE_VALIDITY, IssueRequest};
use crate::verify::{ExpectedPeer, TlsRejection};

const NO_SERIALS: [Serial; 0] = [];

async fn request_succeeds(client: &mut HealthClient<tonic::transport::Channel>) -> bool {
    let response = client.check(HealthCheckRequest::default()).await;
    response.is_ok()
}

/// Returns a PEM CRL that revokes `serials` in addition to the entries of `previous`.
fn sign_crl(ca: &crate::RootCa, previous: Option<&RevocationList>, serials: &[Serial]) -> String {
    let request = serials.to_vec().into();
    ca.revoke(previous, &request, SystemTime::now()).unwrap()
}

#[tokio::test]
async fn existing_listeners_and_channels_use_the_renewed_certificate() {
    let shop = root_ca("shop");
    let server = issue(&shop, node("lb1"));
    let test_server = serve(&server).await;
    let client = issue(&shop, node("lb2"));
    let target = test_server.address.to_string();
    let lazy_channel = connect_lazy(&client, &target, ExpectedPeer::AnyNode).unwrap();
    let open_connection = connect(&client, &target, ExpectedPeer::AnyNode)
        .await
        .unwrap();

    let (old_server_serial, old_client_serial) = (
        server.certificate_details().serial,
        client.certificate_details().serial,
    );
    server.replace(&issue(&shop, node("lb1"))).unwrap();
    client.replace(&issue(&shop, node("lb2"))).unwrap();
    assert_ne!(server.certificate_details().serial, old_server_serial);
    // Sign a CRL that revokes both old certificates. A peer with this CRL accepts only the renewed certificates.
    let crl = sign_crl(
        &shop,
        None,
        &[old_server_serial.clone(), old_client_serial.clone()],
    );
    let observer = issue(&shop, node("lb3"));
    // `observer` rejects the server's old certificate, so it can connect only if the listener serves the new one.
    assert!(observer.add_crl(crl.as_bytes()).unwrap());
    assert!(
        request_succeeds(&mut HealthClient::new(open_connection.channel)).await,
        "open connections must stay open"
    );
    connect(&observer, &target, ExpectedPeer::AnyNode)
        .await
        .unwrap();

    // With the CRL, the server rejects the client's old certificate. `lazy_channel` was created before the renewal, but
    // it connects only now. Its request succeeds only if it presents the new certificate.
    assert!(server.add_crl(crl.as_bytes()).unwrap());
    assert!(request_succeeds(&mut HealthClient::new(lazy_channel)).await);
    connect(&client, &target, ExpectedPeer::AnyNode)
        .await
        .unwrap();
}

#[test]
fn replace_rejects_credentials_of_another_identity() {
    let shop = root_ca("shop");
    let local = issue(&shop, node("lb1"));
    let serial = local.certificate_details().serial;
    let error = local.replace(&issue(&shop, node("lb2"))).unwrap_err();
    assert!(error.to_string().contains("node lb2"), "{error}");
    assert_eq!(local.certificate_details().serial, serial);
}

#[tokio::test]
async fn handshake_with_a_revoked_server_or_client_reports_the_revocation() {
    let shop = root_ca("shop");
    let (valid, revoked) = (issue(&shop, node("lb1")), issue(&shop, node("lb2")));
    let crl = sign_crl(&shop, None, &[revoked.certificate_details().serial]);
    assert!(valid.add_crl(crl.as_bytes()).unwrap());

    let test_server = serve(&revoked).await;
    let target = test_server.address.to_string();
    let error = connect(&valid, &target, ExpectedPeer::AnyNode)
        .await
        .unwrap_err();
    assert!(
        matches!(
            &error,
            ConnectError::RejectedLocally {
                rejection: TlsRejection::Revoked,
                ..
            }
        ),
        "{error}"
    );
    // Swap the roles: the server rejects a revoked client, and the client learns the reason.
    let test_server = serve(&valid).await;
    let target = test_server.address.to_string();
    let error = connect(&revoked, &target, ExpectedPeer::AnyNode)
        .await
        .unwrap_err();
    assert_revoked(&error);
    assert_eq!(test_server.counts.accepted(), 0);
    assert!(error.to_string().contains("has been revoked"), "{error}");
}

#[tokio::test]
async fn revocation_closes_only_the_revoked_peers_connections() {
    let shop = root_ca("shop");
    let server = issue(&shop, node("lb1"));
    let test_server = serve(&server).await;
    let target = test_server.address.to_string();
    let (revoked, valid) = (issue(&shop, node("lb2")), issue(&shop, node("lb3")));
    let revoked_connection = connect(&revoked, &target, ExpectedPeer::AnyNode).await;
    let mut revoked_client = HealthClient::new(revoked_connection.unwrap().channel);
    let valid_connection = connect(&valid, &target, ExpectedPeer::AnyNode).await;
    let mut valid_client = HealthClient::new(valid_connection.unwrap().channel);
    assert!(
        request_succeeds(&mut revoked_client).await && request_succeeds(&mut valid_client).await
    );

    let crl_revoking_client = sign_crl(&shop, None, &[revoked.certificate_details().serial]);
    assert!(server.add_crl(crl_revoking_client.as_bytes()).unwrap());
    assert!(
        !request_succeeds(&mut revoked_client).await,
        "the revoked client must not be able to reconnect"
    );
    assert!(request_succeeds(&mut valid_client).await);

    // A client also closes its connection when it installs a CRL that revokes the server.
    let revocations = server.revocations();
    let previous = revocations.lists().next().unwrap();
    let crl_revoking_server = sign_crl(
        &shop,
        Some(previous),
        &[server.certificate_details().serial],
    );
    assert!(valid.add_crl(crl_revoking_server.as_bytes()).unwrap());
    assert!(!request_succeeds(&mut valid_client).await);
}

#[test]
fn crl_is_installed_only_if_signed_and_newer() {
    // `foreign_ca` has the same fleet name, but a different key.
    let (shop, foreign_ca) = (root_ca("shop"), root_ca("shop"));
    let local = issue(&shop, node("lb1"));
    let [lb2, lb3] = [issue(&shop, node("lb2")), issue(&shop, node("lb3"))];
    let first_crl = sign_crl(&shop, None, &[lb2.certificate_details().serial]);
    // Rejected: another CA's CRL, input that is not a CRL, and a CRL with a damaged signature.
    assert_eq!(
        local.add_crl(sign_crl(&foreign_ca, None, &NO_SERIALS).as_bytes()),
        Err(RevocationError::NotSigned)
    );
    assert_eq!(local.add_crl(b"nonsense"), Err(RevocationError::NotACrl));
    assert_eq!(local.add_crl(b""), Err(RevocationError::NotACrl));
    assert_eq!(
        local.add_crl(shop.certificate_pem().as_bytes()),
        Err(RevocationError::NotACrl)
    );
    let mut forged = crl_to_der(&first_crl);
    *forged.last_mut().unwrap() ^= 1;
    assert_eq!(local.add_crl(&forged), Err(RevocationError::NotSigned));

    // `add_crl` returns whether it installed the CRL.
    assert_eq!(local.add_crl(first_crl.as_bytes()), Ok(true));
    assert_eq!(
        local.add_crl(first_crl.as_bytes()),
        Ok(false),
        "a duplicate CRL must be ignored"
    );
    let previous = local.revocations().lists().next().unwrap().clone();
    let second_crl = sign_crl(&shop, Some(&previous), &[lb3.certificate_details().serial]);
    assert_eq!(local.add_crl(second_crl.as_bytes()), Ok(true));
    assert_eq!(
        local.add_crl(first_crl.as_bytes()),
        Ok(false),
        "an older CRL"
    );
    let revocations = local.revocations();
    assert!(
        revocations.is_revoked(&lb2.certificate_details().revocation_key()),
        "earlier revocations must remain"
    );
    assert!(revocations.is_revoked(&lb3.certificate_details().revocation_key()));
    assert!(!revocations.is_revoked(&local.certificate_details().revocation_key()));
    // CRLs are numbered from 1, so this is the number of `second_crl`.
    assert_eq!(revocations.numbers().into_values().collect::<Vec<_>>(), [2]);
}

fn crl_to_der(pem: &str) -> Vec<u8> {
    use rustls::pki_types::CertificateRevocationListDer;
    use rustls::pki_types::pem::PemObject as _;
    let der = CertificateRevocationListDer::from_pem_slice(pem.as_bytes()).unwrap();
    der.as_ref().to_vec()
}

#[test]
fn user_certificate_verifies_until_expired_or_revoked() {
    let shop = root_ca("shop");
    let local = issue(&shop, node("lb1"));
    let der = |credentials: &Credentials| credentials.live().material().certified.cert[0].clone();
    let user = issue(&shop, ada());
    assert_eq!(
        local
            .verify_user_certificate(&der(&user))
            .unwrap()
            .principal,
        ada()
    );
    let expired = issue_at(
        &shop,
        ada(),
        SystemTime::now() - Duration::from_secs(400 * 86_400),
    );
    assert_eq!(
        local.verify_user_certificate(&der(&expired)),
        Err(TlsRejection::Expired)
    );
    let crl = sign_crl(&shop, None, &[user.certificate_details().serial]);
    local.add_crl(crl.as_bytes()).unwrap();
    assert_eq!(
        local.verify_user_certificate(&der(&user)),
        Err(TlsRejection::Revoked)
    );
}

#[test]
fn serial_numbers_are_parsed_normalised_and_validated() {
    let serial: Serial = "0a:Ff:00:01".parse().unwrap();
    assert_eq!(serial.to_string(), "0aff0001");
    assert_eq!(serial, Serial::new(&[0, 0, 0x0a, 0xff, 0, 1]));
    let zero: Serial = "00:00".parse().unwrap();
    assert_eq!(
        (zero.to_string().as_str(), zero.as_bytes()),
        ("00", &[0][..])
    );
    for bad in ["", "a", "xy", "+1", "0a 0b", &"00".repeat(21), "ä1"] {
        assert!(bad.parse::<Serial>().is_err(), "{bad}");
    }
}

#[tokio::test]
async fn certificate_expiry_closes_user_connections_but_not_node_connections() {
    let shop = root_ca("shop");
    // `Ok` is an interceptor that admits every request.
    let test_server = serve_with(&issue(&shop, node("lb1")), Ok).await;
    // Backdate a user certificate and a node certificate, so that both expire in 4 s.
    let issued_at = SystemTime::now() - CERTIFICATE_VALIDITY + Duration::from_secs(4);
    let target = test_server.address.to_string();
    let mut streams = Vec::new();
    for principal in [ada(), node("lb2")] {
        let credentials = issue_at(&shop, principal, issued_at);
        let connection = connect(&credentials, &target, ExpectedPeer::AnyNode).await;
        let mut client = HealthClient::new(connection.unwrap().channel);
        let stream = client.watch(HealthCheckRequest::default()).await;
        let mut stream = stream.unwrap().into_inner();
        assert!(stream.message().await.unwrap().is_some());
        streams.push((client, stream));
    }
    let (mut node_client, _node_stream) = streams.pop().unwrap();
    let (_user_client, mut user_stream) = streams.pop().unwrap();
    let closed = tokio::time::timeout(Duration::from_secs(20), user_stream.message()).await;
    assert!(closed.expect("the stream is still open").is_err());
    assert!(
        request_succeeds(&mut node_client).await,
        "a node must stay connected after its certificate expires"
    );
}

#[test]
fn temporary_certificate_is_never_renewed() {
    let request = IssueRequest {
        is_temporary: true,
        ..IssueRequest::new(ada())
    };
    let issued = root_ca("shop").issue(&request).unwrap();
    let details = crate::certificate::parse_pem(&issued.certificate_pem).unwrap();
    // Agents before 0.4.0 would renew any certificate that they accept. The `temporary` segment in the URI makes those
    // agents reject this certificate.
    assert_eq!(details.sans, ["URI:spiffe://shop/temporary/admin/ada"]);
    assert_eq!(details.identity.as_ref().unwrap().principal, ada());
    assert!(IssueRequest::renewal_of(&details, CERTIFICATE_VALIDITY).is_err());
}
