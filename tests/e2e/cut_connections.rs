//! Connections that a timeout or a reload closes, and new backends without servers, are visible in the CLI.

#![allow(
    clippy::disallowed_methods,
    reason = "the test server paces its response"
)]

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::{Fleet, wait_for};

use crate::status_problems::wait_problem;

const WEB_PORT: u16 = 8080;
const APP_PORT: u16 = 8101;

/// Serves one request as its path specifies. Except for the last two paths, the client or HAProxy ends the connection.
fn serve(mut stream: TcpStream) -> io::Result<()> {
    let mut request = [0; 1_024];
    let length = stream.read(&mut request)?;
    let request = String::from_utf8_lossy(&request[..length]);
    let path = request.split(' ').nth(1).unwrap_or_default();
    stream.write_all(match path {
        "/websocket" => {
            b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
              Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n"
        }
        "/complete" => b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\ndone",
        _ => b"HTTP/1.1 200 OK\r\nContent-Length: 999999\r\n\r\n.",
    })?;
    match path {
        "/download" => loop {
            std::thread::sleep(Duration::from_millis(50));
            stream.write_all(b".")?;
        },
        "/complete" | "/crash" => Ok(()),
        _ => stream.read_to_end(&mut Vec::new()).map(drop),
    }
}

/// Starts the application, and returns the `servers` field for it.
fn start_app(fleet: &Fleet) -> String {
    let address = fleet.outside_address();
    let listener = fleet
        .outside()
        .run(|| TcpListener::bind((address, APP_PORT)));
    let listener = listener.unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(|| serve(stream));
        }
    });
    format!("servers: [{{name: s1, address: {address}, port: {APP_PORT}}}]")
}

/// Sends a request to node 1, and waits for the start of the response. Dropping the stream resets the connection,
/// because the response is still unread.
fn open(fleet: &Fleet, port: u16, host: &str, path: &str) -> TcpStream {
    let address = SocketAddr::from((fleet.node(1).address(), port));
    let mut stream = fleet.outside().run(|| TcpStream::connect(address)).unwrap();
    let upgrade = match path {
        "/websocket" => {
            "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
        }
        _ => "",
    };
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{upgrade}\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    stream.set_read_timeout(Some(FLEET_TIMEOUT)).unwrap();
    stream.peek(&mut [0]).unwrap();
    stream
}

enum Client {
    Waits,
    Resets,
    ReadsAll,
}

/// The backend, its TCP frontend's port or [`WEB_PORT`], the request path, and the client's behaviour.
const WORKLOADS: [(&str, u16, &str, Client); 9] = [
    ("cut-events", WEB_PORT, "/silent", Client::Waits),
    ("cut-sockets", WEB_PORT, "/websocket", Client::Waits),
    ("cut-sessions", 8081, "/silent", Client::Waits),
    ("left-downloads", WEB_PORT, "/download", Client::Resets),
    ("left-sockets", WEB_PORT, "/websocket", Client::Resets),
    ("left-sessions", 8082, "/silent", Client::Resets),
    ("closed-responses", WEB_PORT, "/complete", Client::Waits),
    ("closed-sessions", 8083, "/complete", Client::ReadsAll),
    ("crashed", WEB_PORT, "/crash", Client::Waits),
];

/// Builds the spec for [`WORKLOADS`], in which the backends `cut-*` have the server timeout `short`.
fn workload_spec(servers: &str, short: &str) -> String {
    let (mut frontends, mut routes, mut backends) = (String::new(), Vec::new(), String::new());
    for (name, port, ..) in WORKLOADS {
        let mode = if port == WEB_PORT { "http" } else { "tcp" };
        match port {
            WEB_PORT => routes.push(format!("{{host: {name}, backend: {name}}}")),
            _ => {
                frontends += &format!(
                    "- {{name: in-{name}, mode: tcp, binds: [{{port: {port}}}], default_backend: {name}}}\n"
                );
            }
        }
        let timeouts = match name {
            "cut-events" => format!("server: {short}"),
            "cut-sockets" | "cut-sessions" => format!("tunnel: {short}"),
            _ => "server: 20s".to_owned(),
        };
        backends +=
            &format!("- {{name: {name}, mode: {mode}, timeouts: {{{timeouts}}}, {servers}}}\n");
    }
    format!(
        "version: 1\nglobal: {{threads: 1}}\nfrontends:\n{frontends}\
         - {{name: web, binds: [{{port: {WEB_PORT}}}], routes: [{}]}}\nbackends:\n{backends}",
        routes.join(", ")
    )
}

/// Returns the backends about which node 2 gives the hint.
fn hinted_backends(fleet: &Fleet) -> Result<BTreeSet<String>, String> {
    let problems = fleet.status_of(2)?.problems.into_iter();
    let hints = problems.filter(|problem| problem.id == "connections-aborted");
    Ok(hints.map(|problem| problem.subject).collect())
}

#[test]
#[ignore = "needs root"]
fn status_hints_at_timeouts_but_not_at_other_closes() {
    let fleet = Fleet::builder().nodes(2).start();
    let servers = start_app(&fleet);
    fleet.apply_and_wait(1, &workload_spec(&servers, "1s"));
    let mut waiting = Vec::new();
    let expected = BTreeSet::from(["cut-events", "cut-sessions", "cut-sockets"].map(String::from));
    let hinted = wait_for("the hints appear", FLEET_TIMEOUT, || {
        for (name, port, path, client) in WORKLOADS {
            let mut stream = open(&fleet, port, name, path);
            match client {
                Client::Waits => waiting.push(stream),
                Client::Resets => drop(stream),
                Client::ReadsAll => drop(stream.read_to_end(&mut Vec::new())),
            }
        }
        std::thread::sleep(Duration::from_millis(500));
        let hinted = hinted_backends(&fleet)?;
        let is_complete = hinted.is_superset(&expected);
        is_complete
            .then(|| hinted.clone())
            .ok_or(format!("{hinted:?}"))
    });
    assert_eq!(hinted, expected);

    let status = fleet.client_for(2).run(&["status"]).expect_code(0).stdout;
    let status = Vec::from_iter(status.split_whitespace()).join(" ");
    for text in [
        ": healthy",
        "responses of cut-events keep being aborted, possibly by a timeout (`timeouts.server`)",
        "sessions of cut-sessions keep being aborted, possibly by a timeout (`timeouts.tunnel`)",
    ] {
        assert!(status.contains(text), "{status}");
    }
    fleet.client_for(2).run(&["check", "health"]).expect_code(0);

    fleet.apply_and_wait(1, &workload_spec(&servers, "1m"));
    wait_for("the hints clear", FLEET_TIMEOUT, || {
        let hinted = hinted_backends(&fleet)?;
        hinted.is_empty().then_some(()).ok_or(format!("{hinted:?}"))
    });
}

#[test]
#[ignore = "needs root"]
fn plan_counts_the_connections_that_a_reload_may_close() {
    let fleet = Fleet::builder().nodes(2).start();
    let servers = start_app(&fleet);
    let spec = |limit: &str, servers: &str| {
        format!(
            "version: 1\nglobal: {{threads: 1, hard_stop_after: {limit}}}\n\
             frontends: [{{name: in, mode: tcp, binds: [{{port: 8081}}], default_backend: db}}]\n\
             backends: [{{name: db, mode: tcp, {servers}}}]\n"
        )
    };
    let plan = |spec: &str, options: &[&str]| {
        let path = fleet.scratch().file("yaml", spec);
        let arguments = [&["plan", path.to_str().unwrap()], options].concat();
        fleet.client_for(2).run(&arguments).expect_code(0).stdout
    };
    let assert_no_count = |spec: &str| {
        let output = plan(spec, &[]);
        assert!(!output.contains("open connection"), "{output}");
    };
    let unlimited = spec("0s", &servers);
    fleet.apply_and_wait(1, &spec("2s", &servers));
    assert_no_count(&unlimited);

    // The limit of the running process applies, and only to a reload.
    let sessions = [(); 3].map(|()| open(&fleet, 8081, "db", "/silent"));
    assert_no_count(&spec("2s", &servers.replace("s1,", "s1, weight: 5,")));
    let sentence = "may close 3 open connections after 2 s (hard_stop_after)";
    for options in [&[][..], &["--output", "markdown"]] {
        let output = plan(&unlimited, options);
        assert!(output.contains(sentence), "{output}");
    }
    let json = plan(&unlimited, &["--output", "json"]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["nodes"][0]["open_connections"], 3, "{json}");

    fleet.apply_and_wait(1, &unlimited);
    for mut session in sessions {
        let result = session.read_to_end(&mut Vec::new());
        assert!(!result.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock));
    }
    let _session = open(&fleet, 8081, "db", "/silent");
    assert_no_count(&spec("2s", &servers));
}

#[test]
#[ignore = "needs root"]
fn apply_warns_about_a_new_backend_without_a_server_up() {
    let fleet = Fleet::builder().nodes(2).start();
    let servers = start_app(&fleet);
    let backend = |name: &str, port: u16| {
        let servers = servers.replace(&APP_PORT.to_string(), &port.to_string());
        format!("- {{name: {name}, health_check: {{type: tcp}}, {servers}}}\n")
    };
    let warned = |spec: &str| {
        let output = fleet
            .client()
            .apply(spec, &["--wait", "120s"])
            .expect_code(0);
        let names = output.stderr.lines().filter_map(|line| {
            let (name, advice) = line.strip_prefix("the new backend ")?.split_once(' ')?;
            assert!(advice.contains(&format!("no server up; see `hafleet server list {name}`")));
            Some(name.to_owned())
        });
        Vec::from_iter(names)
    };
    let mut spec = format!(
        "version: 1\nglobal: {{threads: 1}}\n\
         frontends: [{{name: web, binds: [{{port: {WEB_PORT}}}], default_backend: refused}}]\n\
         backends:\n- {{name: unchecked, {servers}}}\n{}{}",
        backend("well", APP_PORT),
        backend("refused", 1)
    );
    assert_eq!(warned(&spec), ["refused"]);

    // A backend that was already down is not new.
    spec += &backend("also-well", APP_PORT);
    assert_eq!(warned(&spec), [""; 0]);
    spec += &backend("typo", 2);
    assert_eq!(warned(&spec), ["typo"]);

    // The outage starts with the change, but the server may simply have stopped.
    let problem = wait_problem(&fleet, "backend-down", |problem| problem.subject == "typo");
    assert!(
        problem.next_step.starts_with("hafleet rollback"),
        "{problem:?}"
    );
    for text in ["Connection refused", "`hafleet server list typo`"] {
        assert!(problem.cause.contains(text), "{problem:?}");
    }
}
