//! Clients are sent only to nodes that can serve them. A node *cannot serve* if it lacks servers, a bind or a
//! reachable client port that a peer has.

mod client_ports;
mod failover;

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use hafleet_tests::agent::AgentSettings;
use hafleet_tests::certificate::TestCertificate;
use hafleet_tests::fleet::{FLEET_TIMEOUT, RouteLoss};
use hafleet_tests::process::Process;
use hafleet_tests::request::{RESPONSE_TIMEOUT, RequestError, http_get_from};
use hafleet_tests::serving::{SERVER_NETWORK, checked_spec, start_servers};
use hafleet_tests::spec::TRAFFIC_PORT;
use hafleet_tests::{Fleet, wait_for};
use serde_json::Value;

const FAST_CHECK: &str = "{type: tcp, interval: 500ms, rise: 1, fall: 2}";
const CONDITION_OFF: &str = "failover: {require_servers: false}\n";
/// The time for which a node must have servers again before it returns.
const STABLE_PERIOD: Duration = Duration::from_secs(20);
const UNAVAILABLE: Result<(), RequestError> = Err(RequestError::Status(503));

fn enable_http(settings: &mut AgentSettings) {
    let section = "[http]\nlisten = \"127.0.0.1:7443\"\n";
    settings.extra_sections.push(section.to_owned());
}

/// Requests `path` from the agent of node `number`, as a local keepalived would. Returns the status and the body.
fn get_from_agent(fleet: &Fleet, number: usize, path: &str) -> (String, String) {
    let url = format!("http://127.0.0.1:7443{path}");
    let mut curl = Command::new("curl");
    curl.args([
        "-sS",
        "--noproxy",
        "*",
        "--max-time",
        "20",
        "-w",
        "%{http_code}",
        &url,
    ]);
    let output = fleet.node(number).namespace().output(&mut curl);
    let (body, status) = output.split_at(output.len() - 3);
    (status.to_owned(), body.to_owned())
}

/// Waits until `/ready?servers` has the status `expected` on node `number`.
fn wait_readiness(fleet: &Fleet, number: usize, expected: &str) {
    let description = format!("/ready?servers returns {expected} on n{number}");
    wait_for(&description, FLEET_TIMEOUT, || {
        let (status, body) = get_from_agent(fleet, number, "/ready?servers");
        (status == expected)
            .then_some(())
            .ok_or(format!("{status} {body}"))
    });
}

/// Waits until a client's request to `port` of node `number` has the `expected` result.
fn wait_result(fleet: &Fleet, number: usize, port: u16, expected: Result<(), RequestError>) {
    let target = (fleet.node(number).address(), port).into();
    wait_for(
        &format!("{target} gives {expected:?}"),
        FLEET_TIMEOUT,
        || {
            let result = http_get_from(fleet.outside(), target, RESPONSE_TIMEOUT).map(drop);
            (result == expected)
                .then_some(())
                .ok_or(format!("{result:?}"))
        },
    );
}

/// Waits until `node list` shows that exactly the nodes `numbers` cannot serve, and returns their reasons.
fn wait_cannot_serve(fleet: &Fleet, numbers: &[usize]) -> Vec<String> {
    let mut expected: Vec<_> = numbers
        .iter()
        .map(|number| fleet.node(*number).id())
        .collect();
    expected.sort_unstable();
    wait_for(
        "`node list` shows the nodes that cannot serve",
        FLEET_TIMEOUT,
        || {
            let output = fleet.client().run(&["node", "list", "--output", "json"]);
            let nodes: Vec<Value> = output.expect_code(0).json();
            let reasons = nodes.iter().filter_map(|node| {
                let reason = node["cannot_serve"]
                    .as_str()
                    .filter(|reason| !reason.is_empty())?;
                Some((node["id"].as_str()?, reason.to_owned()))
            });
            let (ids, reasons): (Vec<_>, Vec<_>) = reasons.unzip();
            match ids == expected {
                true => Ok(reasons),
                false => Err(format!(
                    "got {ids:?} with {reasons:?}; expected {expected:?}"
                )),
            }
        },
    )
}

#[test]
#[ignore = "needs root"]
fn node_without_a_bind_is_not_ready_while_a_peer_has_it() {
    let fleet = Fleet::builder().nodes(2).settings(enable_http).start();
    let certificates = |number: usize| fleet.node(number).settings().home.join("certificates");
    let site =
        TestCertificate::generate(fleet.scratch().directory("site"), "site", "ec:prime256v1");
    for number in [1, 2] {
        fs::write(certificates(number).join("site.pem"), site.pem()).unwrap();
    }
    let binds =
        "    binds:\n      - { address: node, port: 8443, tls: { certificates: [site.pem] } }\n";
    fleet.apply_and_wait(1, &fleet.spec("first").replacen("    binds:\n", binds, 1));
    let restart_without_certificate = |number: usize| {
        fs::remove_file(certificates(number).join("site.pem")).unwrap();
        fleet
            .node(number)
            .haproxy_processes()
            .iter()
            .for_each(Process::kill);
        wait_result(&fleet, number, 8443, Err(RequestError::Refused));
    };

    restart_without_certificate(2);
    wait_result(&fleet, 2, TRAFFIC_PORT, Ok(()));
    wait_for("n2 reports the missing bind", FLEET_TIMEOUT, || {
        let (status, body) = get_from_agent(&fleet, 2, "/ready?servers");
        (status == "503" && body.contains("lacks a bind"))
            .then_some(())
            .ok_or(body)
    });

    // The node is still better than a drained one.
    let drain = |verb| {
        fleet
            .client()
            .run(&["node", verb, fleet.node(1).id()])
            .expect_code(0)
    };
    drain("drain");
    wait_readiness(&fleet, 2, "200");
    drain("undrain");
    wait_readiness(&fleet, 2, "503");

    // A fault that all nodes share takes none of them out of service.
    restart_without_certificate(1);
    for number in [1, 2] {
        wait_readiness(&fleet, number, "200");
    }
}

#[test]
#[ignore = "needs root"]
fn node_without_servers_is_not_ready_while_a_peer_does_better() {
    let fleet = Fleet::builder().nodes(2).settings(enable_http).start();
    fleet.route_to_outside(SERVER_NETWORK);
    let _servers = start_servers(&fleet);
    let spec = checked_spec("first", FAST_CHECK);
    fleet.apply_and_wait(1, &spec);
    wait_readiness(&fleet, 2, "200");

    fleet.break_route(2, SERVER_NETWORK, RouteLoss::Unreachable);
    wait_result(&fleet, 2, TRAFFIC_PORT, UNAVAILABLE);
    wait_readiness(&fleet, 2, "503");
    let reason = wait_cannot_serve(&fleet, &[2]).remove(0);
    let (_, body) = get_from_agent(&fleet, 2, "/ready?servers");
    assert!(body.contains(&reason), "no {reason:?} in {body:?}");
    let table = fleet.client().run(&["node", "list"]).expect_code(0);
    let unwrapped = table
        .stdout
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    assert!(unwrapped.contains(&reason), "no {reason:?} in {table}");
    // Auto Scaling groups terminate machines by plain `/ready`.
    assert_eq!(get_from_agent(&fleet, 2, "/ready").0, "200");
    assert_eq!(get_from_agent(&fleet, 1, "/ready?servers").0, "200");

    fleet.apply_and_wait(1, &format!("{spec}{CONDITION_OFF}"));
    wait_readiness(&fleet, 2, "200");
    wait_cannot_serve(&fleet, &[]);
    wait_result(&fleet, 2, TRAFFIC_PORT, UNAVAILABLE);
    fleet.apply_and_wait(1, &spec);
    wait_readiness(&fleet, 2, "503");

    // Once the node has servers and its only peer has none, it returns without a stable period.
    let started = Instant::now();
    fleet.restore_route(2, SERVER_NETWORK);
    fleet.break_route(1, SERVER_NETWORK, RouteLoss::Unreachable);
    wait_readiness(&fleet, 2, "200");
    let delay = started.elapsed();
    assert!(delay < STABLE_PERIOD, "returned after {delay:?}");
    wait_cannot_serve(&fleet, &[1]);
}
