//! Whoever was thrown out stays out: whichever copy of the authority did it, and of new nodes too.

use std::path::Path;
use std::process::Command;

use hafleet_model::Digest;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::protobuf::{field, varying};
use hafleet_tests::stranger::Stranger;
use hafleet_tests::{Finished, Fleet, wait_for, wait_until};

fn text(path: &Path) -> &str {
    path.to_str().expect("a path of plain characters")
}

/// `hafleet pki` with the authority in `directory`, in the name of an administrator.
fn pki(fleet: &Fleet, directory: &Path, words: &[&str]) -> Finished {
    let words = [&["pki"], words, &["--authority", text(directory)]].concat();
    fleet.client().run(&words)
}

/// Waits until no agent lets `person` in.
fn wait_out(fleet: &Fleet, person: &str) {
    for number in fleet.numbers() {
        wait_until(
            "the node rejects the revoked user",
            PATIENCE,
            || {
                let refused = fleet.client_as(person, &[number]).run(&["status"]);
                refused.code == Some(3) && refused.stderr.contains("has been revoked")
            },
        );
    }
}

#[test]
#[ignore = "needs root"]
fn two_copies_of_an_authority_revoke_together_and_neither_loses_anybody() {
    let fleet = Fleet::builder().nodes(2).start();
    for person in ["eve", "mallory", "trudy"] {
        fleet.authority().person(person, "operator");
    }
    let first = fleet.authority().directory();
    let second = fleet.scratch().directory("copies").join("authority");
    let copied = Command::new("cp")
        .arg("-r")
        .args([&first, &second])
        .status();
    assert!(copied.expect("cp runs").success());

    pki(&fleet, &first, &["revoke", "--person", "eve", "--publish"]).expect_code(0);
    let told = pki(
        &fleet,
        &second,
        &["revoke", "--person", "mallory", "--publish"],
    );
    let told = told.expect_code(0);
    assert!(told.stdout.contains("person mallory"), "{told}");
    assert!(told.stdout.contains("person eve"), "{told}");
    for person in ["eve", "mallory"] {
        wait_out(&fleet, person);
    }

    // Without asking the fleet, and so with a number that it is past.
    pki(&fleet, &first, &["revoke", "--person", "trudy"]).expect_code(0);
    let list = first.join("revocations.pem");
    let published = fleet
        .client()
        .run(&["pki", "publish-revocations", text(&list)]);
    published.expect_code(0);
    for person in ["eve", "mallory", "trudy"] {
        wait_out(&fleet, person);
    }
    // After a restart too.
    fleet.restart(2);
    wait_until("the agent has restarted", PATIENCE, || fleet.status_of(2).is_ok());
    for person in ["eve", "mallory", "trudy"] {
        wait_out(&fleet, person);
    }

    pki(&fleet, &first, &["revoke", "--person", "nobody"])
        .expect_refusal(2, &["person nobody", "--force"]);
    pki(&fleet, &first, &["revoke", "--node", "n9", "--publish"])
        .expect_refusal(2, &["node n9", "the fleet does not know it"]);
}

/// What a leader of `term` would hand over as the newest spec.
fn push(term: u64, body: &str) -> Vec<u8> {
    let digest = Digest::of(body.as_bytes()).to_string();
    // StoreDocumentRequest, Document, Header and Stamp of peer.proto.
    let stamp = [varying(1, term), varying(2, 1), field(3, digest.as_bytes())].concat();
    let header = [
        field(1, b"spec"),
        field(2, &stamp),
        field(4, b"ada (admin)"),
    ];
    let document = [field(1, &header.concat()), field(2, body.as_bytes())].concat();
    [varying(1, term), field(2, &document)].concat()
}

#[test]
#[ignore = "needs root"]
fn a_new_node_takes_nothing_from_one_that_the_fleet_has_thrown_out() {
    let fleet = Fleet::builder().nodes(4).prepare();
    (1..=3).for_each(|number| fleet.node(number).start_agent());
    wait_until("three nodes form a fleet", PATIENCE, || {
        fleet.client_of(1).apply(&fleet.spec("first"), &[]).code == Some(0)
    });
    let revision = fleet.current(1);
    let authority = fleet.authority().directory();
    pki(&fleet, &authority, &["revoke", "--node", "n3", "--publish"]).expect_code(0);
    fleet.kill_agent(3);

    // The new node's identity is from before that, nobody has put a list beside it, and the outcast is the first whom it meets.
    let newcomer = fleet.node(4);
    assert!(
        !newcomer
            .settings()
            .identity
            .join("revocations.pem")
            .exists()
    );
    let others = [1, 2].map(|number| fleet.node(number).address());
    for other in others {
        fleet.network().cut(newcomer.address(), other);
    }
    let outcast = Stranger::new(fleet.node(3), &fleet.node(3).settings().identity);
    let leadership = fleet.status_of(1).expect("a status").leadership;
    let term = leadership.unwrap_or_default().term + 1;
    let wanted = push(term, &fleet.spec("theirs"));
    newcomer.start_agent();
    wait_for("the new node defers the revoked node's write", PATIENCE, || {
        let answer = outcast.call(
            newcomer,
            "/hafleet.v1.Peer/StoreDocument",
            vec![wanted.clone()],
        );
        match answer {
            Err(status) if status.message().contains("list of revoked certificates") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    // It goes on calling while the node learns of it, and gets nothing in between either.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("the new node rejects the revoked node", PATIENCE, || {
                let path = "/hafleet.v1.Peer/StoreDocument";
                let refused = outcast.call(newcomer, path, vec![wanted.clone()]);
                let refused = refused.expect_err("nobody takes what an outcast hands over");
                refused.message().contains("has been revoked")
            });
        });
        for other in others {
            fleet.network().heal(newcomer.address(), other);
        }
        fleet.wait_applied(&[1, 2, 4], &revision);
    });
    fleet.assert_serves(4, "first");
    fleet.assert_serves(1, "first");
}

#[test]
#[ignore = "needs root"]
fn a_node_that_was_down_when_another_was_thrown_out_takes_nothing_from_it_either() {
    let (fleet, revision) = Fleet::serving();
    let home = fleet.node(3);
    let identity = fleet.authority().twin("outcast", "n9", home.address());
    let outcast = Stranger::new(home, &identity);
    fleet.kill_agent(2);
    let authority = fleet.authority().directory();
    pki(&fleet, &authority, &["revoke", "--node", "n9", "--publish"]).expect_code(0);
    let leadership = fleet.status_of(1).expect("a status").leadership;
    let term = leadership.unwrap_or_default().term + 1;
    let wanted = push(term, &fleet.spec("theirs"));

    fleet.node(2).start_agent();
    wait_until("the revoked node is rejected", PATIENCE, || {
        let path = "/hafleet.v1.Peer/StoreDocument";
        let refused = outcast.call(fleet.node(2), path, vec![wanted.clone()]);
        let refused = refused.expect_err("nobody takes what an outcast hands over");
        refused.message().contains("has been revoked")
    });
    fleet.wait_converged(&revision);
    fleet.assert_serves(2, "first");
}
