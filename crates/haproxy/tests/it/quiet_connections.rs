//! Tunnels and event streams survive silence by default, and routes set their own server timeout.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_haproxy::Version;
use hafleet_haproxy::render::{CLIENT_TIMEOUT_RULES_SINCE, DYNAMIC_BACKENDS_SINCE};
use hafleet_model::report::ApplyMethod;
use hafleet_model::spec::{load, load_part};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::time::Instant;

use crate::harness::{Home, apply, revision, sandboxed, wait_until};
use crate::web::read_request;

const SERVERS: &str = "servers: [{name: one, address: 127.0.0.1, port: 9000}]";
const TCP_PORT: u16 = 8081;
const WEBSOCKET: &str =
    "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
const EVENTS: &str = "Accept: application/json, Text/Event-Stream;q=0.9\r\n";
const LAST_WORD: &str = "survived";

/// Starts a server that is silent for `silence`, and then sends [`LAST_WORD`]. It sends the response headers before the
/// silence, except for the path `/poll`.
async fn spawn_quiet_app(silence: Duration) {
    let listener = TcpListener::bind("127.0.0.1:9000").await.unwrap();
    let serve = move |mut stream: TcpStream| async move {
        let request = String::from_utf8(read_request(&mut stream).await?).unwrap();
        let head = match request.contains("websocket") {
            true => {
                "HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
                     Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n"
            }
            false => "HTTP/1.1 200 OK\r\nContent-Length: 8\r\nConnection: close\r\n\r\n",
        };
        let (before, after) = head.split_at(if request.contains("/poll") {
            0
        } else {
            head.len()
        });
        stream.write_all(before.as_bytes()).await?;
        // At a client timeout, HAProxy only half-closes a TCP session. Like a database, the server then closes it.
        if tokio::time::timeout(silence, stream.read_u8())
            .await
            .is_ok()
        {
            return Ok(());
        }
        stream
            .write_all([after, LAST_WORD].concat().as_bytes())
            .await
    };
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
}

async fn open(port: u16, url: &str, headers: &str) -> TcpStream {
    let (host, path) = url.split_once('/').unwrap();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let request = format!("GET /{path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

/// Sends the `(port, URL, headers, outcome)` cases concurrently. An outcome is [`LAST_WORD`], `504` or `cut`. Returns
/// the duration of each case.
async fn assert_outcomes(cases: &[(u16, &str, &str, &str)]) -> Vec<Duration> {
    let cases = cases.iter().map(async |&(port, url, headers, expected)| {
        let started_at = Instant::now();
        let (mut stream, mut received) = (open(port, url, headers).await, Vec::new());
        let outcome = loop {
            match stream.read_buf(&mut received).await {
                _ if received.ends_with(LAST_WORD.as_bytes()) => break LAST_WORD,
                _ if received.starts_with(b"HTTP/1.1 504") => break "504",
                Ok(1..) => {}
                _ => break "cut",
            }
        };
        assert_eq!(outcome, expected, "{port} {url} {headers}");
        started_at.elapsed()
    });
    join_all(cases).await
}

/// Builds a spec with a TCP frontend, and an HTTP backend for each of `hosts`.
fn shortest_spec(hosts: &[&str]) -> String {
    let list = |item: fn(&&str) -> String| Vec::from_iter(hosts.iter().map(item)).join(", ");
    format!(
        "version: 1\nfrontends:\n\
         - {{name: web, binds: [{{port: 8080}}], routes: [{}]}}\n\
         - {{name: tcp, mode: tcp, binds: [{{port: {TCP_PORT}}}], default_backend: db}}\n\
         backends: [{{name: db, mode: tcp, {SERVERS}}}, {}]\n",
        list(|host| format!("{{host: {host}, backend: {host}}}")),
        list(|host| format!("{{name: {host}, {SERVERS}}}")),
    )
}

/// Starts HAProxy with the backend `first`, and then adds `added`, at runtime if the version allows it. Returns the
/// number of the active process.
async fn start_and_add_backend(proxy: &mut hafleet_haproxy::Proxy) -> u64 {
    apply(proxy, &shortest_spec(&["first"]), 1).await;
    let added = apply(proxy, &shortest_spec(&["first", "added"]), 2).await;
    let is_runtime = proxy.binary().version >= DYNAMIC_BACKENDS_SINCE;
    assert_eq!(added.change == ApplyMethod::Runtime, is_runtime);
    if is_runtime { 1 } else { 2 }
}

#[test]
fn silence_of_over_30_seconds_fails_only_ordinary_requests() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        spawn_quiet_app(Duration::from_secs(35)).await;
        start_and_add_backend(&mut proxy).await;
        let http2 = tokio::task::spawn_blocking(|| {
            let mut curl = Command::new("curl");
            curl.args(["-sm90", "--http2-prior-knowledge", "-HHost: added", "-H"]);
            curl.args([EVENTS.trim(), "127.0.0.1:8080"]).output()
        });
        let durations = assert_outcomes(&[
            (8080, "first/poll", "", "504"),
            (8080, "added/poll", "Accept: */*\r\n", "504"),
            (8080, "first/poll", WEBSOCKET, "504"),
            (8080, "first/", "", "cut"),
            (TCP_PORT, "db/", "", LAST_WORD),
            (8080, "first/", WEBSOCKET, LAST_WORD),
            (8080, "added/", WEBSOCKET, LAST_WORD),
            (8080, "first/", EVENTS, LAST_WORD),
            (8080, "added/", EVENTS, LAST_WORD),
        ])
        .await;
        assert!(durations[0] > Duration::from_secs(29), "{durations:?}");
        assert_eq!(http2.await.unwrap().unwrap().stdout, LAST_WORD.as_bytes());
    });
}

#[test]
fn tunnels_get_an_hour_with_keepalives_and_event_streams_ten_minutes() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        spawn_quiet_app(Duration::from_secs(3_600)).await;
        let process = start_and_add_backend(&mut proxy).await;
        let cases = [
            (TCP_PORT, "db", "", ["1h", "59m"]),
            (8080, "first", WEBSOCKET, ["1h", "59m"]),
            (8080, "added", WEBSOCKET, ["1h", "59m"]),
            (8080, "first", EVENTS, ["10m", "9m"]),
            (8080, "added", EVENTS, ["10m", "9m"]),
        ];
        for (port, backend, headers, remaining) in cases {
            let mut client = open(port, &format!("{backend}/"), headers).await;
            read_request(&mut client).await.unwrap();
            wait_until(&format!("{backend} expires in {remaining:?}"), async || {
                let path = home.path().join(format!("run/haproxy-{process}.sock"));
                let (mut socket, mut text) =
                    (UnixStream::connect(path).await.unwrap(), String::new());
                socket.write_all(b"show sess\n").await.unwrap();
                socket.read_to_string(&mut text).await.unwrap();
                let mut sessions = text
                    .lines()
                    .filter(|line| line.contains(&format!(" be={backend} ")));
                sessions.any(|line| {
                    remaining
                        .iter()
                        .any(|time| line.contains(&format!(" exp={time}")))
                })
            })
            .await;

            // `ss` prints a timer of over a minute as `1min` or more, and the kernel's default as `120min`.
            let client_port = client.local_addr().unwrap().port();
            for filter in [
                format!("dport = :{client_port}"),
                "dport = :9000".to_owned(),
            ] {
                wait_until(&format!("{filter} has keepalives"), async || {
                    let ss = Command::new("ss")
                        .args(["-Htno", "state", "established", &filter])
                        .output();
                    let text = String::from_utf8(ss.unwrap().stdout).unwrap();
                    let has_timer =
                        |line: &str| line.contains("(keepalive,") && !line.contains("min");
                    !text.is_empty() && text.lines().all(has_timer)
                })
                .await;
            }
        }
    });
}

#[test]
fn explicit_timeouts_win_over_the_defaults() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        spawn_quiet_app(Duration::from_secs(4)).await;
        let spec = format!(
            "version: 1
frontends:
- {{name: web, binds: [{{port: 8080}}], routes: [{{host: server, backend: server}}, {{host: raw, backend: raw}}, {{host: tunnel, backend: tunnel}}]}}
- {{name: tcp, mode: tcp, binds: [{{port: {TCP_PORT}}}], timeouts: {{client: 1s}}, default_backend: db}}
backends:
- {{name: db, mode: tcp, {SERVERS}}}
- {{name: server, timeouts: {{server: 1s}}, {SERVERS}}}
- {{name: raw, raw: [timeout server 1s], {SERVERS}}}
- {{name: tunnel, timeouts: {{tunnel: 1s}}, {SERVERS}}}
"
        );
        apply(&mut proxy, &spec, 1).await;
        assert_outcomes(&[
            (TCP_PORT, "db/", "", "cut"),
            (8080, "server/", WEBSOCKET, "cut"),
            (8080, "server/", EVENTS, "cut"),
            (8080, "raw/", WEBSOCKET, "cut"),
            (8080, "raw/", EVENTS, "cut"),
            (8080, "tunnel/", WEBSOCKET, "cut"),
            (8080, "tunnel/", EVENTS, LAST_WORD),
        ])
        .await;
    });
}

#[test]
fn route_sets_its_server_timeout_in_the_spec_and_in_a_part() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        spawn_quiet_app(Duration::from_secs(4)).await;
        let spec = format!(
            "version: 1
frontends:
- name: web
  binds: [{{port: 8080}}]
  routes:
  - {{host: a, path: /poll/long, backend: impatient, timeouts: {{server: 1m}}}}
  - {{host: a, path: /poll/get, methods: [GET], split: {{impatient: 1}}, timeouts: {{server: 2m}}}}
  - {{host: a, backend: impatient}}
  - {{host: b, path: /short, backend: app, timeouts: {{server: 1s}}}}
  - {{host: b, backend: app}}
backends: [{{name: impatient, timeouts: {{server: 1s}}, {SERVERS}}}, {{name: app, {SERVERS}}}]
teams: [{{name: shop, frontend: web, hosts: [shop.example.com], networks: [127.0.0.1]}}]
"
        );
        let part = format!(
            "version: 1
part: shop/app
routes:
- {{host: shop.example.com, path: /poll/long, backend: shop.app, timeouts: {{server: 1m}}}}
- {{host: shop.example.com, backend: shop.app}}
backends: [{{name: shop.app, timeouts: {{server: 1s}}, {SERVERS}}}]
"
        );
        let parts = vec![Arc::new(load_part(&part).unwrap())];
        let merged = load(&spec).unwrap().with_parts(parts).unwrap();
        let desired = proxy.render(&merged.spec).unwrap();
        proxy.apply(&desired, revision(1)).await.unwrap();
        assert_outcomes(&[
            (8080, "a/poll/long", "", LAST_WORD),
            (8080, "a/poll/get", "", LAST_WORD),
            (8080, "a/poll", "", "504"),
            (8080, "shop.example.com/poll/long", "", LAST_WORD),
            (8080, "shop.example.com/poll", "", "504"),
            (8080, "b/short", EVENTS, "cut"),
            (8080, "b/short", WEBSOCKET, "cut"),
            (8080, "b/", EVENTS, LAST_WORD),
            (8080, "b/", WEBSOCKET, LAST_WORD),
        ])
        .await;
    });
}

#[test]
fn silence_of_an_unfinished_grpc_call_is_limited_by_its_route() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        spawn_quiet_app(Duration::from_secs(35)).await;
        let spec = shortest_spec(&["timed", "other"])
            .replace("backend: timed", "backend: timed, timeouts: {server: 1m}");
        apply(&mut proxy, &spec, 1).await;
        let upload = "Transfer-Encoding: chunked\r\n";
        let grpc = &format!("Content-Type: application/grpc+proto\r\n{upload}");
        let mut cases = vec![(8080, "other/", &**grpc, "cut")];
        // In HAProxy 2.6, the client timeout of an unfinished request stops once the response has started.
        let version = proxy.binary().version;
        let keeps_client_timeout = version >= Version::new(2, 8, 0);
        if keeps_client_timeout {
            cases.push((8080, "timed/", upload, "cut"));
        }
        let is_cut = keeps_client_timeout && version < CLIENT_TIMEOUT_RULES_SINCE;
        cases.push((8080, "timed/", grpc, if is_cut { "cut" } else { LAST_WORD }));
        assert_outcomes(&cases).await;
    });
}
