//! Revocation by name and time, and lists that add up.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hafleet_model::NodeId;
use rustls::pki_types::UnixTime;

use super::*;
use crate::authority::{Authority, IssueRequest};
use crate::certificate::{self, CertificateFacts};
use crate::credentials::{Credentials, provider};
use crate::handshake_tests::{ada, authority, issue, node};
use crate::principal::{PersonName, Principal, Role};
use crate::revocation::making::RevokeRequest;

const MINUTE: Duration = Duration::from_secs(60);

fn lb3() -> Holder {
    Holder::from(&node("lb3"))
}

fn by_name(holder: Holder) -> RevokeRequest {
    RevokeRequest {
        holders: vec![holder],
        ..RevokeRequest::default()
    }
}

/// What a certificate says that was made at `now`.
fn made(shop: &Authority, request: &IssueRequest, now: SystemTime) -> CertificateFacts {
    let issued = shop.issue_at(request, now).unwrap();
    certificate::describe(&issued.certificate_pem).unwrap()
}

#[test]
fn all_certificates_of_a_holder_are_revoked_up_to_a_moment_and_none_that_is_made_for_them_afterwards()
 {
    let shop = authority("shop");
    let now = SystemTime::now();
    let list = shop.revoke(None, &by_name(lb3()), now).unwrap();
    let own = issue(&shop, node("lb1"));
    assert!(own.revoke(list.as_bytes()).unwrap());
    let revocations = own.revocations();
    let is_revoked = |facts: &CertificateFacts| revocations.is_revoked(&facts.revocable());

    let wanted = IssueRequest::new(node("lb3"));
    for before in [Duration::ZERO, MINUTE, 300 * 24 * 60 * MINUTE] {
        assert!(
            is_revoked(&made(&shop, &wanted, now - before)),
            "{before:?}"
        );
    }
    // By the clock of an issuer that is ahead, or of one that had not heard of it yet.
    assert!(is_revoked(&made(&shop, &wanted, now + 4 * MINUTE)));
    assert!(!is_revoked(&made(&shop, &wanted, now + 6 * MINUTE)));
    // Whoever knows the list makes one that counts, at once.
    let before = revocations.revoked_before(&lb3());
    assert!(before.is_some());
    let anew = IssueRequest {
        revoked_before: before,
        ..wanted.clone()
    };
    assert!(!is_revoked(&made(&shop, &anew, now)));
    // Renewed by somebody who did not know the list, for whoever has the old key: however late, it goes back to that.
    let old = made(&shop, &wanted, now - MINUTE);
    let renewed = IssueRequest {
        held_since: Some(old.held_since),
        ..wanted
    };
    let renewed = made(&shop, &renewed, now + 60 * MINUTE);
    assert_eq!(renewed.held_since, old.not_before);
    assert!(renewed.not_before > old.not_before && is_revoked(&renewed));

    assert!(!is_revoked(&own.facts()));
    assert!(!is_revoked(&issue(&shop, ada()).facts()));
}

#[test]
fn a_person_is_revoked_in_every_role_and_a_node_of_that_name_is_not() {
    let shop = authority("shop");
    let name = PersonName::new("lb3").unwrap();
    let request = by_name(Holder::Person(name.clone()));
    let list = shop.revoke(None, &request, SystemTime::now()).unwrap();
    let own = issue(&shop, node("lb1"));
    own.revoke(list.as_bytes()).unwrap();
    let is_revoked = |principal| {
        let certificate = issue(&shop, principal).facts().revocable();
        own.revocations().is_revoked(&certificate)
    };
    for role in Role::ALL {
        let name = name.clone();
        assert!(is_revoked(Principal::Person { name, role }), "{role}");
    }
    assert!(!is_revoked(node("lb3")));
}

#[test]
fn an_issuer_is_revoked_by_the_node_that_has_it() {
    let shop = authority("shop");
    let issuer = |node, revoked_before| {
        let made = shop.make_issuer(node, 60 * MINUTE, revoked_before, SystemTime::now());
        let facts = certificate::describe(&made.unwrap().certificate_pem).unwrap();
        facts.revocable()
    };
    let [one, three] = ["lb1", "lb3"].map(|node| NodeId::new(node).unwrap());
    let holder = Holder::Issuer(three.clone());
    let request = by_name(holder.clone());
    let list = shop.revoke(None, &request, SystemTime::now()).unwrap();
    let own = issue(&shop, node("lb1"));
    own.revoke(list.as_bytes()).unwrap();
    let revocations = own.revocations();
    assert!(revocations.is_revoked(&issuer(&three, None)));
    assert!(!revocations.is_revoked(&issuer(&three, revocations.revoked_before(&holder))));
    assert!(!revocations.is_revoked(&issuer(&one, None)));
    let lb3 = issue(&shop, node("lb3")).facts().revocable();
    assert!(!revocations.is_revoked(&lb3));
}

#[test]
fn lists_add_up_whoever_made_them_and_in_whichever_order_they_come() {
    let shop = authority("shop");
    let own = issue(&shop, node("lb1"));
    let serials = [1, 2].map(|number| Serial::new(&[number]));
    let one = |number: usize| vec![serials[number].clone()].into();
    let make = |earlier: &[RevocationList], request: &RevokeRequest| {
        let list = shop.revoke(earlier, request, SystemTime::now()).unwrap();
        shop.examine(list.as_bytes()).unwrap()
    };
    // Two who know nothing of each other, and one whose command knows no holders.
    let (first, second) = (make(&[], &one(0)), make(&[], &by_name(lb3())));
    assert_eq!((first.number(), second.number()), (1, 1));
    let third = make(std::slice::from_ref(&first), &one(1));
    assert!(third.covers(&first) && !third.covers(&second) && !first.covers(&third));
    for list in [&third, &second] {
        assert!(own.revoke(list.der()).unwrap());
    }
    assert!(!own.revoke(first.der()).unwrap(), "the CRL adds no entries");
    let revocations = own.revocations();
    assert_eq!(revocations.lists().count(), 2);
    assert_eq!(revocations.numbers().into_values().collect::<Vec<_>>(), [2]);
    assert!(revocations.revoked_before(&lb3()).is_some());

    // The next one that knows them all takes their place.
    let all = make(&[third, second], &RevokeRequest::default());
    assert_eq!((all.number(), all.revoked().len()), (3, 2));
    assert!(own.revoke(all.der()).unwrap());
    assert_eq!(own.revocations().lists().count(), 1);
    assert!(own.revocations().revoked_before(&lb3()).is_some());
}

#[test]
fn who_is_revoked_up_to_a_moment_to_come_cannot_have_a_certificate_yet() {
    let shop = authority("shop");
    let now = SystemTime::now();
    let ahead = |by: Duration| IssueRequest {
        revoked_before: Some(Timestamp::try_from(now + by).unwrap()),
        ..IssueRequest::new(node("lb3"))
    };
    assert!(shop.issue_at(&ahead(4 * MINUTE), now).is_ok());
    let refused = shop.issue_at(&ahead(6 * MINUTE), now).unwrap_err();
    assert!(refused.to_string().contains("clock"), "{refused}");
}

/// The rules of webpki, which know nothing of holders, as any other program's.
#[test]
fn who_does_not_know_our_extensions_takes_the_list_and_the_certificates_all_the_same() {
    use rustls::server::WebPkiClientVerifier;

    let shop = authority("shop");
    let [revoked, other] = [issue(&shop, node("lb3")), issue(&shop, node("lb1"))];
    let request = RevokeRequest {
        serials: vec![revoked.facts().serial],
        holders: vec![lb3(), Holder::from(&node("lb1"))],
    };
    let list = shop.revoke(None, &request, SystemTime::now()).unwrap();
    let list = CertificateRevocationListDer::from_pem_slice(list.as_bytes()).unwrap();
    let roots = Arc::clone(&other.shared().material().roots);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .with_crls([list])
        .build()
        .unwrap();
    let verify = |leaf: &CertificateDer<'_>| {
        let verified = verifier.verify_client_cert(leaf, &[], UnixTime::now());
        verified.map(|_| ()).map_err(|error| error.to_string())
    };
    let leaf =
        |credentials: &Credentials| credentials.shared().material().certified.cert[0].clone();
    assert!(verify(&leaf(&revoked)).unwrap_err().contains("Revoked"));
    verify(&leaf(&other)).unwrap();
    let renewed = IssueRequest {
        held_since: Some(other.facts().held_since),
        ..IssueRequest::new(node("lb1"))
    };
    let renewed = shop.issue(&renewed).unwrap().certificate_pem;
    verify(&CertificateDer::from_pem_slice(renewed.as_bytes()).unwrap()).unwrap();
}
