//! Requests lost when a server with requests in flight is drained and removed.

use std::net::SocketAddr;
use std::time::Duration;

use hafleet_haproxy::RuntimeSocket;
use hafleet_model::report::Change;
use hafleet_tests::backend::Backend;
use hafleet_tests::request::{Answer, Fault, ask};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::call::Ask;
use super::site::{Site, TRAFFIC_PORT};
use crate::figure::Figure;
use crate::reloads::count;

/// The number of requests in flight when the drain starts.
const UNDER_WAY: u64 = 500;
/// The number of requests sent after the drain, and again after the removal.
const AFTER: u64 = 50;
/// The response time of the server that is drained.
const WORK: Duration = Duration::from_secs(3);
const LIMIT: Duration = Duration::from_secs(15);

const LEAVING: ([u8; 4], u16) = ([127, 0, 0, 1], 9002);
const STAYING: ([u8; 4], u16) = ([127, 0, 0, 1], 9003);

pub(crate) fn measure() -> Vec<Figure> {
    let name = format!("requests lost while draining and removing a server with {UNDER_WAY} in flight");
    match drained() {
        Ok((lost, note)) => {
            vec![Figure::exactly(&name, count(lost), "requests", 0.0).beside(note)]
        }
        Err(reason) => vec![Figure::missing(&name, "requests", &reason)],
    }
}

/// Returns the number of lost requests, and a breakdown by phase.
fn drained() -> Result<(u64, String), String> {
    eprintln!("draining a server with {UNDER_WAY} requests in flight");
    allow_many_files();
    let testbed = Site::new();
    let _leaving = Backend::slow(&testbed.node, LEAVING.into(), "leaving", WORK);
    let _staying = Backend::start(&testbed.node, STAYING.into(), "staying");
    let mut helper = testbed.helper()?;
    let initial_spec = spec(&[
        ("leaving", LEAVING.into(), 100),
        ("staying", STAYING.into(), 0),
    ]);
    let draining_spec = spec(&[
        ("leaving", LEAVING.into(), 100),
        ("staying", STAYING.into(), 100),
    ]);
    let final_spec = spec(&[("staying", STAYING.into(), 100)]);
    helper.apply(&Ask::Apply { spec: initial_spec })?;

    let target = Site::targets()[0];
    let in_flight = testbed.clients.thread(move || requests(target, UNDER_WAY));
    let socket = RuntimeSocket::new(testbed.home().join("run/haproxy-1.sock"));
    wait_under_way(&socket)?;
    let drain = helper.apply(&Ask::Drain {
        spec: draining_spec,
        backend: "app".into(),
        server: "leaving".into(),
    })?;
    let during_drain = testbed.clients.run(|| requests(target, AFTER));
    let removed = helper.apply(&Ask::Apply { spec: final_spec })?;
    let after_removal = testbed.clients.run(|| requests(target, AFTER));
    let finished_early = in_flight.is_finished();
    let in_flight = in_flight.join().map_err(|_| "the clients panicked")?;

    let lost = |responses: &[Result<Answer, Fault>], server: &str| {
        let is_success =
            |response: &&Result<Answer, Fault>| response.as_ref().is_ok_and(|response| response.body == server);
        responses.len() - responses.iter().filter(is_success).count()
    };
    let losses = [
        lost(&in_flight, "leaving"),
        lost(&during_drain, "staying"),
        lost(&after_removal, "staying"),
    ];
    if finished_early || [drain.change, removed.change] != [Change::Runtime; 2] {
        return Err(format!(
            "invalid run: drained by {:?} ({}), removed by {:?} ({}), in-flight requests finished early: {finished_early}",
            drain.change, drain.reason, removed.change, removed.reason
        ));
    }
    let note = format!(
        "{} in flight, {} of {AFTER} during the drain, {} of {AFTER} after the removal; drain {:.0} \
         ms, removal {:.0} ms",
        losses[0],
        losses[1],
        losses[2],
        drain.took.as_secs_f64() * 1e3,
        removed.took.as_secs_f64() * 1e3
    );
    Ok((losses.iter().sum::<usize>() as u64, note))
}

fn spec(servers: &[(&str, SocketAddr, u16)]) -> String {
    let servers = servers.iter().map(|(name, endpoint, weight)| {
        let (address, port) = (endpoint.ip(), endpoint.port());
        format!("{{name: {name}, address: {address}, port: {port}, weight: {weight}}}")
    });
    let servers: Vec<_> = servers.collect();
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: {TRAFFIC_PORT}}}], default_backend: app}}\n\
         backends:\n- {{name: app, servers: [{}]}}\n",
        servers.join(", ")
    )
}

/// Sends `total` concurrent requests, each on its own connection.
fn requests(target: SocketAddr, total: u64) -> Vec<Result<Answer, Fault>> {
    runtime().block_on(async {
        let mut tasks = JoinSet::new();
        for _ in 0..total {
            tasks.spawn(ask(target, "/", LIMIT));
        }
        tasks.join_all().await
    })
}

fn wait_under_way(socket: &RuntimeSocket) -> Result<(), String> {
    runtime().block_on(async {
        let poll = async {
            loop {
                let stat = socket.stat().await.map_err(|error| error.to_string())?;
                let server = stat.server("app", "leaving");
                if server.and_then(|server| server.number("scur")) == Some(UNDER_WAY) {
                    return Ok(());
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let outcome = tokio::time::timeout(WORK, poll).await;
        outcome.unwrap_or_else(|_| Err("timed out waiting for the requests to reach the server".to_owned()))
    })
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("the runtime starts")
}

/// Raises the open-file limit. Clients and servers both run in this process, which exceeds the default limit of most
/// shells.
fn allow_many_files() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    let _ = setrlimit(Resource::Nofile, raised);
}
