//! Rollouts: a candidate spec runs on the canary nodes without affecting the others, and is rolled back reliably. Each
//! spec sets a response header to a distinct *marker*, such as `first`. The marker shows which spec a node runs.

use std::process::Command;
use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_tests::deadline::repeat_for;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::spec::{MARKER_HEADER, marked_spec};
use hafleet_tests::{Fleet, wait_for};

use crate::{CHECK_WARNING, EXIT_FAILED, EXIT_INVALID, EXIT_REFUSED};

/// Starts a three-node fleet that serves the marker `first`. Returns the fleet, the number of a follower to use as the
/// canary, and the numbers of the other nodes.
fn start_fleet() -> (Fleet, usize, Vec<usize>) {
    let fleet = Fleet::builder().settings(|settings| {
        let section = "[http]\nlisten = \"127.0.0.1:7443\"\n";
        settings.extra_sections.push(section.to_owned());
    });
    let fleet = fleet.start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    fleet.wait_served("first");
    let canary = fleet.wait_follower();
    let others = fleet.all_except(&[canary]);
    (fleet, canary, others)
}

fn start_load(fleet: &Fleet, numbers: &[usize]) -> Load {
    let targets = numbers
        .iter()
        .map(|number| fleet.node(*number).traffic_address());
    let targets = targets.collect();
    Load::start(fleet.outside(), LoadPlan { targets, rate: 100 })
}

fn assert_keeps_serving(fleet: &Fleet, number: usize, marker: &str) {
    repeat_for(Instant::now(), Duration::from_secs(2), || {
        fleet.assert_serves(number, marker);
    });
}

/// Returns the output of `hafleet rollout`. Its field `taken_back` describes the last rollback, and
/// `taken_back.harmful` means that a regression caused that rollback.
fn rollout_status(fleet: &Fleet) -> v1::GetRolloutResponse {
    let args = ["rollout", "--output", "json"];
    fleet.client().run(&args).expect_code(0).json()
}

#[test]
#[ignore = "needs root"]
fn candidate_runs_on_the_canary_until_promoted() {
    let (fleet, canary, others) = start_fleet();
    let canary_id = fleet.node(canary).id().to_owned();
    let load = start_load(&fleet, &others);

    // Nothing listens on port 9, so this candidate fails every request, but only on the canary.
    let bad = marked_spec("bad", &[(fleet.outside_address(), 9).into()]);
    let applied = fleet
        .client()
        .apply(&bad, &["--nodes", &canary_id, "-m", "canary test"]);
    let applied = applied.expect_code(0);
    assert!(applied.stdout.contains(&canary_id), "{applied}");
    assert!(fleet.http_get(canary).is_err());
    for other in &others {
        fleet.assert_serves(*other, "first");
    }

    let response = rollout_status(&fleet);
    let active = response.rollout.expect("a rollout is in progress");
    assert_eq!(active.nodes[0].node_id, canary_id);
    assert_eq!(active.nodes[0].state(), v1::rollout_node::State::Running);
    for (command, expected) in [
        ("status", "runs a canary spec"),
        ("rollout", " running"),
        ("nodes", " canary "),
    ] {
        let output = fleet.client().run(&[command]).expect_code(0);
        assert!(output.stdout.contains(expected), "{output}");
    }
    let converged = fleet
        .client()
        .run(&["check", "converged"])
        .expect_code(CHECK_WARNING);
    assert!(
        converged.stdout.contains("running a canary spec"),
        "{converged}"
    );

    fleet.client().run(&["rollout", "abort"]).expect_code(0);
    fleet.wait_served_by(&[canary], "first");
    let reason = rollout_status(&fleet).taken_back.unwrap_or_default().reason;
    assert_eq!(reason, "ada (admin) aborted it");
    let wait_converged = ["wait", "converged()", "--timeout", "30s"];
    fleet.client().run(&wait_converged).expect_code(0);

    let good = fleet.spec("second");
    fleet
        .client()
        .apply(&good, &["--nodes", &canary_id])
        .expect_code(0);
    fleet.assert_serves(canary, "second");
    let promote = ["rollout", "promote", "--wait", "30s"];
    fleet.client().run(&promote).expect_code(0);
    fleet.wait_served("second");
    let outcome = load.stop();
    assert_eq!(outcome.failed(), 0, "{outcome}");
    // There is no rollout left to promote or abort.
    fleet.client().run(&promote).expect_code(EXIT_REFUSED);
    fleet
        .client()
        .run(&["rollout", "abort"])
        .expect_code(EXIT_REFUSED);
}

#[test]
#[ignore = "needs root"]
fn regression_is_rolled_back_without_affecting_other_nodes() {
    let (fleet, canary, others) = start_fleet();
    let canary_id = fleet.node(canary).id().to_owned();
    let baseline_load = start_load(&fleet, &others);
    let canary_load = start_load(&fleet, &[canary]);

    // A good candidate keeps running, and its traffic is compared with that of the other nodes.
    let good = fleet.spec("second");
    let args = ["--nodes", &canary_id, "--wait", "10s"];
    fleet.client().apply(&good, &args).expect_code(0);
    fleet.assert_serves(canary, "second");
    let comparison = rollout_status(&fleet).comparison.unwrap_or_default();
    let traffic = |traffic: Option<v1::RolloutTraffic>| traffic.unwrap_or_default();
    let (canary_traffic, baseline_traffic) =
        (traffic(comparison.nodes), traffic(comparison.others));
    assert!(
        canary_traffic.requests > 100 && baseline_traffic.requests > 100,
        "{comparison:?}"
    );
    assert_eq!((canary_traffic.errors, baseline_traffic.errors), (0, 0));
    let outcome = canary_load.stop();
    assert_eq!(outcome.failed(), 0, "{outcome}");

    // A candidate whose server is unreachable (nothing listens on port 9) is rolled back.
    let canary_load = start_load(&fleet, &[canary]);
    let bad = marked_spec("bad", &[(fleet.outside_address(), 9).into()]);
    let args = ["--nodes", &canary_id, "--wait", "60s"];
    let applied = fleet.client().apply(&bad, &args).expect_code(EXIT_FAILED);
    assert!(applied.stderr.contains("rolled back: "), "{applied}");
    assert!(applied.stderr.contains(&canary_id), "{applied}");
    fleet.assert_serves(canary, "first");
    let outcome = canary_load.stop();
    // The leader runs the bad candidate twice, to confirm the regression. Each run fails a few seconds of traffic. At
    // 100 requests per second, this limit allows 20 s in total.
    assert!(outcome.failed() < 2_000, "{outcome}");
    let outcome = baseline_load.stop();
    assert_eq!(outcome.failed(), 0, "{outcome}");

    // The rollback appears in the status, the history and the metrics.
    let status = fleet.client().run(&["status"]);
    assert!(status.stdout.contains("was rolled back"), "{status}");
    assert!(
        rollout_status(&fleet)
            .taken_back
            .unwrap_or_default()
            .harmful
    );
    let history = fleet.client().run(&["spec", "history"]).expect_code(0);
    let expected = format!("rolled back on {canary_id}: ");
    assert!(history.stdout.contains(&expected), "{history}");
    let mut curl = Command::new("curl");
    curl.args(["-sS", "http://127.0.0.1:7443/metrics?scope="]);
    let metrics = fleet
        .node(fleet.wait_leader())
        .namespace()
        .output(&mut curl);
    let mut rollout_counters = metrics
        .lines()
        .filter(|line| line.starts_with("hafleet_rollouts_total"));
    let is_counted =
        rollout_counters.any(|line| line.contains("taken_back") && line.ends_with(" 1"));
    assert!(is_counted, "{metrics}");
}

#[test]
#[ignore = "needs root"]
fn partitioned_canary_reverts_at_the_deadline() {
    let (fleet, canary, others) = start_fleet();
    let canary_id = fleet.node(canary).id().to_owned();
    let args = ["--nodes", &canary_id, "--for", "15s"];
    let spec = fleet.spec("second");
    fleet.client().apply(&spec, &args).expect_code(0);
    fleet.assert_serves(canary, "second");
    fleet.partition(canary);
    let leader = fleet.wait_leader_among(&others);
    fleet.kill_agent(leader);
    wait_for("the canary expires", FLEET_TIMEOUT, || {
        match fleet.http_get(canary) {
            Ok(response) if response.header(MARKER_HEADER) == Some("first") => Ok(()),
            response => Err(format!("{response:?}")),
        }
    });
    fleet.heal(canary);
    fleet.restart_agent(leader);
    fleet.wait_formed();
    // The next leader removes the expired rollout from the overrides.
    wait_for("the expiry is recorded", FLEET_TIMEOUT, || {
        let response = rollout_status(&fleet);
        match response.taken_back {
            Some(last) if last.reason == "its time was over" => Ok(()),
            last => Err(format!("{last:?}")),
        }
    });
    assert_keeps_serving(&fleet, canary, "first");
}

#[test]
#[ignore = "needs root"]
fn apply_without_canary_ends_the_rollout_permanently() {
    let fleet = Fleet::builder().start();
    let first = fleet.spec("first");
    let second = fleet.spec("second");
    fleet.apply_and_wait(1, &first);
    let canary = fleet.wait_follower();
    let canary_id = fleet.node(canary).id().to_owned();

    // `--canary` selects a node other than the leader. Traffic takes precedence, so no request may be sent before this.
    let applied = fleet.client().apply(&second, &["--canary"]);
    let applied = applied.expect_code(0);
    let node = rollout_status(&fleet).rollout.unwrap_or_default().nodes[0].clone();
    assert_ne!(
        node.node_id,
        fleet.node(fleet.wait_leader()).id(),
        "{applied}"
    );

    fleet
        .client()
        .apply(&second, &["--nodes", &canary_id])
        .expect_code(0);
    // An apply without `--canary` or `--nodes` ends the rollout, and reports which user had started that rollout.
    let third = fleet.spec("third");
    let applied = fleet.client().apply(&third, &["--wait", "30s"]);
    let applied = applied.expect_code(0);
    assert!(
        applied.stderr.contains("the canary of ada (admin)"),
        "{applied}"
    );
    fleet.wait_served("third");
    // The rollout started while `first` was the committed spec. Applying `first` again does not revive the rollout.
    fleet
        .client()
        .apply(&first, &["--wait", "30s"])
        .expect_code(0);
    fleet.wait_served("first");
    assert_keeps_serving(&fleet, canary, "first");
    assert_eq!(rollout_status(&fleet).rollout, None);

    // A spec that HAProxy rejects never reaches a canary.
    let broken = fleet.spec("first\n      - nonsense");
    fleet
        .client()
        .apply(&broken, &["--canary"])
        .expect_code(EXIT_INVALID);
    // The candidate must differ from the committed spec, and the canary node must exist.
    fleet
        .client()
        .apply(&first, &["--canary"])
        .expect_code(EXIT_INVALID);
    fleet
        .client()
        .apply(&second, &["--nodes", "lb99"])
        .expect_code(EXIT_FAILED);
}

#[test]
#[ignore = "needs root"]
fn edits_apply_to_the_candidate_and_incompatible_edits_end_the_rollout() {
    let (fleet, canary, others) = start_fleet();
    let canary_id = fleet.node(canary).id().to_owned();
    let servers = fleet.start_servers(8101..=8104);
    let first = marked_spec("first", &[servers[0].address()]);
    fleet.apply_and_wait(1, &first);
    let load = start_load(&fleet, &fleet.node_numbers());

    // The candidate reads its marker from a map file. Servers that are added during the rollout must appear in both the
    // committed spec and the candidate.
    let marker = "%[str(site),map(marker.map)]";
    let second = marked_spec(marker, &[servers[0].address()]);
    let second = format!("{second}files:\n  marker.map: |\n    site second\n");
    let canary_args = ["--nodes", &canary_id];
    fleet.client().apply(&second, &canary_args).expect_code(0);
    fleet.assert_serves(canary, "second");
    let pid = fleet.node(canary).wait_single_haproxy().pid;
    std::thread::scope(|scope| {
        for (number, server) in servers.iter().enumerate().skip(1) {
            let (path, address) = (format!("app/n{number}"), server.address().to_string());
            let client = fleet.client_for(number);
            scope.spawn(move || {
                let add = ["server", "add", &path, &address];
                client.run(&add).expect_code(0);
            });
        }
    });
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    fleet.assert_serves(canary, "second");
    assert_eq!(
        fleet.node(canary).wait_single_haproxy().pid,
        pid,
        "the canary was reloaded"
    );

    // `file put` edits the candidate too. Only the candidate uses this file, so only the canary's marker changes.
    let map = fleet.scratch().file("marker.map", "site third\n");
    let map = map.to_str().expect("a UTF-8 path");
    let put = ["file", "put", "marker.map", map];
    fleet.client().run(&put).expect_code(0);
    fleet.wait_served_by(&[canary], "third");
    for other in &others {
        fleet.assert_serves(*other, "first");
    }
    let promote = ["rollout", "promote", "--wait", "30s"];
    fleet.client().run(&promote).expect_code(0);
    fleet.wait_served("third");
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);

    // This candidate has no backend `app`. An edit to `app` therefore cannot be applied to it, and ends the rollout.
    let renamed = marked_spec("fourth", &[servers[0].address()]);
    let renamed = renamed.replace(" app\n", " shop\n");
    fleet.client().apply(&renamed, &canary_args).expect_code(0);
    fleet.assert_serves(canary, "fourth");
    let set = ["server", "set", "app/n3", "weight=50"];
    let edited = fleet.client().run(&set).expect_code(0);
    assert!(
        edited.stderr.contains("the canary of ada (admin)"),
        "{edited}"
    );
    fleet.wait_served_by(&[canary], "third");
    let last_rollback = rollout_status(&fleet).taken_back.unwrap_or_default();
    assert!(
        last_rollback.reason.contains("set server app/n3"),
        "{last_rollback:?}"
    );
    load.stop_expecting_no_errors();
}
