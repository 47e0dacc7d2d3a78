//! Tests how the leader remembers, adopts and removes the certificates that the spec no longer lists.

use hafleet_model::secrets::{CertificateName, Confidential};

use super::test_leader::{DAY, FIRST, TestLeader, error};
use crate::remembered::discard;
use crate::{AcmeErrorKind, with_candidate};

fn entry(name: &str, names: &str) -> String {
    format!("{{name: '{name}', names: [{names}], issuers: [FIRST]}}")
}

/// Returns the names of the stored certificates, without the digest after a `+`.
fn stored(leader: &TestLeader) -> Vec<&str> {
    let names = leader.secrets.iter().map(|(name, _)| name.as_str());
    names
        .filter_map(|name| name.split_inclusive('+').next())
        .collect()
}

fn mark_all_exposed(leader: &mut TestLeader) {
    let mut account = leader.secrets.acme().unwrap().clone();
    for record in account.issued.values_mut() {
        record.is_exposed = true;
    }
    leader.secrets.put_acme(account).unwrap();
    leader.restart();
}

#[test]
fn renames_and_rollbacks_need_no_order() {
    let mut leader = TestLeader::new();
    leader.apply(&entry("old", "b.test, c.test"));
    leader.apply(&entry("new", "c.test, b.test"));
    assert_eq!((stored(&leader), leader.count("order")), (vec!["new"], 1));
    for names in ["b.test", "b.test, c.test", "b.test"] {
        leader.apply(&entry("new", names));
        leader.restart();
        assert_eq!(
            (stored(&leader), leader.count("order")),
            (vec!["new", "new+"], 2)
        );
    }
}

#[test]
fn certificate_is_never_adopted_across_teams() {
    let mut leader = TestLeader::new();
    for name in ["shop@b.test", "pay@b.test", "web"] {
        leader.apply(&entry(name, "b.test"));
    }
    assert_eq!(leader.count("order"), 3);
}

#[test]
fn certificates_are_remembered_until_they_expire_unless_renewed() {
    let mut leader = TestLeader::with_certificate();
    leader.apply(&entry("old", "b.test"));
    leader.apply(&entry("new", "c.test"));
    leader.run_for(DAY * 89, DAY);
    assert_eq!(stored(&leader), ["a.example", "new", "old"]);
    // The spec still refers to `a.example` by name.
    leader.run_for(DAY, DAY);
    assert_eq!(stored(&leader), ["a.example", "new"]);
}

#[test]
fn limit_removes_the_earliest_expiry_but_no_stand_in() {
    let mut leader = TestLeader::new();
    for name in ["needed", "older", "newer"] {
        leader.apply(&entry(name, &format!("{name}.test")));
        leader.now += DAY;
    }
    leader
        .world
        .order_errors
        .insert(FIRST, error(AcmeErrorKind::Rejected));
    for number in 0..4_498 {
        let name = format!("z{number}").parse().unwrap();
        leader.secrets.put(name, Confidential::new("")).unwrap();
    }
    leader.apply(&entry("stuck", "needed.test, other.test"));
    assert_eq!(stored(&leader)[..3], ["needed", "newer", "z0"]);
}

#[test]
fn compromised_certificate_is_revoked_once_it_stands_in_for_no_name() {
    let mut leader = TestLeader::new();
    leader.apply(&entry("idle", "b.test"));
    leader.apply(&entry("needed", "c.test"));
    leader
        .world
        .order_errors
        .insert(FIRST, error(AcmeErrorKind::Rejected));
    leader.apply(&entry("new", "c.test, d.test"));
    let revoked = |leader: &TestLeader| leader.secrets.acme().unwrap().to_revoke.len();
    mark_all_exposed(&mut leader);
    assert_eq!((stored(&leader), revoked(&leader)), (vec!["needed"], 1));
    leader.world.order_errors.clear();
    leader.run_for(DAY, DAY);
    assert_eq!((stored(&leader), revoked(&leader)), (vec!["new"], 2));
}

#[test]
fn copy_of_a_removed_certificate_is_not_adopted() {
    let mut leader = TestLeader::new();
    leader.apply(&entry("old", "b.test"));
    leader.apply("");
    let [old, copy] = ["old", "copy"].map(|name| CertificateName::new(name).unwrap());
    let mut account = leader.secrets.acme().unwrap().clone();
    let pem = leader.secrets.get(&old).unwrap().clone();
    account
        .issued
        .insert(copy.clone(), account.issued[&old].clone());
    leader.secrets.put(copy, pem).unwrap();
    leader.secrets.put_acme(account).unwrap();
    assert_eq!(discard(&mut leader.secrets, &old), Ok(true));
    leader.apply(&entry("old", "b.test"));
    assert_eq!((stored(&leader), leader.count("order")), (vec!["old"], 2));
}

#[test]
fn candidate_orders_leave_the_current_certificates_in_place() {
    let mut leader = TestLeader::new();
    let current = [entry("web", "b.test"), entry("old", "d.test")].join(",");
    let candidate = [
        entry("web", "c.test"),
        entry("new", "d.test"),
        entry("more", "e.test"),
    ]
    .join(",");
    leader.set_spec(&candidate);
    let candidate_spec = leader.spec.clone();
    leader.apply(&current);
    let web = "web".parse().unwrap();
    let served = leader.secrets.get(&web).cloned();

    leader.spec = with_candidate(&leader.spec, &candidate_spec);
    leader.restart();
    assert_eq!(stored(&leader), ["more", "old", "web", "web+"]);
    assert_eq!(leader.secrets.get(&web), served.as_ref());
    leader.apply(&candidate);
    assert_ne!(leader.secrets.get(&web), served.as_ref());
    assert_eq!(leader.count("order"), 4);
}
