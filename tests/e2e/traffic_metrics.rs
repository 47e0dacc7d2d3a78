//! Connection, request and error counts must agree across all *interfaces*, even after a reload. The interfaces are the
//! CLI commands, the dashboard, the Prometheus metrics and StatsD.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_tests::backend::BackendServer;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::request::{KeepAliveConnection, RequestError};
use hafleet_tests::statsd::Statsd;
use hafleet_tests::{Fleet, wait_for};
use serde_json::Value;

use crate::EXIT_TIMED_OUT;

const HTTP_PORT: u16 = 8080;
const TCP_PORT: u16 = 8081;

/// Returns a spec with an HTTP and a TCP frontend. `/app` succeeds, `/never` times out, and other paths match no route.
/// A `raw` rule sets a response header to `marker`, so changing `marker` forces a reload.
fn spec(fleet: &Fleet, marker: &str) -> String {
    let server = fleet.outside_address();
    format!(
        "version: 1\ndefaults: {{timeouts: {{client: 10m, server: 10m, http_keep_alive: 10m}}}}\nfrontends:\n\
         - name: web\n  binds: [{{address: node, port: {HTTP_PORT}}}]\n  routes:\n\
         \x20 - {{path_prefix: /app, backend: app}}\n  - {{path_prefix: /never, backend: never}}\n\
         \x20 raw: [http-response set-header x-marker {marker}]\n\
         - {{name: plain, mode: tcp, binds: [{{address: node, port: {TCP_PORT}}}], default_backend: echo}}\n\
         backends:\n\
         - {{name: app, servers: [{{name: s1, address: {server}, port: 8101}}]}}\n\
         - {{name: echo, mode: tcp, servers: [{{name: s1, address: {server}, port: 8101}}]}}\n\
         - {{name: never, timeouts: {{server: 15s}}, servers: [{{name: s1, address: {server}, port: 8102}}]}}\n"
    )
}

/// Requests `path` from `port` of the node with the given `number`. The returned connection stays open until dropped.
fn connect_and_request(
    fleet: &Fleet,
    number: usize,
    port: u16,
    path: &str,
) -> Result<KeepAliveConnection, RequestError> {
    let target = (fleet.node(number).address(), port).into();
    let mut connection = KeepAliveConnection::open(fleet.outside(), target)?;
    connection.get(path)?;
    Ok(connection)
}

/// Fetches `path` from the agent's HTTP listener on node 1. `identity` is the directory with the client certificate.
pub(crate) fn fetch_page(fleet: &Fleet, identity: &Path, path: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-s", "-k", "--max-time", "20", "--cert"])
        .arg(identity.join("cert.pem"))
        .arg("--key")
        .arg(identity.join("key.pem"))
        .arg(format!("https://{}:7443/{path}", fleet.node(1).address()));
    fleet.outside().output(&mut curl)
}

/// Parses the number that follows `prefix`. The number may have thousands separators, as in `1,204`.
pub(crate) fn number_after(text: &str, prefix: &str) -> Option<f64> {
    let (_, rest) = text.split_once(prefix)?;
    let end = rest.find(|c: char| !c.is_ascii_digit() && !".,".contains(c))?;
    rest[..end].replace(',', "").parse().ok()
}

#[derive(Debug)]
struct DashboardRow {
    connections: f64,
    requests: f64,
    errors: f64,
}

/// Finds the row of node `id` in the dashboard's table of nodes, and parses its first three numeric cells.
fn dashboard_row(page: &str, id: &str) -> Option<DashboardRow> {
    let (_, row) = page.split_once(&format!("<th scope=\"row\">{id}</th>"))?;
    let mut cells = row.split("<td class=\"num").skip(1);
    let mut next = || number_after(cells.next()?, ">");
    Some(DashboardRow {
        connections: next()?,
        requests: next()?,
        errors: next()?,
    })
}

/// The counts that one interface reports for node 1. A count is `None` if the interface does not provide it.
#[derive(Debug, Default)]
struct Counts {
    connections: Option<f64>,
    requests: Option<f64>,
    errors: Option<f64>,
}

impl Counts {
    fn provides_any(&self) -> bool {
        self.connections.is_some() || self.requests.is_some() || self.errors.is_some()
    }
}

fn read_all_interfaces(
    fleet: &Fleet,
    identity: &Path,
    statsd: &Statsd,
) -> Vec<(&'static str, Counts)> {
    let json = |args: &[&str]| -> Value {
        let output = fleet.client().run(&[args, &["--output", "json"]].concat());
        serde_json::from_str(output.stdout.trim()).unwrap_or_default()
    };
    let top_snapshot = json(&["top", "--count", "1"]);
    let top_field = |name: &str| top_snapshot["nodes"][0][name].as_f64();
    let query = json(&["query", "lbs.map(lb, [lb.connections, lb.errors])[0]"]);
    let query_element = |index: usize| query[index].as_f64();
    let detail = json(&["node", "show", "n1"]);
    let detail: v1::NodeDetail = serde_json::from_value(detail).unwrap_or_default();
    let connections = detail
        .connections()
        .map(|count| f64::from(u32::try_from(count).expect("a small count")));
    let metrics = fetch_page(fleet, identity, "metrics");
    let metric = |name: &str| {
        number_after(
            &metrics,
            &format!("\nhafleet_client_{name}{{fleet=\"shop\",node=\"n1\"}} "),
        )
    };
    let statsd_counter = |name: &str| Some(statsd.counter_total(&format!("hafleet.n1.{name}")));
    let dashboard = dashboard_row(&fetch_page(fleet, identity, "fleet"), "n1");
    vec![
        (
            "top",
            Counts {
                connections: top_field("sessions"),
                requests: None,
                errors: top_field("errors"),
            },
        ),
        (
            "query",
            Counts {
                connections: query_element(0),
                requests: None,
                errors: query_element(1),
            },
        ),
        (
            "node show",
            Counts {
                connections,
                ..Counts::default()
            },
        ),
        (
            "dashboard",
            Counts {
                connections: dashboard.map(|row| row.connections),
                ..Counts::default()
            },
        ),
        (
            "metrics",
            Counts {
                connections: metric("connections"),
                requests: metric("requests_total"),
                errors: metric("errors_total"),
            },
        ),
        (
            "statsd",
            Counts {
                connections: statsd.gauge("hafleet.n1.current_connections"),
                requests: statsd_counter("requests"),
                errors: statsd_counter("errors"),
            },
        ),
    ]
}

#[test]
#[ignore = "needs root"]
fn all_interfaces_agree_across_a_reload() {
    let fleet = Fleet::builder().settings(|settings| {
        settings.extra_sections.push(format!(
            "[http]\nlisten = \"{}:7443\"\ntls = true\ndashboard = true\n\n\
             [statsd]\nreceivers = [\"127.0.0.1\"]\ninterval = \"1s\"\n",
            settings.address
        ));
    });
    let fleet = fleet.start();
    let statsd = Statsd::start(fleet.node(1).namespace(), fleet.scratch());
    let viewer_identity = fleet.ca().issue_user("vic", "viewer");
    let _server = fleet.start_servers([8101]);
    let slow_address: SocketAddr = (fleet.outside_address(), 8102).into();
    let _slow_server = BackendServer::start_with_delay(
        fleet.outside(),
        slow_address,
        "late",
        Duration::from_secs(600),
    );
    fleet.wait_converged(&fleet.apply(1, &spec(&fleet, "first")));

    let request =
        |number, port, path| connect_and_request(&fleet, number, port, path).expect("a response");

    // Before the reload: open three TCP connections, send routed and unrouted requests, and start four slow requests.
    let old_connections: Vec<_> = (0..3).map(|_| request(1, TCP_PORT, "/")).collect();
    for _ in 0..30 {
        request(1, HTTP_PORT, "/app");
    }
    for _ in 0..10 {
        // No route matches, so HAProxy generates the response.
        assert_eq!(
            connect_and_request(&fleet, 1, HTTP_PORT, "/other").err(),
            Some(RequestError::Status(503))
        );
    }
    let start_slow_request = || {
        let target = SocketAddr::from((fleet.node(1).address(), HTTP_PORT));
        let mut stream = fleet
            .outside()
            .run(|| TcpStream::connect(target))
            .expect("HAProxy listens");
        stream
            .set_read_timeout(Some(FLEET_TIMEOUT))
            .expect("a valid timeout");
        stream
            .write_all(b"GET /never HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n")
            .expect("the request is sent");
        stream
    };
    let in_flight: Vec<_> = (0..4).map(|_| start_slow_request()).collect();

    // Changing the marker forces a reload.
    fleet.wait_converged(&fleet.apply(1, &spec(&fleet, "second")));
    let new_connections = [
        request(1, HTTP_PORT, "/app"),
        request(1, HTTP_PORT, "/app"),
        request(2, HTTP_PORT, "/app"),
    ];
    // The slow requests time out in the old HAProxy process, which responds with 504.
    for mut stream in in_flight {
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        assert!(response.starts_with("HTTP/1.1 504"), "{response}");
    }

    // Node 1 has 5 open connections: 3 from before the reload, and 2 from after it. It has served 49 requests: 3 TCP,
    // 30 routed, 10 unrouted, 4 slow, and 2 after the reload. The unrouted and slow requests are the 14 errors.
    let (connections, requests, errors) = (5.0, 49.0, 14.0);
    wait_for("all interfaces agree", FLEET_TIMEOUT, || {
        let readings = read_all_interfaces(&fleet, &viewer_identity, &statsd);
        for (_, counts) in &readings {
            let is_correct = counts.provides_any()
                && counts.connections.is_none_or(|count| count == connections)
                && counts.requests.is_none_or(|count| count == requests)
                && counts.errors.is_none_or(|count| count == errors);
            if !is_correct {
                return Err(format!("{readings:?}"));
            }
        }
        Ok(())
    });
    // `check connections` covers all nodes, so it also counts the connection to node 2.
    let check = fleet.client().run(&["check", "connections"]).expect_code(0);
    assert!(
        check.stdout.contains("OK - 6 connections on 3 load"),
        "{check}"
    );
    let drain_args = ["node", "drain", "n1", "--wait", "5s", "-m", "kernel"];
    let drain = fleet.client().run(&drain_args).expect_code(EXIT_TIMED_OUT);
    drain.expect_stderr(&["5 connections are left"]);
    drop((old_connections, new_connections));
}

#[test]
#[ignore = "needs root"]
fn dashboard_totals_match_its_rows() {
    let fleet = Fleet::builder().settings(|settings| {
        let address = settings.address;
        settings.extra_sections.push(format!(
            "[http]\nlisten = \"{address}:7443\"\ntls = true\ndashboard = true\n"
        ));
    });
    let fleet = fleet.start();
    let viewer_identity = fleet.ca().issue_user("vic", "viewer");
    let _server = fleet.start_servers([8101]);
    fleet.wait_converged(&fleet.apply(1, &spec(&fleet, "first")));
    wait_for("all nodes have reported traffic", FLEET_TIMEOUT, || {
        for number in fleet.node_numbers() {
            for _ in 0..5 * number {
                // These requests only generate traffic for the dashboard to report.
                let _ = connect_and_request(&fleet, number, HTTP_PORT, "/app");
                let _ = connect_and_request(&fleet, number, HTTP_PORT, "/other");
            }
        }
        let page = fetch_page(&fleet, &viewer_identity, "fleet");
        let rows: Option<Vec<_>> = ["n1", "n2", "n3"]
            .iter()
            .map(|id| dashboard_row(&page, id))
            .collect();
        let rows = rows.filter(|rows| rows.iter().all(|row| row.errors > 0.0));
        let Some(rows) = rows else {
            return Err("some nodes have not reported yet");
        };
        // Each total equals the sum of the nodes' rows, apart from rounding.
        let request_sum: f64 = rows.iter().map(|row| row.requests).sum();
        let error_sum: f64 = rows.iter().map(|row| row.errors).sum();
        for (name, sum) in [("Requests", request_sum), ("Errors", error_sum)] {
            let total = number_after(&page, &format!("{name} <b>")).expect("a total");
            // The dashboard rounds values below 10 to one decimal, and larger values to whole numbers.
            let tolerance = if sum < 10.0 { 0.051 } else { 0.51 };
            assert!(
                (sum - total).abs() < tolerance,
                "{name}: total {total} does not match {rows:?}"
            );
            assert!(
                rows.iter().all(|row| row.requests >= row.errors),
                "{rows:?}"
            );
        }
        Ok(())
    });
}
