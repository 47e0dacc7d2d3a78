//! How often HAProxy was changed since the agent started, and how that went.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_kit::Step;
use hafleet_model::report::Change;
use parking_lot::Mutex;

/// Counts, shared between the loop that changes HAProxy and who shows them.
#[derive(Debug, Clone, Default)]
pub struct ApplyMetrics(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    by_change: BTreeMap<&'static str, Counted>,
    by_step: BTreeMap<&'static str, Duration>,
    drift: u64,
}

/// Changes of one kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counted {
    pub done: u64,
    pub failed: u64,
    /// All of them together.
    pub took: Duration,
}

impl ApplyMetrics {
    /// Counts a change that was tried.
    pub(crate) fn tried(&self, change: Change, was_done: bool, took: Duration) {
        if change == Change::Nothing {
            return;
        }
        let mut counts = self.0.lock();
        let counted = counts.by_change.entry(change.as_str()).or_default();
        match was_done {
            true => counted.done += 1,
            false => counted.failed += 1,
        }
        counted.took += took;
    }

    /// Counts how long the steps of an apply took.
    pub(crate) fn took(&self, steps: &[Step]) {
        let mut counts = self.0.lock();
        for step in steps {
            *counts.by_step.entry(step.name).or_default() += step.took;
        }
    }

    /// How long each step took in all.
    pub fn steps(&self) -> BTreeMap<&'static str, Duration> {
        self.0.lock().by_step.clone()
    }

    /// Counts what somebody had changed and was put back.
    pub(crate) fn corrected(&self, drift: usize) {
        let mut counts = self.0.lock();
        counts.drift = counts.drift.saturating_add(drift as u64);
    }

    /// All kinds of which there was one.
    pub fn counted(&self) -> BTreeMap<&'static str, Counted> {
        self.0.lock().by_change.clone()
    }

    /// How much was put back.
    pub fn drift(&self) -> u64 {
        self.0.lock().drift
    }
}
