//! Runs many simulations in parallel until one violates an invariant.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::checker::Violation;
use crate::explain;
use crate::plan::Plan;
use crate::world::run;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The totals over all simulations that a [`search`] has run.
#[derive(Debug, Clone, Default)]
pub struct SearchSummary {
    /// The number of simulations without a violation.
    pub passed: u64,
    pub events: u64,
    /// The number of writes acknowledged to clients.
    pub acknowledged: u64,
    /// The number of acknowledged writes that a quorum had stored.
    pub committed: u64,
    /// The failing plan that stopped the search, with its violation.
    pub failed: Option<(Plan, Violation)>,
}

impl SearchSummary {
    /// Minimises the failing plan, if any, and returns a readable report of the failure.
    pub fn explanation(&self) -> Option<String> {
        let (plan, violation) = self.failed.as_ref()?;
        Some(explain(plan, violation))
    }
}

#[derive(Debug, Default)]
struct Search {
    next_index: AtomicU64,
    passed: AtomicU64,
    should_stop: AtomicBool,
    summary: Mutex<SearchSummary>,
}

/// Simulates `plan(index)` for each index in `0..count` on `threads` threads, and stops at the first violation.
/// Periodically calls `progress` with the number of simulations that have passed.
pub fn search(
    count: u64,
    threads: usize,
    plan: impl Fn(u64) -> Plan + Sync,
    mut progress: impl FnMut(u64),
) -> SearchSummary {
    let search = Search::default();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads.max(1))
            .map(|_| scope.spawn(|| search.run_worker(count, &plan)))
            .collect();
        while workers.iter().any(|worker| !worker.is_finished()) {
            progress(search.passed.load(Ordering::Relaxed));
            thread::park_timeout(PROGRESS_INTERVAL);
        }
    });
    search.summary.into_inner().unwrap_or_default()
}

impl Search {
    fn run_worker(&self, count: u64, plan: &impl Fn(u64) -> Plan) {
        while !self.should_stop.load(Ordering::Relaxed) {
            let index = self.next_index.fetch_add(1, Ordering::Relaxed);
            if index >= count {
                return;
            }
            let plan = plan(index);
            let report = run(&plan);
            let Ok(mut summary) = self.summary.lock() else {
                return;
            };
            summary.events += report.events;
            summary.acknowledged += report.write_counts.acknowledged as u64;
            summary.committed += report.write_counts.committed as u64;
            let Some(violation) = report.violation else {
                summary.passed += 1;
                self.passed.store(summary.passed, Ordering::Relaxed);
                continue;
            };
            self.should_stop.store(true, Ordering::Relaxed);
            // If several workers fail concurrently, report the lowest seed.
            let is_lower = |(other, _): &(Plan, Violation)| plan.seed < other.seed;
            if summary.failed.as_ref().is_none_or(is_lower) {
                summary.failed = Some((plan, violation));
            }
        }
    }
}
