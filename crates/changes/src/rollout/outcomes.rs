//! Counts the outcomes of rollouts that ended while this node was the leader, for metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_model::rollout::Rollout;
use hafleet_model::{Digest, Overrides};
use parking_lot::Mutex;

/// Counters by outcome, shared between the rollout controller and the metrics exporters.
#[derive(Debug, Clone, Default)]
pub struct RolloutOutcomes(Arc<Mutex<BTreeMap<&'static str, u64>>>);

impl RolloutOutcomes {
    /// The released metric label values: promoted, rolled back after a regression, and ended for any other reason.
    const ALL: [&str; 3] = ["promoted", "taken_back", "given_up"];

    /// Records the outcome of `rollout`, given the fleet's `spec` and `overrides` after it ended.
    pub(crate) fn record(&self, rollout: &Rollout, spec: Option<Digest>, overrides: &Overrides) {
        let last_rollback = overrides.tried.as_ref();
        let has_failed = last_rollback.is_some_and(|last_rollback| {
            last_rollback.spec == rollout.given && last_rollback.does_harm
        });
        let promoted = overrides
            .promotion
            .as_ref()
            .map(|promotion| promotion.revision);
        let is_promoted = spec.is_some_and(|spec| rollout.has_candidate(spec))
            || promoted.is_some_and(|revision| rollout.promoted() == Some(revision));
        let outcome = match () {
            () if is_promoted => "promoted",
            () if has_failed => "taken_back",
            () => "given_up",
        };
        *self.0.lock().entry(outcome).or_default() += 1;
    }

    pub fn counts(&self) -> [(&'static str, u64); 3] {
        let counts = self.0.lock();
        Self::ALL.map(|outcome| (outcome, counts.get(outcome).copied().unwrap_or_default()))
    }
}
