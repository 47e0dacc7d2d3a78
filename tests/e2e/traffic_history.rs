//! The recorded history of requests, errors and latency: in the API, the dashboard, `top` and Prometheus.

use std::net::SocketAddr;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_tests::backend::BackendServer;
use hafleet_tests::fleet::{FLEET_TIMEOUT, FleetBuilder};
use hafleet_tests::request::{KeepAliveConnection, RequestError};
use hafleet_tests::{Fleet, disk, wait_for};
use serde_json::Value;

use crate::traffic_metrics::{fetch_page, number_after};

const SERVER_DELAY: Duration = Duration::from_millis(60);

/// Returns a spec in which `/slow` succeeds and `/broken` fails. Changing `marker` forces a reload.
fn spec(fleet: &Fleet, marker: &str) -> String {
    format!(
        "version: 1\nfrontends:\n- name: web\n  binds: [{{address: node, port: 8080}}]\n  \
         routes: [{{path_prefix: /slow, backend: slow}}, {{path_prefix: /broken, backend: broken}}]\n  \
         raw: [http-response set-header x-marker {marker}]\n\
         backends:\n- {{name: slow, servers: ['{}:8101']}}\n- {{name: broken}}\n",
        fleet.outside_address()
    )
}

/// Starts a fleet with a dashboard, and waits until every node is recording.
fn start(builder: FleetBuilder) -> (Fleet, BackendServer) {
    let builder = builder.settings(|settings| {
        let address = settings.address;
        let http = format!("[http]\nlisten = \"{address}:7443\"\ntls = true\ndashboard = true\n");
        settings.extra_sections.push(http);
    });
    let fleet = builder.start();
    let address = SocketAddr::from((fleet.outside_address(), 8101));
    let server = BackendServer::start_with_delay(fleet.outside(), address, "slow", SERVER_DELAY);
    fleet.apply_and_wait(1, &spec(&fleet, "first"));
    for number in fleet.node_numbers() {
        wait_recorded(&fleet, number, "slow", |sum| sum.recorded_ms > 0);
    }
    (fleet, server)
}

fn send(fleet: &Fleet, number: usize, path: &str, count: usize, expected_status: u16) {
    let address = fleet.node(number).traffic_address();
    for _ in 0..count {
        let mut connection = KeepAliveConnection::open(fleet.outside(), address).unwrap();
        let expected = (expected_status != 200).then_some(RequestError::Status(expected_status));
        assert_eq!(connection.get(path).err(), expected);
    }
}

/// Waits until the sum of a node's records of the last day is accepted.
#[track_caller]
fn wait_recorded(
    fleet: &Fleet,
    number: usize,
    backend: &str,
    accept: impl Fn(&v1::TrafficPeriod) -> bool,
) {
    wait_for("the traffic is recorded", FLEET_TIMEOUT, || {
        let history = fleet.client_for(number).traffic_history(backend, 86_400)?;
        let mut sum = v1::TrafficPeriod::default();
        history.periods.iter().for_each(|period| sum.add(period));
        accept(&sum).then_some(()).ok_or(format!("{sum:?}"))
    });
}

#[test]
#[ignore = "needs root"]
fn percentiles_of_all_nodes_reach_top_prometheus_and_the_dashboard() {
    let (fleet, _server) = start(Fleet::builder().nodes(2));
    // Only the second node has traffic, but all commands connect to the first.
    send(&fleet, 2, "/slow", 10, 200);
    send(&fleet, 1, "/broken", 3, 503);
    wait_recorded(&fleet, 2, "slow", |sum| !sum.latency.is_empty());
    let top = ["top", "--count", "1", "--output", "json"];
    let top: Value = fleet.client_for(1).run(&top).expect_code(0).json();
    let slow = &top["backends"][1];
    assert_eq!(slow["name"], "slow");
    for name in ["p50_ms", "p95_ms", "p99_ms"] {
        assert!(slow[name].as_f64() >= Some(55.0), "{slow}");
    }

    let viewer = fleet.ca().issue_user("vic", "viewer");
    let page = fetch_page(&fleet, &viewer, "backends?name=slow&range=1h");
    assert!(
        number_after(&page, "p99</small> <b>") >= Some(55.0),
        "{page}"
    );
    assert!(page.contains("<g class=\"event"), "{page}");
    wait_for("the histogram is exported", FLEET_TIMEOUT, || {
        let metrics = fetch_page(&fleet, &viewer, "metrics?metrics=hafleet_response_seconds");
        let has_line = |suffix: &str, end: &str| {
            let name = format!("hafleet_response_seconds_{suffix}{{");
            metrics
                .lines()
                .any(|line| line.starts_with(&name) && line.ends_with(end))
        };
        let is_complete = has_line("bucket", r#"backend="broken",le="30.0"} 3"#)
            && has_line("bucket", r#"backend="broken",le="+Inf"} 3"#)
            && has_line("count", r#"backend="broken"} 3"#);
        is_complete.then_some(()).ok_or(metrics.clone())
    });
    assert!(
        !fetch_page(&fleet, &viewer, "metrics?scope=server").contains("hafleet_response_seconds")
    );

    fleet.kill_agent(2);
    wait_for(
        "the dashboard names the missing node",
        FLEET_TIMEOUT,
        || {
            let page = fetch_page(&fleet, &viewer, "fleet");
            page.contains("Not included: n2").then_some(()).ok_or(page)
        },
    );
}

#[test]
#[ignore = "needs root"]
fn history_survives_reloads_and_restarts() {
    let (fleet, _server) = start(Fleet::builder().nodes(1));
    send(&fleet, 1, "/slow", 4, 200);
    send(&fleet, 1, "/broken", 2, 503);
    fleet.apply_and_wait(1, &spec(&fleet, "second"));
    send(&fleet, 1, "/slow", 3, 200);
    let wait_counts = |slow: u64| {
        for (backend, counts) in [("slow", (slow, 0)), ("broken", (2, 2)), ("", (slow + 2, 2))] {
            wait_recorded(&fleet, 1, backend, |sum| {
                (sum.requests, sum.errors) == counts
            });
        }
    };
    wait_counts(7);

    fleet.node(1).terminate_agent();
    // HAProxy serves as before. The times of these requests are unknown, so they must not be recorded later.
    send(&fleet, 1, "/slow", 5, 200);
    fleet.node(1).start_agent();
    wait_counts(7);
    wait_recorded(&fleet, 1, "slow", |sum| !sum.latency.is_empty());
    send(&fleet, 1, "/slow", 1, 200);
    wait_counts(8);
}

#[test]
#[ignore = "needs root"]
fn history_is_kept_in_memory_while_the_disk_is_full() {
    let (fleet, _server) = start(Fleet::builder().nodes(1).small_disks());
    disk::fill(&fleet.node(1).settings().data_dir());
    send(&fleet, 1, "/slow", 4, 200);
    wait_recorded(&fleet, 1, "slow", |sum| sum.requests == 4);
    // The final save fails, which must not fail the exit.
    fleet.node(1).terminate_agent();
    send(&fleet, 1, "/slow", 1, 200);
}
