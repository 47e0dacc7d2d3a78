//! The faults of the traffic: a spike of load, and a page that fails on every server.
//!
//! No server is at fault in either, so each checks that the fleet does not make matters worse.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};

use super::check::{Guarantee, Violation};
use super::commands::Command;
use super::dependency_faults::DependencyFault;
use super::exceptions::Exception;
use super::lock;
use super::node_faults::NodeFault;
use super::plan::Action;
use super::record::{Scope, SpanKind};
use super::servers::{BROKEN_PATH, EXPENSIVE_PATH};
use super::specs::{SESSION_COOKIE, host_of};
use super::world::World;

const TIMEOUT: Duration = Duration::from_secs(5);

const SPIKE_INTERVAL: Duration = Duration::from_millis(50);
/// The work of a spike, as a percentage of the servers' capacity.
const SPIKE_LOAD_PERCENT: u32 = 150;
/// The percentage of a spike's requests that may reach servers that have long been overloaded. It allows for a few
/// probes, and for an HAProxy that has just started.
const MAX_FUTILE_PERCENT: u32 = 20;

/// The interval of each user's requests, and of the bursts of requests for the broken page.
const ROUND: Duration = Duration::from_secs(1);
const USERS_PER_NODE: usize = 6;
/// The size of a burst, which gives each server several errors in a row.
const ERRORS_PER_BURST: usize = 15;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficFault {
    /// Expensive requests overload all servers of the first service, so that their health checks time out.
    Spike,
    /// A page of the first service returns status 500, while other users of that service have cookie sessions.
    BrokenPage,
}

impl TrafficFault {
    /// Returns whether the checks of these faults hold beside `action`, which must leave the servers in service.
    pub(super) fn can_overlap(action: Action) -> bool {
        match action {
            Action::Command(command) => matches!(
                command,
                Command::Apply
                    | Command::ReorganizeTeam
                    | Command::RenameCertificate
                    | Command::RenewCertificate
                    | Command::Drain
            ),
            Action::Node(fault) => {
                fault.exception().is_none() && fault != NodeFault::StandbysLoseRoute
            }
            Action::Dependency(DependencyFault::Source { malfunction, .. }) => {
                malfunction.is_unreachable()
            }
            Action::Dependency(fault) => !matches!(fault, DependencyFault::Server(_)),
            Action::Traffic(_) => false,
        }
    }

    pub(super) fn run(self, world: &World, length: Duration) -> Option<Violation> {
        let _fault = world.log.open(SpanKind::Fault);
        // Autoscaling would otherwise replace the servers, with their queues and their sessions.
        let _blind = world.log.open(SpanKind::Blind(world.focus().name));
        world.log.note(format!("fault: {self:?}"));
        let description = match self {
            Self::Spike => overload(world, length),
            Self::BrokenPage => break_page(world, length),
        };
        world.log.note(format!("repair: {self:?}"));
        description.map(|description| Violation {
            guarantee: Guarantee::NoSelfInflictedOutage,
            description,
        })
    }
}

/// Overloads the servers, and checks that the fleet sheds the load instead of lengthening their queues.
fn overload(world: &World, length: Duration) -> Option<String> {
    let (service, runtime) = (world.focus(), &world.runtime.handle);
    let excuse = SpanKind::Excuse(Exception::Overload, Scope::Service(service.name));
    let _excuse = world.log.open(excuse);
    let mut sent = 0;
    runtime.block_on(async {
        let start = Instant::now();
        while SPIKE_INTERVAL * sent < length {
            sleep_until(start + SPIKE_INTERVAL * sent).await;
            let servers = service.state().servers.len() as u32;
            let work = SPIKE_INTERVAL * servers * SPIKE_LOAD_PERCENT / 100;
            let target = format!("{EXPENSIVE_PATH}?{}", work.as_millis());
            if let Some(address) = world.entry.random_address() {
                runtime.spawn(get(address, request(service.name, &target, None)));
            }
            sent += 1;
        }
    });
    let (mut overflowing, mut futile) = (0, 0);
    for server in &service.state().servers {
        let queue = lock(&server.queue);
        overflowing += queue.overflowing;
        futile += queue.futile;
    }
    world.log.note(format!(
        "of {sent} expensive requests, {overflowing} met a full queue, and {futile} a queue that had long been full"
    ));
    if overflowing == 0 {
        return Some(format!(
            "the spike did not overload a server of {}",
            service.name
        ));
    }
    (futile * 100 > sent * MAX_FUTILE_PERCENT).then(|| {
        format!("{futile} of {sent} requests went to servers that had long been too busy for their health checks")
    })
}

/// Requests the broken page through every node, and checks that all other users stay with their servers.
fn break_page(world: &World, length: Duration) -> Option<String> {
    let (service, runtime, fleet) = (world.focus(), &world.runtime.handle, world.fleet());
    // Each user stays with one node, because the nodes learn about a new server at different times.
    let nodes = Vec::from_iter(
        fleet
            .node_numbers()
            .into_iter()
            .map(|number| fleet.node(number).address()),
    );
    let mut sessions: BTreeMap<(Ipv4Addr, usize), Session> = BTreeMap::new();
    let (mut errors, mut kept, mut lost) = (0, 0, 0);
    let send = |node, path: &str, session: Option<&Session>| {
        let cookie = session.map(|session| session.cookie.as_str());
        runtime.spawn(get(node, request(service.name, path, cookie)))
    };
    let end = Instant::now() + length;
    runtime.block_on(async {
        while Instant::now() < end {
            let next_round = Instant::now() + ROUND;
            for &node in &nodes {
                for user in 0..USERS_PER_NODE {
                    let old = sessions.get(&(node, user));
                    // The ordinary clients report failed requests.
                    let response = send(node, "/", old).await.ok().flatten();
                    let Some(new) = response.and_then(|response| Session::parse(&response, old))
                    else {
                        continue;
                    };
                    let is_listed = |address| {
                        service
                            .state()
                            .servers
                            .iter()
                            .any(|server| server.address == address)
                    };
                    match old {
                        Some(old) if old.server == new.server => kept += 1,
                        Some(old) if is_listed(old.server) => lost += 1,
                        _ => {}
                    }
                    sessions.insert((node, user), new);
                }
                // The first round only starts the sessions.
                for _ in 0..if kept + lost > 0 { ERRORS_PER_BURST } else { 0 } {
                    let response = send(node, BROKEN_PATH, None).await.ok().flatten();
                    errors +=
                        u32::from(response.is_some_and(|text| text.starts_with("HTTP/1.1 500")));
                }
            }
            sleep_until(next_round).await;
        }
    });
    let summary = format!(
        "the broken page returned {errors} errors; users kept their server {kept} times, and lost it {lost} times"
    );
    world.log.note(&summary);
    (lost > 0 || errors == 0 || kept == 0).then_some(summary)
}

#[derive(Debug, PartialEq, Eq)]
struct Session {
    /// `NAME=VALUE`
    cookie: String,
    server: Ipv4Addr,
}

impl Session {
    /// Returns the user's session after `response`, or `None` if the request failed or the user has no cookie.
    fn parse(response: &str, previous: Option<&Self>) -> Option<Self> {
        let (head, body) = response
            .strip_prefix("HTTP/1.1 200")?
            .split_once("\r\n\r\n")?;
        let mut cookies = head
            .lines()
            .filter_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
        let new = cookies.find(|cookie| cookie.starts_with(SESSION_COOKIE));
        Some(Self {
            cookie: new
                .or(previous.map(|session| session.cookie.as_str()))?
                .to_owned(),
            server: body.split_once(' ')?.1.parse().ok()?,
        })
    }
}

fn request(service: &str, target: &str, cookie: Option<&str>) -> String {
    let cookie = cookie.map_or_else(String::new, |cookie| format!("Cookie: {cookie}\r\n"));
    let host = host_of(service);
    format!("GET {target} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{cookie}\r\n")
}

/// Sends `request` on a new connection, and returns the response.
async fn get(address: Ipv4Addr, request: String) -> Option<String> {
    let exchange = async {
        let mut stream = TcpStream::connect((address, 80)).await.ok()?;
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.ok()?;
        Some(response)
    };
    timeout(TIMEOUT, exchange).await.ok()?
}
