//! ACME certificates: the time until a new certificate is served, and the effect of renewals on clients.

mod handshakes;
mod issuance;

use crate::measurement::Measurement;

pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Measurement> {
    let mut results = issuance::measure(scale(20));
    results.extend(handshakes::measure(scale(600)));
    results
}
