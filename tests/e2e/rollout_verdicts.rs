//! Tests the verdicts of traffic analysis. Rollouts, `--rollback-on-failure` and `status` must never report success
//! during an outage. Other tests here cover an `apply` that is interrupted, or that waits for another rollout.

use std::time::Duration;

use hafleet_api::v1::{self, traffic_analysis::Verdict};
use hafleet_tests::fleet::{FLEET_TIMEOUT, expect_committed};
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::{Fleet, wait_for, wait_until};

use crate::{CHECK_CRITICAL, EXIT_FAILED, EXIT_REFUSED, EXIT_TIMED_OUT};

/// Two waves: one canary, and then all nodes. `settle` is how long each wave is observed.
const ROLLOUT_POLICY: &str = "rollout: {waves: [1, 100%], settle: 3s}\n";
const WAIT_ARGS: [&str; 2] = ["--wait", "120s"];

/// Returns a spec with the frontend `web` and the backend `app`. The arguments add YAML fields to these two, and may be
/// empty. The server of `app` is a second frontend, `application`, which fails requests that have an `x-fail` header.
pub(crate) fn spec(frontend_fields: &str, backend_fields: &str) -> String {
    format!(
        "version: 1
global: {{threads: 1}}
frontends:
  - {{name: web, binds: [{{address: node, port: 8080}}], default_backend: app, {frontend_fields}}}
  - name: application
    binds: [{{address: 127.0.0.1, port: 8090}}]
    raw: ['http-request return status 503 if {{ req.hdr(x-fail) -m found }}', http-request return status 200]
backends:
  - {{name: app, servers: [{{name: s1, address: 127.0.0.1, port: 8090}}], {backend_fields}}}
"
    )
}

fn spec_with_rollout(frontend_fields: &str, backend_fields: &str) -> String {
    spec(frontend_fields, backend_fields) + ROLLOUT_POLICY
}

fn base_spec_with_rollout() -> String {
    spec_with_rollout("", "")
}

const DENY_ALL_REQUESTS: &str = "raw: [http-request deny]";
/// Backend fields that make the application respond to every request with 503.
pub(crate) const FAIL_WITH_503: &str = "raw: [http-request set-header x-fail 1]";

pub(crate) fn start_fleet(nodes: u8, spec: &str) -> Fleet {
    let fleet = Fleet::builder().nodes(nodes).start();
    fleet.apply_and_wait(1, spec);
    fleet
}

/// Starts sending traffic to `nodes`, and waits until they have served four seconds' worth of requests.
pub(crate) fn start_load(fleet: &Fleet, nodes: &[usize]) -> Load {
    let targets = nodes
        .iter()
        .map(|number| fleet.node(*number).traffic_address())
        .collect();
    let rate_per_node = 60;
    let rate = rate_per_node * u32::try_from(nodes.len()).unwrap();
    let load = Load::start(fleet.outside(), LoadPlan { targets, rate });
    let total_sessions_query = "sum(lbs.map(lb, sum(lb.backends.map(b, b.stot))))";
    wait_until("the nodes have served requests", FLEET_TIMEOUT, || {
        let served = fleet
            .client()
            .run(&["query", total_sessions_query])
            .stdout
            .trim()
            .parse::<f64>();
        served.is_ok_and(|served| served > f64::from(4 * rate))
    });
    load
}

fn rollout_status(fleet: &Fleet) -> v1::GetRolloutResponse {
    fleet
        .client()
        .run(&["rollout", "--output", "json"])
        .expect_code(0)
        .json()
}

pub(crate) fn wait_for_wave(fleet: &Fleet, wave: u32) {
    wait_until("the wave starts", FLEET_TIMEOUT, || {
        rollout_status(fleet)
            .rollout
            .is_some_and(|rollout| rollout.wave == wave)
    });
}

pub(crate) fn wait_until_all_nodes_serve(fleet: &Fleet) {
    wait_until("all nodes serve clients", FLEET_TIMEOUT, || {
        let mut responses = fleet
            .node_numbers()
            .into_iter()
            .map(|number| fleet.http_get(number));
        responses.all(|response| response.is_ok())
    });
}

#[test]
#[ignore = "needs root"]
fn canary_is_the_one_node_that_has_traffic() {
    let fleet = start_fleet(2, &base_spec_with_rollout());
    // The leader is normally not a canary, but here only the leader has traffic.
    let active = fleet.wait_leader();
    let _load = start_load(&fleet, &[active]);
    // The new spec denies all requests and also renames the frontend. The rename must not hide the regression.
    let renamed = spec_with_rollout(DENY_ALL_REQUESTS, "").replace("name: web", "name: edge");
    let applied = fleet
        .client()
        .apply(&renamed, &WAIT_ARGS)
        .expect_code(EXIT_FAILED);
    applied.expect_stderr(&[
        &format!("rolled back: on {}", fleet.node(active).id()),
        "frontend edge",
    ]);
    wait_until_all_nodes_serve(&fleet);
}

#[test]
#[ignore = "needs root"]
fn tcp_connections_without_a_response_fail_the_canary() {
    let fleet = Fleet::builder().nodes(2).start();
    let tcp_spec = |server_options: &str| {
        // `application` does not expect the PROXY header that `send-proxy` adds. It treats the request as invalid, and
        // closes the connection without a response, because its error page is empty.
        format!(
            "version: 1\n{ROLLOUT_POLICY}raw: |
  frontend web
    mode tcp
    bind :8080
    default_backend app
  backend app
    mode tcp
    server s1 127.0.0.1:8090 {server_options}
  frontend application
    mode http
    bind 127.0.0.1:8090
    errorfile 400 /dev/null
    http-request return status 200\n"
        )
    };
    fleet.apply_and_wait(1, &tcp_spec(""));
    let _load = start_load(&fleet, &[1]);
    // `application` stands for a server outside HAProxy, so its own counters must not raise the alarm.
    let arguments = [WAIT_ARGS, ["--accept", "application"]].concat();
    let applied = fleet
        .client()
        .apply(&tcp_spec("send-proxy"), &arguments)
        .expect_code(EXIT_FAILED);
    applied.expect_stderr(&["closed without a response at backend app"]);
}

#[test]
#[ignore = "needs root"]
fn idle_fleet_completes_a_rollout_as_inconclusive() {
    let fleet = start_fleet(2, &base_spec_with_rollout());
    let applied = fleet
        .client()
        .apply(&spec_with_rollout("maxconn: 500", ""), &WAIT_ARGS);
    applied
        .expect_code(0)
        .expect_stderr(&["inconclusive", "nothing was verified"]);
    let analysis = rollout_status(&fleet).promotion.unwrap().analysis.unwrap();
    assert_eq!(analysis.verdict(), Verdict::Inconclusive);

    // With `--require-pass`, an inconclusive wave pauses the rollout instead.
    let strict = ["--wait", "120s", "--require-pass"];
    fleet
        .client()
        .apply(&spec_with_rollout("maxconn: 600", ""), &strict)
        .expect_code(EXIT_TIMED_OUT);
    assert!(rollout_status(&fleet).rollout.unwrap().paused);
    fleet.client().run(&["rollout", "resume"]).expect_code(0);
    wait_for_wave(&fleet, 2);
}

#[test]
#[ignore = "needs root"]
fn harmless_backend_rename_passes() {
    let fleet = start_fleet(2, &base_spec_with_rollout());
    let load = start_load(&fleet, &[1]);
    let renamed = base_spec_with_rollout().replace("app,", "green,");
    let applied = fleet
        .client()
        .apply(&renamed, &["--wait", "120s", "--require-pass"]);
    applied.expect_code(0).expect_stderr(&["analysis passed"]);
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn failure_in_the_last_wave_is_rolled_back() {
    let fleet = start_fleet(2, &base_spec_with_rollout());
    let _load = start_load(&fleet, &[1, 2]);
    // The change breaks only the leader, which is in the last wave.
    let address = fleet.node(fleet.wait_leader()).address();
    let breaks_the_leader =
        format!("raw: ['http-request set-header x-fail 1 if {{ dst {address} }}']");
    let applied = fleet
        .client()
        .apply(&spec_with_rollout("", &breaks_the_leader), &WAIT_ARGS);
    applied
        .expect_code(EXIT_FAILED)
        .expect_stderr(&["wave 2 of 2", "5xx at backend app"]);
    wait_until_all_nodes_serve(&fleet);
}

#[test]
#[ignore = "needs root"]
fn single_node_commits_immediately_and_rolls_back_automatically() {
    let fleet = start_fleet(1, &base_spec_with_rollout());
    let _load = start_load(&fleet, &[1]);
    expect_committed(
        &fleet
            .client()
            .apply(&spec_with_rollout("", FAIL_WITH_503), &[]),
    );
    // `taken_back` describes the last rollback. `harmful` is set if a regression caused that rollback.
    wait_until("the change is rolled back", FLEET_TIMEOUT, || {
        rollout_status(&fleet)
            .taken_back
            .is_some_and(|last| last.harmful)
    });
    wait_until_all_nodes_serve(&fleet);

    // With `--wait`, the command reports the rollback.
    let applied = fleet
        .client()
        .apply(&spec_with_rollout(DENY_ALL_REQUESTS, ""), &WAIT_ARGS);
    applied
        .expect_code(EXIT_FAILED)
        .expect_stderr(&["rolled back", "backend app"]);
    wait_until_all_nodes_serve(&fleet);
}

#[test]
#[ignore = "needs root"]
fn server_errors_trigger_a_rollback_and_show_in_status() {
    let fleet = start_fleet(2, &spec("", ""));
    let _load = start_load(&fleet, &[1, 2]);
    let options = ["--wait", "60s", "--rollback-on-failure"];
    let applied = fleet.client().apply(&spec("", FAIL_WITH_503), &options);
    applied
        .expect_code(EXIT_FAILED)
        .expect_stderr(&["5xx at backend app", "rolled back to"]);
    wait_until_all_nodes_serve(&fleet);

    // Without `--rollback-on-failure` the change stays, and the errors are reported.
    fleet.apply_and_wait(1, &spec("", FAIL_WITH_503));
    wait_for("a critical problem", FLEET_TIMEOUT, || {
        let health = fleet.client().run(&["check", "health"]);
        let is_reported =
            health.code == Some(CHECK_CRITICAL) && health.stdout.contains("to app fail with 5xx");
        is_reported.then_some(()).ok_or(health)
    });
}

#[derive(Clone, Copy, PartialEq)]
enum InterruptAt {
    FirstWave,
    LastWave,
}

#[test]
#[ignore = "needs root"]
fn interrupted_apply_exits_with_status_1() {
    // A long `settle` time keeps each wave open until the test interrupts it.
    let slow_spec = |field: &str| spec_with_rollout(field, "").replace("3s", "60s");
    let fleet = start_fleet(2, &slow_spec(""));
    let client = fleet.client();
    // Starts `apply --wait` for `spec`, lets the rollout reach `stage`, and calls `interrupt`. Asserts that the apply
    // fails with an error that names the interrupting user.
    let interrupt_apply = |spec: &str, stage: InterruptAt, interrupt: &(dyn Fn() + Sync)| {
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| client.apply(spec, &WAIT_ARGS));
            wait_for_wave(&fleet, 1);
            if stage == InterruptAt::LastWave {
                client.run(&["rollout", "promote", "--all"]).expect_code(0);
            }
            interrupt();
            waiting
                .join()
                .unwrap()
                .expect_code(EXIT_FAILED)
                .expect_stderr(&["ada (admin)"]);
        });
    };
    let run = |args: &[&str]| drop(client.run(args).expect_code(0));
    let current_spec = || client.run(&["spec", "get"]).expect_code(0).stdout;
    let apply_now = |field| {
        client.apply(&slow_spec(field), &["--now"]).expect_code(0);
    };

    // An `apply --now` interrupts the rollout in either wave. The `maxconn` values serve only to make the specs differ.
    interrupt_apply(&slow_spec("maxconn: 501"), InterruptAt::FirstWave, &|| {
        apply_now("maxconn: 701");
    });
    interrupt_apply(&slow_spec("maxconn: 502"), InterruptAt::LastWave, &|| {
        apply_now("maxconn: 702");
    });

    // `rollback`, `rollback <revision>` and `rollout abort` also interrupt the apply. After each of them, the fleet is
    // back on the spec with `maxconn: 702`.
    interrupt_apply(&slow_spec("maxconn: 503"), InterruptAt::FirstWave, &|| {
        run(&["rollback", "--yes", "--wait", "30s"]);
    });
    assert!(
        current_spec().contains("702"),
        "rollback only aborts the rollout"
    );
    let newest = client.status().unwrap().spec.unwrap().revision;
    interrupt_apply(&slow_spec("maxconn: 505"), InterruptAt::FirstWave, &|| {
        run(&["rollback", &newest, "--yes"]);
    });
    interrupt_apply(&slow_spec("maxconn: 504"), InterruptAt::LastWave, &|| {
        run(&["rollout", "abort"]);
    });
    assert!(current_spec().contains("702"));
}

#[test]
#[ignore = "needs root"]
fn queued_apply_does_not_undo_the_change_that_it_waited_for() {
    let fleet = start_fleet(2, &base_spec_with_rollout());
    let client = fleet.client();
    client
        .apply(&spec_with_rollout("maxconn: 500", ""), &[])
        .expect_code(0);
    // The first apply has started a rollout, and the second apply waits for it. The second spec lacks `maxconn: 500`
    // and would undo the first change, so it is rejected after the wait.
    let stale_spec = spec_with_rollout("", "balance: leastconn");
    let queued = client.apply(&stale_spec, &WAIT_ARGS);
    assert!(queued.elapsed > Duration::from_secs(2), "{queued}");
    queued.expect_failure(
        EXIT_REFUSED,
        &["undoes revision", "frontends[web].maxconn", "--overwrite"],
    );
    let audit = client.run(&["audit"]).expect_code(0).stdout;
    let failed_applies = audit
        .lines()
        .filter(|line| line.contains("ApplySpec") && line.contains("failed"));
    assert_eq!(failed_applies.count(), 2, "{audit}");

    // A second admin, bob, now applies the same stale spec. He gets only a warning, because the `maxconn` change was
    // committed before his command started.
    let ca_directory = fleet.ca().directory();
    let (ca, out) = (
        ca_directory.display().to_string(),
        ca_directory.with_file_name("bob").display().to_string(),
    );
    let issue = [
        "pki",
        "issue",
        "--person",
        "bob",
        "--role",
        "admin",
        "--authority",
        &ca,
        "--out",
        &out,
    ];
    client.run(&issue).expect_code(0);
    let bob = fleet.client_as("bob", &[1]);
    let file = fleet
        .scratch()
        .file("stale.yaml", &stale_spec)
        .display()
        .to_string();
    for command in ["plan", "apply"] {
        let finished = bob.run(&[command, &file]).expect_code(0);
        assert!(
            finished
                .to_string()
                .contains("by ada (admin) (frontends[web].maxconn)"),
            "{finished}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn plan_warns_about_access_rules_only_for_a_rollout() {
    const ACCESS: &str = "access: [{deny: [192.0.2.1]}]";
    let fleet = start_fleet(2, &spec("", ""));
    let plan = |spec: &str| {
        let file = fleet.scratch().file("plan.yaml", spec);
        fleet
            .client()
            .run(&["plan", file.to_str().unwrap(), "--output", "json"])
            .expect_code(0)
            .json::<v1::PlanSpecResponse>()
    };
    let has_rollout_warning = |plan: &v1::PlanSpecResponse| {
        let mut warnings = plan.warnings.iter();
        warnings.any(|warning| warning.message.contains("can fail a rollout"))
    };

    let direct = plan(&spec(ACCESS, ""));
    assert!(direct.waves.is_empty(), "{direct:?}");
    assert!(!has_rollout_warning(&direct), "{direct:?}");

    fleet.apply_and_wait(1, &base_spec_with_rollout());
    let in_waves = plan(&spec_with_rollout(ACCESS, ""));
    assert!(!in_waves.waves.is_empty(), "{in_waves:?}");
    assert!(has_rollout_warning(&in_waves), "{in_waves:?}");
}
