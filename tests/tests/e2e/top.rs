//! `hafleet top` on a pseudo-terminal: display, key commands, and node failures.

use hafleet_api::v1;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{Fleet, wait_for};
use serde_json::Value;

fn start_top(fleet: &Fleet, columns: u16, numbers: &[usize]) -> Terminal {
    let client = fleet.client_as("ada", numbers);
    Terminal::start(&client, columns, &["top", "--interval", "200ms"])
}

fn quit(mut terminal: Terminal) {
    terminal.press("q");
    let status = terminal.wait_exit();
    assert!(status.success(), "{status}");
}

fn overridden_servers(fleet: &Fleet) -> Vec<String> {
    let args = ["overrides", "--output", "json"];
    let list: v1::ListOverridesResponse = fleet.client().run(&args).expect_code(0).json();
    let servers = list.servers.iter();
    servers.map(|server| server.server.clone()).collect()
}

#[test]
#[ignore = "needs root"]
fn keys_drain_and_ready_a_server() {
    let (fleet, _) = Fleet::start_serving();
    let mut terminal = start_top(&fleet, 120, &[1]);
    for expected in ["3 nodes", "app/s0", "app/s1", "no check", "q quit"] {
        terminal.wait_for_text(expected);
    }
    terminal.press("d");
    terminal.wait_for_text("drain app/s0 on all nodes? y/n");
    assert!(overridden_servers(&fleet).is_empty());
    terminal.press("y");
    terminal.wait_for_text("stored by");
    assert_eq!(overridden_servers(&fleet), ["s0"]);
    terminal.wait_for_text("DRAIN");
    terminal.press("r");
    terminal.wait_for_text("return app/s0 to service on all nodes? y/n");
    terminal.press("y");
    wait_for("the override is removed", FLEET_TIMEOUT, || {
        let drained = overridden_servers(&fleet);
        drained
            .is_empty()
            .then_some(())
            .ok_or(format!("{drained:?}"))
    });
    // Switch to the node view.
    terminal.press("1");
    terminal.wait_for_text("leader");
    quit(terminal);
}

#[test]
#[ignore = "needs root"]
fn survives_losing_nodes_and_endpoints() {
    let (fleet, _) = Fleet::start_serving();
    // The terminal is narrow. `top` can connect to nodes 1 and 2, and the agent of each is killed in turn.
    let terminal = start_top(&fleet, 40, &[1, 2]);
    terminal.wait_for_text("3 nodes");
    fleet.kill_agent(1);
    terminal.wait_for_text("no response: n1");
    fleet.restart_agent(1);
    fleet.kill_agent(2);
    terminal.wait_for_text("no response: n2");
    quit(terminal);
}

#[test]
#[ignore = "needs root"]
fn json_output_is_one_snapshot_per_line() {
    let (fleet, revision) = Fleet::start_serving();
    let args = [
        "top",
        "--output",
        "json",
        "--count",
        "2",
        "--interval",
        "200ms",
    ];
    let output = fleet.client().run(&args).expect_code(0);
    let lines: Vec<_> = output.stdout.lines().collect();
    assert_eq!(lines.len(), 2, "{output}");
    let snapshot: Value = serde_json::from_str(lines[1]).expect("JSON");
    assert_eq!(
        snapshot["nodes"].as_array().map(Vec::len),
        Some(3),
        "{snapshot}"
    );
    assert_eq!(
        snapshot["nodes"][0]["applied_revision"], *revision,
        "{snapshot}"
    );
    assert_eq!(
        snapshot["servers"][0]["states"]["no check"], 3,
        "{snapshot}"
    );
    assert_eq!(snapshot["backends"][0]["total"], 2, "{snapshot}");
    // The interactive view needs a terminal.
    let rejected = fleet.client().run(&["top"]).expect_code(2);
    rejected.expect_stderr(&["needs a terminal", "--output json"]);
}
