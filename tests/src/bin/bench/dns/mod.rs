//! Names in DNS: how soon nodes that are gone leave them, and what the rest costs.
//!
//! A fleet of three real agents and HAProxies publishes one name in a strict moto, whose batches are atomic and exact as
//! Route53's are. A witness stands between them: what it saw accepted, and when, is what is measured.

pub(crate) mod gone;
mod idle;
mod plan;
pub(crate) mod published;

use crate::figure::Figure;

/// Measures all; `rounds` gives how often something is done, by how often it is done in full.
pub(crate) fn measure(rounds: impl Fn(u32) -> u32) -> Vec<Figure> {
    [
        plan::measure(rounds(200)),
        gone::haproxies(rounds(12)),
        gone::quorum(2, rounds(3)),
        gone::quorum(3, rounds(3)),
        idle::measure(rounds(120)),
    ]
    .concat()
}
