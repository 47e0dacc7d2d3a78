//! Whole fleets in one process, to show how costs and latencies grow with fleet size.
//!
//! The nodes run the agent's real cluster code over an in-memory network. Unlike the nodes of a real fleet, they all
//! share this machine's cores.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use hafleet_cluster::Timing;
use hafleet_memory::MemoryFleet;
use hafleet_model::NodeId;
use hafleet_tests::process::Process;
use tokio::runtime::Builder;

use crate::figure::{Figure, percentile_ms, progress, told};

const LIMIT: Duration = Duration::from_secs(240);
/// The largest fleet that this machine's cores can run at the default gossip interval.
const AT_USUAL_PACE: usize = 200;
/// The gossip interval of larger fleets.
const SLOW_PACE: Duration = Duration::from_secs(3);
const SETTLE: Duration = Duration::from_secs(5);

/// The minimum delay between writes, which is multiplied by the fleet size.
const BETWEEN_WRITES: Duration = Duration::from_millis(15);

#[derive(Debug, Clone, Copy)]
pub(super) struct Rounds {
    pub(super) writes: u32,
    /// The number of failures of each kind: killed processes and lost machines.
    pub(super) deaths: u32,
    pub(super) rest_s: u32,
}

/// The p99 limits, in seconds, for replicating a write and for detecting each kind of failure.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) stored_s: f64,
    pub(super) killed_s: f64,
    pub(super) gone_s: f64,
}

/// Measures a fleet of `size` nodes. Without `limits`, the results are only informational.
///
/// # Panics
/// If the fleet does not reach an expected state in time.
pub(super) fn measure(
    size: usize,
    rounds: Rounds,
    limits: Option<Limits>,
    results: &mut Vec<Figure>,
) {
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("the runtime starts");
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(measure_all(size, rounds, limits, results));
    }));
    // Shut down even after a panic, so that no task disturbs the next fleet.
    runtime.shutdown_timeout(Duration::from_secs(10));
    if let Err(panic) = outcome {
        resume_unwind(panic);
    }
}

async fn measure_all(
    size: usize,
    rounds: Rounds,
    limits: Option<Limits>,
    results: &mut Vec<Figure>,
) {
    let started = Instant::now();
    let timing = match size > AT_USUAL_PACE {
        true => Timing::from_interval(SLOW_PACE),
        false => Timing::default(),
    };
    let interval = timing.gossip_interval;
    let mut fleet = MemoryFleet::start(size, timing).await;
    fleet.until_whole(LIMIT).await;
    let convergence = started.elapsed().as_secs_f64();
    let convergence = Figure::plain(&name(size, "startup convergence"), convergence, "s");
    results.extend(told(vec![convergence.beside(format!(
        "all nodes know each other and agree on the leader; gossip every {interval:?}"
    ))]));
    tokio::time::sleep(SETTLE).await;
    results.extend(told(at_rest(&fleet, size, rounds.rest_s).await));
    results.extend(told(writes(&fleet, size, rounds.writes, limits).await));
    results.extend(told(deaths(&mut fleet, size, rounds.deaths, limits).await));
}

/// Measures the traffic, CPU usage and memory per idle node.
async fn at_rest(fleet: &MemoryFleet, size: usize, seconds: u32) -> Vec<Figure> {
    let process = Process::find(std::process::id()).expect("the current process exists");
    let (sent, cpu_time) = (fleet.network().sent(), process.processor_time());
    tokio::time::sleep(Duration::from_secs(seconds.into())).await;
    let sent = fleet.network().sent() - sent;
    let cpu_time = process.processor_time().saturating_sub(cpu_time);
    let per_node_second = |total: f64| total / f64::from(seconds) / size_f64(size);
    let megabytes = Duration::from_micros(process.resident_bytes()).as_secs_f64() / size_f64(size);
    vec![
        Figure::plain(
            &name(size, "idle traffic sent per node"),
            per_node_second(Duration::from_micros(sent).as_secs_f64() * 1e3),
            "kB/s",
        )
        .beside("without TCP and TLS"),
        Figure::plain(
            &name(size, "idle CPU per node"),
            per_node_second(cpu_time.as_secs_f64() * 100.0),
            "% of a core",
        ),
        Figure::plain(&name(size, "memory per node"), megabytes, "MB"),
    ]
}

async fn writes(
    fleet: &MemoryFleet,
    size: usize,
    rounds: u32,
    limits: Option<Limits>,
) -> Vec<Figure> {
    let mut times = Vec::new();
    for round in 1..=rounds {
        // Let the gossip about the previous write subside.
        tokio::time::sleep(BETWEEN_WRITES.mul_f64(size_f64(size))).await;
        let leader = fleet.until_whole(LIMIT).await;
        let started = Instant::now();
        let body = format!("# revision {round} of {size} nodes\n");
        let written = match fleet.write(leader, &body).await {
            Ok(written) => written,
            Err(reason) => return vec![Figure::missing(&name(size, "stored by all"), "s", &reason)],
        };
        fleet.until_stored(written.header.stamp, LIMIT).await;
        times.push(started.elapsed());
        progress(
            "stored by all",
            round,
            rounds,
            &format!("{:.1?}", started.elapsed()),
        );
    }
    self::times(
        &name(size, "write stored by all"),
        &times,
        limits.map(|limits| limits.stored_s),
    )
}

async fn deaths(
    fleet: &mut MemoryFleet,
    size: usize,
    rounds: u32,
    limits: Option<Limits>,
) -> Vec<Figure> {
    let (mut killed, mut lost) = (Vec::new(), Vec::new());
    for round in 1..=rounds {
        let leader = fleet.until_whole(LIMIT).await;
        let victim = victim(size, leader, round);
        killed.push(death(fleet, victim, MemoryFleet::kill).await);
        progress("killed process detected by all", round, rounds, &words(&killed));
        let leader = fleet.until_whole(LIMIT).await;
        let victim = self::victim(size, leader, round);
        lost.push(death(fleet, victim, MemoryFleet::lose).await);
        progress("lost machine detected by all", round, rounds, &words(&lost));
    }
    let killed_name = name(size, "killed process detected by all");
    let lost_name = name(size, "lost machine detected by all");
    let mut results = times(&killed_name, &killed, limits.map(|limits| limits.killed_s));
    results.extend(times(&lost_name, &lost, limits.map(|limits| limits.gone_s)));
    results
}

/// Returns the node to fail in `round`: the leader in every fourth round, otherwise a follower.
fn victim(size: usize, leader: usize, round: u32) -> usize {
    let next = |number: usize| number % size + 1;
    if round.is_multiple_of(4) {
        return leader;
    }
    let victim = next(round as usize * 7);
    if victim == leader {
        next(victim)
    } else {
        victim
    }
}

/// Fails node `victim` with `fail`, and returns the time until all nodes detect the failure. Then restarts the node.
async fn death(
    fleet: &mut MemoryFleet,
    victim: usize,
    fail: impl FnOnce(&mut MemoryFleet, usize) -> NodeId,
) -> Duration {
    let id = fail(fleet, victim);
    let detection_time = fleet.until_noticed(&id, LIMIT).await;
    fleet.network().heal();
    fleet.start_node(victim).await;
    detection_time
}

fn words(times: &[Duration]) -> String {
    times
        .last()
        .map_or_else(String::new, |last| format!("{last:.1?}"))
}

/// Returns the p50 and p99 of `times`. The limit, if any, applies to the p99.
pub(super) fn times(name: &str, times: &[Duration], limit_s: Option<f64>) -> Vec<Figure> {
    let percentile_s = |percent| percentile_ms(times, percent) / 1e3;
    let (p50, p99) = (format!("{name}, p50"), format!("{name}, p99"));
    let max = format!("max {:.2} s", percentile_s(100));
    let p99 = match limit_s {
        Some(limit) => Figure::under(&p99, percentile_s(99), "s", limit),
        None => Figure::plain(&p99, percentile_s(99), "s"),
    };
    vec![
        Figure::plain(&p50, percentile_s(50), "s").beside(format!("{} rounds", times.len())),
        p99.beside(max),
    ]
}

fn name(size: usize, label: &str) -> String {
    format!("{size} nodes: {label}")
}

fn size_f64(size: usize) -> f64 {
    crate::reloads::count(size as u64)
}
