//! Blocks (`hafleet block`) and deny lists (`deny_file` in the spec) reject clients by address. Both take effect on
//! every node without a reload, and last until they expire or are removed.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::previous_hafleet;
use hafleet_tests::namespace::Namespace;
use hafleet_tests::request::{RequestError, http_get_from};
use hafleet_tests::{CliClient, Fleet, wait_for};

/// The address of the host that `Fleet::add_external_host(1)` creates. Host 2 is 10.77.0.202.
const ATTACKER: &str = "10.77.0.201";

fn send_request(client: &Namespace, target: SocketAddr) -> Result<(), RequestError> {
    http_get_from(client, target, Duration::from_secs(5)).map(drop)
}

#[track_caller]
fn assert_blocked(fleet: &Fleet, client: &Namespace, numbers: &[usize]) {
    for number in numbers {
        let response = send_request(client, fleet.node(*number).traffic_address());
        assert_eq!(response, Err(RequestError::Status(403)), "node {number}");
    }
}

#[track_caller]
fn assert_served(fleet: &Fleet, client: &Namespace, numbers: &[usize]) {
    for number in numbers {
        assert_eq!(
            send_request(client, fleet.node(*number).traffic_address()),
            Ok(()),
            "node {number}"
        );
    }
}

fn list_blocks(fleet: &Fleet) -> v1::ListBlocksResponse {
    let list = fleet.client().run(&["blocks", "--output", "json"]);
    list.expect_code(0).json()
}

#[test]
#[ignore = "needs root"]
fn block_applies_to_all_nodes_and_prevents_lockout() {
    let (fleet, _) = Fleet::start_serving();
    let attacker = fleet.add_external_host(1);
    let stopped = fleet.wait_follower();
    let (all, running) = (fleet.node_numbers(), fleet.all_except(&[stopped]));
    assert_served(&fleet, &attacker, &all);
    let processes_before: Vec<_> = all
        .iter()
        .map(|number| fleet.node(*number).wait_single_haproxy())
        .collect();
    fleet.kill_agent(stopped);
    let blocked = fleet
        .client()
        .run(&["block", ATTACKER, "--for", "1h", "-m", "scans"]);
    let blocked = blocked.expect_code(0);
    eprintln!("blocked after {:?}", blocked.elapsed);
    assert_blocked(&fleet, &attacker, &running);
    let warning = format!("not applied on {}", fleet.node(stopped).id());
    assert!(blocked.stderr.contains(&warning), "{blocked}");
    fleet.assert_serves(running[0], "first");

    fleet.restart_agent(stopped);
    wait_for(
        "the restarted node blocks too",
        FLEET_TIMEOUT,
        || match send_request(&attacker, fleet.node(stopped).traffic_address()) {
            Err(RequestError::Status(403)) => Ok(()),
            other => Err(format!("{other:?}")),
        },
    );
    let processes_after: Vec<_> = all
        .iter()
        .map(|number| fleet.node(*number).wait_single_haproxy())
        .collect();
    assert_eq!(processes_after, processes_before, "HAProxy must not reload");
    fleet.wait_formed();
    fleet.apply_and_wait(1, &fleet.spec("second"));
    assert_blocked(&fleet, &attacker, &all);

    let list = list_blocks(&fleet);
    let entry = &list.networks[0];
    assert_eq!(entry.network, ATTACKER);
    // `refused` counts rejected requests. The two `assert_blocked` calls above sent two and three requests.
    assert!(entry.refused >= 5, "{list:#?}");
    let provenance = entry.provenance.clone().unwrap_or_default();
    assert_eq!(
        (provenance.author.as_str(), provenance.comment.as_str()),
        ("ada (admin)", "scans")
    );
    let table = fleet.client().run(&["blocks"]).expect_code(0).stdout;
    assert!(
        table.contains(ATTACKER) && table.contains("scans"),
        "{table}"
    );
    let status = fleet.client().run(&["status"]).expect_code(0).stdout;
    assert!(status.contains("1 CIDR"), "{status}");
    let audit = fleet.client().run(&["audit"]).expect_code(0).stdout;
    assert!(
        audit.contains("BlockNetworks") && audit.contains(ATTACKER),
        "{audit}"
    );

    // Blocks that would lock out the caller, a node or all clients are rejected.
    let outside = fleet.outside_address().to_string();
    let node = fleet.node(2).address().to_string();
    for (network, reason) in [
        (outside.as_str(), "you are connecting from"),
        (&node, "load balancer n2"),
        ("0.0.0.0/0", "wider"),
    ] {
        let rejected = fleet.client().run(&["block", network]).expect_code(3);
        assert!(rejected.stderr.contains(reason), "{rejected}");
    }
    fleet.ca().issue_user("vera", "viewer");
    let vera = fleet.client_as("vera", &all);
    vera.run(&["block", ATTACKER]).expect_code(3);
    vera.run(&["blocks"]).expect_code(0);

    let unblocked = fleet.client().run(&["unblock", ATTACKER]);
    unblocked.expect_code(0);
    assert_served(&fleet, &attacker, &all);
    fleet
        .client()
        .run(&["block", ATTACKER, "--for", "2s"])
        .expect_code(0);
    wait_for("the block expires", FLEET_TIMEOUT, || {
        send_request(&attacker, fleet.node(1).traffic_address()).map_err(|error| error.to_string())
    });
}

#[test]
#[ignore = "needs root"]
fn broken_feed_keeps_the_previous_deny_list() {
    let fleet = Fleet::builder().nodes(1).start();
    let attacker = fleet.add_external_host(1);
    let spec = fleet.spec("first");
    let deny_rule = "access: [{deny_file: feed.txt}]\n    default_backend:";
    let spec = spec.replacen("default_backend:", deny_rule, 1);
    fleet.apply_and_wait(1, &format!("{spec}files: {{feed.txt: \"192.0.2.0\\n\"}}\n"));
    assert_served(&fleet, &attacker, &[1]);
    let put = |content: &str, options: &[&str]| {
        let file = fleet.scratch().file("feed.txt", content);
        let args = ["file", "put", "feed.txt", file.to_str().unwrap_or_default()];
        fleet.client().run(&[&args[..], options].concat())
    };
    let networks = |count: u8| (0..count).map(|last| format!("192.0.2.{last}\n"));
    let feed = format!("; header comment\nnowhere\n{ATTACKER} ; scans\n");
    let feed = feed + &networks(20).collect::<String>();
    let accepted = put(&feed, &["--wait", "30s"]).expect_code(0);
    accepted.expect_stderr(&["line 2 is not an address"]);
    assert_blocked(&fleet, &attacker, &[1]);

    let is_reported = || {
        let status = fleet.client().run(&["status"]).expect_code(0).stdout;
        status.contains("keeping the previous list: feed.txt")
    };
    // An error page, or a list less than half as long, looks like a failed download and does not replace the list.
    put("<h1>Busy</h1>\n", &[]).expect_failure(2, &["networks to none", "--allow-shorter"]);
    put(&networks(10).collect::<String>(), &[]).expect_failure(2, &["shrank from 21 networks"]);
    assert_blocked(&fleet, &attacker, &[1]);
    wait_for("the problem is reported", FLEET_TIMEOUT, || {
        is_reported().then_some(()).ok_or("")
    });
    put("192.0.2.1\n", &["--allow-shorter", "--wait", "30s"]).expect_code(0);
    assert_served(&fleet, &attacker, &[1]);
    wait_for("the problem clears", FLEET_TIMEOUT, || {
        (!is_reported()).then_some(()).ok_or("")
    });
}

#[test]
#[ignore = "needs root"]
fn published_lists_are_normalized_and_cause_no_lockout() {
    let fleet = Fleet::builder().nodes(1).start();
    let (client, attacker, other_client) = (
        fleet.client(),
        fleet.add_external_host(1),
        fleet.add_external_host(2),
    );
    let deny_rule = "access: [{deny_file: feed.txt}]\n    default_backend:";
    let spec = fleet
        .spec("first")
        .replacen("default_backend:", deny_rule, 1);
    let check_and_apply = |entry: &str| {
        let spec = format!("{spec}files:\n  feed.txt: {entry}\n");
        let file = fleet
            .scratch()
            .file("feed.yaml", &spec)
            .display()
            .to_string();
        let checked = CliClient {
            endpoints: Vec::new(),
            ..fleet.client()
        }
        .run(&["spec", "check", &file]);
        let applied = client.run(&["apply", &file, "--wait", "30s"]);
        assert_eq!(checked.code, applied.code, "{checked} {applied}");
        applied
    };
    let stored = || {
        client
            .run(&["file", "get", "feed.txt"])
            .expect_code(0)
            .stdout
    };
    let put = |content: &str, options: &[&str]| {
        let file = fleet
            .scratch()
            .file("feed.txt", content)
            .display()
            .to_string();
        let command = ["file", "put", "feed.txt", &file, "--wait", "30s"];
        client.run(&[&command[..], options].concat()).expect_code(0)
    };

    // Comments, ranges and netmasks are normalized to CIDRs.
    let published = "; feed\n10.77.0.200 - 10.77.0.201 \n";
    std::fs::write(fleet.scratch().path().join("feed.txt"), published).unwrap();
    check_and_apply("{from: feed.txt}").expect_code(0);
    assert_eq!(stored(), "10.77.0.200/31\n");
    assert_blocked(&fleet, &attacker, &[1]);
    check_and_apply(r#""192.0.2.0 255.255.255.0\n""#).expect_code(0);
    assert_eq!(stored(), "192.0.2.0/24\n");
    check_and_apply(r#""192.0.2.1\n192.0.2.300\n""#)
        .expect_failure(2, &["files.feed.txt", "line 2"]);

    // Entries that would lock out all clients or a node are skipped, unless `--force` is given.
    let feed = format!("{{\"cidr\": \"::ffff:{ATTACKER}\"}}\n0.0.0.0/0\n10.77.0.0/16\n");
    put(&feed, &[]).expect_stderr(&["line 2 (0.0.0.0/0) is skipped", "load balancer n1"]);
    assert_blocked(&fleet, &attacker, &[1]);
    assert_served(&fleet, &other_client, &[1]);
    put(&feed, &["--force"]);
    assert_blocked(&fleet, &other_client, &[1]);
    check_and_apply(r#""128.0.0.0/1\n""#)
        .expect_code(0)
        .expect_stderr(&["128.0.0.0/1 is denied"]);

    client
        .run(&["block", "10.77.0.200-10.77.0.201"])
        .expect_code(0);
    assert_blocked(&fleet, &attacker, &[1]);
    assert_served(&fleet, &other_client, &[1]);
}

/// Returns whether the hafleet binary `program` has the `block` command, as release 0.3.0 and later do.
fn supports_blocks(program: &Path) -> bool {
    let output = Command::new(program).args(["block", "--help"]).output();
    output.expect("the binary runs").status.success()
}

/// Node 1 runs the binary in `HAFLEET_PREVIOUS`, if that is set. The lowest eligible node ID wins an election.
///
/// If that binary supports blocks, they work under either leader. Otherwise the other nodes keep enforcing existing
/// blocks, but no block can be added while node 1 leads.
#[test]
#[ignore = "needs root"]
fn blocks_survive_a_leader_of_the_previous_version() {
    let previous = previous_hafleet();
    let lacks_blocks = previous
        .as_deref()
        .is_some_and(|program| !supports_blocks(program));
    let fleet = Fleet::builder().settings(move |settings| {
        if let Some(previous) = previous.as_ref().filter(|_| settings.id == "n1") {
            settings.binary.clone_from(previous);
        }
    });
    let fleet = fleet.start();
    let attacker = fleet.add_external_host(1);
    let enforcing_nodes: &[usize] = if lacks_blocks { &[2, 3] } else { &[1, 2, 3] };
    // Kills the leader until n1 leads, or until it does not. A restarted agent waits before it claims leadership.
    let force_leader = |should_n1_lead: bool| {
        let mut kills = 0;
        while (fleet.wait_leader() == 1) != should_n1_lead {
            let leader = fleet.wait_leader();
            fleet.kill_agent(leader);
            fleet.wait_leader_among(&fleet.all_except(&[leader]));
            fleet.restart_agent(leader);
            fleet.wait_formed();
            kills += 1;
            assert!(
                kills < 10,
                "node {} is still the leader",
                fleet.wait_leader()
            );
        }
    };
    force_leader(false);
    fleet.apply_and_wait(2, &fleet.spec("first"));
    let block = |network: &str| fleet.client_for(2).run(&["block", network]);
    // The exit status is 1 if a node cannot enforce the block.
    let blocked = block(ATTACKER).expect_code(i32::from(lacks_blocks));
    let warning = "not applied on n1: the agent is too old to enforce the blocklist";
    assert_eq!(blocked.stderr.contains(warning), lacks_blocks, "{blocked}");
    assert_blocked(&fleet, &attacker, enforcing_nodes);

    force_leader(true);
    fleet.apply_and_wait(2, &fleet.spec("second"));
    for args in [["node", "drain", "n3"], ["node", "undrain", "n3"]] {
        fleet.client().run(&args).expect_code(0);
    }
    assert_blocked(&fleet, &attacker, enforcing_nodes);
    let output = block("203.0.113.7");
    assert_eq!(
        output.code,
        Some(if lacks_blocks { 3 } else { 0 }),
        "{output}"
    );

    force_leader(false);
    let unblocked = fleet.client_for(2).run(&["unblock", ATTACKER]);
    unblocked.expect_code(i32::from(lacks_blocks));
    assert_served(&fleet, &attacker, &fleet.node_numbers());
    fleet.apply_and_wait(2, &fleet.spec("third"));
}

#[test]
#[ignore = "needs root"]
fn follower_relays_the_largest_block_request() {
    let (fleet, _) = Fleet::start_serving();
    let follower = fleet.client_for(fleet.wait_follower());
    let networks: Vec<_> = (0..10_000)
        .map(|index| format!("100.64.{}.{}", index / 256, index % 256))
        .collect();
    let block = |extra_args: &[&str]| {
        let mut args = vec!["block"];
        args.extend(
            networks
                .iter()
                .map(String::as_str)
                .chain(extra_args.iter().copied()),
        );
        follower.run(&args)
    };

    // A request with an oversized comment, or with more than 10,000 networks, is rejected.
    block(&["-m", &"x".repeat(5_000)]).expect_stderr(&["comment", "4096"]);
    block(&["100.65.0.1"]).expect_stderr(&["10001", "deny_file"]);
    block(&[]).expect_code(0);
    assert_eq!(list_blocks(&fleet).networks.len(), 10_000);
}
