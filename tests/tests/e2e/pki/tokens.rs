//! New nodes, which get their certificates by a token.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use hafleet_api::v1::{self, audit_record};
use hafleet_identity::JoinToken;
use hafleet_tests::agent::Settings;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::machine::hafleet;
use hafleet_tests::stranger::Stranger;
use hafleet_tests::{Client, Fleet, wait_until};
use tonic::Code;

use super::{certificate_of, pki, text, wait_dead};

/// Gives the agent of `settings` an issuer that is valid for `valid_for`.
fn with_issuer(settings: &mut Settings, valid_for: &str) {
    let authority = settings.identity.with_file_name("authority");
    let made = Command::new(hafleet())
        .args([
            "pki",
            "issuer",
            "--node",
            &settings.id,
            "--valid-for",
            valid_for,
        ])
        .arg("--authority")
        .arg(authority)
        .arg("--out")
        .arg(&settings.identity)
        .output()
        .expect("hafleet runs");
    assert!(made.status.success(), "{made:?}");
    settings.parts.push(format!(
        "[issuer]\ncertificate = {:?}\nkey = {:?}\n",
        settings.identity.join("issuer.pem"),
        settings.identity.join("issuer-key.pem")
    ));
}

/// A fleet of four, of which three run, two of them with an issuer: that of `n1` lasts, and that of `n2` ends soon.
fn three_and_one_to_join() -> Fleet {
    let fleet = Fleet::builder()
        .nodes(4)
        .settings(|settings| match settings.id.as_str() {
            "n1" => with_issuer(settings, "10d"),
            "n2" => with_issuer(settings, "140s"),
            _ => {}
        })
        .prepare();
    (1..=3).for_each(|number| fleet.node(number).start_agent());
    wait_until(
        "three nodes form a fleet with two intermediate CAs",
        PATIENCE,
        || {
            fleet.client_of(3).status().is_ok_and(|status| {
                let issuers = status
                    .nodes
                    .iter()
                    .filter(|node| !node.join_address.is_empty());
                issuers.count() == 2 && status.nodes.len() == 3
            })
        },
    );
    fleet
}

fn token(fleet: &Fleet, words: &[&str]) -> String {
    let created = fleet
        .client_of(3)
        .run(&[&["pki", "token", "create"], words].concat());
    created.expect_code(0).stdout.trim().to_owned()
}

/// `hafleet pki join` in the namespace of node 4, into the directory `out`.
fn join(fleet: &Fleet, token: &str, out: &Path, words: &[&str]) -> hafleet_tests::Finished {
    let file = fleet.scratch().file("token", token);
    let client = Client {
        namespace: Some(fleet.node(4).namespace()),
        endpoints: Vec::new(),
        identity: None,
        scratch: fleet.scratch(),
    };
    let given = [
        "pki",
        "join",
        "--token-file",
        text(&file),
        "--out",
        text(out),
    ];
    client.run(&[&given[..], words].concat())
}

fn out(fleet: &Fleet, name: &str) -> PathBuf {
    fleet.scratch().directory("joined").join(name)
}

#[test]
#[ignore = "needs root"]
fn a_new_node_joins_by_a_token_and_renews_its_certificate_by_itself() {
    let mut fleet = three_and_one_to_join();
    let token = token(&fleet, &["--node", "n4", "--issuer", "n2"]);
    let identity = out(&fleet, "n4");
    let joined = join(&fleet, &token, &identity, &[]).expect_code(0);
    assert!(joined.stdout.contains("node n4"), "{joined}");
    let serial = |path: &Path| {
        let pem = fs::read_to_string(path.join("cert.pem")).expect("a certificate");
        let facts = hafleet_identity::certificate::describe(&pem).expect("a certificate");
        facts.serial.to_string()
    };
    let first = serial(&identity);
    fleet
        .node_mut(4)
        .settings_mut()
        .identity
        .clone_from(&identity);
    fleet.node(4).start_agent();
    fleet.wait_formed();
    fleet.apply_everywhere(4, &fleet.spec("joined"));
    // The issuer's own end is near, and so is that of what it made. The other issuer makes one that lasts.
    wait_until("the expiring certificate is renewed", PATIENCE, || {
        let certificate = certificate_of(&fleet, 4);
        certificate.serial != first && !certificate.ending && certificate.error.is_empty()
    });
    assert_ne!(serial(&identity), first, "the renewed certificate is saved");

    // The token was good once. Its secret is nowhere.
    let again = join(&fleet, &token, &out(&fleet, "again"), &[]);
    again.expect_refusal(3, &["used before, by node n4"]);
    let secret = token.parse::<JoinToken>().expect("a token").secret;
    let home = &fleet.node(2).settings().home;
    let kept = fs::read_to_string(home.join("data").join("join-tokens.json")).expect("tokens");
    assert!(
        kept.contains("n4") && !kept.contains(secret.expose()),
        "{kept}"
    );
    assert!(!fleet.node(2).log_tail(usize::MAX).contains(secret.expose()));
    let audit: v1::ListAuditResponse = fleet.client().run(&["audit", "--output", "json"]).json();
    let joins: Vec<_> = audit
        .records
        .iter()
        .filter(|record| record.method == "Join")
        .collect();
    assert_eq!(joins.len(), 2, "{audit:?}");
    assert_eq!(joins[0].outcome(), audit_record::Outcome::Denied);
    assert_eq!(joins[1].outcome(), audit_record::Outcome::Done);
    let from = fleet.node(4).address().to_string();
    assert!(
        joins.iter().all(|join| join.address.starts_with(&from)),
        "{joins:?}"
    );

    // All that it was given can be found there, and is in no file beside the authority. Its name is enough to end it.
    let last = serial(&identity);
    let given = |method: &str, serial: &str| {
        let mut records = audit.records.iter();
        records.any(|record| record.method == method && record.serial == serial)
    };
    assert!(given("Join", &first), "{audit:?}");
    assert!(given("RenewCertificate", &last), "{audit:?}");
    // What lasts is not renewed yet, whoever asks.
    let thief = Stranger::new(fleet.node(4), &identity);
    let early = thief.call(
        fleet.node(1),
        "/hafleet.v1.Admin/RenewCertificate",
        vec![vec![]],
    );
    let early = early.expect_err("it is too early");
    assert_eq!(early.code(), Code::FailedPrecondition, "{early:?}");
    assert!(early.message().contains("last third"), "{early:?}");

    let made_before = self::token(&fleet, &["--node", "n4"]);
    let authority = fleet.authority().directory();
    let ledger = fs::read_to_string(authority.join("issued.jsonl")).expect("a ledger");
    fs::write(authority.join("issued.jsonl"), without(&ledger, "/n4\"")).expect("a ledger");
    pki(&fleet, &["revoke", "--node", "n4"]).expect_refusal(2, &["node n4", "--publish"]);
    pki(&fleet, &["revoke", "--node", "n4", "--publish"]).expect_code(0);
    wait_dead(&fleet, &[1, 2, 3], 4);
    fleet
        .node(4)
        .wait_logged("refused us: the certificate has been revoked");
    join(&fleet, &made_before, &out(&fleet, "refused"), &[])
        .expect_refusal(3, &["revoked after the token was made"]);
    // What is made for it now counts at once, and has the list with it.
    let made_after = self::token(&fleet, &["--node", "n4"]);
    let by_token = out(&fleet, "by-token");
    join(&fleet, &made_after, &by_token, &[]).expect_code(0);
    assert!(by_token.join("revocations.pem").exists());
    let anew = out(&fleet, "anew");
    let address = fleet.node(4).address().to_string();
    let words = [
        "issue",
        "--node",
        "n4",
        "--address",
        &address,
        "--out",
        text(&anew),
    ];
    pki(&fleet, &words).expect_code(0);
    assert!(anew.join("revocations.pem").exists());
    for file in ["key.pem", "cert.pem"] {
        fs::copy(anew.join(file), identity.join(file)).expect("a copy");
    }
    fleet.wait_formed();
}

/// The lines of `text` that do not have `mark`.
fn without(text: &str, mark: &str) -> String {
    let lines = text.lines().filter(|line| !line.contains(mark));
    lines.map(|line| format!("{line}\n")).collect()
}

#[test]
#[ignore = "needs root"]
fn a_token_that_is_not_good_is_refused_with_the_reason() {
    let fleet = three_and_one_to_join();
    let expired = token(&fleet, &["--node", "n4", "--for", "1s"]);
    let good = token(&fleet, &["--node", "n4"]);
    let unnamed = token(&fleet, &[]);
    let refuse = |token: &str, words: &[&str], code: i32, complaint: &str| {
        let out = out(&fleet, "refused");
        join(&fleet, token, &out, words).expect_refusal(code, &[complaint]);
        assert!(!out.join("cert.pem").exists());
    };
    refuse("hafleet-join-1.x", &[], 2, "no join token");
    refuse(&good, &["--node", "n5"], 3, "is for node n4");
    refuse(
        &good,
        &["--address", "10.77.0.99"],
        3,
        "does not grant the address 10.77.0.99",
    );
    refuse(&unnamed, &[], 2, "--node");
    refuse(&unnamed, &["--node", "n1"], 3, "there is a node n1 already");
    let change = |change: &dyn Fn(&mut JoinToken)| {
        let mut token = good.parse::<JoinToken>().expect("a token");
        change(&mut token);
        token.to_text().expose().to_owned()
    };
    let other_fleet = change(&|token| {
        token.fleet = hafleet_model::FleetName::new("other").expect("a name");
    });
    refuse(&other_fleet, &[], 3, "another fleet");
    let other_authority = change(&|token| token.authority = hafleet_model::Digest::of(b"other"));
    refuse(&other_authority, &[], 3, "another authority");
    let other_secret =
        change(&|token| token.secret = hafleet_model::secrets::Confidential::new("x"));
    refuse(&other_secret, &[], 3, "does not know the token");
    let of = |token: &str| token.parse::<JoinToken>().expect("a token");
    wait_until("the token has expired", PATIENCE, || {
        jiff::Timestamp::now() > of(&expired).expires_at
    });
    refuse(&expired, &[], 3, "the token expired at");
    let id = of(&unnamed).id;
    fleet
        .client_of(3)
        .run(&["pki", "token", "remove", &id])
        .expect_code(0);
    refuse(&unnamed, &["--node", "n4"], 3, "does not know the token");
    let none = fleet.client_of(3).run(&["pki", "token", "remove", &id]);
    none.expect_refusal(1, &[&id]);

    // Whoever goes on like that is not listened to for a while, whatever the token; and then it is good still.
    wait_until("the source is rate-limited", PATIENCE, || {
        let refused = join(&fleet, &other_secret, &out(&fleet, "refused"), &[]);
        assert!(matches!(refused.code, Some(1 | 3)), "{refused}");
        refused
            .stderr
            .contains("too many tokens that are not good have come from 10.77.0.14")
    });
    let refused = join(&fleet, &good, &out(&fleet, "refused"), &[]);
    refused.expect_refusal(1, &["10 a minute", "try again"]);
    wait_until("the rate limit has expired", PATIENCE, || {
        let joined = join(&fleet, &good, &out(&fleet, "n4"), &[]);
        joined.code == Some(0) || {
            assert!(joined.stderr.contains("too many tokens"), "{joined}");
            false
        }
    });
    for role in ["viewer", "operator"] {
        fleet.authority().person(role, role);
        let refused = fleet.client_as(role, &[3]).run(&["pki", "token", "create"]);
        refused.expect_refusal(3, &["admin"]);
    }
}
