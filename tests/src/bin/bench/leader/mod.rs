//! Leader failover: the time until a new leader accepts writes and updates DNS, and a check that slow leaders are not
//! replaced.

mod failover;
mod false_alarms;

use crate::dns::node_loss;
use crate::measurement::{Measurement, log_results};

/// Runs the part. `scale` maps a full round count to the count for this run, and `alarms_s` is the duration of the
/// stress test in seconds.
pub(crate) fn measure(scale: impl Fn(u32) -> u32, alarms_s: u32) -> Vec<Measurement> {
    let mut results = log_results(failover::measure(scale(20)));
    results.extend(log_results(node_loss::machine_loss(scale(12), scale(8))));
    results.extend(log_results(false_alarms::measure(scale(alarms_s))));
    results
}
