//! Connections, requests and errors are the same numbers wherever somebody looks, also over a reload.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_tests::backend::Backend;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::request::{Fault, Kept};
use hafleet_tests::statsd::Statsd;
use hafleet_tests::{Fleet, wait_for};
use serde_json::Value;

/// HTTP, and what is in mode tcp.
const PORTS: [u16; 2] = [8080, 8081];

/// Two frontends. Requests for other paths than these fit nothing, and `/never` gets no answer in time.
fn spec(fleet: &Fleet, marker: &str) -> String {
    let server = fleet.outside_address();
    let [web, plain] = PORTS;
    format!(
        "version: 1\ndefaults: {{timeouts: {{client: 10m, server: 10m, http_keep_alive: 10m}}}}\nfrontends:\n\
         - name: web\n  binds: [{{address: node, port: {web}}}]\n  routes:\n\
         \x20 - {{path_prefix: /app, backend: app}}\n  - {{path_prefix: /never, backend: never}}\n\
         \x20 raw: [http-response set-header x-marker {marker}]\n\
         - {{name: plain, mode: tcp, binds: [{{address: node, port: {plain}}}], default_backend: echo}}\n\
         backends:\n\
         - {{name: app, servers: [{{name: s1, address: {server}, port: 8101}}]}}\n\
         - {{name: echo, mode: tcp, servers: [{{name: s1, address: {server}, port: 8101}}]}}\n\
         - {{name: never, timeouts: {{server: 15s}}, servers: [{{name: s1, address: {server}, port: 8102}}]}}\n"
    )
}

/// A client that has asked node `number` for `path`, and keeps its connection.
fn client(fleet: &Fleet, number: usize, port: u16, path: &str) -> Result<Kept, Fault> {
    let target = (fleet.node(number).address(), port).into();
    let mut kept = Kept::open(fleet.outside(), target)?;
    kept.ask(path)?;
    Ok(kept)
}

/// What node 1 says to `vic`, who shows a certificate.
fn page(fleet: &Fleet, vic: &Path, path: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-s", "-k", "--max-time", "20", "--cert"])
        .arg(vic.join("cert.pem"))
        .arg("--key")
        .arg(vic.join("key.pem"))
        .arg(format!("https://{}:7443/{path}", fleet.node(1).address()));
    fleet.outside().output(&mut curl)
}

/// The number behind `before`, such as `1,204`.
fn number(text: &str, before: &str) -> Option<f64> {
    let (_, rest) = text.split_once(before)?;
    let end = rest.find(|c: char| !c.is_ascii_digit() && !".,".contains(c))?;
    rest[..end].replace(',', "").parse().ok()
}

/// Connections, requests and errors in the dashboard's row of the node `id`.
fn row(page: &str, id: &str) -> Option<[f64; 3]> {
    let (_, row) = page.split_once(&format!("<th scope=\"row\">{id}</th>"))?;
    let mut cells = row.split("<td class=\"num").skip(1);
    let mut next = || number(cells.next()?, ">");
    Some([next()?, next()?, next()?])
}

/// What each place says of node 1: its name, connections, requests, and errors. Not all tell all.
type Told = Vec<(&'static str, [Option<f64>; 3])>;

fn told(fleet: &Fleet, vic: &Path, statsd: &Statsd) -> Told {
    let json = |words: &[&str]| -> Value {
        let finished = fleet.client().run(&[words, &["--output", "json"]].concat());
        serde_json::from_str(finished.stdout.trim()).unwrap_or_default()
    };
    let top = json(&["top", "--count", "1"]);
    let top = |name: &str| top["nodes"][0][name].as_f64();
    let query = json(&["query", "lbs.map(lb, [lb.connections, lb.errors])[0]"]);
    let value = |place: usize| query[place].as_f64();
    let detail = json(&["node", "show", "n1"]);
    let detail: v1::NodeDetail = serde_json::from_value(detail).unwrap_or_default();
    let connections = detail
        .connections()
        .map(|count| f64::from(u32::try_from(count).expect("a small count")));
    let metrics = page(fleet, vic, "metrics");
    let metric = |name: &str| {
        number(
            &metrics,
            &format!("\nhafleet_client_{name}{{fleet=\"shop\",node=\"n1\"}} "),
        )
    };
    let counted = |name: &str| Some(statsd.counted(&format!("hafleet.n1.{name}")));
    let dashboard = row(&page(fleet, vic, "fleet"), "n1");
    vec![
        ("top", [top("sessions"), None, top("errors")]),
        ("query", [value(0), None, value(1)]),
        ("node show", [connections, None, None]),
        (
            "dashboard",
            [dashboard.map(|[connections, ..]| connections), None, None],
        ),
        (
            "metrics",
            [
                metric("connections"),
                metric("requests_total"),
                metric("errors_total"),
            ],
        ),
        (
            "statsd",
            [
                statsd.gauge("hafleet.n1.current_connections"),
                counted("requests"),
                counted("errors"),
            ],
        ),
    ]
}

#[test]
#[ignore = "needs root"]
fn every_place_says_the_same_over_a_reload() {
    let fleet = Fleet::builder().settings(|settings| {
        settings.parts.push(format!(
            "[http]\nlisten = \"{}:7443\"\ntls = true\ndashboard = true\n\n\
             [statsd]\nreceivers = [\"127.0.0.1\"]\ninterval = \"1s\"\n",
            settings.address
        ));
    });
    let fleet = fleet.start();
    let statsd = Statsd::start(fleet.node(1).namespace(), fleet.scratch());
    let vic = fleet.authority().person("vic", "viewer");
    let _server = fleet.start_servers([8101]);
    let silent: SocketAddr = (fleet.outside_address(), 8102).into();
    let _silent = Backend::slow(fleet.outside(), silent, "late", Duration::from_secs(600));
    fleet.wait_converged(&fleet.apply(1, &spec(&fleet, "first")));

    let [web, plain] = PORTS;
    let ask = |number, port, path| client(&fleet, number, port, path).expect("a response");
    let old: Vec<_> = (0..3).map(|_| ask(1, plain, "/")).collect();
    for _ in 0..30 {
        ask(1, web, "/app");
    }
    for _ in 0..10 {
        // Nothing fits: HAProxy answers itself.
        assert_eq!(
            client(&fleet, 1, web, "/other").err(),
            Some(Fault::Status(503))
        );
    }
    let begin = || {
        let target = SocketAddr::from((fleet.node(1).address(), web));
        let mut stream = fleet
            .outside()
            .run(|| TcpStream::connect(target))
            .expect("HAProxy listens");
        stream.set_read_timeout(Some(PATIENCE)).expect("a valid timeout");
        stream
            .write_all(b"GET /never HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n")
            .expect("the request is sent");
        stream
    };
    let under_way: Vec<_> = (0..4).map(|_| begin()).collect();
    fleet.wait_converged(&fleet.apply(1, &spec(&fleet, "second")));
    let new = [
        ask(1, web, "/app"),
        ask(1, web, "/app"),
        ask(2, web, "/app"),
    ];
    // The process from before the reload answers these.
    for mut stream in under_way {
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("a response");
        assert!(answer.starts_with("HTTP/1.1 504"), "{answer}");
    }

    let right = [5.0, 49.0, 14.0];
    wait_for("all interfaces agree", PATIENCE, || {
        let told = told(&fleet, &vic, &statsd);
        let is_right = |(_, figures): &(_, [Option<f64>; 3])| {
            let figures = figures.iter().zip(right);
            figures.clone().any(|(told, _)| told.is_some())
                && figures
                    .clone()
                    .all(|(told, right)| told.is_none_or(|told| told == right))
        };
        told.iter()
            .all(is_right)
            .then_some(())
            .ok_or(format!("{told:?}"))
    });
    let check = fleet.client().run(&["check", "connections"]).expect_code(0);
    assert!(
        check.stdout.contains("OK - 6 connections on 3 load"),
        "{check}"
    );
    let drain = ["node", "drain", "n1", "--wait", "2s", "-m", "kernel"];
    let drain = fleet.client().run(&drain).expect_code(4);
    drain.expect_complaint(&["5 connections are left"]);
    drop((old, new));
}

#[test]
#[ignore = "needs root"]
fn the_sums_of_the_dashboard_are_those_of_its_rows() {
    let fleet = Fleet::builder().settings(|settings| {
        let address = settings.address;
        settings.parts.push(format!(
            "[http]\nlisten = \"{address}:7443\"\ntls = true\ndashboard = true\n"
        ));
    });
    let fleet = fleet.start();
    let vic = fleet.authority().person("vic", "viewer");
    let _server = fleet.start_servers([8101]);
    fleet.wait_converged(&fleet.apply(1, &spec(&fleet, "first")));
    wait_for("all nodes have reported traffic", PATIENCE, || {
        for number in fleet.numbers() {
            for _ in 0..5 * number {
                // Whether a page has them is asked below.
                let _ = client(&fleet, number, PORTS[0], "/app");
                let _ = client(&fleet, number, PORTS[0], "/other");
            }
        }
        let page = page(&fleet, &vic, "fleet");
        let rows: Option<Vec<_>> = ["n1", "n2", "n3"].iter().map(|id| row(&page, id)).collect();
        let rows = rows.filter(|rows| rows.iter().all(|[_, _, errors]| *errors > 0.0));
        let Some(rows) = rows else {
            return Err("some nodes have not reported yet");
        };
        for (name, column) in [("Requests", 1), ("Errors", 2)] {
            let sum: f64 = rows.iter().map(|row| row[column]).sum();
            let shown = number(&page, &format!("{name} <b>")).expect("a total");
            // From 10 on it has no decimals.
            let half = if sum < 10.0 { 0.051 } else { 0.51 };
            assert!((sum - shown).abs() < half, "{name}: total {shown} does not match {rows:?}");
            assert!(rows.iter().all(|row| row[1] >= row[2]), "{rows:?}");
        }
        Ok(())
    });
}
