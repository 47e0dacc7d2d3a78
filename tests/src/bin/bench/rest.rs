//! The memory and CPU usage of idle agents.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hafleet_tests::{Fleet, spec};

use crate::figure::Figure;
use crate::reloads::pass;

const SERVERS: u16 = 1000;
/// The delay between applying the spec and measuring.
const SETTLE: Duration = Duration::from_secs(6);
const WATCH: Duration = Duration::from_secs(30);

/// Measures three idle agents and reports the highest memory and CPU usage.
pub(crate) fn measure() -> Vec<Figure> {
    let fleet = Fleet::builder().start();
    let servers: Vec<SocketAddr> = (0..SERVERS)
        .map(|n| ([10, 77, 1, 1], 10_000 + n).into())
        .collect();
    fleet.apply_everywhere(1, &spec::marked("rest", &servers));
    pass(SETTLE);
    eprintln!("measuring idle agents with {SERVERS} servers for {WATCH:?}");
    let agents: Vec<_> = fleet
        .numbers()
        .into_iter()
        .map(|number| fleet.node(number).agent_process())
        .collect();
    let before: Vec<_> = agents
        .iter()
        .map(hafleet_tests::process::Process::processor_time)
        .collect();
    let started = Instant::now();
    pass(WATCH);
    let window_secs = started.elapsed().as_secs_f64();
    let cpu_time = agents
        .iter()
        .zip(before)
        .map(|(agent, before)| agent.processor_time().saturating_sub(before));
    let cpu: Vec<_> = cpu_time
        .map(|cpu_time| cpu_time.as_secs_f64() / window_secs * 100.0)
        .collect();
    let memory: Vec<_> = agents
        .iter()
        .map(|agent| megabytes(agent.resident_bytes()))
        .collect();
    let per_node = |values: &[f64]| {
        let values: Vec<_> = values.iter().map(|value| format!("{value:.2}")).collect();
        format!("per node: {}", values.join(", "))
    };
    let max = |values: &[f64]| values.iter().copied().fold(0.0, f64::max);
    vec![
        Figure::under(
            "idle agent: resident memory",
            max(&memory),
            "MB",
            40.0,
        )
        .beside(per_node(&memory)),
        Figure::under(
            "idle agent: CPU",
            max(&cpu),
            "% of a core",
            1.0,
        )
        .beside(per_node(&cpu)),
    ]
}

#[expect(
    clippy::cast_precision_loss,
    reason = "process sizes are far below 2^52 bytes"
)]
fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}
