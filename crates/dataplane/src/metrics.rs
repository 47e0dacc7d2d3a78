//! Counts and durations of the changes applied to HAProxy since the agent started.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_kit::Step;
use hafleet_model::report::ApplyMethod;
use parking_lot::Mutex;

/// Counters that the control loop updates and the metrics exporters read. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct ApplyMetrics(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    by_method: BTreeMap<&'static str, ChangeTotals>,
    by_step: BTreeMap<&'static str, Duration>,
    reverted_changes: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChangeTotals {
    pub succeeded: u64,
    pub failed: u64,
    pub duration: Duration,
}

impl ApplyMetrics {
    /// Records one apply attempt. Attempts with nothing to change are ignored.
    pub(crate) fn record_attempt(&self, method: ApplyMethod, succeeded: bool, duration: Duration) {
        if method == ApplyMethod::Nothing {
            return;
        }
        let mut counts = self.0.lock();
        let totals = counts.by_method.entry(method.as_str()).or_default();
        match succeeded {
            true => totals.succeeded += 1,
            false => totals.failed += 1,
        }
        totals.duration += duration;
    }

    pub(crate) fn record_steps(&self, steps: &[Step]) {
        let mut counts = self.0.lock();
        for step in steps {
            *counts.by_step.entry(step.name).or_default() += step.duration;
        }
    }

    /// Returns the total time spent in each step of applying a change, by step name.
    pub fn steps(&self) -> BTreeMap<&'static str, Duration> {
        self.0.lock().by_step.clone()
    }

    /// Counts *drift*: external changes to HAProxy that the agent reverted.
    pub(crate) fn record_drift(&self, drift: usize) {
        let mut counts = self.0.lock();
        counts.reverted_changes = counts.reverted_changes.saturating_add(drift as u64);
    }

    /// Returns the totals for each [`ApplyMethod`] that has been used, keyed by its name.
    pub fn totals(&self) -> BTreeMap<&'static str, ChangeTotals> {
        self.0.lock().by_method.clone()
    }

    pub fn drift(&self) -> u64 {
        self.0.lock().reverted_changes
    }
}
