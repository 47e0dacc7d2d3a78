//! The fleet's issuer: whom it lets in, and that nobody is left of it once it is taken back.

use std::path::Path;
use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::authority::{Authority, IssueRequest};
use crate::credentials::{Credentials, IdentityFiles};
use crate::handshake_tests::{ada, authority, issue, node, serve};
use crate::issuer::{Issuer, KeyRequest};
use crate::principal::Principal;
use crate::revocation::Holder;
use crate::revocation::making::RevokeRequest;
use crate::verify::{Expected, Refusal};
use crate::{ConnectError, connect};

fn issuer(shop: &Authority) -> Issuer {
    let made = shop.make_fleet_issuer(SystemTime::now()).unwrap();
    let pem = [&*made.certificate_pem, &made.key_pem];
    Issuer::from_pem(shop.fleet(), pem, ["issuer", "key"].map(Path::new)).unwrap()
}

fn der(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

/// Whom `issuer` certifies, with its certificate behind their own or without.
fn certified(
    shop: &Authority,
    issuer: &Issuer,
    whom: Principal,
    shows_issuer: bool,
) -> Credentials {
    let key = KeyRequest::make().unwrap();
    let request = IssueRequest::new(whom);
    let chain = issuer.certify(key.request(), &request, SystemTime::now());
    let (chain, issuers) = (chain.unwrap(), issuer.to_pem().certificate_pem);
    let leaf = chain.strip_suffix(&*issuers).unwrap();
    // Who does not show the issuer has it among the authorities, or it would not use the certificate itself.
    let (ca, shown) = match shows_issuer {
        true => (shop.certificate_pem().to_owned(), &*chain),
        false => (format!("{}{issuers}", shop.certificate_pem()), leaf),
    };
    let issued = key.certified(shown.to_owned());
    let pem = [&ca, shown, &issued.key_pem].map(str::as_bytes);
    let files = IdentityFiles::from_directory(Path::new("test"));
    Credentials::from_pem(pem, &files, SystemTime::now()).unwrap()
}

#[tokio::test]
async fn who_is_certified_by_the_fleets_issuer_is_let_in_and_out_with_it() {
    let shop = authority("shop");
    let issuer = issuer(&shop);
    for (whom, shows_issuer) in [
        (node("lb2"), true),
        (node("lb2"), false),
        (ada(), true),
        (ada(), false),
    ] {
        let what = format!("{whom}, sends chain: {shows_issuer}");
        let server = issue(&shop, node("lb1"));
        server.shared().hear(vec![issuer.certificate()]);
        let serving = serve(&server).await;
        let target = serving.address.to_string();
        let client = certified(&shop, &issuer, whom, shows_issuer);
        let open = connect(&client, &target, Expected::AnyNode).await.unwrap();
        let mut open = HealthClient::new(open.channel);
        // People are told their names there, which is an answer too.
        let is_open = async |client: &mut HealthClient<_>| {
            let answer = client.check(HealthCheckRequest::default()).await;
            answer.map_or_else(
                |status| status.code() == tonic::Code::PermissionDenied,
                |_| true,
            )
        };
        assert!(is_open(&mut open).await, "{what}");

        let serial = issuer.facts().serial.clone();
        let list = shop.revoke(None, &vec![serial].into(), SystemTime::now());
        assert!(server.revoke(list.unwrap().as_bytes()).unwrap());
        assert!(!is_open(&mut open).await, "{what}");
        let refused = connect(&client, &target, Expected::AnyNode).await;
        assert!(
            matches!(refused, Err(ConnectError::RefusedByThem { .. })),
            "{what}: {refused:?}"
        );
        // Nor does it come back by being named again.
        server.shared().hear(Vec::new());
        server.shared().hear(vec![issuer.certificate()]);
        assert!(connect(&client, &target, Expected::AnyNode).await.is_err());
    }
}

#[tokio::test]
async fn who_has_never_heard_of_the_issuer_takes_those_who_show_it() {
    let shop = authority("shop");
    let issuer = issuer(&shop);
    let serving = serve(&certified(&shop, &issuer, node("lb1"), true)).await;
    let target = serving.address.to_string();
    let client = issue(&shop, ada());
    connect(&client, &target, Expected::AnyNode).await.unwrap();
}

#[test]
fn a_person_is_vouched_for_without_the_issuers_certificate() {
    let shop = authority("shop");
    let issuer = issuer(&shop);
    let own = issue(&shop, node("lb1"));
    let person = certified(&shop, &issuer, ada(), true);
    let leaf = person.shared().material().certified.cert[0].clone();
    assert_eq!(own.vouch_for_person(&leaf), Err(Refusal::OtherAuthority));
    own.shared().hear(vec![issuer.certificate()]);
    assert_eq!(own.vouch_for_person(&leaf).unwrap().principal, ada());
    // Agents find it in their own chain, too.
    let other = certified(&shop, &issuer, node("lb2"), true);
    assert_eq!(other.vouch_for_person(&leaf).unwrap().principal, ada());
    assert_eq!(
        own.authority_marks(),
        issue(&shop, node("lb3")).authority_marks()
    );
}

#[test]
fn a_key_stands_for_its_person_until_they_are_revoked() {
    let shop = authority("shop");
    let own = issue(&shop, node("lb1"));
    let long_ago = SystemTime::now() - std::time::Duration::from_secs(900 * 86_400);
    let old = shop.issue_at(&IssueRequest::new(ada()), long_ago).unwrap();
    let refused = own.vouch_for_holder(&old.certificate_pem).unwrap_err();
    assert!(refused.contains("expired"), "{refused}");
    own.know_issuer(issuer(&shop));
    let (identity, shown) = own.vouch_for_holder(&old.certificate_pem).unwrap();
    assert_eq!(identity.principal, ada());
    // Others take what they are shown, and nobody takes the old one.
    assert!(own.vouch_for_person(&shown).is_ok());
    assert_eq!(
        own.vouch_for_person(&der(&old.certificate_pem)),
        Err(Refusal::Expired)
    );

    let request = RevokeRequest {
        holders: vec![Holder::from(&ada())],
        ..RevokeRequest::default()
    };
    let list = shop.revoke(None, &request, SystemTime::now()).unwrap();
    own.revoke(list.as_bytes()).unwrap();
    assert!(own.vouch_for_holder(&old.certificate_pem).is_err());
    assert_eq!(own.vouch_for_person(&shown), Err(Refusal::Revoked));
}

#[test]
fn only_an_issuer_of_this_fleet_by_its_authority_counts() {
    let (shop, other) = (authority("shop"), authority("shop"));
    let own = issue(&shop, node("lb1"));
    let lb1 = hafleet_model::NodeId::new("lb1").unwrap();
    let of_node = shop.make_issuer(
        &lb1,
        std::time::Duration::from_secs(60),
        None,
        SystemTime::now(),
    );
    let strangers = [
        other.make_fleet_issuer(SystemTime::now()).unwrap(),
        of_node.unwrap(),
        other.issue(&IssueRequest::new(node("lb2"))).unwrap(),
    ];
    own.shared().hear(
        strangers
            .iter()
            .map(|one| der(&one.certificate_pem))
            .collect(),
    );
    assert_eq!(own.authorities().len(), 1);
    assert_eq!(own.shared().trust().issuers().len(), 0);
}

#[test]
fn lists_by_the_issuer_take_back_people_and_nobody_else() {
    let shop = authority("shop");
    let issuer = issuer(&shop);
    let own = issue(&shop, node("lb1"));
    let [eve, lb2] = [issue(&shop, ada()), issue(&shop, node("lb2"))].map(|one| one.facts());
    let request = RevokeRequest {
        serials: vec![lb2.serial.clone()],
        holders: vec![Holder::from(&ada()), Holder::from(&node("lb2"))],
    };
    let list = issuer.revoke(&[], &request, SystemTime::now()).unwrap();
    assert!(
        own.revoke(list.as_bytes()).is_err(),
        "a CRL from an unknown intermediate CA must be rejected"
    );
    own.shared().hear(vec![issuer.certificate()]);
    assert!(own.revoke(list.as_bytes()).unwrap());
    assert!(own.revocations().is_revoked(&eve.revocable()));
    assert!(!own.revocations().is_revoked(&lb2.revocable()));

    // They cease to count with it.
    let taken_back = vec![issuer.facts().serial.clone()].into();
    let taken_back = shop.revoke(None, &taken_back, SystemTime::now()).unwrap();
    assert!(own.revoke(taken_back.as_bytes()).unwrap());
    assert!(!own.revocations().is_revoked(&eve.revocable()));
    assert!(own.revocations().is_revoked(&issuer.facts().revocable()));
}
