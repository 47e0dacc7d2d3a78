//! The Route 53 call rate of an idle fleet.

use std::time::{Duration, Instant};

use super::published::Published;
use crate::figure::Figure;
use crate::reloads::{count, pass};

/// The delay between publishing the records and counting.
const SETTLE: Duration = Duration::from_secs(10);

/// Counts calls for `seconds`, and extrapolates to an hour.
pub(super) fn measure(seconds: u32) -> Vec<Figure> {
    let fixture = Published::start();
    pass(SETTLE);
    eprintln!("counting Route 53 calls of an idle fleet for {seconds} s");
    let calls = || fixture.inner.witness().calls();
    let batches = || fixture.inner.witness().batches().len();
    let (calls_before, batches_before, started) = (calls(), batches(), Instant::now());
    pass(Duration::from_secs(seconds.into()));
    let (calls, batches) = (calls() - calls_before, batches() - batches_before);
    let hours = started.elapsed().as_secs_f64() / 3600.0;
    vec![
        Figure::under(
            "Route 53 calls per hour, idle",
            count(u64::try_from(calls).unwrap_or(u64::MAX)) / hours,
            "calls",
            200.0,
        )
        .beside(format!("{calls} in {seconds} s, {batches} of them writes")),
    ]
}
