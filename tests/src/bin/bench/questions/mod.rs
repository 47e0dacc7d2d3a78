//! Checks and queries: their latency and response size, and the time to parse a statistics page.

mod asked;
mod page;

pub(crate) use asked::spec;

use crate::figure::Figure;

/// Runs the group. `scale` maps a full round count to the count for this run.
pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Figure> {
    [
        page::measure(scale(100)),
        asked::measure(
            &asked::Size {
                nodes: 3,
                servers: 1_000,
            },
            scale(200),
            100.0,
        ),
        asked::measure(
            // A quick run also uses fewer nodes.
            &asked::Size {
                nodes: u8::try_from(scale(50)).unwrap_or(50).max(2),
                servers: 200,
            },
            scale(100),
            500.0,
        ),
    ]
    .concat()
}
