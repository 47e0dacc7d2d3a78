//! Tests of the intermediate CA. With that CA, any node can admit new nodes, and can issue and revoke certificates.
//!
//! In commands and in the API, `issuer` means the intermediate CA. `--authority` gives the directory of the root CA.

use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, SystemTime};

use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_identity::RootCa;
use hafleet_tests::agent::JOIN_PORT;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::site::Site;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{CliClient, Fleet, wait_for, wait_until};

use crate::writes::slow_down_gossip;
use crate::{ANSWER_NO, EXIT_FAILED, EXIT_OUTCOME_UNKNOWN, EXIT_REFUSED, EXIT_UNREACHABLE};

fn path_str(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

/// Waits until the status of node `number` shows an intermediate CA, and shows exactly the nodes `ids` as live.
fn wait_live(fleet: &Fleet, number: usize, ids: &[&str]) -> v1::FleetStatus {
    wait_for("the expected nodes are live", FLEET_TIMEOUT, || {
        let status = fleet.client_for(number).status()?;
        let live = status.nodes.iter();
        let live = live.filter(|node| node.liveness() == Liveness::Live);
        let live: Vec<_> = live.map(|node| node.id.as_str()).collect();
        match live == ids && !status.issuer.is_empty() {
            true => Ok(status),
            false => Err(format!("{status:#?}")),
        }
    })
}

fn assert_token_command_fails_if_join_port_is_in_use(fleet: &Fleet) {
    let address = fleet.node(3).address();
    let port_holder = (fleet.node(3).namespace()).run(|| TcpListener::bind((address, JOIN_PORT)));
    let rejected = fleet.client_for(3).run(&["node", "token", "n4"]);
    assert!(
        port_holder.is_ok()
            && rejected.code == Some(EXIT_FAILED)
            && rejected.stderr.contains("issuer.port"),
        "{port_holder:?} {rejected}"
    );
}

#[test]
#[ignore = "needs root"]
fn creation_without_a_quorum_fails_even_if_it_is_repeated() {
    let fleet = Fleet::builder().settings(slow_down_gossip).start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    // After one write to the secrets, the leader stores the next one before it contacts its peers.
    hafleet_tests::elb::create_key(&fleet, "deploy", "admin");
    let leader = fleet.wait_leader();
    fleet.partition(leader);
    let ca_directory = fleet.ca().directory();
    let root_ca = path_str(&ca_directory);
    for _ in 0..2 {
        let client = fleet.client_for(leader);
        let output = client.run(&["pki", "intermediate", "--authority", root_ca]);
        output.expect_code(EXIT_OUTCOME_UNKNOWN);
    }
}

#[test]
#[ignore = "needs root"]
fn staged_ca_stays_on_disk_until_a_quorum_has_stored_it() {
    let fleet = Fleet::builder().settings(slow_down_gossip).start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    hafleet_tests::elb::create_key(&fleet, "deploy", "admin");
    let leader = fleet.wait_leader();
    let settings = fleet.node(leader).settings();
    let directory = settings.data_dir().join("identity");
    let root_ca = RootCa::load(&fleet.ca().directory()).unwrap();
    let ca = root_ca.issue_fleet_intermediate(SystemTime::now()).unwrap();
    let is_staged = || directory.join("issuer-key.pem").exists();

    fleet.partition(leader);
    std::fs::create_dir_all(&directory).unwrap();
    ca.save_intermediate_ca(&directory).unwrap();
    // The agent watches this directory even if the other one did not exist.
    std::fs::write(settings.identity_dir.join("touched"), "").unwrap();
    wait_until("the agent has tried to store the CA", FLEET_TIMEOUT, || {
        !is_staged()
            || fleet
                .node(leader)
                .log_tail(200)
                .contains("is not stored yet")
    });
    assert!(is_staged());
    fleet.heal(leader);
    wait_until("the key is deleted", FLEET_TIMEOUT, || !is_staged());
    wait_live(&fleet, leader % 3 + 1, &["n1", "n2", "n3"]);
}

#[test]
#[ignore = "needs root"]
fn any_node_issues_and_revokes_certificates() {
    let mut fleet = Fleet::builder().nodes(4).prepare();
    (1..=3).for_each(|number| fleet.node(number).start_agent());
    wait_until("three nodes elect a leader", FLEET_TIMEOUT, || {
        let status = fleet.client_for(1).status();
        status.is_ok_and(|status| {
            let leadership = status.leadership.unwrap_or_default();
            status.nodes.len() == 3 && !leadership.leader.is_empty()
        })
    });

    // Create the intermediate CA. The command is idempotent.
    let ca_directory = fleet.ca().directory().clone();
    let run_with_root_ca = |fleet: &Fleet, args: &[&str]| {
        let args = [&["pki"], args, &["--authority", path_str(&ca_directory)]].concat();
        fleet.client_for(1).run(&args).expect_code(0)
    };
    run_with_root_ca(&fleet, &["issuer"]);
    let old_ca = wait_live(&fleet, 1, &["n1", "n2", "n3"]).issuer;
    let repeated = run_with_root_ca(&fleet, &["issuer"]);
    assert!(repeated.stdout.contains("already"), "{repeated}");

    assert_token_command_fails_if_join_port_is_in_use(&fleet);

    // A node joins with a token from n3, which received the intermediate CA only by replication.
    let token = fleet.client_for(3).run(&["node", "token", "n4"]);
    let token = token.expect_code(0).stdout.trim().to_owned();
    let token = fleet.scratch().file("token", &token);
    let identity = fleet.scratch().directory("joined").join("n4");
    let joining_client = CliClient {
        namespace: Some(fleet.node(4).namespace()),
        endpoints: Vec::new(),
        identity: None,
        scratch: fleet.scratch(),
    };
    let args = ["pki", "join", "--token-file", path_str(&token), "--out"];
    let joined = joining_client.run(&[&args[..], &[path_str(&identity)]].concat());
    joined.expect_code(0);
    let settings = fleet.node_mut(4).settings_mut();
    settings.identity_dir.clone_from(&identity);
    fleet.node(4).start_agent();
    wait_live(&fleet, 1, &["n1", "n2", "n3", "n4"]);

    // User certificates are issued without the root CA's key.
    let bob = fleet.ca().directory().with_file_name("bob");
    let args = ["pki", "issue", "--person", "bob", "--role", "operator"];
    let issued = fleet
        .client_for(2)
        .run(&[&args[..], &["--out", path_str(&bob)]].concat());
    issued.expect_code(0);
    let run_as_bob = |numbers: &[usize]| fleet.client_as("bob", numbers).run(&["nodes"]);
    for number in fleet.node_numbers() {
        run_as_bob(&[number]).expect_code(0);
    }
    // bob's certificate also works for a request that n4 forwards to n1.
    let revision = fleet.apply(3, &fleet.spec("first"));
    fleet.wait_applied(&[1, 2, 3, 4], &revision);
    let forwarded = fleet.client_as("bob", &[4]).run(&["node", "reload", "n1"]);
    forwarded.expect_code(0);

    // Declining the prompt revokes nothing. Then revoke bob through n3, and check that other nodes reject him too.
    let revoke = ["pki", "revoke", "--person", "bob"];
    let warning = "the certificates of bob will be revoked permanently";
    let exit_code =
        Terminal::run_with_confirmation(&fleet.client_for(3), &revoke, warning, ANSWER_NO);
    assert_eq!(exit_code, Some(EXIT_REFUSED));
    run_as_bob(&[3]).expect_code(0);
    fleet.client_for(3).run(&revoke).expect_code(0);
    let is_rejected = |number: usize| {
        let rejected = run_as_bob(&[number]);
        rejected.code == Some(EXIT_REFUSED) && rejected.stderr.contains("has been revoked")
    };
    for number in [1, 4] {
        wait_until("the node rejects the revoked user", FLEET_TIMEOUT, || {
            is_rejected(number)
        });
    }

    // Both `revoke --node` and `issuer --replace` replace the intermediate CA, so both ask for confirmation.
    let revoke = ["revoke", "--node", "n2", "--publish"];
    for args in [&revoke[..], &["issuer", "--replace"]] {
        let args = [&["pki"], args, &["--authority", path_str(&ca_directory)]].concat();
        let warning = "users need new certificates, and offline nodes need a join token";
        let exit_code =
            Terminal::run_with_confirmation(&fleet.client_for(1), &args, warning, ANSWER_NO);
        assert_eq!(exit_code, Some(EXIT_REFUSED), "{args:?}");
    }

    // The admin carol revokes n2, which replaces the intermediate CA. The old intermediate CA issued her certificate,
    // but she must keep her access.
    let carol = fleet.ca().directory().with_file_name("carol");
    let args = ["pki", "issue", "--person", "carol", "--role", "admin"];
    let issued = fleet
        .client_for(2)
        .run(&[&args[..], &["--out", path_str(&carol)]].concat());
    issued.expect_code(0);
    let carol = fleet.client_as("carol", &[1]);
    let args = [
        &["pki"],
        &revoke[..],
        &["--authority", path_str(&ca_directory)],
    ]
    .concat();
    carol.run(&args).expect_code(0);
    carol.run(&["nodes"]).expect_code(0);
    let new_ca = wait_live(&fleet, 1, &["n1", "n3", "n4"]).issuer;
    assert_ne!(old_ca, new_ca);
    wait_live(&fleet, 4, &["n1", "n3", "n4"]);
    let revision = fleet.apply(3, &fleet.spec("without-n2"));
    fleet.wait_applied(&[1, 3, 4], &revision);
    wait_until("the user stays revoked", FLEET_TIMEOUT, || is_rejected(3));
}

#[test]
#[ignore = "needs root"]
fn late_joiner_promptly_rejects_a_revoked_user() {
    let fleet = Fleet::builder().prepare();
    (1..=2).for_each(|number| fleet.node(number).start_agent());
    fleet.wait_leader_among(&[1, 2]);
    let run = |args: &[&str]| fleet.client_for(1).run(args).expect_code(0);
    run(&[
        "pki",
        "issuer",
        "--authority",
        path_str(&fleet.ca().directory()),
    ]);
    wait_live(&fleet, 1, &["n1", "n2"]);
    let bob = fleet.ca().directory().with_file_name("bob");
    let issue = ["pki", "issue", "--person", "bob", "--role", "viewer"];
    run(&[&issue[..], &["--out", path_str(&bob)]].concat());
    run(&["pki", "revoke", "--person", "bob"]);

    // n3 learns of the revocation only when it loads the intermediate CA. It receives the encrypted CA first, and the
    // decryption key later. n3 must load the CA as soon as the key arrives. Its next periodic check is 60 s away, which
    // would exceed the timeout below.
    fleet.node(3).start_agent();
    wait_until("n3 rejects bob", Duration::from_secs(30), || {
        let output = fleet.client_as("bob", &[3]).run(&["nodes"]);
        output.stderr.contains("has been revoked")
    });
}

#[test]
#[ignore = "needs root"]
fn intermediate_ca_saved_by_init_is_kept_while_no_agent_runs() {
    let site = Site::new();
    let Some(machine) = site.boot_with_services(1, &[]) else {
        return;
    };
    // Make systemd appear absent (sd_booted(3)). `init` then saves an intermediate CA, but starts no agent.
    machine
        .run("rm", &["-r", "/run/systemd/system"])
        .expect_code(0);
    machine.hafleet(&["init"]).expect_code(0);

    machine
        .hafleet(&["pki", "intermediate", "--replace", "--yes"])
        .expect_code(EXIT_UNREACHABLE);
    machine
        .hafleet(&["pki", "intermediate"])
        .expect_code(0)
        .expect_output(&["no new CA was created"]);
}
