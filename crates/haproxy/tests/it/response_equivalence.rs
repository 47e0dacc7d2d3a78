//! After any sequence of changes, clients get the same responses as from an HAProxy started with the last spec.
//!
//! The test applies generated specs to one long-running HAProxy. Each spec is a *case*. Between cases, the test edits
//! maps manually and holds connections open. For each case, it starts a second HAProxy from the same spec, and sends
//! the same requests to both processes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_haproxy::RuntimeSocket;
use hafleet_haproxy::runtime::Command;
use hafleet_model::report::ApplyMethod;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Barrier;

use crate::equivalence::{LIVE_SERVER, settled_socket};
use crate::harness::{Home, apply, render_spec, revision, sandboxed};
use crate::web::{http_get, read_request};

const CASES: u64 = 14;
/// The port of the long-running HAProxy, to which every change is applied.
const CHANGED_PORT: u16 = 8080;
/// The port of the HAProxy that is freshly started for each comparison.
const FRESH_PORT: u16 = 8081;
/// The number of times that each request is sent. Round robin reaches every server within that many requests.
const REPEATS: usize = 6;
/// The number of requests for `/together` that must reach the servers concurrently.
const CONCURRENT_REQUESTS: usize = 3;
/// The values of the `X-Tenant` header, which are also the keys of the generated maps.
const TENANTS: [&str; 3] = ["t", "t.u", "u"];

/// Rules that make each response depend on the spec's files and on the selected server.
const FRONTEND_LINES: [&str; 6] = [
    "http-request deny if { req.hdr(x-tenant) -m end -f denied.lst }",
    "http-request set-var(txn.tag) req.hdr(x-tenant),map_end(tags.map,-)",
    "http-response set-header x-tag [%[var(txn.tag)]]",
    "http-response set-header x-motd %[str(motd),map(motd.map)],%[lua.motd]",
    "http-response set-header x-server %b/%s",
    "use_backend %[req.hdr(x-tenant),map(tenants.map,none)]",
];
/// A Lua script that reads `motd.map` once, at startup. The script would miss a runtime update of that map, so a change
/// to the map must cause a reload.
const SCRIPT: &str =
    "local text = io.open(os.getenv('HAFLEET_MAPS') .. '/files/motd.map'):read('a')
core.register_fetches('motd', function() return text:match('%d+') end)";

/// Starts the HTTP server behind all backends. Requests for `/hold` stay open. Requests for `/together` get a response
/// once [`CONCURRENT_REQUESTS`] of them have arrived.
async fn spawn_server() {
    let listener = TcpListener::bind(LIVE_SERVER).await.unwrap();
    let barrier = Arc::new(Barrier::new(CONCURRENT_REQUESTS));
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let barrier = Arc::clone(&barrier);
            tokio::spawn(async move {
                let request = read_request(&mut stream).await.unwrap_or_default();
                let head = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\n";
                if request.starts_with(b"GET /together") {
                    let _ = tokio::time::timeout(Duration::from_secs(5), barrier.wait()).await;
                }
                let _ = stream.write_all(head.as_bytes()).await;
                if request.starts_with(b"GET /hold") {
                    // Withhold the body until the client closes the connection.
                    let _ = read_request(&mut stream).await;
                }
                let _ = stream.write_all(b"ok").await;
            });
        }
    });
}

/// Generates servers with the given `names`. About a third use port 9002, where nothing listens.
fn any_servers(names: Vec<&'static str>) -> impl Strategy<Value = Vec<Value>> {
    let ports = vec![LIVE_SERVER.port(), LIVE_SERVER.port(), 9002];
    let settings = prop::collection::vec((select(ports), 0..3_u8), names.len());
    settings.prop_map(move |settings| {
        let servers = names.iter().zip(settings);
        let servers = servers.map(|(name, (port, weight))| {
            json!({"name": name, "address": "127.0.0.1", "port": port, "weight": weight})
        });
        servers.collect()
    })
}

/// Generates a map whose keys are [`TENANTS`], in any order and with duplicates.
fn any_map(values: Vec<&'static str>) -> impl Strategy<Value = String> {
    let entry = (select(TENANTS.to_vec()), select(values));
    let line = entry.prop_map(|(key, value)| format!("{key} {value}\n"));
    prop::collection::vec(line, 0..4).prop_map(|lines| lines.concat())
}

/// Generates the spec for `case`, without binds.
///
/// Most cases must be applied without a reload, because a reloaded process trivially matches a fresh process. Settings
/// whose change may need a reload therefore change rarely. For example, `case / 4` changes only every 4 cases.
fn any_spec(case: u64) -> impl Strategy<Value = Value> {
    let optional_backend = ["blue", "green"][usize::from(case / 4 % 2 == 1)];
    let targets = vec!["plain", "sticky", optional_backend];
    let varying_servers =
        || prop::sample::subsequence(vec!["a", "b", "c"], 0..=3).prop_flat_map(any_servers);
    let servers = (
        varying_servers(),
        any_servers(vec!["a", "b"]),
        varying_servers(),
        varying_servers(),
    );
    let denied = select(vec!["", "", "t\n", ".u\n"]);
    let files = (
        any_map(targets.clone()),
        any_map(vec!["", "x", "y z"]),
        denied,
    );
    (servers, files, select(targets)).prop_map(move |(servers, files, routed)| {
        let (plain, sticky, optional, open) = servers;
        let (tenants, tags, denied) = files;
        let check = json!({"type": "tcp", "interval": "50ms", "fall": 2});
        // This server must never be in slow start. Slow start would lower its `maxconn`, and the concurrent requests
        // for `/together` would then time out in the queue.
        let limited = json!({"name": format!("s{}", case / 10), "address": "127.0.0.1", "port": LIVE_SERVER.port(), "maxconn": 50});
        let routes = [("routed", routed), ("sticky", "sticky"), ("optional", optional_backend), ("limited", "limited"), ("open", "open")];
        let routes = routes.map(|(host, backend)| json!({"host": format!("{host}.com"), "backend": backend}));
        json!({
            "version": 1,
            "global": {"threads": 1, "maxconn": 1000, "raw": ["lua-load motd.lua"]},
            "files": {"tenants.map": tenants, "tags.map": tags, "denied.lst": denied, "motd.lua": SCRIPT,
                "motd.map": format!("motd {}\n", case / 12)},
            "frontends": [{"name": "web", "default_backend": "plain", "routes": routes, "raw": FRONTEND_LINES}],
            "backends": [
                {"name": "plain", "health_check": check, "servers": plain},
                {"name": "sticky", "health_check": check, "cookie": {"name": "S"}, "servers": sticky},
                {"name": optional_backend, "health_check": check, "servers": optional},
                {"name": "open", "resilient": true, "max_queue": 9, "health_check": check, "servers": open},
                {"name": "limited", "health_check": {"type": "tcp", "interval": "50ms", "slow_start": "5m"}, "timeouts": {"queue": "1s"}, "servers": [limited]},
            ],
        })
    })
}

fn with_port(spec: &Value, port: u16) -> String {
    let mut spec = spec.clone();
    spec["frontends"][0]["binds"] = json!([{"port": port}]);
    spec.to_string()
}

/// Generates a Runtime API command that edits a map, as `(verb, map file name, arguments)`.
fn any_manual_edit() -> impl Strategy<Value = (&'static str, &'static str, Vec<&'static str>)> {
    let files = vec!["tenants.map", "tags.map", "motd.map", "web.hosts.map"];
    let keys = vec!["t", "u", "motd", "routed.com"];
    (
        select(vec!["add", "add", "set", "del"]),
        select(files),
        select(keys),
    )
        .prop_map(|(verb, file, key)| match verb {
            "del" => (verb, file, vec![key]),
            _ => (verb, file, vec![key, "limited"]),
        })
}

async fn edit_manually(socket: &RuntimeSocket, (verb, file, arguments): &(&str, &str, Vec<&str>)) {
    let maps = socket.maps().await.unwrap();
    let map = maps.iter().find(|map| map.path.ends_with(file)).unwrap();
    let id = format!("#{}", map.id);
    let command = [&[*verb, "map", &id], arguments.as_slice()].concat();
    // Ignore the reply, because the key may not exist.
    socket
        .query(&Command::new(&command).unwrap())
        .await
        .unwrap();
}

fn address(port: u16) -> SocketAddr {
    SocketAddr::new(LIVE_SERVER.ip(), port)
}

/// Opens long-running requests. The next change cannot delete a server that is handling such a request.
async fn hold_connections() -> Vec<TcpStream> {
    let mut connections = Vec::new();
    for host in ["x", "x", "optional.com"] {
        let mut stream = TcpStream::connect(address(CHANGED_PORT)).await.unwrap();
        let request = format!("GET /hold HTTP/1.1\r\nHost: {host}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.readable().await.unwrap();
        connections.push(stream);
    }
    connections
}

/// Sends a fixed set of requests to `port`, and returns the distinct responses to each. The host `x` has no route.
async fn responses(port: u16) -> BTreeMap<String, BTreeSet<String>> {
    let describe = async |host: &str, path: &str, header: &str| {
        let response = http_get(address(port), host, path, header).await.unwrap();
        format!("{response:?}")
    };
    let hosts = ["x", "routed.com", "sticky.com", "optional.com", "open.com"]
        .map(|host| (host, String::new()));
    let tenants = TENANTS.map(|tenant| ("x", format!("X-Tenant: {tenant}\r\n")));
    let cookie = ("sticky.com", "Cookie: S=b\r\n".to_owned());
    let mut responses: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (host, header) in hosts.into_iter().chain(tenants).chain([cookie]) {
        for _ in 0..REPEATS {
            let response = describe(host, "/", &header).await;
            responses
                .entry(format!("{host} {header}"))
                .or_default()
                .insert(response);
        }
    }
    let concurrent = (0..CONCURRENT_REQUESTS).map(|_| describe("limited.com", "/together", ""));
    responses.insert(
        "concurrent".to_owned(),
        join_all(concurrent).await.into_iter().collect(),
    );
    responses
}

#[test]
fn changed_haproxy_responds_like_a_freshly_started_one() {
    sandboxed(async || {
        spawn_server().await;
        let mut runner = TestRunner::deterministic();
        let (home, mut proxy) = Home::with_proxy().await;
        let (mut history, mut runtime_changes) = (Vec::new(), 0);
        let mut held_connections = Vec::new();
        for case in 0..CASES {
            let strategy = (any_spec(case), any_manual_edit());
            let (spec, manual_edit) = strategy.new_tree(&mut runner).unwrap().current();
            let text = with_port(&spec, CHANGED_PORT);
            // Apply the spec in two steps, as the agent does. First, execute a plan from `plan_fast`, which does not
            // check for drift. Second, call `apply`, which must revert any drift without a reload.
            let desired = render_spec(&proxy, &text);
            let plan = proxy.plan_fast(&desired).await.unwrap();
            let applied = proxy
                .execute(plan, &desired, revision(case + 1))
                .await
                .unwrap();
            runtime_changes += u64::from(applied.change == ApplyMethod::Runtime);
            history.push(format!("{text}\n{:?}\nthen {manual_edit:?}", applied.plan));
            let drift_check = apply(&mut proxy, &text, case + 1).await;
            assert_eq!(drift_check.pid, applied.pid, "{drift_check:?}");

            let (fresh_home, mut fresh) = Home::with_proxy().await;
            apply(&mut fresh, &with_port(&spec, FRESH_PORT), 1).await;
            // Wait until the health checks of both processes have settled.
            settled_socket(&fresh_home).await;
            let socket = settled_socket(&home).await;
            let (actual, expected) = (responses(CHANGED_PORT).await, responses(FRESH_PORT).await);
            for (request, expected) in &expected {
                assert_eq!(
                    &actual[request],
                    expected,
                    "{request}\n{}",
                    history.join("\n")
                );
            }
            fresh.stop(Duration::ZERO).await;

            // Keep connections open while cases 2 and 3 are applied, and again every seven cases.
            match case % 7 {
                1 => held_connections = hold_connections().await,
                3 => held_connections.clear(),
                _ => {}
            }
            // This manual edit is drift, which the next case must revert.
            edit_manually(&socket, &manual_edit).await;
        }
        assert!(
            runtime_changes >= CASES / 2,
            "only {runtime_changes} cases were applied at runtime"
        );
    });
}
