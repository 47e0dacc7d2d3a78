//! Overrides, such as drains and weights, take effect on all nodes without a reload, survive restarts, and expire.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_tests::agent::AgentSettings;
use hafleet_tests::backend::BackendServer;
use hafleet_tests::clock;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::process::Process;
use hafleet_tests::spec::{MARKER_HEADER, TRAFFIC_PORT};
use hafleet_tests::{CommandOutput, Fleet, repeat_for, wait_for, wait_until};

use crate::{EXIT_INVALID, EXIT_REFUSED};

const TWO_HOURS_IN_SECONDS: i64 = 2 * 3_600;

/// Starts three nodes whose backend `app` has the servers `s8101` to `s8104`. Each responds with its own name.
fn start_fleet() -> (Fleet, Vec<BackendServer>) {
    start_fleet_with(|_| {})
}

fn start_fleet_with(adjust: impl Fn(&mut AgentSettings) + 'static) -> (Fleet, Vec<BackendServer>) {
    let fleet = Fleet::builder().settings(adjust).start();
    let servers = fleet.start_servers(8101..8105);
    fleet.apply_and_wait(1, &spec("first", &servers));
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    (fleet, servers)
}

/// Returns a spec with `servers`. HAProxy sends `marker` in a response header, so changing `marker` forces a reload.
fn spec(marker: &str, servers: &[BackendServer]) -> String {
    let server_line = |server: &BackendServer| {
        let (address, port) = (server.address().ip(), server.address().port());
        format!("      - {{ name: s{port}, address: {address}, port: {port} }}\n")
    };
    let servers: String = servers.iter().map(server_line).collect();
    let head = hafleet_tests::spec::marked_spec(marker, &[]);
    format!("{head}{servers}")
}

fn haproxy_processes(fleet: &Fleet) -> Vec<Process> {
    let numbers = fleet.node_numbers().into_iter();
    numbers
        .map(|number| fleet.node(number).wait_single_haproxy())
        .collect()
}

fn start_load(fleet: &Fleet) -> Load {
    let numbers = fleet.node_numbers().into_iter();
    let targets = numbers
        .map(|number| fleet.node(number).traffic_address())
        .collect();
    Load::start(fleet.outside(), LoadPlan { targets, rate: 150 })
}

/// Runs a `hafleet server` command through node `number`, and waits until all nodes have applied it.
#[track_caller]
fn apply_server_command(fleet: &Fleet, number: usize, args: &[&str]) -> CommandOutput {
    let args = [&["server"], args, &["--wait"]].concat();
    fleet.client_for(number).run(&args).expect_code(0)
}

fn list_overrides(fleet: &Fleet, number: usize) -> v1::ListOverridesResponse {
    let args = ["overrides", "--output", "json"];
    fleet.client_for(number).run(&args).expect_code(0).json()
}

/// Asserts that every node routes to exactly `servers`. First checks, without waiting, that no other server responds.
/// Then polls until each of `servers` has responded. The second step polls because background load also advances the
/// round robin, so a fixed number of requests could miss a server.
fn assert_served_from(fleet: &Fleet, servers: &[BackendServer]) {
    let name = |server: &BackendServer| format!("s{}", server.address().port());
    let expected: BTreeSet<_> = servers.iter().map(name).collect();
    for number in fleet.node_numbers() {
        for _ in 0..8 {
            let body = fleet.http_get(number).map(|response| response.body);
            let is_expected = body.as_ref().is_ok_and(|body| expected.contains(body));
            assert!(is_expected, "node {number}: {body:?}");
        }
    }
    fleet.wait_routes_to(&fleet.node_numbers(), servers);
}

/// Asserts that no node reports a difference between its running HAProxy and its desired state.
fn assert_no_drift(fleet: &Fleet) {
    for number in fleet.node_numbers() {
        let id = fleet.node(number).id().to_owned();
        let args = ["node", "show", &id, "--output", "json"];
        let detail: v1::NodeDetail = fleet.client().run(&args).expect_code(0).json();
        assert!(detail.drift.is_empty(), "{detail:#?}");
    }
}

#[test]
#[ignore = "needs root"]
fn overrides_apply_without_reloads_or_failed_requests() {
    let (fleet, servers) = start_fleet();
    let follower = fleet.wait_follower();
    let processes_before = haproxy_processes(&fleet);
    let load = start_load(&fleet);
    apply_server_command(&fleet, follower, &["drain", "app/s8101"]);
    assert_served_from(&fleet, &servers[1..]);
    apply_server_command(&fleet, follower, &["maint", "app/s8102", "-m", "disks"]);
    assert_served_from(&fleet, &servers[2..]);
    apply_server_command(&fleet, follower, &["weight", "app/s8103", "0"]);
    assert_served_from(&fleet, &servers[3..]);

    let list = list_overrides(&fleet, follower);
    let names: Vec<_> = list
        .servers
        .iter()
        .map(|item| item.server.as_str())
        .collect();
    assert_eq!(names, ["s8101", "s8102", "s8103"], "{list:#?}");
    let provenance = list.servers[1].provenance.clone().unwrap_or_default();
    assert_eq!(provenance.author, "ada (admin)");
    assert_eq!(
        (provenance.comment.as_str(), provenance.until),
        ("disks", None)
    );
    assert_eq!(list.servers[2].weight, Some(0));
    let table = fleet.client().run(&["overrides"]).expect_code(0);
    for expected in ["app/s8102", "maint", "disks", "weight 0", "ada (admin)"] {
        assert!(
            table.stdout.contains(expected),
            "{expected:?} is not in {table}"
        );
    }

    // `plan` does not count overrides as changes, so the plan for the current spec is empty.
    let file = fleet.scratch().file("same.yaml", &spec("first", &servers));
    let file = file.to_str().expect("a UTF-8 path");
    let plan = fleet.client().run(&["plan", file, "--output", "json"]);
    let plan: v1::PlanSpecResponse = plan.expect_code(0).json();
    for node in &plan.nodes {
        assert_eq!(node.change, "nothing", "{plan:#?}");
    }

    for path in ["app/s8101", "app/s8102"] {
        apply_server_command(&fleet, follower, &["ready", path]);
    }
    // Without a value, `weight` removes the override.
    apply_server_command(&fleet, follower, &["weight", "app/s8103"]);
    assert_served_from(&fleet, &servers);
    load.stop_expecting_no_errors();
    assert_eq!(
        haproxy_processes(&fleet),
        processes_before,
        "no HAProxy was reloaded"
    );
    assert!(list_overrides(&fleet, follower).servers.is_empty());
    assert_no_drift(&fleet);
    let repeated = fleet.client().run(&["server", "ready", "app/s8101"]);
    let repeated = repeated.expect_code(0);
    assert!(
        repeated.stdout.contains("no change was needed"),
        "{repeated}"
    );
}

#[test]
#[ignore = "needs root"]
fn overrides_survive_reloads_and_restarts() {
    let (fleet, servers) = start_fleet();
    apply_server_command(&fleet, 1, &["drain", "app/s8101"]);
    apply_server_command(&fleet, 1, &["maint", "app/s8102"]);
    apply_server_command(&fleet, 1, &["weight", "app/s8103", "0"]);

    let load = start_load(&fleet);
    let processes_before = haproxy_processes(&fleet);
    fleet.apply_and_wait(1, &spec("second", &servers));
    fleet.wait_served("second");
    wait_for("the old processes have exited", FLEET_TIMEOUT, || {
        let current = haproxy_processes(&fleet);
        let is_new = current
            .iter()
            .all(|process| !processes_before.contains(process));
        is_new.then_some(()).ok_or_else(|| format!("{current:?}"))
    });
    assert_served_from(&fleet, &servers[3..]);

    for number in fleet.node_numbers() {
        fleet.restart_agent(number);
    }
    fleet.wait_formed();
    assert_served_from(&fleet, &servers[3..]);
    load.stop_expecting_no_errors();

    // The overrides also survive a crash of HAProxy.
    let follower = fleet.wait_follower();
    fleet.node(follower).wait_single_haproxy().kill();
    fleet.wait_routes_to(&[follower], &servers[3..]);
    assert_no_drift(&fleet);
    // Kill both the agent and HAProxy. The restarted agent must start HAProxy with all overrides.
    fleet.kill_agent(follower);
    fleet.node(follower).wait_single_haproxy().kill();
    fleet.restart_agent(follower);
    fleet.wait_routes_to(&[follower], &servers[3..]);
    fleet.wait_formed();
    apply_server_command(&fleet, 1, &["ready", "app/s8101"]);
    apply_server_command(&fleet, 1, &["ready", "app/s8102"]);
    apply_server_command(&fleet, 1, &["weight", "app/s8103"]);
    assert_served_from(&fleet, &servers);
}

/// Like [`spec`], but as a verbatim haproxy.cfg in the field `haproxy_cfg`.
fn raw_spec(marker: &str, servers: &[BackendServer]) -> String {
    let server_line = |server: &BackendServer| {
        let address = server.address();
        format!("    server s{} {address}\n", address.port())
    };
    let servers: String = servers.iter().map(server_line).collect();
    let text = format!(
        "\
defaults
    mode http
    timeout connect 2s
    timeout client 10s
    timeout server 10s
frontend web
    bind :{TRAFFIC_PORT}
    http-response set-header {MARKER_HEADER} {marker}
    default_backend app
backend app
{servers}"
    );
    let indented: String = text.lines().map(|line| format!("  {line}\n")).collect();
    format!("version: 1\nhaproxy_cfg: |\n{indented}")
}

#[test]
#[ignore = "needs root"]
fn overrides_apply_to_servers_in_haproxy_cfg() {
    let fleet = Fleet::builder().start();
    let servers = fleet.start_servers(8101..8104);
    fleet.apply_and_wait(1, &raw_spec("first", &servers));
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    let follower = fleet.wait_follower();
    let processes_before = haproxy_processes(&fleet);
    let load = start_load(&fleet);
    apply_server_command(&fleet, follower, &["drain", "app/s8101"]);
    apply_server_command(&fleet, follower, &["maint", "app/s8102", "-m", "disks"]);
    assert_served_from(&fleet, &servers[2..]);
    assert_eq!(
        haproxy_processes(&fleet),
        processes_before,
        "no HAProxy was reloaded"
    );
    assert_no_drift(&fleet);

    // Weights in a `haproxy_cfg` cannot be overridden, and unknown servers are rejected.
    let weight = fleet.client().run(&["server", "weight", "app/s8103", "5"]);
    let weight = weight.expect_code(EXIT_INVALID);
    assert!(
        weight.stderr.contains("change its weight there"),
        "{weight}"
    );
    let unknown_server = fleet.client().run(&["server", "drain", "app/s9"]);
    let unknown_server = unknown_server.expect_code(EXIT_INVALID);
    assert!(unknown_server.stderr.contains("s8101"), "{unknown_server}");

    // The overrides survive a reload and a crash of HAProxy.
    fleet.apply_and_wait(1, &raw_spec("second", &servers));
    fleet.wait_served("second");
    fleet.wait_routes_to(&fleet.node_numbers(), &servers[2..]);
    load.stop_expecting_no_errors();
    fleet.node(follower).wait_single_haproxy().kill();
    fleet.wait_routes_to(&[follower], &servers[2..]);
    fleet.wait_formed();
    apply_server_command(&fleet, 1, &["ready", "app/s8101"]);
    apply_server_command(&fleet, 1, &["ready", "app/s8102"]);
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    assert_no_drift(&fleet);
}

#[test]
#[ignore = "needs root"]
fn timed_override_expires_even_without_a_quorum() {
    let (fleet, servers) = start_fleet();
    let processes_before = haproxy_processes(&fleet);
    apply_server_command(&fleet, 1, &["maint", "app/s8101", "--for", "12s"]);
    let initial_revision = list_overrides(&fleet, 1)
        .revision
        .unwrap_or_default()
        .revision;
    assert_served_from(&fleet, &servers[1..]);
    // The override expires after 12 s, and the server returns to service.
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    assert!(list_overrides(&fleet, 1).servers.is_empty());
    wait_for(
        "the leader removes the expired override",
        FLEET_TIMEOUT,
        || {
            let revision = list_overrides(&fleet, 2).revision.unwrap_or_default();
            let is_expiry =
                revision.revision != initial_revision && revision.author.contains("expiry");
            is_expiry
                .then_some(())
                .ok_or_else(|| format!("{revision:?}"))
        },
    );

    // A timed override also expires on a node that has lost the leader and the quorum.
    apply_server_command(&fleet, 1, &["drain", "app/s8102", "--for", "12s"]);
    let survivor = fleet.wait_follower();
    for number in fleet.node_numbers() {
        if number != survivor {
            fleet.kill_agent(number);
        }
    }
    fleet.wait_routes_to(&[survivor], &servers);
    assert_eq!(
        haproxy_processes(&fleet),
        processes_before,
        "no HAProxy was reloaded"
    );
}

/// Returns the clock skews that node `number` reports, as `(node ID, seconds ahead)`.
fn clock_offsets(fleet: &Fleet, number: usize) -> Result<Vec<(String, i64)>, String> {
    let nodes = fleet.status_of(number)?.nodes.into_iter();
    let ahead = nodes.filter_map(|node| Some((node.id, node.clock_ahead?.seconds)));
    Ok(ahead.collect())
}

#[test]
#[ignore = "needs root"]
fn override_duration_ignores_a_skewed_follower_clock() {
    let (fleet, servers) = start_fleet_with(clock::enable);
    let (leader, skewed) = (fleet.wait_leader(), fleet.wait_follower());
    clock::set_offset(fleet.node(skewed).settings(), TWO_HOURS_IN_SECONDS);
    apply_server_command(&fleet, leader, &["maint", "app/s8101", "--for", "1h"]);
    // The follower's clock is 2 h ahead, so the one-hour override looks expired. The follower must still apply it.
    assert_served_from(&fleet, &servers[1..]);
    fleet.restart_agent(skewed);
    fleet.wait_formed();
    assert_served_from(&fleet, &servers[1..]);

    let id = fleet.node(skewed).id();
    wait_for(
        "the clock skew is reported",
        FLEET_TIMEOUT,
        || match clock_offsets(&fleet, leader)?.as_slice() {
            [(node, ahead)] if node == id && (7_190..7_210).contains(ahead) => Ok(()),
            other => Err(format!("{other:?}")),
        },
    );
    let table = fleet.client_for(leader).run(&["status"]).expect_code(0);
    let expected = format!("{id}: clock is 2 h ahead of the other nodes");
    assert!(table.stdout.contains(&expected), "{table}");
}

#[test]
#[ignore = "needs root"]
fn override_duration_survives_failover_to_a_skewed_leader() {
    let (fleet, servers) = start_fleet_with(clock::enable);
    let old_leader = fleet.wait_leader();
    let others = fleet.all_except(&[old_leader]);
    for number in &others {
        clock::set_offset(fleet.node(*number).settings(), TWO_HOURS_IN_SECONDS);
    }
    apply_server_command(&fleet, old_leader, &["maint", "app/s8101", "--for", "1h"]);
    fleet.kill_agent(old_leader);
    let new_leader = fleet.wait_leader();
    let drain = ["server", "drain", "app/s8102", "--for", "12s"];
    fleet.client_for(new_leader).run(&drain).expect_code(0);
    fleet.wait_routes_to(&others, &servers[2..]);
    // Both overrides keep their durations, although the leaders that set them had different clocks.
    let list = list_overrides(&fleet, new_leader).servers;
    let durations = list.iter().map(|server| {
        let provenance = server.provenance.clone().unwrap_or_default();
        let (since, until) = (provenance.since, provenance.until);
        until.unwrap_or_default().seconds - since.unwrap_or_default().seconds
    });
    assert_eq!(durations.collect::<Vec<_>>(), [3_600, 12], "{list:#?}");
    fleet.restart_agent(old_leader);
    fleet.wait_formed();
    // Despite the skew, all nodes agree that the 12-second override has expired and the one-hour override has not.
    fleet.wait_routes_to(&fleet.node_numbers(), &servers[1..]);
    assert_served_from(&fleet, &servers[1..]);
}

#[test]
#[ignore = "needs root"]
fn override_survives_a_restart_of_an_isolated_node_whose_clock_has_jumped() {
    let (fleet, servers) = start_fleet_with(clock::enable);
    let (leader, skewed) = (fleet.wait_leader(), fleet.wait_follower());
    apply_server_command(&fleet, leader, &["maint", "app/s8101", "--for", "1h"]);
    assert_served_from(&fleet, &servers[1..]);
    fleet.partition(skewed);
    clock::set_offset(fleet.node(skewed).settings(), TWO_HOURS_IN_SECONDS);
    fleet.restart_agent(skewed);
    wait_until("the node leads on its own", FLEET_TIMEOUT, || {
        let leadership = fleet
            .status_of(skewed)
            .ok()
            .and_then(|status| status.leadership);
        leadership.is_some_and(|leadership| leadership.leader == fleet.node(skewed).id())
    });
    repeat_for(Instant::now(), Duration::from_secs(3), || {
        let responding = fleet.responding_servers(skewed, 6).unwrap();
        assert!(!responding.contains("s8101"), "{responding:?}");
    });
}

#[test]
#[ignore = "needs root"]
fn drained_node_is_reported_and_keeps_serving() {
    let (fleet, servers) = start_fleet();
    let client = fleet.client();
    let drained = client
        .run(&["node", "drain", "n2", "--for", "2h", "-m", "kernel"])
        .expect_code(0);
    assert!(drained.stdout.contains("n2 is drained until"), "{drained}");
    wait_for("all nodes report the drain", FLEET_TIMEOUT, || {
        for number in fleet.node_numbers() {
            let status = fleet.status_of(number)?;
            let is_drained = |node: &v1::NodeStatus| node.drained.is_some();
            let drained: Vec<_> = status
                .nodes
                .iter()
                .filter(|node| is_drained(node))
                .collect();
            if !matches!(drained.as_slice(), [node] if node.id == "n2") {
                return Err(format!("{number}: {drained:#?}"));
            }
        }
        Ok(())
    });
    let table = client.run(&["status"]).expect_code(0);
    for expected in ["drained by ada (admin) until", "kernel"] {
        assert!(
            table.stdout.contains(expected),
            "{expected:?} is not in {table}"
        );
    }
    assert_served_from(&fleet, &servers);

    // Undraining is idempotent.
    let undrained = client.run(&["node", "undrain", "n2", "--output", "json"]);
    let undrained: v1::WriteOverrideResponse = undrained.expect_code(0).json();
    assert!(
        undrained.committed && !undrained.unchanged,
        "{undrained:#?}"
    );
    let repeated = client.run(&["node", "undrain", "n2", "--output", "json"]);
    let repeated: v1::WriteOverrideResponse = repeated.expect_code(0).json();
    assert!(repeated.unchanged, "{repeated:#?}");
}

#[test]
#[ignore = "needs root"]
fn override_requires_an_existing_server_but_outlives_its_removal() {
    let (fleet, servers) = start_fleet();
    let run = |args: &[&str]| fleet.client().run(args);
    run(&["node", "drain", "n9"]).expect_failure(EXIT_INVALID, &["no node n9", "n1, n2, n3"]);
    run(&["server", "drain", "ap/s8101"]).expect_failure(EXIT_INVALID, &["no backend ap", "app"]);
    run(&["server", "drain", "app/s810"])
        .expect_failure(EXIT_INVALID, &["no server s810", "s8101"]);
    run(&["server", "drain", "app"]).expect_code(EXIT_INVALID);
    run(&["server", "weight", "app/s8101", "257"]).expect_code(EXIT_INVALID);
    run(&["node", "undrain", "n1", "--wait"]).expect_code(EXIT_INVALID);
    assert!(list_overrides(&fleet, 1).servers.is_empty());

    // All overrides of a server share one expiry time. After a permanent `maint`, a weight with `--for` is therefore
    // rejected.
    apply_server_command(&fleet, 1, &["maint", "app/s8101"]);
    let conflicting_expiry = ["server", "weight", "app/s8101", "5", "--for", "1m"];
    run(&conflicting_expiry).expect_failure(EXIT_INVALID, &["share one expiry time"]);
    // An override outlives the removal of its server, and is listed as having no effect.
    fleet.apply_and_wait(1, &spec("second", &servers[1..]));
    fleet.wait_routes_to(&fleet.node_numbers(), &servers[1..]);
    let ineffective: BTreeSet<_> = list_overrides(&fleet, 2)
        .servers
        .into_iter()
        .map(|item| item.without_effect)
        .collect();
    assert!(
        ineffective
            .iter()
            .all(|reason| reason.contains("no server s8101"))
            && ineffective.len() == 1,
        "{ineffective:?}"
    );
    // When the server returns, its override applies again.
    fleet.apply_and_wait(1, &spec("third", &servers));
    fleet.wait_served("third");
    fleet.wait_routes_to(&fleet.node_numbers(), &servers[1..]);
    assert_eq!(list_overrides(&fleet, 2).servers[0].without_effect, "");
}

#[test]
#[ignore = "needs root"]
fn overrides_require_a_quorum() {
    let (fleet, servers) = start_fleet();
    apply_server_command(&fleet, 1, &["drain", "app/s8101"]);
    let survivor = fleet.wait_follower();
    for number in fleet.node_numbers() {
        if number != survivor {
            fleet.kill_agent(number);
        }
    }
    assert_eq!(fleet.wait_leader(), survivor);
    let client = fleet.client_for(survivor);
    for args in [
        &["server", "maint", "app/s8102"][..],
        &["server", "ready", "app/s8101"],
        &["node", "drain", "n1"],
    ] {
        let rejected = client.run(args).expect_code(EXIT_REFUSED);
        rejected.expect_stderr(&["2", "needs"]);
    }
    assert_served_from(&fleet, &servers[1..]);
    let forced = ["server", "maint", "app/s8102", "--force-without-majority"];
    client.run(&forced).expect_code(0);
    fleet.wait_routes_to(&[survivor], &servers[2..]);
}

#[test]
#[ignore = "needs root"]
fn concurrent_overrides_are_all_applied() {
    let (fleet, servers) = start_fleet();
    let set_overrides = |index: usize, server: &BackendServer| {
        let path = format!("app/s{}", server.address().port());
        let client = fleet.client_for(1 + index % 3);
        for args in [
            ["server", "weight", &path, "9"],
            ["server", "maint", &path, "-mx"],
        ] {
            client.run(&args).expect_code(0);
        }
    };
    std::thread::scope(|scope| {
        for (index, server) in servers[1..].iter().enumerate() {
            scope.spawn(move || set_overrides(index, server));
        }
    });
    let list = list_overrides(&fleet, fleet.wait_leader()).servers;
    assert_eq!(list.len(), servers.len() - 1, "{list:#?}");
    for server in &list {
        let actual = (server.state(), server.weight);
        assert_eq!(actual, (v1::ServerState::Maint, Some(9)), "{list:#?}");
    }
    fleet.wait_routes_to(&fleet.node_numbers(), &servers[..1]);
}

#[test]
#[ignore = "needs root"]
fn viewers_read_overrides_and_operators_write_them() {
    let (fleet, servers) = start_fleet();
    let follower = fleet.wait_follower();
    fleet.ca().issue_user("vera", "viewer");
    fleet.ca().issue_user("olaf", "operator");
    let (viewer, operator) = (
        fleet.client_as("vera", &[follower]),
        fleet.client_as("olaf", &[follower]),
    );
    for args in [
        &["server", "maint", "app/s8101"][..],
        &["server", "ready", "app/s8101"],
        &["server", "weight", "app/s8101", "1"],
        &["node", "drain", "n1"],
        &["node", "undrain", "n1"],
    ] {
        let denied = viewer.run(args).expect_code(EXIT_REFUSED);
        denied.expect_stderr(&["operator"]);
        operator.run(args).expect_code(0);
    }
    viewer.run(&["overrides"]).expect_code(0);
    let list = list_overrides(&fleet, follower);
    let provenance = list.servers[0].provenance.clone().unwrap_or_default();
    assert_eq!(provenance.author, "olaf (operator)", "{list:#?}");
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
}
