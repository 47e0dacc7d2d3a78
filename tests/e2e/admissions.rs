//! Tests admissions and temporary access (`--expires-in`).
//!
//! An admin *admits* a user or node by issuing its certificate, and the fleet records each admission. When
//! `hafleet pki revoke` revokes an admin, it lists the users and nodes that this admin admitted.

use hafleet_api::v1;
use hafleet_tests::client::CommandOutput;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::{CliClient, Fleet, wait_until};
use serde_json::Value;

use crate::{EXIT_INVALID, EXIT_REFUSED};

/// Issues a certificate to the user `name`, acting as `admin`. Saves the certificate where `Fleet::client_as` finds it.
fn issue_user(fleet: &Fleet, admin: &CliClient<'_>, name: &str, options: &[&str]) -> CommandOutput {
    let out = fleet.ca().directory().with_file_name(name);
    let out = out.display().to_string();
    let command = ["pki", "issue", "--person", name, "--out", &out];
    admin.run(&[&command[..], options].concat())
}

/// Uses `token` to request a certificate for the new node `node`, as a machine without an identity would.
fn join(fleet: &Fleet, token: &str, node: &str) -> CommandOutput {
    let token = fleet.scratch().file("token", token).display().to_string();
    let out = fleet.scratch().path().join(node).display().to_string();
    let joining_node = CliClient {
        namespace: Some(fleet.outside()),
        endpoints: Vec::new(),
        identity: None,
        scratch: fleet.scratch(),
    };
    joining_node.run(&[
        "pki",
        "join",
        "--token-file",
        &token,
        "--node",
        node,
        "--out",
        &out,
    ])
}

#[test]
#[ignore = "needs root"]
fn revoking_an_admin_cancels_tokens_and_lists_admissions_without_quorum() {
    let fleet = Fleet::builder().start();
    fleet.create_intermediate_ca();
    // The default admin `ada` admits `bob`. `bob` admits node `n8` and the user `backup`. `backup` admits `mallory`.
    let (ada, bob) = (fleet.client_for(1), fleet.client_as("bob", &[2]));
    issue_user(&fleet, &ada, "bob", &["--role", "admin"]).expect_code(0);
    issue_user(&fleet, &bob, "backup", &["--role", "admin"]).expect_code(0);
    issue_user(&fleet, &fleet.client_as("backup", &[2]), "mallory", &[]).expect_code(0);
    let create_token =
        |admin: &CliClient<'_>| admin.run(&["pki", "token", "create"]).expect_code(0).stdout;
    join(&fleet, &create_token(&bob), "n8").expect_code(0);
    // Create three unused join tokens. `bob` gets one from node 1 and one from node 2, and `ada` gets the third.
    // Revoking `bob` must cancel only his two tokens.
    let (token_from_node_1, token_from_node_2) = (
        create_token(&fleet.client_as("bob", &[1])),
        create_token(&bob),
    );
    let ada_token = create_token(&ada);

    // Wait until node 1 has the admissions. Then kill all agents and restart only node 1, so that it has no quorum.
    let record = fleet.node(1).settings().data_dir().join("admissions.json");
    wait_until("node 1 has stored the record", FLEET_TIMEOUT, || {
        std::fs::read_to_string(&record).is_ok_and(|text| text.contains("node/n8"))
    });
    fleet
        .node_numbers()
        .into_iter()
        .for_each(|number| fleet.kill_agent(number));
    fleet.restart_agent(1);
    wait_until("node 1 responds", FLEET_TIMEOUT, || ada.status().is_ok());

    // The revocation cancels the tokens of `bob`, and suggests revoking everyone whom he admitted.
    let revoked = ada
        .run(&["pki", "revoke", "--person", "bob"])
        .expect_code(0);
    for expected in [
        "cancelled join tokens: ",
        "hafleet pki revoke --publish --person backup --person mallory",
        "hafleet pki revoke --publish --node n8",
    ] {
        assert!(revoked.stdout.contains(expected), "{revoked}");
    }
    revoked.expect_stderr(&["may be incomplete", "n2: unreachable"]);
    join(&fleet, &token_from_node_1, "n9").expect_failure(EXIT_REFUSED, &["cancelled"]);
    join(&fleet, &ada_token, "n10").expect_code(0);

    // Node 2 was down during the revocation. Once it is back, it cancels the token that it had issued to `bob`.
    fleet.restart_agent(2);
    wait_until("node 2 has the revocation list", FLEET_TIMEOUT, || {
        bob.run(&["nodes"]).stderr.contains("has been revoked")
    });
    join(&fleet, &token_from_node_2, "n9").expect_failure(EXIT_REFUSED, &["cancelled"]);
    // Only `bob` is revoked, not the users and nodes that he admitted.
    let list = ada.run(&["pki", "list", "--output", "json"]).expect_code(0);
    let list: v1::ListAdmissionsResponse = list.json();
    let revoked = list.admissions.iter().filter(|admission| admission.revoked);
    let revoked: Vec<_> = revoked.map(|admission| &admission.holder).collect();
    assert_eq!(revoked, ["person/bob"]);
}

#[test]
#[ignore = "needs root"]
fn user_is_listed_as_revoked_exactly_without_access() {
    let fleet = Fleet::builder().nodes(1).start();
    fleet.create_intermediate_ca();
    let ada = fleet.client();
    let root_ca = fleet.ca().directory();
    let with_root_ca = |arguments: &[&str]| {
        let authority = ["--authority", root_ca.to_str().unwrap()];
        ada.run(&[&["pki"], arguments, &authority].concat())
            .expect_code(0)
    };
    let assert_access = |name: &str, has_access: bool| {
        let attempt = fleet.client_as(name, &[1]).run(&["nodes"]);
        assert_eq!(attempt.code == Some(0), has_access, "{attempt}");
        let output = ada.run(&["pki", "list", "--output", "json"]).expect_code(0);
        let mut entries = output.json::<v1::ListAdmissionsResponse>().admissions;
        entries.retain(|entry| entry.holder == format!("person/{name}"));
        let is_correct = entries.iter().all(|entry| entry.revoked != has_access);
        assert!(is_correct && !entries.is_empty(), "{name}: {output}");
    };
    let revoke_serial_of = |directory: &str| {
        let certificate = root_ca.with_file_name(directory).join("cert.pem");
        let certificate = certificate.to_str().unwrap();
        with_root_ca(&["revoke", "--publish", "--certificate", certificate]);
    };
    for name in ["bob", "cat", "dan"] {
        issue_user(&fleet, &ada, name, &[]).expect_code(0);
    }

    // `bob` has two certificates, and keeps his access until both are revoked by serial number.
    let first = root_ca.with_file_name("bob-first");
    std::fs::rename(root_ca.with_file_name("bob"), first).unwrap();
    issue_user(&fleet, &ada, "bob", &[]).expect_code(0);
    revoke_serial_of("bob-first");
    assert_access("bob", true);
    revoke_serial_of("bob");
    assert_access("bob", false);

    // `cat` is revoked by name, and then gets a certificate from the root CA, which no agent is involved in.
    with_root_ca(&["revoke", "--publish", "--person", "cat"]);
    assert_access("cat", false);
    std::fs::remove_dir_all(root_ca.with_file_name("cat")).unwrap();
    fleet.ca().issue_user("cat", "admin");
    assert_access("cat", true);

    // A revocation also covers a certificate that was issued in the same second as the previous revocation.
    for _ in 0..3 {
        issue_user(&fleet, &ada, "fay", &[]).expect_code(0);
        let fay = fleet.client_as("fay", &[1]);
        fay.run(&["nodes"]).expect_code(0);
        ada.run(&["pki", "revoke", "--person", "fay"])
            .expect_code(0);
        fay.run(&["nodes"]).expect_code(EXIT_REFUSED);
        std::fs::remove_dir_all(root_ca.with_file_name("fay")).unwrap();
    }

    issue_user(&fleet, &ada, "gus", &["--role", "admin"]).expect_code(0);
    let [key_id, _] = hafleet_tests::elb::create_key_valid_for(&fleet, "gus", "admin", "1s");
    assert_access("dan", true);
    with_root_ca(&["intermediate", "--replace"]);
    assert_access("dan", false);
    assert_access("cat", true);

    // The root CA signed the certificate of the access key, so `gus` keeps access until the key is removed.
    let listed = ada.run(&["pki", "list"]).expect_code(0);
    let mut rows = listed.stdout.lines().filter(|row| row.contains("gus"));
    assert!(rows.any(|row| row.contains("until revoked")), "{listed}");
    ada.run(&["elb", "key", "remove", &key_id]).expect_code(0);
    assert_access("gus", false);
}

#[test]
#[ignore = "needs root"]
fn recently_issued_certificate_is_not_renewed() {
    let fleet = Fleet::builder().nodes(1).start();
    fleet.create_intermediate_ca();
    issue_user(&fleet, &fleet.client(), "eve", &[]).expect_code(0);
    let eve = fleet.client_as("eve", &[1]);

    let text = eve.run(&["pki", "renew"]).expect_code(0);
    assert!(text.stdout.contains("not due for renewal"), "{text}");
    let json = eve.run(&["pki", "renew", "--output", "json"]);
    let json: Value = json.expect_code(0).json();
    assert_eq!(json["renewed"], false);
    assert_eq!(json["serial"], json["replaced_serial"]);
}

#[test]
#[ignore = "needs root"]
fn revoking_a_misspelled_name_suggests_the_known_name() {
    let fleet = Fleet::builder().nodes(1).start();
    fleet.create_intermediate_ca();
    let (ada, eve) = (fleet.client(), fleet.client_as("eve", &[1]));
    issue_user(&fleet, &ada, "eve", &[]).expect_code(0);
    // Names are case-sensitive, so revoking `Eve` leaves `eve` with access.
    let revoked = ada.run(&["pki", "revoke", "--person", "Eve", "--output", "json"]);
    let revoked = revoked
        .expect_code(0)
        .expect_stderr(&["did you mean \"eve\"?", "eve still has access"]);
    assert_eq!(revoked.json::<Value>()["unknown"][0]["suggestion"], "eve");
    eve.run(&["nodes"]).expect_code(0);

    // With the root CA (`--authority`), an unknown name is an error instead of a warning, unless the command is forced.
    let root_ca_dir = fleet.ca().directory().display().to_string();
    let revoke = |name| {
        ada.run(&[
            "pki",
            "revoke",
            "--publish",
            "--authority",
            &root_ca_dir,
            "--person",
            name,
        ])
    };
    revoke("evee").expect_failure(EXIT_INVALID, &["Did you mean \"eve\"?"]);
    revoke("eve").expect_code(0);
    eve.run(&["nodes"]).expect_code(EXIT_REFUSED);
}

#[test]
#[ignore = "needs root"]
fn restarted_node_rejects_an_admin_revoked_during_its_downtime() {
    let (fleet, _) = Fleet::start_serving();
    fleet.create_intermediate_ca();
    for name in ["bob", "eve"] {
        issue_user(&fleet, &fleet.client_for(1), name, &["--role", "admin"]).expect_code(0);
    }
    fleet.kill_agent(3);
    // `bob` revokes both himself and `eve`. The command must revoke `bob` last, or he could no longer revoke `eve`.
    let revoke = ["pki", "revoke", "--person", "bob", "--person", "eve"];
    fleet.client_as("bob", &[1]).run(&revoke).expect_code(0);
    let eve = fleet.client_as("eve", &[3]);
    std::thread::scope(|scope| {
        scope.spawn(|| fleet.restart_agent(3));
        // `eve` must never succeed, even just after the restart, when node 3 has not yet fetched the revocation list.
        // Retry without a delay, so that some attempts fall in that brief window.
        let deadline = std::time::Instant::now() + FLEET_TIMEOUT;
        loop {
            let attempt = issue_user(&fleet, &eve, "backdoor", &["--role", "admin"]);
            assert!(
                attempt.code != Some(0) && std::time::Instant::now() < deadline,
                "{attempt}"
            );
            if attempt.stderr.contains("has been revoked") {
                break;
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn temporary_access_cannot_be_extended() {
    let fleet = Fleet::builder().nodes(1).start();
    fleet.create_intermediate_ca();
    let (ada, guest) = (fleet.client(), fleet.client_as("guest", &[1]));
    // `--valid-for` does not make access temporary. It shortens the certificate's lifetime, but still allows renewal.
    let renewable_certificate =
        issue_user(&fleet, &ada, "staff", &["--valid-for", "5s"]).expect_code(0);
    assert!(
        renewable_certificate
            .stdout
            .contains("renewed automatically"),
        "{renewable_certificate}"
    );

    // An admin with temporary access can neither renew that access nor grant longer access to someone else.
    let contractor = fleet.client_as("contractor", &[1]);
    issue_user(
        &fleet,
        &ada,
        "contractor",
        &["--role", "admin", "--expires-in", "1h"],
    )
    .expect_code(0);
    contractor
        .run(&["pki", "renew"])
        .expect_failure(EXIT_INVALID, &["cannot be renewed"]);
    for options in [&[][..], &["--expires-in", "2h"]] {
        issue_user(&fleet, &contractor, "friend", options)
            .expect_failure(EXIT_REFUSED, &["--expires-in"]);
    }

    contractor
        .run(&["pki", "token", "create"])
        .expect_failure(EXIT_REFUSED, &["cannot create join tokens"]);

    // `contractor` can grant access that ends before the contractor's own access. The guest's access then expires,
    // although the guest keeps using it.
    let issued = issue_user(&fleet, &contractor, "guest", &["--expires-in", "8s"]).expect_code(0);
    assert!(issued.stdout.contains("access ends at"), "{issued}");
    guest.run(&["nodes"]).expect_code(0);
    wait_until("access expires although it is used", FLEET_TIMEOUT, || {
        guest.run(&["nodes"]).stderr.contains("expired")
    });
}
