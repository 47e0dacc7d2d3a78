//! Tests that retries, ejection and fail-open hide failures from clients, but not from `status` or traffic analysis.

use std::process::Command;

use hafleet_api::v1::problem::Level;
use hafleet_tests::Fleet;
use hafleet_tests::host::hafleet_binary;

use crate::EXIT_FAILED;
use crate::rollout_verdicts::{start_fleet, start_load};
use crate::status_problems::{problems_seen_by, wait_problem};

const NODE_2: &str = "10.77.0.12";

/// Returns a backend with a good and a second server. The servers are ports of the frontend `application`.
fn backend(name: &str, second_port: u16, check_path: &str, fields: &str) -> String {
    format!(
        "  - {{name: {name}, health_check: {{type: http, path: {check_path}, interval: 1s}}, {fields}, servers: \
         [{{name: good, address: 127.0.0.1, port: 8090}}, {{name: second, address: 127.0.0.1, port: {second_port}}}]}}\n"
    )
}

/// Returns a spec whose frontend `web` has the fields `routing`. All ports of `application` pass a check of `/up`, and
/// fail a check of `/down`. Port 8091 fails all other requests, port 8092 fails those that arrive at node 2, and port 8093
/// responds with status 404.
fn spec(routing: &str, backends: &str) -> String {
    format!(
        "version: 1
global: {{threads: 1}}
frontends:
  - {{name: web, binds: [{{address: node, port: 8080}}], raw: ['http-request set-header x-node %[dst]'], {routing}}}
  - name: application
    binds: [{{address: 127.0.0.1, port: 8090}}, {{address: 127.0.0.1, port: 8091}}, {{address: 127.0.0.1, port: 8092}}, {{address: 127.0.0.1, port: 8093}}]
    raw:
      - http-request return status 200 if {{ path /up }}
      - http-request return status 404 if {{ path /down }} || {{ dst_port 8093 }}
      - http-request reject if {{ dst_port 8091 }} || {{ dst_port 8092 }} {{ req.hdr(x-node) -m str {NODE_2} }}
      - http-request return status 200
backends:
{backends}"
    )
}

const EJECTION: &str = "resilient: true";

fn wait_symptom(fleet: &Fleet, id: &str, subject: &str, symptom: &str) {
    wait_problem(fleet, id, |problem| {
        problem.subject == subject && problem.sentence.contains(symptom)
    });
}

/// A node's report has room for about five degraded backends.
#[test]
#[ignore = "needs root"]
fn status_reports_ejection_retries_and_4xx() {
    let backends = [
        backend("everywhere", 8091, "/up", EJECTION),
        backend("one-node", 8092, "/up", EJECTION),
        backend("retried", 8091, "/up", "retries: {budget: 100}"),
        backend("missing", 8093, "/up", EJECTION),
    ];
    let routing = "default_backend: missing, routes: [{share: 25, backend: everywhere}, \
                   {share: 33, backend: one-node}, {share: 50, backend: retried}]";
    let fleet = start_fleet(2, &spec(routing, &backends.concat()));
    let _load = start_load(&fleet, &[1, 2]);
    for (subject, symptom) in [
        (
            "everywhere",
            "second has been ejected on all load balancers",
        ),
        ("one-node", "second has been ejected on n2 only"),
        ("retried", "second needs retries on all load balancers"),
        ("missing", "second returns far more 4xx"),
    ] {
        wait_symptom(&fleet, "server-failing", subject, symptom);
    }
    for problem in problems_seen_by(&fleet, "ada").unwrap() {
        let is_about_checks = ["server-down", "lb-differs"].contains(&&*problem.id);
        assert!(!is_about_checks, "{problem:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn status_reports_fail_open_only_if_requests_are_served() {
    let spec = |check_path| {
        let dead = "  - {name: dead, resilient: true, health_check: {type: tcp}, servers: [127.0.0.1:1]}\n";
        let open = backend("open", 8090, check_path, "resilient: true");
        spec("default_backend: open", &(open + dead))
    };
    let fleet = start_fleet(2, &spec("/up"));
    let _load = start_load(&fleet, &[1, 2]);
    fleet.client().apply(&spec("/down"), &[]).expect_code(0);
    let symptom = "failing open on all load balancers";
    wait_symptom(&fleet, "backend-down-failing-open", "open", symptom);
    wait_symptom(&fleet, "backend-down", "dead", "no server up");
    for problem in problems_seen_by(&fleet, "ada").unwrap() {
        let is_critical = problem.level() == Level::Critical;
        assert!(!is_critical || problem.subject != "open", "{problem:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn roll_stops_at_an_updated_server_that_is_ejected() {
    let backend = backend("app", 8091, "/up", EJECTION);
    let fleet = start_fleet(1, &spec("default_backend: app", &backend));
    let _load = start_load(&fleet, &[1]);
    wait_symptom(&fleet, "server-failing", "app", "second has been ejected");
    // The ejected server goes first, and the command does not repair it.
    let client = fleet.client();
    let mut roll = Command::new(hafleet_binary());
    roll.env("XDG_STATE_HOME", fleet.scratch().directory("state"));
    roll.args([
        "roll",
        "app",
        "--settle",
        "100ms",
        "--endpoint",
        &client.endpoints[0],
    ]);
    roll.arg("--identity")
        .args(&client.identity)
        .args(["--", "true"]);
    let output = client.run_command(roll).expect_code(EXIT_FAILED);
    assert!(!output.stdout.contains("good: "), "{output:?}");
    output.expect_stderr(&["second: fails requests since its update, and is ejected on n1"]);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn masked_failures_roll_a_change_back() {
        let spec = |port, check_path, fields| {
            spec(
                "default_backend: app",
                &backend("app", port, check_path, fields),
            )
        };
        let good = spec(8090, "/up", EJECTION);
        let fleet = start_fleet(2, &good);
        let _load = start_load(&fleet, &[1, 2]);
        let assert_rolled_back = |spec: &str, option: &[&str], reason| {
            let applied = fleet
                .client()
                .apply(spec, &[&["--wait", "200s"], option].concat());
            applied
                .expect_code(EXIT_FAILED)
                .expect_stderr(&["rolled back", reason]);
        };
        let with_rollout =
            spec(8091, "/up", EJECTION) + "rollout: {waves: [1, 100%], settle: 10s}\n";
        assert_rolled_back(&with_rollout, &[], "backend app ejected servers");
        let option = ["--rollback-on-failure"];
        assert_rolled_back(
            &spec(8091, "/up", EJECTION),
            &option,
            "backend app ejected servers",
        );
        assert_rolled_back(
            &spec(8090, "/down", EJECTION),
            &option,
            "app has no server up",
        );
    }
}
