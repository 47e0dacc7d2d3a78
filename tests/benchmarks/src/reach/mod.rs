//! Benchmarks of the features that control whether a request reaches a backend: client blocking, fleet-wide rate limits,
//! routes and routing tests.

mod blocks;
mod limits;
mod route_cost;
mod routes;

use crate::measurement::{Measurement, Part, measure_parts};

/// Runs the benchmarks whose names contain `filter`.
pub(crate) fn measure(scale: impl Fn(u32) -> u32, filter: &str) -> Vec<Measurement> {
    let parts: [Part<'_>; 5] = [
        ("blocks", &|| blocks::measure(&scale)),
        ("limits", &limits::measure),
        ("routing tests", &|| routes::measure(&scale)),
        ("exact paths", &|| vec![route_cost::exact_paths()]),
        ("wildcards", &|| vec![route_cost::wildcards()]),
    ];
    measure_parts(&parts, filter)
}
