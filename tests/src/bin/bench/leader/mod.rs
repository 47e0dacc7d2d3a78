//! Leader failover: the time until a new leader accepts writes and updates DNS, and a check that slow leaders are not
//! replaced.

mod alarms;
mod ended;

use crate::dns::gone;
use crate::figure::{Figure, told};

/// Runs the part. `scale` maps a full round count to the count for this run, and `alarms_s` is the duration of the
/// stress test in seconds.
pub(crate) fn measure(scale: impl Fn(u32) -> u32, alarms_s: u32) -> Vec<Figure> {
    let mut results = told(ended::measure(scale(20)));
    results.extend(told(gone::machines(scale(12), scale(8))));
    results.extend(told(alarms::measure(scale(alarms_s))));
    results
}
