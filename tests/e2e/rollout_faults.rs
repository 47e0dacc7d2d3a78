//! Manual canaries under agent crashes and partitions. `apply --nodes` starts such a rollout, in which one node (the
//! *canary*) runs a candidate spec. Each scenario runs for one round, or for twenty rounds in `make test-rollouts`.

use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_tests::deadline::repeat_for;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::previous_hafleet;
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::spec::MARKER_HEADER;
use hafleet_tests::{Fleet, is_long_run, wait_for};

fn rounds() -> u32 {
    if is_long_run() { 20 } else { 1 }
}

fn start_load(fleet: &Fleet, numbers: &[usize]) -> Load {
    let targets = numbers
        .iter()
        .map(|number| fleet.node(*number).traffic_address());
    let targets = targets.collect();
    Load::start(fleet.outside(), LoadPlan { targets, rate: 100 })
}

/// Returns the *marker* header of a response from node `number`. The marker identifies the spec that the node runs.
fn served_marker(fleet: &Fleet, number: usize) -> String {
    let response = fleet.http_get(number);
    let response =
        response.unwrap_or_else(|error| panic!("node {number} does not respond: {error:?}"));
    response
        .header(MARKER_HEADER)
        .unwrap_or_default()
        .to_owned()
}

fn start_canary(fleet: &Fleet, canary_node: usize, marker: &str, extra_args: &[&str]) {
    let id = fleet.node(canary_node).id().to_owned();
    let spec = fleet.spec(marker);
    let args = [&["--nodes", &id], extra_args].concat();
    // Retry, because the leader may be changing.
    wait_for("the canary starts", FLEET_TIMEOUT, || {
        let applied = fleet.client().apply(&spec, &args);
        (applied.code == Some(0)).then_some(()).ok_or(applied)
    });
    fleet.wait_served_by(&[canary_node], marker);
}

/// If the variable `HAFLEET_PREVIOUS` names an older binary, node 4 runs that binary.
#[test]
#[ignore = "needs root"]
fn canary_loses_no_requests_under_crashes_and_partitions() {
    let previous = previous_hafleet();
    let old_version_node = 4;
    let fleet = Fleet::builder().nodes(4).settings(move |settings| {
        if settings.id == "n4"
            && let Some(previous) = &previous
        {
            settings.binary.clone_from(previous);
        }
    });
    let fleet = fleet.start();
    fleet.apply_and_wait(1, &fleet.spec("base"));
    fleet.ca().issue_user("bob", "admin");
    let load = start_load(&fleet, &fleet.node_numbers());
    let mut base_marker = "base".to_owned();
    for round in 0..rounds() {
        let candidate = format!("candidate-{round}");
        let leader = fleet.wait_leader();
        let canary = fleet.all_except(&[leader, old_version_node])[0];
        let others = fleet.all_except(&[canary]);
        // Asserts throughout `duration` that the other nodes serve the current spec. The canary may serve either spec.
        let assert_only_canary_changed_for = |duration| {
            repeat_for(Instant::now(), duration, || {
                for other in &others {
                    assert_eq!(
                        served_marker(&fleet, *other),
                        base_marker,
                        "node {other}, round {round}"
                    );
                }
                let served = served_marker(&fleet, canary);
                assert!(
                    served == candidate || served == base_marker,
                    "{served}, round {round}"
                );
            });
        };
        start_canary(&fleet, canary, &candidate, &[]);

        // The canary keeps running the candidate after a leader change.
        fleet.kill_agent(leader);
        let new_leader = fleet.wait_leader_among(&fleet.all_except(&[leader]));
        assert_only_canary_changed_for(Duration::from_secs(1));
        assert_eq!(
            served_marker(&fleet, canary),
            candidate,
            "n{new_leader} leads, round {round}"
        );
        fleet.restart_agent(leader);

        // The canary also keeps the candidate if its own agent restarts during a partition.
        fleet.partition(canary);
        fleet.restart_agent(canary);
        assert_only_canary_changed_for(Duration::from_secs(2));
        fleet.heal(canary);
        fleet.wait_formed();
        assert_only_canary_changed_for(Duration::from_secs(1));
        assert_eq!(served_marker(&fleet, canary), candidate, "round {round}");

        // Another admin, bob, replaces the spec and thereby ends the rollout.
        let next = format!("next-{round}");
        let bob = fleet.client_as("bob", &fleet.node_numbers());
        let applied = bob.apply(&fleet.spec(&next), &["--wait", "60s"]);
        let applied = applied.expect_code(0);
        // bob gets a warning that names ada, the user who started the rollout.
        applied.expect_stderr(&["the canary of ada (admin)"]);
        fleet.wait_served(&next);
        base_marker = next;
        eprintln!("round {round} finished");
    }
    load.stop_expecting_no_errors();
    // No write became a conflict.
    let history = fleet.client().run(&["spec", "history", "--output", "json"]);
    let history: v1::ListSpecHistoryResponse = history.expect_code(0).json();
    assert_eq!(history.conflicts, Vec::new());
}

/// A two-node fleet has no quorum without the canary, so the leader cannot roll back. Instead, the canary must return
/// to the current spec when its own clock passes the rollout's deadline.
#[test]
#[ignore = "needs root"]
fn two_node_fleet_survives_losing_its_canary() {
    let fleet = Fleet::builder().nodes(2).start();
    fleet.apply_and_wait(1, &fleet.spec("base"));
    for round in 0..rounds() {
        let leader = fleet.wait_leader();
        let canary = fleet.all_except(&[leader])[0];
        let load = start_load(&fleet, &[leader]);
        let candidate = format!("candidate-{round}");
        let started = Instant::now();
        start_canary(&fleet, canary, &candidate, &["--for", "12s"]);

        // Even rounds disconnect the canary, and odd rounds kill its agent. Both faults outlast the 12 s deadline.
        let loses_network = round % 2 == 0;
        if loses_network {
            fleet.isolate(canary);
        } else {
            fleet.kill_agent(canary);
        }
        repeat_for(started, Duration::from_secs(14), || {
            fleet.assert_serves(leader, "base");
        });
        if loses_network {
            fleet.reconnect(canary);
        } else {
            fleet.restart_agent(canary);
        }
        fleet.wait_served_by(&[canary], "base");
        fleet.wait_formed();
        load.stop_expecting_no_errors();
    }
}
