//! ACME certificates: the time until a new certificate is served, and the effect of renewals on clients.

mod arrival;
mod handshakes;

use crate::figure::Figure;

/// Runs the group. `scale` maps a full round count to the count for this run.
pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Figure> {
    let mut results = arrival::measure(scale(20));
    results.extend(handshakes::measure(scale(600)));
    results
}
