//! Live traffic: the cost of capture for HAProxy, and the latency and accuracy of `tail` and `top`.

pub(crate) mod cost;
mod watch;

use crate::measurement::Measurement;

/// Runs the benchmarks whose names contain `name_filter`. `scale` reduces the number of rounds in a quick run.
pub(crate) fn measure(scale: impl Fn(u32) -> u32, name_filter: &str) -> Vec<Measurement> {
    let mut results = Vec::new();
    if "cost".contains(name_filter) {
        results.extend(cost::measure(&scale));
    }
    if "watch".contains(name_filter) {
        results.extend(watch::measure(&scale));
    }
    results
}
