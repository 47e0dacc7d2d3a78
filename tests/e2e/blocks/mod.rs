//! Blocks (`hafleet block`) and deny lists (`deny_file` in the spec) reject clients by address. Both take effect on
//! every node without a reload, and last until they expire or are removed.

mod fail2ban;
mod user_agents;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::previous_hafleet;
use hafleet_tests::namespace::Namespace;
use hafleet_tests::request::{RESPONSE_TIMEOUT, RequestError, http_get_from};
use hafleet_tests::{CliClient, Fleet, disk, repeat_for, wait_for, wait_until};

use crate::{EXIT_FAILED, EXIT_INVALID, EXIT_REFUSED};

/// The address of the host that `Fleet::add_external_host(1)` creates. Host 2 is 10.77.0.202.
const ATTACKER: &str = "10.77.0.201";

fn send_request(client: &Namespace, target: SocketAddr) -> Result<(), RequestError> {
    http_get_from(client, target, RESPONSE_TIMEOUT).map(drop)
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
fn block_applies_to_all_nodes_and_lockouts_are_rejected() {
    let (fleet, _) = Fleet::start_serving();
    let attacker = fleet.add_external_host(1);
    let stopped = fleet.wait_follower();
    let all = fleet.node_numbers();
    let running = fleet.all_except(&[stopped]);
    assert_served(&fleet, &attacker, &all);
    let processes_before: Vec<_> = all
        .iter()
        .map(|number| fleet.node(*number).wait_single_haproxy())
        .collect();

    // Stop one agent. `block` then applies to the other nodes, and warns about the stopped node. Clients that are not
    // blocked are still served.
    fleet.kill_agent(stopped);
    // Wait until the leader considers the stopped node dead. Until then, `block` would fail instead of warning.
    let leader = fleet.wait_leader();
    wait_for(
        "the leader detects the stopped agent",
        FLEET_TIMEOUT,
        || {
            let nodes = fleet.status_of(leader)?.nodes;
            let is_dead = nodes.iter().any(|node| {
                node.id == fleet.node(stopped).id() && node.liveness() == Liveness::Dead
            });
            is_dead.then_some(()).ok_or(format!("{nodes:?}"))
        },
    );
    let blocked = fleet
        .client()
        .run(&["block", ATTACKER, "--for", "1h", "-m", "scans"]);
    let blocked = blocked.expect_code(0);
    eprintln!("blocked after {:?}", blocked.elapsed);
    assert_blocked(&fleet, &attacker, &running);
    let warning = format!("not applied on {}", fleet.node(stopped).id());
    assert!(blocked.stderr.contains(&warning), "{blocked}");
    fleet.assert_serves(running[0], "first");

    // The stopped node catches up without a reload, and the block survives a new spec.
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

    // The block appears in the list, the status and the audit log.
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
        let rejected = fleet
            .client()
            .run(&["block", network])
            .expect_code(EXIT_REFUSED);
        assert!(rejected.stderr.contains(reason), "{rejected}");
    }

    fleet.ca().issue_user("vera", "viewer");
    let vera = fleet.client_as("vera", &all);
    vera.run(&["block", ATTACKER]).expect_code(EXIT_REFUSED);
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
fn shorter_block_never_shortens_a_longer_one() {
    let fleet = Fleet::builder().nodes(1).start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    let (attacker, other) = (fleet.add_external_host(1), fleet.add_external_host(2));
    let block = |args: &[&str]| {
        let output = fleet.client().run(&[&["block", "add"], args].concat());
        output.expect_code(0).stdout
    };
    block(&[ATTACKER, "--for", "forever", "-m", "never again"]);
    let output = block(&[ATTACKER, "10.77.0.202", "--for", "1s"]);
    wait_for("the short block expires", FLEET_TIMEOUT, || {
        send_request(&other, fleet.node(1).traffic_address()).map_err(|error| error.to_string())
    });
    assert_blocked(&fleet, &attacker, &[1]);
    // The output mentions the longer block that was kept.
    assert!(output.contains("never again"), "{output}");
    let output = block(&[ATTACKER, "--for", "1h"]);
    assert!(output.contains("nothing was written"), "{output}");
}

#[test]
#[ignore = "needs root"]
fn exact_removal_keeps_and_lists_overlapping_blocks() {
    let (fleet, _) = Fleet::start_serving();
    let (attacker, neighbour) = (fleet.add_external_host(1), fleet.add_external_host(2));
    let client = fleet.client_for(fleet.wait_follower());
    let all = fleet.node_numbers();
    let run = |line: &str| client.run(&line.split(' ').collect::<Vec<_>>());
    run("block add 10.77.0.200/30 10.77.0.201").expect_code(0);
    run("block remove 10.77.0.201").expect_failure(EXIT_INVALID, &["10.77.0.200/30", "--exact"]);

    // Removing the narrower block creates no exception in the wider one.
    let removed = run("block remove --exact 10.77.0.201").expect_code(0);
    assert!(removed.stdout.contains("10.77.0.200/30"), "{removed}");
    assert_eq!(list_blocks(&fleet).networks.len(), 1);
    assert_blocked(&fleet, &attacker, &all);
    let repeated = run("block remove --exact 10.77.0.201 -o json").expect_code(0);
    let repeated: v1::WriteBlocksResponse = repeated.json();
    assert!(repeated.unchanged);
    assert_eq!(repeated.remaining[0].network, "10.77.0.200/30");

    // Removing the wider block keeps the narrower one.
    run("block add 10.77.0.201 --owner waf").expect_code(0);
    let removed = run("block remove --exact 10.77.0.200/30").expect_code(0);
    assert!(removed.stdout.contains("owner waf"), "{removed}");
    assert_blocked(&fleet, &attacker, &all);
    assert_served(&fleet, &neighbour, &all);

    // With `--owner`, only that owner's block is removed.
    run("block remove 10.77.0.201 --owner other").expect_code(0);
    run("block remove 10.77.0.201 --owner wäf").expect_failure(EXIT_INVALID, &["owner", "ASCII"]);
    assert_blocked(&fleet, &attacker, &all);
    run("block remove 10.77.0.201 --owner waf").expect_code(0);
    assert_served(&fleet, &attacker, &all);
}

#[test]
#[ignore = "needs root"]
fn unenforced_blocks_are_reported_until_the_rule_is_added() {
    let fleet = Fleet::builder().nodes(1).start();
    let attacker = fleet.add_external_host(1);
    // This spec is a verbatim haproxy.cfg, so hafleet does not add the HAProxy rule that rejects blocked clients. The
    // user has to write that rule, and the parameter `rule` inserts it.
    let spec = |rule: &str| {
        let address = fleet.node(1).traffic_address();
        format!(
            "version: 1\nhaproxy_cfg: |\n  defaults\n    mode http\n    timeout client 5s\n  frontend web\n    \
             bind {address}\n    {rule}\n    http-request return status 200 content-type text/plain string ok\n"
        )
    };
    // Waits until the problem `blocks-not-enforced` is reported or, if `is_expected` is false, has cleared.
    let wait_for_problem = |is_expected: bool| {
        wait_for("the status matches the responses", FLEET_TIMEOUT, || {
            let problems = fleet.client().status()?.problems;
            let mut ids = problems.iter().map(|problem| problem.id.as_str());
            let is_reported = ids.any(|id| id == "blocks-not-enforced");
            (is_reported == is_expected)
                .then_some(())
                .ok_or(format!("{problems:?}"))
        });
    };
    let no_rule = "";
    fleet.apply_and_wait(1, &spec(no_rule));
    let blocked = fleet.client().run(&["block", "add", ATTACKER]);
    let blocked = blocked.expect_failure(EXIT_FAILED, &["no rule that rejects blocked clients"]);
    wait_for_problem(true);
    assert_served(&fleet, &attacker, &[1]);

    // The error message quotes the missing rule.
    let rule = blocked.stderr.split('`').nth(1).unwrap();
    fleet.apply_and_wait(1, &spec(rule));
    wait_for_problem(false);
    assert_blocked(&fleet, &attacker, &[1]);
}

#[test]
#[ignore = "needs root"]
fn broken_feed_keeps_the_previous_list() {
    let fleet = Fleet::builder().nodes(1).start();
    let attacker = fleet.add_external_host(1);
    let apply = |field: &str, network: &str| {
        let rule = format!("access: [{{{field}: feed.txt}}]\n    default_backend:");
        let spec = fleet.spec("first").replacen("default_backend:", &rule, 1);
        fleet.apply_and_wait(1, &format!("{spec}files: {{feed.txt: \"{network}\\n\"}}\n"));
    };
    apply("deny_file", "192.0.2.0");
    assert_served(&fleet, &attacker, &[1]);
    let put = |content: &str, options: &[&str]| {
        let file = fleet.scratch().file("feed.txt", content);
        let args = ["file", "put", "feed.txt", file.to_str().unwrap_or_default()];
        fleet.client().run(&[&args[..], options].concat())
    };

    // A *feed* is a job that regularly replaces a file, here a deny list. This list has 21 networks and one invalid
    // line.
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
    // An error page is rejected as a failed download, and so is a list that has shrunk by more than half.
    put("<h1>Busy</h1>\n", &[])
        .expect_failure(EXIT_INVALID, &["networks to none", "--allow-shorter"]);
    put(&networks(10).collect::<String>(), &[])
        .expect_failure(EXIT_INVALID, &["shrank from 21 networks"]);
    assert_blocked(&fleet, &attacker, &[1]);
    wait_for("the problem is reported", FLEET_TIMEOUT, || {
        is_reported().then_some(()).ok_or("")
    });
    put("192.0.2.1\n", &["--allow-shorter", "--wait", "30s"]).expect_code(0);
    assert_served(&fleet, &attacker, &[1]);
    wait_for("the problem clears", FLEET_TIMEOUT, || {
        (!is_reported()).then_some(()).ok_or("")
    });

    // An empty allow list is rejected too, unless the user confirms it or the file has a comment.
    apply("allow_file", ATTACKER);
    put("", &["--feed"]).expect_failure(EXIT_INVALID, &["an allow list", "--allow-shorter"]);
    wait_for("the problem is reported", FLEET_TIMEOUT, || {
        is_reported().then_some(()).ok_or("")
    });
    assert_served(&fleet, &attacker, &[1]);
    put("", &["--allow-shorter", "--wait", "30s"]).expect_code(0);
    assert_blocked(&fleet, &attacker, &[1]);
    put(ATTACKER, &["--wait", "30s"]).expect_code(0);
    assert_served(&fleet, &attacker, &[1]);
    put("; closed\n", &["--wait", "30s"]).expect_code(0);
    assert_blocked(&fleet, &attacker, &[1]);
}

#[test]
#[ignore = "needs root"]
fn third_party_deny_lists_are_normalized_and_cause_no_lockout() {
    let fleet = Fleet::builder().nodes(1).start();
    let client = fleet.client();
    let attacker = fleet.add_external_host(1);
    let other_client = fleet.add_external_host(2);
    let deny_rule = "access: [{deny_file: feed.txt}]\n    default_backend:";
    let spec = fleet
        .spec("first")
        .replacen("default_backend:", deny_rule, 1);
    // Applies a spec with `entry` as the value of `feed.txt`. Asserts that an offline `spec check` has the same result.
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
        .expect_failure(EXIT_INVALID, &["files.feed.txt", "line 2"]);

    // `file put` skips entries that would lock out all clients or a node, unless `--force` is given.
    let feed = format!("{{\"cidr\": \"::ffff:{ATTACKER}\"}}\n0.0.0.0/0\n10.77.0.0/16\n");
    put(&feed, &[]).expect_stderr(&["line 2 (0.0.0.0/0) is skipped", "load balancer n1"]);
    assert_blocked(&fleet, &attacker, &[1]);
    assert_served(&fleet, &other_client, &[1]);
    put(&feed, &["--force"]);
    assert_blocked(&fleet, &other_client, &[1]);
    // `apply` accepts a very wide entry in an inline list, but warns about it.
    check_and_apply(r#""128.0.0.0/1\n""#)
        .expect_code(0)
        .expect_stderr(&["128.0.0.0/1 is denied"]);

    // `hafleet block` also accepts a range.
    client
        .run(&["block", "10.77.0.200-10.77.0.201"])
        .expect_code(0);
    assert_blocked(&fleet, &attacker, &[1]);
    assert_served(&fleet, &other_client, &[1]);
}

/// Restarts the leader until one of the given nodes leads. A restarted agent waits before it claims leadership, so each
/// restart changes the leader.
fn move_leadership_to_one_of(fleet: &Fleet, numbers: &[usize]) {
    let mut kills = 0;
    while !numbers.contains(&fleet.wait_leader()) {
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
}

/// If the variable `HAFLEET_PREVIOUS` names an older binary, node 1 runs that binary.
#[test]
#[ignore = "needs root"]
fn blocks_survive_a_leader_of_the_previous_version() {
    let previous = previous_hafleet();
    let fleet = Fleet::builder().settings(move |settings| {
        if settings.id == "n1"
            && let Some(previous) = &previous
        {
            settings.binary.clone_from(previous);
        }
    });
    let fleet = fleet.start();
    let attacker = fleet.add_external_host(1);

    move_leadership_to_one_of(&fleet, &[2, 3]);
    fleet.apply_and_wait(2, &fleet.spec("first"));
    let block = |network: &str| fleet.client_for(2).run(&["block", network]);
    block(ATTACKER).expect_code(0);
    assert_blocked(&fleet, &attacker, &[1, 2, 3]);

    // Node 1 has the lowest ID, so it wins the next election.
    move_leadership_to_one_of(&fleet, &[1]);
    // The block survives node 1's writes to the spec and the overrides.
    fleet.apply_and_wait(2, &fleet.spec("second"));
    for args in [["node", "drain", "n3"], ["node", "undrain", "n3"]] {
        fleet.client().run(&args).expect_code(0);
    }
    assert_blocked(&fleet, &attacker, &[1, 2, 3]);
    block("203.0.113.7").expect_code(0);
    // `--owner waf` removes only the blocks that `waf` owns, so this block must remain.
    let remove_if_owned_by_waf = ["block", "remove", ATTACKER, "--owner", "waf"];
    fleet
        .client_for(2)
        .run(&remove_if_owned_by_waf)
        .expect_code(0);
    assert_blocked(&fleet, &attacker, &[1, 2, 3]);

    move_leadership_to_one_of(&fleet, &[2, 3]);
    let unblocked = fleet.client_for(2).run(&["unblock", ATTACKER]);
    unblocked.expect_code(0);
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

#[test]
#[ignore = "needs root"]
fn unsaved_block_survives_a_restart_of_the_agent() {
    if !disk::supports_loop_devices() {
        return;
    }
    let fleet = Fleet::builder().breakable_disks().start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    let attacker = fleet.add_external_host(1);
    let follower = fleet.wait_follower();
    let client = fleet.client_for(fleet.wait_leader());
    client.run(&["block", "add", "192.0.2.1"]).expect_code(0);
    let node = fleet.node(follower);
    disk::abort_file_system(&node.settings().data_dir());
    // The command reports the follower's failed write.
    client.run(&["block", "add", ATTACKER]);
    wait_until("the follower enforces the block", FLEET_TIMEOUT, || {
        send_request(&attacker, node.traffic_address()) == Err(RequestError::Status(403))
    });

    fleet.kill_agent(follower);
    disk::repair(&node.settings().data_dir());
    // The partition keeps the agent from fetching the blocklist.
    fleet.partition(follower);
    node.start_agent();
    // This outlasts the agent's wait for a leader.
    repeat_for(Instant::now(), Duration::from_secs(7), || {
        assert_blocked(&fleet, &attacker, &[follower]);
    });
    node.wait_single_haproxy().kill();
    wait_until("the agent restarts HAProxy", FLEET_TIMEOUT, || {
        fleet.http_get(follower).is_ok()
    });
    assert_blocked(&fleet, &attacker, &[follower]);

    client.run(&["block", "remove", ATTACKER]).expect_code(0);
    fleet.heal(follower);
    wait_until("the follower lifts the block", FLEET_TIMEOUT, || {
        send_request(&attacker, node.traffic_address()).is_ok()
    });
}

#[test]
#[ignore = "needs root"]
fn block_is_not_confirmed_while_a_new_process_lacks_it() {
    let fleet = Fleet::builder().nodes(1).start();
    let spec = fleet.spec("first");
    fleet.apply_and_wait(1, &spec);
    let attacker = fleet.add_external_host(1);
    // The script pauses a new process that has loaded its maps, for as long as the marker exists.
    let marker = fleet.scratch().new_path("paused");
    let script = format!(
        "core.register_init(function()\n  io.open({marker:?}, 'w'):close()\n  while os.rename({marker:?}, {marker:?}) do end\nend)\n"
    );
    let script = fleet.scratch().file("pause.lua", &script);
    let spec = format!("{spec}global: {{raw: ['lua-load {}']}}\n", script.display());
    let client = fleet.client();
    client.apply(&spec, &[]).expect_code(0);
    wait_until("the new process pauses", FLEET_TIMEOUT, || marker.exists());

    let block = || client.run(&["block", "add", ATTACKER]);
    let during_reload = block();
    assert_blocked(&fleet, &attacker, &[1]);
    std::fs::remove_file(&marker).expect("the marker exists");
    during_reload.expect_failure(EXIT_FAILED, &["n1"]);
    wait_until("the block is confirmed", FLEET_TIMEOUT, || {
        block().code == Some(0)
    });
    assert_blocked(&fleet, &attacker, &[1]);
}
