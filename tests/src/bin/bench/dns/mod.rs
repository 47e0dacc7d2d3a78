//! DNS failover: the time until failed nodes are removed from DNS records, and the costs of planning and of an idle
//! fleet.
//!
//! Real agents and HAProxies publish one name in the moto AWS emulator, patched to apply batches as atomically and strictly as Route 53.
//! A proxy in front of moto records when each batch is accepted.

pub(crate) mod fixture;
mod idle;
pub(crate) mod node_loss;
mod plan;

use crate::measurement::Measurement;

/// Runs the DNS benchmarks. `scale` adjusts a default number of rounds, or of seconds for the idle fleet.
pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Measurement> {
    let (small_fleet_nodes, default_fleet_nodes) = (2, 3);
    [
        plan::measure(scale(200)),
        node_loss::haproxy_loss(scale(12)),
        node_loss::quorum_loss(small_fleet_nodes, scale(3)),
        node_loss::quorum_loss(default_fleet_nodes, scale(3)),
        idle::measure(scale(120)),
    ]
    .concat()
}
