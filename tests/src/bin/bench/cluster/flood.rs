//! Apply latency while the leader's peer port is flooded with invalid connections.

use std::time::{Duration, Instant};

use hafleet_tests::agent::PORT;
use hafleet_tests::flood::Flood;
use hafleet_tests::{Fleet, wait_until};

use crate::figure::{Figure, percentile_ms, progress};

const PER_SECOND: u32 = 10_000;

/// Applies `applies` specs during the flood, and reports the slowest.
pub(crate) fn measure(applies: u32) -> Vec<Figure> {
    let (fleet, _) = Fleet::serving();
    let leader = fleet.leader();
    let bystander = fleet.bystander(0);
    let target = (fleet.node(leader).address(), PORT).into();
    let flood = Flood::start(&bystander, target, PER_SECOND);
    wait_until("the flood starts", Duration::from_secs(30), || {
        flood.made() > u64::from(PER_SECOND)
    });
    let (started, before) = (Instant::now(), flood.made());
    let mut times = Vec::new();
    for apply in 1..=applies {
        let spec = fleet.spec(&format!("flood-{apply}"));
        let apply_started = Instant::now();
        let revision = fleet.apply(leader, &spec);
        times.push(apply_started.elapsed());
        progress(
            "apply during a flood",
            apply,
            applies,
            &format!("{:.1?}", apply_started.elapsed()),
        );
        fleet.wait_converged(&revision);
    }
    let actual_rate = (flood.made() - before) as f64 / started.elapsed().as_secs_f64();
    let slowest = percentile_ms(&times, 100) / 1e3;
    vec![
        Figure::plain("invalid connections to the peer port", actual_rate, "/s")
            .beside(format!("target {PER_SECOND}, with 1 core for the flood")),
        Figure::under("apply during a connection flood, max", slowest, "s", 2.0)
            .beside(format!("{applies} applies")),
    ]
}
