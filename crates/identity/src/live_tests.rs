//! Tests of certificate renewal, revocation and expiry while connections are open, with real handshakes on loopback.

use std::time::{Duration, SystemTime};

use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::authority::{CERTIFICATE_VALIDITY, IssueRequest};
use crate::certificate::Serial;
use crate::connect::{ConnectError, connect, connect_lazy};
use crate::credentials::Credentials;
use crate::handshake_tests::{
    ada, assert_revoked, authority, issue, issue_at, node, serve, serve_with,
};
use crate::revocation::{RevocationError, RevocationList};
use crate::verify::{Expected, Refusal};

const NO_SERIALS: [Serial; 0] = [];

async fn is_answered(client: &mut HealthClient<tonic::transport::Channel>) -> bool {
    let response = client.check(HealthCheckRequest::default()).await;
    response.is_ok()
}

fn list(ca: &crate::Authority, previous: Option<&RevocationList>, serials: &[Serial]) -> String {
    let request = serials.to_vec().into();
    ca
        .revoke(previous, &request, SystemTime::now())
        .unwrap()
}

#[tokio::test]
async fn existing_listeners_and_channels_use_the_renewed_certificate() {
    let shop = authority("shop");
    let server = issue(&shop, node("lb1"));
    let test_server = serve(&server).await;
    let client = issue(&shop, node("lb2"));
    let target = test_server.address.to_string();
    let lazy = connect_lazy(&client, &target, Expected::AnyNode).unwrap();
    let open = connect(&client, &target, Expected::AnyNode).await.unwrap();

    let (old_server, old_client) = (server.facts().serial, client.facts().serial);
    server.replace(&issue(&shop, node("lb1"))).unwrap();
    client.replace(&issue(&shop, node("lb2"))).unwrap();
    assert_ne!(server.facts().serial, old_server);
    // Revoke the old certificates, so that a side that still presents one is rejected.
    let crl = list(&shop, None, &[old_server.clone(), old_client.clone()]);
    let fresh = issue(&shop, node("lb3"));
    assert!(fresh.revoke(crl.as_bytes()).unwrap());
    assert!(
        is_answered(&mut HealthClient::new(open.channel)).await,
        "open connections must stay open"
    );
    connect(&fresh, &target, Expected::AnyNode).await.unwrap();

    assert!(server.revoke(crl.as_bytes()).unwrap());
    assert!(is_answered(&mut HealthClient::new(lazy)).await);
    connect(&client, &target, Expected::AnyNode).await.unwrap();
}

#[test]
fn replacement_with_another_identity_is_rejected() {
    let shop = authority("shop");
    let local = issue(&shop, node("lb1"));
    let serial = local.facts().serial;
    let error = local.replace(&issue(&shop, node("lb2"))).unwrap_err();
    assert!(error.to_string().contains("node lb2"), "{error}");
    assert_eq!(local.facts().serial, serial);
}

#[tokio::test]
async fn revoked_certificate_is_rejected_by_both_sides_with_the_reason() {
    let shop = authority("shop");
    let (fresh, revoked) = (issue(&shop, node("lb1")), issue(&shop, node("lb2")));
    let crl = list(&shop, None, &[revoked.facts().serial]);
    assert!(fresh.revoke(crl.as_bytes()).unwrap());

    let test_server = serve(&revoked).await;
    let target = test_server.address.to_string();
    let error = connect(&fresh, &target, Expected::AnyNode)
        .await
        .unwrap_err();
    assert!(
        matches!(
            &error,
            ConnectError::RefusedByUs {
                refusal: Refusal::Revoked,
                ..
            }
        ),
        "{error}"
    );
    let test_server = serve(&fresh).await;
    let target = test_server.address.to_string();
    let error = connect(&revoked, &target, Expected::AnyNode)
        .await
        .unwrap_err();
    assert_revoked(&error);
    assert_eq!(test_server.counts.accepted(), 0);
    assert!(error.to_string().contains("has been revoked"), "{error}");
}

#[tokio::test]
async fn revocation_closes_only_the_revoked_peers_connections() {
    let shop = authority("shop");
    let server = issue(&shop, node("lb1"));
    let test_server = serve(&server).await;
    let target = test_server.address.to_string();
    let (revoked, valid) = (issue(&shop, node("lb2")), issue(&shop, node("lb3")));
    let mut clients = Vec::new();
    for client in [&revoked, &valid] {
        let connected = connect(client, &target, Expected::AnyNode).await.unwrap();
        clients.push(HealthClient::new(connected.channel));
    }
    assert!(is_answered(&mut clients[0]).await && is_answered(&mut clients[1]).await);

    let first = list(&shop, None, &[revoked.facts().serial]);
    assert!(server.revoke(first.as_bytes()).unwrap());
    assert!(
        !is_answered(&mut clients[0]).await,
        "the revoked client must not be able to reconnect"
    );
    assert!(is_answered(&mut clients[1]).await);

    // The remaining client now learns that the server is revoked.
    let revocations = server.revocations();
    let previous = revocations.lists().next().unwrap();
    let second = list(&shop, Some(previous), &[server.facts().serial]);
    assert!(valid.revoke(second.as_bytes()).unwrap());
    assert!(!is_answered(&mut clients[1]).await);
}

#[test]
fn crl_is_installed_only_if_signed_and_newer() {
    let (shop, other) = (authority("shop"), authority("shop"));
    let local = issue(&shop, node("lb1"));
    let [lb2, lb3] = [issue(&shop, node("lb2")), issue(&shop, node("lb3"))];
    let first = list(&shop, None, &[lb2.facts().serial]);
    assert_eq!(
        local.revoke(list(&other, None, &NO_SERIALS).as_bytes()),
        Err(RevocationError::NotSigned)
    );
    assert_eq!(local.revoke(b"nonsense"), Err(RevocationError::NotAList));
    assert_eq!(local.revoke(b""), Err(RevocationError::NotAList));
    assert_eq!(
        local.revoke(shop.certificate_pem().as_bytes()),
        Err(RevocationError::NotAList)
    );
    let mut forged = pem_of(&first);
    *forged.last_mut().unwrap() ^= 1;
    assert_eq!(local.revoke(&forged), Err(RevocationError::NotSigned));

    assert_eq!(local.revoke(first.as_bytes()), Ok(true));
    assert_eq!(local.revoke(first.as_bytes()), Ok(false), "a duplicate CRL");
    let previous = local.revocations().lists().next().unwrap().clone();
    let second = list(&shop, Some(&previous), &[lb3.facts().serial]);
    assert_eq!(local.revoke(second.as_bytes()), Ok(true));
    assert_eq!(local.revoke(first.as_bytes()), Ok(false), "an older CRL");
    let revocations = local.revocations();
    assert!(
        revocations.is_revoked(&lb2.facts().revocable()),
        "earlier revocations must remain"
    );
    assert!(revocations.is_revoked(&lb3.facts().revocable()));
    assert!(!revocations.is_revoked(&local.facts().revocable()));
    assert_eq!(revocations.numbers().into_values().collect::<Vec<_>>(), [2]);
}

fn pem_of(pem: &str) -> Vec<u8> {
    use rustls::pki_types::CertificateRevocationListDer;
    use rustls::pki_types::pem::PemObject as _;
    let der = CertificateRevocationListDer::from_pem_slice(pem.as_bytes()).unwrap();
    der.as_ref().to_vec()
}

#[test]
fn user_certificate_verifies_until_expired_or_revoked() {
    let shop = authority("shop");
    let local = issue(&shop, node("lb1"));
    let der = |credentials: &Credentials| credentials.shared().material().certified.cert[0].clone();
    let user = issue(&shop, ada());
    assert_eq!(
        local.vouch_for_person(&der(&user)).unwrap().principal,
        ada()
    );
    let expired = issue_at(
        &shop,
        ada(),
        SystemTime::now() - Duration::from_secs(400 * 86_400),
    );
    assert_eq!(local.vouch_for_person(&der(&expired)), Err(Refusal::Expired));
    let crl = list(&shop, None, &[user.facts().serial]);
    local.revoke(crl.as_bytes()).unwrap();
    assert_eq!(local.vouch_for_person(&der(&user)), Err(Refusal::Revoked));
}

#[test]
fn serial_numbers_parse_with_colons_and_mixed_case() {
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
async fn stream_of_a_user_closes_when_the_certificate_expires() {
    let shop = authority("shop");
    let test_server = serve_with(&issue(&shop, node("lb1")), Ok).await;
    let issued_at = SystemTime::now() - CERTIFICATE_VALIDITY + Duration::from_secs(4);
    let target = test_server.address.to_string();
    let mut streams = Vec::new();
    for principal in [ada(), node("lb2")] {
        let credentials = issue_at(&shop, principal, issued_at);
        let connection = connect(&credentials, &target, Expected::AnyNode).await;
        let mut client = HealthClient::new(connection.unwrap().channel);
        let stream = client.watch(HealthCheckRequest::default()).await;
        let mut stream = stream.unwrap().into_inner();
        assert!(stream.message().await.unwrap().is_some());
        streams.push((client, stream));
    }
    let closed = tokio::time::timeout(Duration::from_secs(20), streams[0].1.message()).await;
    assert!(closed.expect("the stream is still open").is_err());
    assert!(is_answered(&mut streams[1].0).await, "nodes stay connected");
}

#[test]
fn temporary_certificate_is_never_renewed() {
    let request = IssueRequest {
        is_temporary: true,
        ..IssueRequest::new(ada())
    };
    let issued = authority("shop").issue(&request).unwrap();
    let details = crate::certificate::describe(&issued.certificate_pem).unwrap();
    // Released agents accept only `node` and `person` here.
    assert_eq!(details.sans, ["URI:spiffe://shop/temporary/admin/ada"]);
    assert_eq!(details.identity.as_ref().unwrap().principal, ada());
    assert!(IssueRequest::like(&details, CERTIFICATE_VALIDITY).is_err());
}
