//! Certificates while a fleet runs: renewed, expired, taken back, obtained by a token; and who may call what.

mod tokens;

use std::fs;
use std::path::Path;

use hafleet_api::access::{Needed, SERVICES};
use hafleet_api::v1::{self, audit_record, node_status};
use hafleet_identity::Role;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::stranger::Stranger;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{Client, Fleet, wait_for, wait_until};
use tonic::Code;

fn text(path: &Path) -> &str {
    path.to_str().expect("a path of plain characters")
}

/// `hafleet pki` with the authority of `fleet`, in the name of an administrator.
fn pki(fleet: &Fleet, words: &[&str]) -> hafleet_tests::Finished {
    let authority = fleet.authority().directory();
    let words = [&["pki"], words, &["--authority", text(&authority)]].concat();
    fleet.client().run(&words)
}

fn node_of(client: &Client<'_>, id: &str) -> Option<v1::NodeStatus> {
    let status = client.status().ok()?;
    status.nodes.into_iter().find(|node| node.id == id)
}

/// The certificate that the agent of node `number` shows, as it says itself.
fn certificate_of(fleet: &Fleet, number: usize) -> v1::NodeCertificate {
    let id = fleet.node(number).id().to_owned();
    wait_for("the agent reports its certificate", PATIENCE, || {
        let node = node_of(&fleet.client_of(number), &id);
        node.and_then(|node| node.certificate).ok_or("none yet")
    })
}

fn wait_dead(fleet: &Fleet, by: &[usize], number: usize) {
    let id = fleet.node(number).id().to_owned();
    for witness in by {
        wait_until("the node is reported dead", PATIENCE, || {
            let node = node_of(&fleet.client_of(*witness), &id);
            node.is_some_and(|node| node.liveness() == node_status::Liveness::Dead)
        });
    }
}

#[test]
#[ignore = "needs root"]
fn certificates_are_renewed_under_a_running_fleet() {
    let (fleet, _) = Fleet::serving();
    let agents = || {
        let numbers = fleet.numbers().into_iter();
        numbers.map(|number| fleet.node(number).agent_process())
    };
    let before: Vec<_> = agents().collect();
    let serials = fleet.numbers().into_iter();
    let old: Vec<_> = serials
        .map(|number| certificate_of(&fleet, number).serial)
        .collect();
    for number in fleet.numbers() {
        let identity = fleet.node(number).settings().identity.clone();
        pki(&fleet, &["renew", text(&identity)]).expect_code(0);
    }
    for (number, old) in fleet.numbers().into_iter().zip(&old) {
        wait_until("a renewed certificate is in use", PATIENCE, || {
            certificate_of(&fleet, number).serial != *old
        });
        assert!(!certificate_of(&fleet, number).ending);
    }
    // Whoever still shows an old one, in an open connection too, is out from here on.
    let serials: Vec<_> = old.iter().flat_map(|old| ["--serial", old]).collect();
    pki(&fleet, &[&["revoke", "--publish"], &serials[..]].concat()).expect_code(0);
    wait_until("all nodes have the revocation list", PATIENCE, || {
        let status = fleet.client().status();
        status.is_ok_and(|status| {
            let mut nodes = status.nodes.iter();
            nodes.all(|node| node.revocations.values().eq([&1]))
        })
    });
    fleet.wait_formed();
    fleet.apply_everywhere(2, &fleet.spec("second"));
    assert!(agents().eq(before), "no agent was restarted");

    // The certificate of another node is not taken, and said to be wrong.
    let identity = fleet.node(1).settings().identity.clone();
    let good = certificate_of(&fleet, 1).serial;
    let own = fs::read(identity.join("cert.pem")).expect("a certificate");
    let other = fleet.node(2).settings().identity.join("cert.pem");
    fs::copy(other, identity.join("cert.pem")).expect("a copy");
    wait_until("the wrong certificate is reported", PATIENCE, || {
        certificate_of(&fleet, 1).error.contains("cert.pem")
    });
    assert_eq!(certificate_of(&fleet, 1).serial, good);
    let shown = fleet.client().run(&["status"]).expect_code(0);
    assert!(shown.stdout.contains("n1: certificate: "), "{shown}");
    fs::write(identity.join("cert.pem"), own).expect("the certificate again");
    wait_until(
        "the certificate error clears",
        PATIENCE,
        || certificate_of(&fleet, 1).error.is_empty(),
    );
    fleet.wait_formed();
}

#[test]
#[ignore = "needs root"]
fn an_expired_certificate_is_refused_and_both_sides_say_so() {
    let fleet = Fleet::builder().nodes(2).start();
    let short = fleet.scratch().directory("short").join("n2");
    let address = fleet.node(2).address().to_string();
    let words = [
        "issue",
        "--node",
        "n2",
        "--address",
        &address,
        "--valid-for",
        "8s",
        "--out",
    ];
    pki(&fleet, &[&words[..], &[text(&short)]].concat()).expect_code(0);
    let identity = fleet.node(2).settings().identity.clone();
    for file in ["key.pem", "cert.pem"] {
        fs::copy(short.join(file), identity.join(file)).expect("a copy");
    }
    let ending = wait_for("the certificate is reported as expiring", PATIENCE, || {
        let shown = certificate_of(&fleet, 2);
        if shown.ending {
            Ok(shown)
        } else {
            Err(format!("{shown:?}"))
        }
    });
    let shown = fleet.client().run(&["status"]).expect_code(0);
    assert!(
        shown.stdout.contains("n2: its certificate ends at"),
        "{shown}"
    );
    fleet.node(2).wait_logged("certificate ends soon");

    let until = ending.not_after.expect("an end").seconds;
    wait_until("the certificate has expired", PATIENCE, || {
        std::time::SystemTime::UNIX_EPOCH
            .elapsed()
            .is_ok_and(|now| now.as_secs().cast_signed() > until)
    });
    // Connections that are open go on; those of an agent that starts again are new.
    fleet.restart(1);
    fleet
        .node(2)
        .wait_logged("refused us: the certificate has expired");
    fleet.node(1).wait_logged("expired or is not valid yet");
    fleet.node(1).wait_logged("hafleet pki renew");
    // Renewed, it is back, without a restart.
    pki(&fleet, &["renew", text(&identity)]).expect_code(0);
    fleet.wait_formed();
}

#[test]
#[ignore = "needs root"]
fn whoever_is_revoked_leaves_and_stays_out() {
    let (fleet, _) = Fleet::serving();
    fleet.authority().person("eve", "operator");
    let eve = |numbers: &[usize]| fleet.client_as("eve", numbers).run(&["status"]);
    eve(&[1]).expect_code(0);
    pki(&fleet, &["revoke", "--node", "n9"]).expect_refusal(2, &["n9"]);
    pki(
        &fleet,
        &["revoke", "--node", "n3", "--person", "eve", "--publish"],
    )
    .expect_code(0);

    wait_dead(&fleet, &[1, 2], 3);
    fleet
        .node(3)
        .wait_logged("refused us: the certificate has been revoked");
    let wait_refused = |number: usize| {
        wait_until(
            "the node rejects the revoked user",
            PATIENCE,
            || {
                let refused = eve(&[number]);
                refused.code == Some(3) && refused.stderr.contains("has been revoked")
            },
        );
    };
    wait_refused(1);
    wait_refused(2);
    let second = fleet.apply(1, &fleet.spec("second"));
    fleet.wait_applied(&[1, 2], &second);

    // After a restart of either side too.
    fleet.restart(3);
    fleet.restart(1);
    wait_until(
        "the restarted agent has the revocation list",
        PATIENCE,
        || {
            let refused = eve(&[1]);
            assert_ne!(refused.code, Some(0), "{refused}");
            refused.code == Some(3) && refused.stderr.contains("has been revoked")
        },
    );
    wait_dead(&fleet, &[2, 1], 3);

    // An older list, and one of another authority, change nothing.
    let list = fleet.authority().directory().join("revocations.pem");
    let publish = |file: &Path| {
        fleet
            .client()
            .run(&["pki", "publish-revocations", text(file)])
    };
    let again = publish(&list).expect_code(0);
    assert!(again.stdout.contains("already"), "{again}");
    pki(&fleet, &["revoke", "--serial", "0a1b"]).expect_code(0);
    let words = ["pki", "publish-revocations", text(&list)];
    let answered = Terminal::answered(&fleet.client(), &words, "holds for good: ", "n\n");
    assert_eq!(answered, Some(3));
    let root = fleet.scratch().directory("foreign");
    let foreign = hafleet_tests::authority::Authority::create("shop", root);
    let directory = foreign.directory();
    let words = [
        "pki",
        "revoke",
        "--serial",
        "01",
        "--authority",
        text(&directory),
    ];
    fleet.client().run(&words).expect_code(0);
    publish(&directory.join("revocations.pem")).expect_refusal(2, &["not signed"]);
}

#[test]
#[ignore = "needs root"]
fn agents_hold_everybody_to_their_role_and_note_who_tried_what() {
    let fleet = Fleet::builder()
        .nodes(2)
        .settings(|settings| {
            let file = settings.home.join("audit.jsonl");
            settings.parts.push(format!("[audit]\nfile = {file:?}\n"));
        })
        .start();
    let paths = || {
        SERVICES.iter().flat_map(|(service, methods)| {
            let methods = methods.iter();
            methods.map(move |(method, needed, _)| (format!("/{service}/{method}"), *needed))
        })
    };
    let node = fleet.node(1).settings().identity.clone();
    let callers = [
        (None, node),
        (
            Some(Role::Viewer),
            fleet.authority().person("vic", "viewer"),
        ),
        (
            Some(Role::Operator),
            fleet.authority().person("oda", "operator"),
        ),
        (Some(Role::Admin), fleet.authority().person("bob", "admin")),
    ];
    let mut denied = 0;
    for (role, identity) in callers {
        let stranger = Stranger::new(fleet.node(1), &identity);
        for (path, needed) in paths() {
            let may = match (needed, role) {
                (Needed::Anyone, _) | (Needed::Node | Needed::NodeOr(_), None) => true,
                (Needed::Role(least) | Needed::NodeOr(least), Some(role)) => role >= least,
                (Needed::Role(_), None) | (Needed::Node, Some(_)) | (Needed::NodeFor(_), _) => {
                    false
                }
            };
            // What is allowed is tried elsewhere, with arguments that make sense.
            if !may {
                let answer = stranger.call(fleet.node(2), path.clone().leak(), vec![vec![]]);
                let code = answer.as_ref().map_err(tonic::Status::code).map(|_| ());
                assert_eq!(
                    code,
                    Err(Code::PermissionDenied),
                    "{role:?} {path}: {answer:?}"
                );
                denied += 1;
            }
        }
    }
    assert!(denied > 40, "{denied}");

    let leader = fleet
        .client()
        .status()
        .expect("a status")
        .leadership
        .expect("one leads")
        .leader;
    let follower = if leader == fleet.node(1).id() { 2 } else { 1 };
    let revision = fleet.apply_everywhere(follower, &fleet.spec("first"));
    let audit: v1::ListAuditResponse = fleet
        .client()
        .run(&["audit", "--limit", "1000", "--output", "json"])
        .expect_code(0)
        .json();
    let is_denied = |record: &&v1::AuditRecord| record.outcome() == audit_record::Outcome::Denied;
    assert_eq!(audit.records.iter().filter(is_denied).count(), denied);
    let applied: Vec<_> = audit
        .records
        .iter()
        .filter(|record| record.method == "ApplySpec" && !is_denied(record))
        .collect();
    assert_eq!(
        applied.len(),
        2,
        "expected one record from the receiving node and one from the leader: {applied:?}"
    );
    for record in applied {
        assert_eq!(record.caller, "ada (admin)");
        assert_eq!(record.revision, revision);
        assert!(record.address.starts_with("10.77.0.1:"), "{record:?}");
        let is_leader = record.node_id == leader;
        assert_eq!(record.via.is_empty(), !is_leader, "{record:?}");
    }
    let refused = fleet.client_as("vic", &[1]).run(&["audit"]);
    refused.expect_refusal(3, &["operator"]);
    let file = fleet.node(2).settings().home.join("audit.jsonl");
    let lines = fs::read_to_string(file).expect("an audit log");
    assert!(lines.lines().count() >= denied, "{lines}");
    let read = |line| serde_json::from_str::<v1::AuditRecord>(line).expect("a record");
    assert!(lines.lines().map(read).all(|record| record.node_id == "n2"));
}
