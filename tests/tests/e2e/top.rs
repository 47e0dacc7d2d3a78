//! The live screen, under a terminal of its own: it shows the fleet, does what it is told, and survives what happens to
//! the fleet.

use hafleet_api::v1;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{Fleet, wait_for};
use serde_json::Value;

/// The screen on a terminal of so many columns, looking every 200 ms, through the agents of the nodes `numbers`.
fn start(fleet: &Fleet, columns: u16, numbers: &[usize]) -> Terminal {
    let client = fleet.client_as("ada", numbers);
    Terminal::start(&client, columns, &["top", "--interval", "200ms"])
}

/// Presses `q`, and waits for its end.
fn quit(mut screen: Terminal) {
    screen.press("q");
    let status = screen.wait_ended();
    assert!(status.success(), "{status}");
}

fn drained(fleet: &Fleet) -> Vec<String> {
    let words = ["overrides", "--output", "json"];
    let list: v1::ListOverridesResponse = fleet.client().run(&words).expect_code(0).json();
    let servers = list.servers.iter();
    servers.map(|server| server.server.clone()).collect()
}

#[test]
#[ignore = "needs root"]
fn a_server_is_drained_and_readied_from_the_screen() {
    let (fleet, _) = Fleet::serving();
    let mut screen = start(&fleet, 120, &[1]);
    for words in ["3 nodes", "app/s0", "app/s1", "no check", "q quit"] {
        screen.wait_shown(words);
    }
    screen.press("d");
    screen.wait_shown("drain app/s0 on all nodes? y/n");
    assert!(drained(&fleet).is_empty());
    screen.press("y");
    screen.wait_shown("stored by");
    assert_eq!(drained(&fleet), ["s0"]);
    screen.wait_shown("DRAIN");
    screen.press("r");
    screen.wait_shown("ready app/s0 on all nodes? y/n");
    screen.press("y");
    wait_for("the override is removed", PATIENCE, || {
        let drained = drained(&fleet);
        drained
            .is_empty()
            .then_some(())
            .ok_or(format!("{drained:?}"))
    });
    screen.press("1");
    screen.wait_shown("leads");
    quit(screen);
}

#[test]
#[ignore = "needs root"]
fn nodes_and_endpoints_may_go() {
    let (fleet, _) = Fleet::serving();
    // Narrow, and through two endpoints, of which the first goes.
    let screen = start(&fleet, 40, &[1, 2]);
    screen.wait_shown("3 nodes");
    fleet.kill_agent(1);
    screen.wait_shown("no answer: n1");
    fleet.restart(1);
    fleet.kill_agent(2);
    screen.wait_shown("no answer: n2");
    quit(screen);
}

#[test]
#[ignore = "needs root"]
fn programs_get_a_snapshot_a_line() {
    let (fleet, revision) = Fleet::serving();
    let words = [
        "top",
        "--output",
        "json",
        "--count",
        "2",
        "--interval",
        "200ms",
    ];
    let finished = fleet.client().run(&words).expect_code(0);
    let lines: Vec<_> = finished.stdout.lines().collect();
    assert_eq!(lines.len(), 2, "{finished}");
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
    // Without a terminal there is no screen.
    let refused = fleet.client().run(&["top"]).expect_code(2);
    refused.expect_complaint(&["needs a terminal", "--output json"]);
}
