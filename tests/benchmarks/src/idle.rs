//! The memory and CPU usage of idle agents.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hafleet_tests::{Fleet, spec};

use crate::measurement::Measurement;
use crate::reloads::{sleep_for, to_f64};

const SERVERS: u16 = 1000;
/// The delay between applying the spec and measuring.
const SETTLE_TIME: Duration = Duration::from_secs(6);
const MEASUREMENT_WINDOW: Duration = Duration::from_secs(30);

/// Measures three idle agents and reports the highest memory and CPU usage.
pub(crate) fn measure() -> Vec<Measurement> {
    let fleet = Fleet::builder().start();
    let servers: Vec<SocketAddr> = (0..SERVERS)
        .map(|n| ([10, 77, 1, 1], 10_000 + n).into())
        .collect();
    fleet.apply_and_wait(1, &spec::marked_spec("idle", &servers));
    sleep_for(SETTLE_TIME);
    eprintln!("measuring idle agents with {SERVERS} servers for {MEASUREMENT_WINDOW:?}");
    let agents: Vec<_> = fleet
        .node_numbers()
        .into_iter()
        .map(|number| fleet.node(number).agent_process())
        .collect();
    let before: Vec<_> = agents
        .iter()
        .map(hafleet_tests::process::Process::cpu_time)
        .collect();
    let started = Instant::now();
    sleep_for(MEASUREMENT_WINDOW);
    let window_secs = started.elapsed().as_secs_f64();
    let cpu_time = agents
        .iter()
        .zip(before)
        .map(|(agent, before)| agent.cpu_time().saturating_sub(before));
    let cpu: Vec<_> = cpu_time
        .map(|cpu_time| cpu_time.as_secs_f64() / window_secs * 100.0)
        .collect();
    let memory: Vec<_> = agents
        .iter()
        .map(|agent| to_f64(agent.resident_bytes()) / 1e6)
        .collect();
    let per_node = |values: &[f64]| {
        let values: Vec<_> = values.iter().map(|value| format!("{value:.2}")).collect();
        format!("per node: {}", values.join(", "))
    };
    let max = |values: &[f64]| values.iter().copied().fold(0.0, f64::max);
    vec![
        Measurement::must_be_below("idle agent: resident memory", max(&memory), "MB", 40.0)
            .with_note(per_node(&memory)),
        Measurement::must_be_below("idle agent: CPU", max(&cpu), "% of a core", 1.3)
            .with_note(per_node(&cpu)),
    ]
}
