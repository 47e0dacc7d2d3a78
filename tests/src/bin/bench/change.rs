//! Small changes: how soon HAProxy has one server more, how many of them a fleet takes, and what others notice of it.
//!
//! A change is a call, as programs make it. It is there when HAProxy tells the server's weight on its runtime socket, on each
//! node.

mod files;

use std::env;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hafleet_api::v1::{self, spec_edit::Action};
use hafleet_haproxy::RuntimeSocket;
use hafleet_haproxy::runtime::Command;
use hafleet_identity::{Credentials, Expected, IdentityFiles, connect};
use hafleet_tests::Fleet;
use hafleet_tests::load::{Load, Plan};
use hafleet_tests::request::Kept;
use tokio::runtime::Runtime;
use tokio::time::sleep_until;

use crate::figure::{Figure, percentile_ms, progress};
use crate::reloads::{count, pass};

/// Requests a second while it is measured what they notice.
const RATE: u32 = 1_500;
/// For how long that is.
const WATCHED: Duration = Duration::from_secs(20);
/// Callers at once.
const CALLERS: u32 = 20;
/// Agents leave 2 s between reloads, and up to a fifth more.
const BETWEEN_RELOADS: Duration = Duration::from_secs(3);
/// How long anything may take.
const LIMIT: Duration = Duration::from_secs(60);

/// Measures the parts with `part` in their names; `rounds` gives how often something is done, by how often it is done in full.
pub(crate) fn measure(rounds: impl Fn(u32) -> u32, part: &str) -> Vec<Figure> {
    let sizes = [
        (1, 1_000, 12.0),
        (3, 1_000, 18.0),
        (1, 10_000, 50.0),
        (3, 10_000, 70.0),
    ];
    let mut figures = Vec::new();
    for (nodes, servers, limit) in sizes {
        let name = format!("{servers} servers, {nodes} nodes");
        if !name.contains(part) {
            continue;
        }
        eprintln!("small changes: {name}");
        let fleet = Fleet::builder().nodes(nodes).start();
        fleet.apply_everywhere(1, &spec(&fleet, servers, 0));
        figures.push(one_by_one(&fleet, &name, rounds(100), limit));
        if let (1, Some(program)) = (nodes, env::var_os("BASELINE")) {
            figures.push(baseline(program.into(), &name, servers, rounds(100)));
        }
        match (nodes, servers) {
            (1, 1_000) => {
                figures.push(noticed(&fleet, &name, 20));
                figures.push(in_a_row(&fleet, rounds(1_000)));
                figures.push(at_once(&fleet, rounds(50)));
                figures.push(with_a_reload(&fleet, servers, rounds(20)));
            }
            (1, _) => {
                let memory = count(fleet.node(1).agent_process().resident_bytes()) / 1e6;
                let what = format!("agent memory afterwards, {servers} servers");
                figures.push(Figure::under(&what, memory, "MB", 60.0));
                figures.push(noticed(&fleet, &name, 1));
            }
            _ => {}
        }
    }
    figures.extend(files::measure(rounds, part));
    figures
}

/// A backend `big` of so many servers that nobody asks, one that answers, and `services` with a route each.
pub(crate) fn spec(fleet: &Fleet, servers: usize, services: u32) -> String {
    let mut text = String::from("version: 1\nfrontends:\n  - name: web\n");
    let mut line = |line: String| writeln!(text, "{line}").expect("writing to a String cannot fail");
    line(
        "    binds: [{ address: node, port: 8080 }]\n    default_backend: app\n    routes:"
            .to_owned(),
    );
    line("      - { host: big.test, backend: big }".to_owned());
    for service in 1..=services {
        line(format!(
            "      - {{ path_prefix: /new{service}/, backend: new{service} }}"
        ));
    }
    line("backends:".to_owned());
    for service in 1..=services {
        line(format!(
            "  - {{ name: new{service}, raw: [http-request return status 200] }}"
        ));
    }
    let server = fleet.node(1).address();
    line(format!(
        "  - name: app\n    raw: [http-request return status 200 hdr x-from {server}]\n  - name: big\n    servers:"
    ));
    for number in 0..servers {
        let (high, low) = (number / 250, number % 250 + 1);
        line(format!(
            "      - {{ name: s{number}, address: 10.9.{high}.{low}, port: 8080 }}"
        ));
    }
    text
}

/// A program that keeps its connection to node 1.
pub(crate) struct Caller {
    runtime: Runtime,
    admin: v1::admin_client::AdminClient<tonic::transport::Channel>,
}

impl Caller {
    pub(crate) fn new(fleet: &Fleet) -> Self {
        // Its thread answers the agent between calls, too, and is where clients are.
        let runtime = fleet.outside().run(|| {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            let builder = builder.worker_threads(1).enable_all();
            builder.build().expect("the runtime starts")
        });
        let client = fleet.client_of(1);
        let identity = client.identity.expect("the fleet's client has an identity");
        let credentials = Credentials::load(&IdentityFiles::from_directory(&identity));
        let credentials = credentials.expect("the client certificate is readable");
        let endpoint = fleet.node(1).endpoint();
        // Sockets stay in the namespace in which they were made.
        let connection = fleet.outside().run(|| {
            runtime.block_on(async { connect(&credentials, &endpoint, Expected::AnyNode).await })
        });
        let channel = connection.expect("node 1 accepts the connection").channel;
        Self {
            admin: hafleet_api::client(channel),
            runtime,
        }
    }

    /// Adds a server to the large backend.
    fn add(&mut self, server: &str) {
        let edit = v1::SpecEdit {
            action: Action::Add.into(),
            backend: "big".to_owned(),
            server: server.to_owned(),
            fields: r#"{"address": "10.10.0.1", "port": 8080}"#.to_owned(),
            ..Default::default()
        };
        let request = v1::EditSpecRequest {
            edits: vec![edit],
            ..Default::default()
        };
        let written = self.runtime.block_on(self.admin.edit_spec(request));
        written.expect("the server is added");
    }

    pub(crate) fn apply(&mut self, spec: String) {
        let request = v1::ApplySpecRequest {
            spec,
            ..Default::default()
        };
        let written = self.runtime.block_on(self.admin.apply_spec(request));
        written.expect("the spec is accepted");
    }
}

pub(crate) fn runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().expect("the runtime starts")
}

/// From the call until the HAProxies of all nodes have the server.
pub(crate) fn one_by_one(fleet: &Fleet, name: &str, rounds: u32, limit: f64) -> Figure {
    let mut caller = Caller::new(fleet);
    let homes = fleet.numbers().into_iter();
    let homes: Vec<_> = homes
        .map(|number| fleet.node(number).settings().home.join("run"))
        .collect();
    let (mut answered, mut there) = (Vec::new(), Vec::new());
    for round in 1..=rounds {
        let server = format!("one{round}");
        let (answer, all) = timed(&homes, &server, || caller.add(&server));
        answered.push(answer);
        there.push(all);
        progress("add a server", round, rounds, "applied");
    }
    let what = format!("{name}: add a server, until all HAProxies have it, p50");
    Figure::under(&what, percentile_ms(&there, 50), "ms", limit).beside(format!(
        "p99 {:.0} ms; API response after {:.0} ms",
        percentile_ms(&there, 99),
        percentile_ms(&answered, 50)
    ))
}

/// How long `change` took, which adds `server`, and how long it took until the HAProxies of the agents with the directories `homes`
/// were seen to have it. They are asked from the answer on: each question has HAProxy search all its servers.
fn timed(homes: &[PathBuf], server: &str, change: impl FnOnce()) -> (Duration, Duration) {
    let sockets: Vec<_> = homes.iter().map(|run| newest(run)).collect();
    let (wanted, runtime) = (format!("big/{server}"), runtime());
    let begun = Instant::now();
    change();
    let answered = begun.elapsed();
    (answered, runtime.block_on(listed(sockets, &wanted, begun)))
}

/// The same by the program of another version, which takes whole specs.
fn baseline(program: PathBuf, name: &str, servers: usize, rounds: u32) -> Figure {
    let fleet = Fleet::builder().nodes(1);
    let fleet = fleet.settings(move |settings| settings.program.clone_from(&program));
    let fleet = fleet.start();
    fleet.apply_everywhere(1, &spec(&fleet, servers, 0));
    let mut caller = Caller::new(&fleet);
    let homes = [fleet.node(1).settings().home.join("run")];
    let mut times = Vec::new();
    for more in 1..=usize::try_from(rounds).expect("the round count fits in usize") {
        let text = spec(&fleet, servers + more, 0);
        let server = format!("s{}", servers + more - 1);
        times.push(timed(&homes, &server, || caller.apply(text)).1);
    }
    let what = format!("{name}: add a server with BASELINE, p50");
    Figure::plain(&what, percentile_ms(&times, 50), "ms")
}

/// The runtime socket of the HAProxy that serves, in an agent's directory `run`.
pub(crate) fn newest(run: &Path) -> PathBuf {
    let entries = std::fs::read_dir(run).expect("the agent's runtime directory exists");
    let sockets = entries.flatten().filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let generation = name.strip_prefix("haproxy-")?.strip_suffix(".sock")?;
        Some((generation.parse::<u64>().ok()?, entry.path()))
    });
    sockets.max().expect("HAProxy has a runtime socket").1
}

/// The time since `begun` at which the last of the HAProxies behind `sockets` has `server`.
async fn listed(sockets: Vec<PathBuf>, server: &str, begun: Instant) -> Duration {
    let asked = Command::new(&["get", "weight", server]).expect("the command is valid");
    for socket in sockets {
        let socket = RuntimeSocket::new(socket);
        while !matches!(socket.ask(&asked).await, Ok(answer) if answer.contains("initial")) {
            assert!(begun.elapsed() < LIMIT, "timed out waiting for {server}");
            pause();
        }
    }
    begun.elapsed()
}

/// The time between two looks for what takes milliseconds, in a thread that has nothing else to do.
#[expect(
    clippy::disallowed_methods,
    reason = "tokio's timers have millisecond resolution"
)]
pub(crate) fn pause() {
    std::thread::sleep(Duration::from_micros(300));
}

/// How many changes a second one caller makes, one after the other.
fn in_a_row(fleet: &Fleet, rounds: u32) -> Figure {
    let mut caller = Caller::new(fleet);
    let begun = Instant::now();
    for round in 1..=rounds {
        caller.add(&format!("row{round}"));
    }
    let rate = f64::from(rounds) / begun.elapsed().as_secs_f64();
    Figure::over("change throughput, one sequential caller", rate, "per second", 100.0)
}

/// How many changes a second many callers make at once.
fn at_once(fleet: &Fleet, rounds: u32) -> Figure {
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for number in 0..CALLERS {
            scope.spawn(move || {
                let mut caller = Caller::new(fleet);
                for round in 1..=rounds {
                    caller.add(&format!("at{number}x{round}"));
                }
            });
        }
    });
    let rate = f64::from(rounds * CALLERS) / begun.elapsed().as_secs_f64();
    let name = format!("change throughput, {CALLERS} concurrent callers");
    Figure::over(&name, rate, "per second", 400.0)
}

/// From the call with a new backend and its route to the first answer from there, while others are served.
fn with_a_reload(fleet: &Fleet, servers: usize, rounds: u32) -> Figure {
    let mut caller = Caller::new(fleet);
    let load = start(fleet, 200);
    let mut times = Vec::new();
    for round in 1..=rounds {
        let (text, path) = (spec(fleet, servers, round), format!("/new{round}/"));
        let begun = Instant::now();
        caller.apply(text);
        let is_there = || {
            let mut connection = Kept::open(fleet.outside(), fleet.node(1).traffic()).ok()?;
            let answer = connection.ask(&path).ok()?;
            answer.header("x-from").is_none().then_some(())
        };
        while is_there().is_none() {
            assert!(begun.elapsed() < LIMIT, "timed out waiting for a response at {path}");
            pass(Duration::from_millis(1));
        }
        times.push(begun.elapsed());
        progress("add a backend", round, rounds, "served");
        pass(BETWEEN_RELOADS);
    }
    let outcome = load.stop();
    let name = "add a backend and route, until the first response, p50";
    let figure = Figure::under(name, percentile_ms(&times, 50), "ms", 200.0);
    let beside = format!("{} of {} requests lost", outcome.failed(), outcome.sent);
    Figure {
        ok: figure.ok && outcome.failed() == 0,
        ..figure.beside(beside)
    }
}

/// What requests to the same HAProxy notice of so many changes a second.
fn noticed(fleet: &Fleet, name: &str, changes: u32) -> Figure {
    let slowest = |changes: Option<u32>| {
        let load = start(fleet, RATE);
        let mut caller = Caller::new(fleet);
        let begun = tokio::time::Instant::now();
        let pace = runtime();
        for number in 1.. {
            let next = Duration::from_secs(1) / changes.unwrap_or(1) * number;
            if next > WATCHED {
                break;
            }
            pace.block_on(async { sleep_until(begun + next).await });
            if changes.is_some() {
                caller.add(&format!("felt{number}"));
            }
        }
        load.stop().percentile(99.9).as_secs_f64() * 1e3
    };
    let (quiet, busy) = (slowest(None), slowest(Some(changes)));
    let what = format!("{name}: added request latency at {changes} changes/s, p99.9");
    let beside = format!("{busy:.1} ms with changes, {quiet:.1} ms without, at {RATE} requests/s");
    Figure::under(&what, (busy - quiet).max(0.0), "ms", 2.0).beside(beside)
}

pub(crate) fn start(fleet: &Fleet, rate: u32) -> Load {
    let plan = Plan {
        targets: vec![fleet.node(1).traffic()],
        rate,
    };
    Load::start(fleet.outside(), plan)
}
