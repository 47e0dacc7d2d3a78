//! Whole fleets in one process, to show how costs and latencies grow with fleet size.
//!
//! The nodes run the agent's real cluster code over an in-memory network. Unlike the nodes of a real fleet, they all
//! share this machine's cores.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use hafleet_cluster::Timing;
use hafleet_in_process_cluster::{MemoryFleet, MemoryNetwork, scale};
use hafleet_model::{DocumentKind, NodeId};
use hafleet_tests::process::Process;
use tokio::runtime::Builder;

use crate::measurement::{Measurement, log_results, percentile_ms, progress};
use crate::reloads::to_f64;

const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
/// The delay between convergence and the measurement of the idle fleet.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// The delay between two writes is this duration times the number of nodes.
const WRITE_DELAY_PER_NODE: Duration = Duration::from_millis(15);

#[derive(Debug, Clone, Copy)]
pub(super) struct Rounds {
    pub(super) writes: u32,
    /// The number of failure rounds. Each round kills one process and disconnects one machine.
    pub(super) failures: u32,
    /// How many seconds to measure the idle fleet.
    pub(super) idle_s: u32,
}

/// The p99 limits, in seconds, for replicating a write and for detecting each kind of failure.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// The time until all nodes have stored a write.
    pub(super) stored_s: f64,
    /// The time until all nodes have detected a killed process. Its connections are reset.
    pub(super) killed_s: f64,
    /// The time until all nodes have detected a disconnected (*lost*) machine. Its connections time out.
    pub(super) lost_s: f64,
}

/// Measures a fleet of `size` nodes, and panics on a timeout. If `limits` is `None`, no result counts as a failure.
/// Each result is appended to `results` as soon as it is known, so that it survives a later panic.
pub(super) fn measure(
    size: usize,
    rounds: Rounds,
    limits: Option<Limits>,
    results: &mut Vec<Measurement>,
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

/// Measures a fleet of `size` nodes in virtual time, which works for more nodes than this machine could keep up with.
pub(super) fn measure_in_virtual_time(size: usize, results: &mut Vec<Measurement>) {
    scale::measure(size, |figure| {
        let name = format!("{size} nodes in virtual time: {}", figure.name);
        results.extend(log_results(vec![Measurement {
            must: figure.limit.map(|limit| format!("<= {limit}")),
            ok: figure.is_within_limit(),
            ..Measurement::without_limit(&name, figure.value, figure.unit)
        }]));
    });
}

async fn measure_all(
    size: usize,
    rounds: Rounds,
    limits: Option<Limits>,
    results: &mut Vec<Measurement>,
) {
    let started = Instant::now();
    let mut fleet = MemoryFleet::start(size, Timing::default(), MemoryNetwork::default()).await;
    fleet.wait_until_converged(WAIT_TIMEOUT).await;
    let convergence_s = started.elapsed().as_secs_f64();
    let convergence =
        Measurement::without_limit(&row_name(size, "startup convergence"), convergence_s, "s");
    results.extend(log_results(vec![
        convergence.with_note("all nodes know each other and agree on the leader"),
    ]));
    tokio::time::sleep(SETTLE_TIME).await;
    results.extend(log_results(idle_cost(&fleet, size, rounds.idle_s).await));
    results.extend(log_results(
        write_latency(&fleet, size, rounds.writes, limits).await,
    ));
    results.extend(log_results(
        failure_detection(&mut fleet, size, rounds.failures, limits).await,
    ));
}

async fn idle_cost(fleet: &MemoryFleet, size: usize, seconds: u32) -> Vec<Measurement> {
    let process = Process::find(std::process::id()).expect("the current process exists");
    let (sent_before, cpu_time_before) = (
        fleet.network().traffic(|_| true).bytes_sent,
        process.cpu_time(),
    );
    tokio::time::sleep(Duration::from_secs(seconds.into())).await;
    let bytes_sent = fleet.network().traffic(|_| true).bytes_sent - sent_before;
    let cpu_time = process.cpu_time().saturating_sub(cpu_time_before);
    let per_node_second = |total: f64| total / f64::from(seconds) / size_f64(size);
    let megabytes = to_f64(process.resident_bytes()) / 1e6 / size_f64(size);
    vec![
        Measurement::without_limit(
            &row_name(size, "idle traffic sent per node"),
            per_node_second(to_f64(bytes_sent) / 1e3),
            "kB/s",
        )
        .with_note("without TCP and TLS"),
        Measurement::without_limit(
            &row_name(size, "idle CPU per node"),
            per_node_second(cpu_time.as_secs_f64() * 100.0),
            "% of a core",
        ),
        Measurement::without_limit(&row_name(size, "memory per node"), megabytes, "MB"),
    ]
}

/// Measures the time from the start of a write until all nodes have stored it.
async fn write_latency(
    fleet: &MemoryFleet,
    size: usize,
    rounds: u32,
    limits: Option<Limits>,
) -> Vec<Measurement> {
    let mut times = Vec::new();
    for round in 1..=rounds {
        // Let the gossip about the previous write subside.
        tokio::time::sleep(WRITE_DELAY_PER_NODE.mul_f64(size_f64(size))).await;
        let leader = fleet.wait_until_converged(WAIT_TIMEOUT).await;
        let started = Instant::now();
        let body = format!("# revision {round} of {size} nodes\n");
        let receipt = match fleet.write(leader, DocumentKind::Spec, &body).await {
            Ok(receipt) => receipt,
            Err(reason) => {
                return vec![Measurement::missing(
                    &row_name(size, "stored by all"),
                    "s",
                    &reason,
                )];
            }
        };
        fleet.wait_until_stored(&receipt.header, WAIT_TIMEOUT).await;
        times.push(started.elapsed());
        progress(
            "stored by all",
            round,
            rounds,
            &format!("{:.1?}", started.elapsed()),
        );
    }
    percentile_results(
        &row_name(size, "write stored by all"),
        &times,
        limits.map(|limits| limits.stored_s),
    )
}

/// Measures the time until all nodes detect a failure. Each round kills one process and then disconnects one machine.
async fn failure_detection(
    fleet: &mut MemoryFleet,
    size: usize,
    rounds: u32,
    limits: Option<Limits>,
) -> Vec<Measurement> {
    let (mut killed_times, mut lost_times) = (Vec::new(), Vec::new());
    for round in 1..=rounds {
        let leader = fleet.wait_until_converged(WAIT_TIMEOUT).await;
        let node = choose_node_to_fail(size, leader, round);
        killed_times.push(time_detection(fleet, node, MemoryFleet::kill).await);
        progress(
            "killed process detected by all",
            round,
            rounds,
            &format_last(&killed_times),
        );
        let leader = fleet.wait_until_converged(WAIT_TIMEOUT).await;
        let node = choose_node_to_fail(size, leader, round);
        lost_times.push(time_detection(fleet, node, MemoryFleet::lose_machine).await);
        progress(
            "lost machine detected by all",
            round,
            rounds,
            &format_last(&lost_times),
        );
    }
    let killed_name = row_name(size, "killed process detected by all");
    let lost_name = row_name(size, "lost machine detected by all");
    let mut results = percentile_results(
        &killed_name,
        &killed_times,
        limits.map(|limits| limits.killed_s),
    );
    results.extend(percentile_results(
        &lost_name,
        &lost_times,
        limits.map(|limits| limits.lost_s),
    ));
    results
}

/// Returns the leader in every fourth round, and otherwise a follower. Nodes are numbered from 1.
fn choose_node_to_fail(size: usize, leader: usize, round: u32) -> usize {
    let next = |number: usize| number % size + 1;
    if round.is_multiple_of(4) {
        return leader;
    }
    // Advance by 7 nodes per round, to spread the failures over the fleet.
    let node = next(round as usize * 7);
    if node == leader { next(node) } else { node }
}

/// Calls `fail` on `node`, and measures the time until all nodes detect the failure. Then restarts `node`.
async fn time_detection(
    fleet: &mut MemoryFleet,
    node: usize,
    fail: impl FnOnce(&mut MemoryFleet, usize) -> NodeId,
) -> Duration {
    let id = fail(fleet, node);
    let detection_time = fleet.wait_until_failure_detected(&[id], WAIT_TIMEOUT).await;
    fleet.network().heal();
    fleet.start_node(node).await;
    detection_time
}

fn format_last(times: &[Duration]) -> String {
    times
        .last()
        .map_or_else(String::new, |last| format!("{last:.1?}"))
}

/// Returns the p50 and p99 of `times`. The limit, if any, applies to the p99.
pub(super) fn percentile_results(
    name: &str,
    times: &[Duration],
    limit_s: Option<f64>,
) -> Vec<Measurement> {
    let percentile_s = |percent| percentile_ms(times, percent) / 1e3;
    let (p50_name, p99_name) = (format!("{name}, p50"), format!("{name}, p99"));
    let max_note = format!("max {:.2} s", percentile_s(100));
    let p99 = match limit_s {
        Some(limit) => Measurement::must_be_below(&p99_name, percentile_s(99), "s", limit),
        None => Measurement::without_limit(&p99_name, percentile_s(99), "s"),
    };
    vec![
        Measurement::without_limit(&p50_name, percentile_s(50), "s")
            .with_note(format!("{} rounds", times.len())),
        p99.with_note(max_note),
    ]
}

fn row_name(size: usize, label: &str) -> String {
    format!("{size} nodes: {label}")
}

fn size_f64(size: usize) -> f64 {
    to_f64(size as u64)
}
