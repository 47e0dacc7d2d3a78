//! Checks and queries: their latency and response size, and the time to parse a statistics page.

mod rolling_restart;
mod stats_page;

pub(crate) use rolling_restart::spec;

use crate::measurement::Measurement;

pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Measurement> {
    [
        stats_page::measure(scale(100)),
        rolling_restart::measure(
            &rolling_restart::FleetSize {
                nodes: 3,
                servers: 1_000,
            },
            scale(200),
            100.0,
        ),
        rolling_restart::measure(
            // A quick run also uses fewer nodes.
            &rolling_restart::FleetSize {
                nodes: u8::try_from(scale(50)).unwrap_or(50).max(2),
                servers: 200,
            },
            scale(100),
            500.0,
        ),
    ]
    .concat()
}
