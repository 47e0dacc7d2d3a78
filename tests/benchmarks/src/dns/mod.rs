//! Measures DNS failover time, the time to plan DNS changes, and the Route 53 call rate of an idle fleet.
//!
//! Real agents publish one DNS name in moto, an AWS emulator. moto is patched to validate each batch of changes and to
//! apply it atomically, as Route 53 does. A proxy in front of moto records when each batch is accepted.

pub(crate) mod fixture;
mod idle;
pub(crate) mod node_loss;
mod plan;

use crate::measurement::{Measurement, Part, measure_parts};

/// Runs the benchmarks whose names contain `filter`. In a quick run, `scale` reduces the number of rounds or seconds.
pub(crate) fn measure(scale: impl Fn(u32) -> u32, filter: &str) -> Vec<Measurement> {
    let parts: [Part<'_>; 5] = [
        ("plan", &|| plan::measure(scale(200))),
        ("haproxy", &|| node_loss::haproxy_loss(scale(12))),
        ("quorum of 2 nodes", &|| node_loss::quorum_loss(2, scale(3))),
        ("quorum of 3 nodes", &|| node_loss::quorum_loss(3, scale(3))),
        ("idle", &|| idle::measure(scale(120))),
    ];
    measure_parts(&parts, filter)
}
