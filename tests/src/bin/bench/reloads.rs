//! Connections lost during reloads with socket handover, under constant load.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use hafleet_tests::load::{Load, Outcome, Plan};
use hafleet_tests::{Fleet, wait_until};

use crate::figure::{Figure, percentile_ms, progress};
use crate::served::{targets, watch};

/// New connections per second across all nodes, with one request each.
const RATE: u32 = 1000;
/// The duration of the control run, which has no reloads.
const CONTROL: Duration = Duration::from_secs(10);
/// The minimum reload interval of test agents. The benchmark reloads about as often as they allow.
const APART: Duration = Duration::from_millis(500);

/// Reloads every node `rounds` times under load.
pub(crate) fn measure(rounds: u32) -> Vec<Figure> {
    let (fleet, _) = Fleet::serving();
    eprintln!("load without reloads, for {CONTROL:?}");
    let load = start(&fleet);
    pass(CONTROL);
    let control = load.stop();
    eprintln!("  {control}");

    let mut reloads = Reloads::count(&fleet);
    let (load, mut latencies) = (start(&fleet), Vec::new());
    for round in 1..=rounds {
        let marker = format!("reload-{round}");
        let started = Instant::now();
        let poller = watch(fleet.outside(), targets(&fleet), marker.clone(), started);
        fleet.apply(1, &fleet.spec(&marker));
        let latency_to_serve = poller
            .join()
            .expect("the polling thread does not panic")
            .expect("the spec is served before the timeout");
        latencies.push(latency_to_serve);
        reloads.look(&fleet);
        progress(
            "reloads under load",
            round,
            rounds,
            &format!("served after {:.0} ms", latency_to_serve.as_secs_f64() * 1e3),
        );
        pass((APART + APART / 4).saturating_sub(started.elapsed()));
    }
    let outcome = load.stop();
    eprintln!("  {outcome}");
    let handover = handover(&fleet);
    let name = format!("failed connections at {RATE}/s, {rounds} reloads per node");
    vec![
        Figure::exactly(&name, count(outcome.failed()), "requests", 0.0).beside(format!(
            "of {}: {}; {reloads}, {handover}",
            outcome.sent,
            kinds(&outcome)
        )),
        Figure::plain(
            "failed connections without reloads",
            count(control.failed()),
            "requests",
        )
        .beside(format!("of {}: {}", control.sent, kinds(&control))),
        Figure::plain(
            "apply until served by all nodes under load, p99",
            percentile_ms(&latencies, 99),
            "ms",
        )
        .beside(format!("p50 {:.0} ms", percentile_ms(&latencies, 50))),
        latency("request latency during reloads, p99", &outcome),
        latency("request latency without reloads, p99", &control),
    ]
}

fn start(fleet: &Fleet) -> Load {
    Load::start(
        fleet.outside(),
        Plan {
            targets: targets(fleet),
            rate: RATE,
        },
    )
}

/// Blocks the thread for `duration`.
pub(crate) fn pass(duration: Duration) {
    let started = Instant::now();
    wait_until("the delay elapses", duration + Duration::from_secs(1), || {
        started.elapsed() >= duration
    });
}

fn kinds(outcome: &Outcome) -> String {
    if outcome.faults.is_empty() {
        return "none refused, reset, timed out or truncated".into();
    }
    let kinds = outcome
        .faults
        .iter()
        .map(|(fault, count)| format!("{count} {fault}"));
    kinds.collect::<Vec<_>>().join(", ")
}

fn latency(name: &str, outcome: &Outcome) -> Figure {
    let ms = |percent| outcome.percentile(percent).as_secs_f64() * 1e3;
    Figure::plain(name, ms(99.0), "ms").beside(format!(
        "p50 {:.1}, p99.9 {:.1}, max {:.1} ms",
        ms(50.0),
        ms(99.9),
        ms(100.0)
    ))
}

fn handover(fleet: &Fleet) -> String {
    let status = fleet.status_of(1).unwrap_or_default();
    let first = status.nodes.into_iter().next();
    first
        .and_then(|node| node.haproxy)
        .map(|haproxy| haproxy.handover)
        .unwrap_or_default()
}

#[expect(
    clippy::cast_precision_loss,
    reason = "counts are far below 2^52"
)]
pub(crate) fn count(value: u64) -> f64 {
    value as f64
}

/// A counter of new HAProxy processes. It reads the process table, so it does not rely on the agents' reports.
pub(crate) struct Reloads {
    seen: BTreeSet<u32>,
    new: usize,
}

impl Reloads {
    /// Starts counting. Processes that are already running are excluded.
    pub(crate) fn count(fleet: &Fleet) -> Self {
        let mut counter = Self {
            seen: BTreeSet::new(),
            new: 0,
        };
        counter.look(fleet);
        counter.new = 0;
        counter
    }

    /// Counts the processes that have started since the last poll.
    pub(crate) fn look(&mut self, fleet: &Fleet) {
        let processes = fleet
            .numbers()
            .into_iter()
            .flat_map(|number| fleet.node(number).haproxies());
        let pids: BTreeSet<_> = processes.map(|process| process.pid).collect();
        self.new += pids.difference(&self.seen).count();
        self.seen = pids;
    }

    pub(crate) fn number(&self) -> usize {
        self.new
    }
}

impl fmt::Display for Reloads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} new HAProxy processes", self.new)
    }
}
