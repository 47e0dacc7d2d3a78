//! DNS failover: the time until failed nodes are removed from DNS records, and the costs of planning and of an idle
//! fleet.
//!
//! Real agents and HAProxies publish one name in moto, patched to apply batches as atomically and strictly as Route 53.
//! A proxy in front of moto records when each batch is accepted.

pub(crate) mod gone;
mod idle;
mod plan;
pub(crate) mod published;

use crate::figure::Figure;

/// Runs the group. `scale` maps a full round count to the count for this run.
pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Figure> {
    [
        plan::measure(scale(200)),
        gone::haproxies(scale(12)),
        gone::quorum(2, scale(3)),
        gone::quorum(3, scale(3)),
        idle::measure(scale(120)),
    ]
    .concat()
}
