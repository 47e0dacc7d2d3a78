//! Client blocking, fleet-wide rate limits and routing tests.

mod blocks;
mod limits;
mod routes;

use crate::figure::{Figure, told};

/// Runs the group. `scale` maps a full round count to the count for this run.
pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Figure> {
    let mut results = told(blocks::measure(&scale));
    results.extend(told(limits::measure()));
    results.extend(told(routes::measure(&scale)));
    results
}
