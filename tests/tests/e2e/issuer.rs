//! A fleet whose nodes have an issuer: any of them admits nodes, certifies people and revokes them, and it is replaced when a node is
//! revoked.

use std::net::TcpListener;
use std::path::Path;

use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{Client, Fleet, wait_for, wait_until};

fn text(path: &Path) -> &str {
    path.to_str().expect("a path of plain characters")
}

/// What node `number` says once these nodes are live, and no others, each by a certificate that its agent has made.
fn wait_live(fleet: &Fleet, number: usize, ids: &[&str]) -> v1::FleetStatus {
    wait_for("the expected nodes are live", PATIENCE, || {
        let status = fleet.client_of(number).status()?;
        let live = status.nodes.iter();
        let live = live.filter(|node| node.liveness() == Liveness::Live);
        let live: Vec<_> = live.map(|node| node.id.as_str()).collect();
        match live == ids && !status.issuer.is_empty() {
            true => Ok(status),
            false => Err(format!("{status:#?}")),
        }
    })
}

#[test]
#[ignore = "needs root"]
fn any_node_admits_nodes_and_people_and_a_revoked_one_costs_the_issuer() {
    let mut fleet = Fleet::builder().nodes(4).prepare();
    (1..=3).for_each(|number| fleet.node(number).start_agent());
    wait_until("three nodes elect a leader", PATIENCE, || {
        let status = fleet.client_of(1).status();
        status.is_ok_and(|status| {
            let held = status.leadership.unwrap_or_default();
            status.nodes.len() == 3 && !held.leader.is_empty()
        })
    });
    let authority = fleet.authority().directory().clone();
    let with_authority = |fleet: &Fleet, words: &[&str]| {
        let words = [&["pki"], words, &["--authority", text(&authority)]].concat();
        fleet.client_of(1).run(&words).expect_code(0)
    };
    with_authority(&fleet, &["issuer"]);
    let before = wait_live(&fleet, 1, &["n1", "n2", "n3"]).issuer;
    let again = with_authority(&fleet, &["issuer"]);
    assert!(again.stdout.contains("already"), "{again}");

    // Another program has the port for new nodes.
    let other = fleet.node(3).address();
    let other = (fleet.node(3).namespace()).run(|| TcpListener::bind((other, 7441)));
    let refused = fleet.client_of(3).run(&["node", "token", "n4"]);
    assert!(
        other.is_ok() && refused.code == Some(1) && refused.stderr.contains("issuer.port"),
        "{other:?} {refused}"
    );
    drop(other);

    // A node, by a token of one that was told of no issuer.
    let token = fleet.client_of(3).run(&["node", "token", "n4"]);
    let token = token.expect_code(0).stdout.trim().to_owned();
    let token = fleet.scratch().file("token", &token);
    let identity = fleet.scratch().directory("joined").join("n4");
    let newcomer = Client {
        namespace: Some(fleet.node(4).namespace()),
        endpoints: Vec::new(),
        identity: None,
        scratch: fleet.scratch(),
    };
    let words = ["pki", "join", "--token-file", text(&token), "--out"];
    let joined = newcomer.run(&[&words[..], &[text(&identity)]].concat());
    joined.expect_code(0);
    let settings = fleet.node_mut(4).settings_mut();
    settings.identity.clone_from(&identity);
    fleet.node(4).start_agent();
    wait_live(&fleet, 1, &["n1", "n2", "n3", "n4"]);

    // People, without the authority's key.
    let bob = fleet.authority().directory().with_file_name("bob");
    let words = ["pki", "issue", "--person", "bob", "--role", "operator"];
    let issued = fleet
        .client_of(2)
        .run(&[&words[..], &["--out", text(&bob)]].concat());
    issued.expect_code(0);
    let ask = |numbers: &[usize]| fleet.client_as("bob", numbers).run(&["nodes"]);
    for number in fleet.numbers() {
        ask(&[number]).expect_code(0);
    }
    // What another node has to answer is handed on with bob's certificate alone.
    let revision = fleet.apply(3, &fleet.spec("first"));
    fleet.wait_applied(&[1, 2, 3, 4], &revision);
    let handed_on = fleet.client_as("bob", &[4]).run(&["node", "reload", "n1"]);
    handed_on.expect_code(0);
    let revoke = ["pki", "revoke", "--person", "bob"];
    let lost = "the certificates of bob never count again";
    let answered = Terminal::answered(&fleet.client_of(3), &revoke, lost, "n\n");
    assert_eq!(answered, Some(3));
    ask(&[3]).expect_code(0);
    fleet.client_of(3).run(&revoke).expect_code(0);
    let is_out = |number: usize| {
        let refused = ask(&[number]);
        refused.code == Some(3) && refused.stderr.contains("has been revoked")
    };
    for number in [1, 4] {
        wait_until("the node rejects the revoked user", PATIENCE, || {
            is_out(number)
        });
    }

    let revoke = ["revoke", "--node", "n2", "--publish"];
    for words in [&revoke[..], &["issuer", "--replace"]] {
        let words = [&["pki"], words, &["--authority", text(&authority)]].concat();
        let lost = "people need another certificate, and nodes that are off need a token";
        let answered = Terminal::answered(&fleet.client_of(1), &words, lost, "n\n");
        assert_eq!(answered, Some(3), "{words:?}");
    }
    // By an administrator whom that issuer has certified.
    let carol = fleet.authority().directory().with_file_name("carol");
    let words = ["pki", "issue", "--person", "carol", "--role", "admin"];
    let issued = fleet
        .client_of(2)
        .run(&[&words[..], &["--out", text(&carol)]].concat());
    issued.expect_code(0);
    let carol = fleet.client_as("carol", &[1]);
    let words = [&["pki"], &revoke[..], &["--authority", text(&authority)]].concat();
    carol.run(&words).expect_code(0);
    carol.run(&["nodes"]).expect_code(0);
    let after = wait_live(&fleet, 1, &["n1", "n3", "n4"]).issuer;
    assert_ne!(before, after);
    wait_live(&fleet, 4, &["n1", "n3", "n4"]);
    let revision = fleet.apply(3, &fleet.spec("without-n2"));
    fleet.wait_applied(&[1, 3, 4], &revision);
    wait_until("the user stays revoked", PATIENCE, || is_out(3));
}
