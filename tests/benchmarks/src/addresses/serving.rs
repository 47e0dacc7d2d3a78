//! Measures failover from a node that runs but cannot serve, and spurious moves when servers fail for all nodes.
//!
//! If the environment variable `BASELINE` names another hafleet binary, the hangs are also measured with that binary.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{env, thread};

use hafleet_tests::backend::BackendServer;
use hafleet_tests::cpu::CpuHog;
use hafleet_tests::fault::SuspendedHaproxy;
use hafleet_tests::fleet::RouteLoss;
use hafleet_tests::serving::{
    self, Moves, SERVER_NETWORK, SERVERS, ServingFleet, VIP, checked_spec,
};
use hafleet_tests::spec::TRAFFIC_PORT;
use hafleet_tests::wait_until;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::clients::{Clients, wait_for_recovery};
use super::{FAILOVER_TIMEOUT, pause};
use crate::measurement::{Measurement, measure_parts, percentile_ms, progress};
use crate::reloads::to_f64;

const DEFAULT_CHECK: &str = "{type: http}";
const DEFAULT_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const LOST_ROUTE_LIMIT_SECS: f64 = 15.0;
const HANG_LIMIT_SECS: f64 = 10.0;
/// Long enough for the health checks, and then the fleet, to react to a server that stops or starts.
const REACTION_TIME: Duration = Duration::from_secs(12);

/// Runs the parts whose names contain `filter`. `stress_secs` is the duration of the part `flapping`.
pub(crate) fn measure(
    scale: impl Fn(u32) -> u32,
    stress_secs: u32,
    filter: &str,
) -> Vec<Measurement> {
    let rounds = scale(5);
    measure_parts(
        &[
            ("serving route", &|| lost_routes(rounds)),
            ("serving hang", &|| hangs(rounds)),
            ("serving outage", &|| shared_outages(rounds)),
            ("flapping", &|| flapping_servers(scale(stress_secs))),
        ],
        filter,
    )
}

/// Starts a fleet with one VIP, whose agents run `binary` if there is one.
fn start(binary: Option<&PathBuf>) -> (ServingFleet, [BackendServer; 2]) {
    ServingFleet::start(&checked_spec("first", DEFAULT_CHECK), 1, |settings| {
        if let Some(binary) = binary {
            settings.binary.clone_from(binary);
        }
    })
}

/// Measures the time from the holder's loss of its route until the VIP serves again, and until DNS omits the holder.
fn lost_routes(rounds: u32) -> Vec<Measurement> {
    let (fixture, _servers) = start(None);
    let measure_loss = |(loss, label): (RouteLoss, &str)| {
        let (mut vip_times, mut dns_times) = (Vec::new(), Vec::new());
        for round in 1..=rounds {
            fixture.wait_settled();
            // Spread the faults over the check interval, because the last round ended at a fixed time after a check.
            pause(DEFAULT_CHECK_INTERVAL * round / rounds);
            let holder = fixture.holder();
            let started = Instant::now();
            fixture.fleet().break_route(holder, SERVER_NETWORK, loss);
            let vip_time = time_until_served(&fixture, started);
            let dns_time = time_until_unpublished(&fixture, holder, started);
            fixture.fleet().restore_route(holder, SERVER_NETWORK);
            progress(
                label,
                round,
                rounds,
                &format!("VIP {vip_time:.2?}, DNS {dns_time:.2?}"),
            );
            vip_times.push(vip_time);
            dns_times.push(dns_time);
        }
        [
            ("the VIP serves again", vip_times),
            ("DNS changes", dns_times),
        ]
        .map(|(event, times)| {
            slowest(
                &format!("{label}, until {event}, max"),
                &times,
                LOST_ROUTE_LIMIT_SECS,
            )
        })
    };
    let losses = [
        (
            RouteLoss::Unreachable,
            "the holder's route to the servers is gone",
        ),
        (
            RouteLoss::Silent,
            "the holder's packets to the servers are dropped",
        ),
    ];
    losses.map(measure_loss).concat()
}

fn hangs(rounds: u32) -> Vec<Measurement> {
    let mut results = hangs_with(None, rounds);
    if let Some(binary) = env::var_os("BASELINE") {
        let baseline = hangs_with(Some(&binary.into()), rounds).into_iter();
        results.extend(baseline.map(|result| {
            let name = format!("{} with BASELINE", result.name);
            Measurement::without_limit(&name, result.value, result.unit).with_note(result.note)
        }));
    }
    results
}

/// Measures the time from a hang of the holder's HAProxy until the VIP serves every new connection.
fn hangs_with(binary: Option<&PathBuf>, rounds: u32) -> Vec<Measurement> {
    let (fixture, _servers) = start(binary);
    let fleet = fixture.fleet();
    let measure_hang = |(is_reloading, label): (bool, &str)| {
        let mut times = Vec::new();
        for round in 1..=rounds {
            fixture.wait_settled();
            let holder = fixture.holder();
            let mut haproxy = SuspendedHaproxy::new(holder);
            let time = thread::scope(|scope| {
                if is_reloading {
                    scope.spawn(|| {
                        // The other thread must be watching the holder's files before they change.
                        pause(Duration::from_millis(500));
                        let spec = checked_spec(&format!("round{round}"), DEFAULT_CHECK);
                        fleet.apply(1, &fixture.complete(&spec));
                    });
                    haproxy.suspend_during_reload(fleet);
                } else {
                    haproxy.suspend(fleet);
                }
                time_until_served(&fixture, Instant::now())
            });
            haproxy.resume();
            fleet.node(holder).wait_single_haproxy();
            progress(label, round, rounds, &format!("{time:.2?}"));
            times.push(time);
            if time.is_none() {
                break;
            }
        }
        slowest(
            &format!("{label}, until the VIP serves again, max"),
            &times,
            HANG_LIMIT_SECS,
        )
    };
    let hangs = [
        (false, "the holder's HAProxy hangs"),
        (true, "the holder's HAProxy hangs during a reload"),
    ];
    hangs.map(measure_hang).into()
}

/// Counts the moves while all servers stop and later start again.
fn shared_outages(rounds: u32) -> Vec<Measurement> {
    let label = "all servers fail for all nodes and recover";
    let (fixture, mut servers) = start(None);
    let moves = fixture.moves_during(|| {
        for round in 1..=rounds {
            drop(servers);
            pause(REACTION_TIME + DEFAULT_CHECK_INTERVAL * round / rounds);
            servers = serving::start_servers(fixture.fleet());
            pause(REACTION_TIME);
            progress(
                label,
                round,
                rounds,
                &format!("node {} serves", fixture.holder()),
            );
        }
    });
    no_moves(label, moves, &format!("{rounds} rounds"))
}

/// Counts the moves while all cores are busy, and one or both servers keep stopping for up to ten seconds. Outages of
/// about three check intervals matter most, because only some nodes notice them.
fn flapping_servers(seconds: u32) -> Vec<Measurement> {
    let (fixture, servers) = start(None);
    let (mut servers, outside) = (Vec::from(servers), fixture.fleet().outside());
    let rng = &mut StdRng::seed_from_u64(0);
    let cpu_hog = CpuHog::on_all_cpus();
    let clients = Clients::start(outside, (VIP, TRAFFIC_PORT).into(), 100);
    let mut outages = 0;
    let moves = fixture.moves_during(|| {
        while cpu_hog.started_at.elapsed() < Duration::from_secs(seconds.into()) {
            outages += 1;
            servers.truncate(usize::from(outages % 3 == 0));
            pause(Duration::from_millis(rng.random_range(1_000..10_000)));
            let stopped = SERVERS[servers.len()..].iter();
            servers.extend(stopped.map(|address| BackendServer::start(outside, *address, "app")));
            pause(Duration::from_millis(rng.random_range(1_000..10_000)));
        }
        pause(REACTION_TIME);
    });
    let note = format!(
        "{seconds} s, {outages} outages, {} requests",
        clients.stop().sent
    );
    no_moves("all cores busy and flapping servers", moves, &note)
}

fn time_until_served(fixture: &ServingFleet, started: Instant) -> Option<Duration> {
    let target = (VIP, TRAFFIC_PORT).into();
    let served_since = wait_for_recovery(fixture.fleet().outside(), target, FAILOVER_TIMEOUT)?;
    Some(served_since - started)
}

fn time_until_unpublished(
    fixture: &ServingFleet,
    node: usize,
    started: Instant,
) -> Option<Duration> {
    let removal = || {
        let mut changes = fixture.dns_history().into_iter();
        let (at, _) = changes.find(|(at, nodes)| *at > started && !nodes.contains(&node))?;
        Some(at - started)
    };
    wait_until(
        "DNS changes or the time is up",
        2 * FAILOVER_TIMEOUT,
        || removal().is_some() || started.elapsed() > FAILOVER_TIMEOUT,
    );
    removal()
}

/// Returns the maximum of `times`, in which `None` is a round that timed out.
fn slowest(name: &str, times: &[Option<Duration>], limit_secs: f64) -> Measurement {
    let Some(times) = times.iter().copied().collect::<Option<Vec<_>>>() else {
        return Measurement::missing(name, "s", &format!("not within {FAILOVER_TIMEOUT:?}"));
    };
    let [median, max] = [50, 100].map(|percent| percentile_ms(&times, percent) / 1e3);
    Measurement::must_be_below(name, max, "s", limit_secs)
        .with_note(format!("{} rounds, median {median:.2} s", times.len()))
}

fn no_moves(label: &str, moves: Moves, note: &str) -> Vec<Measurement> {
    let row = |(kind, count): (&str, usize)| {
        Measurement::must_equal(
            &format!("{label}: {kind}"),
            to_f64(count as u64),
            "moves",
            0.0,
        )
        .with_note(note)
    };
    [("VIP moves", moves.vips), ("DNS changes", moves.dns)]
        .map(row)
        .into()
}
