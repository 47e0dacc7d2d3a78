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
    // These values are public metric labels, so they must not change.
    const PROMOTED: &str = "promoted";
    const ROLLED_BACK_AFTER_REGRESSION: &str = "taken_back";
    const ENDED_FOR_OTHER_REASON: &str = "given_up";
    const ALL: [&str; 3] = [
        Self::PROMOTED,
        Self::ROLLED_BACK_AFTER_REGRESSION,
        Self::ENDED_FOR_OTHER_REASON,
    ];

    /// Records the outcome of `rollout`, given the fleet's `spec_digest` and `overrides` after the rollout ended.
    pub(crate) fn record(
        &self,
        rollout: &Rollout,
        spec_digest: Option<Digest>,
        overrides: &Overrides,
    ) {
        let last_rollback = overrides.rollback.as_ref();
        let caused_regression = last_rollback.is_some_and(|last_rollback| {
            // Both values are the digest of a candidate as it was submitted.
            last_rollback.spec == rollout.submitted_digest && last_rollback.is_regression
        });
        let promoted_revision = overrides
            .promotion
            .as_ref()
            .map(|promotion| promotion.revision);
        let is_current_spec =
            spec_digest.is_some_and(|spec_digest| rollout.has_candidate(spec_digest));
        // Also check the recorded promotion, because a later change may already have replaced the promoted spec.
        let is_promoted = is_current_spec
            || promoted_revision.is_some_and(|revision| rollout.promoted() == Some(revision));
        let outcome = if is_promoted {
            Self::PROMOTED
        } else if caused_regression {
            Self::ROLLED_BACK_AFTER_REGRESSION
        } else {
            Self::ENDED_FOR_OTHER_REASON
        };
        *self.0.lock().entry(outcome).or_default() += 1;
    }

    pub fn counts(&self) -> [(&'static str, u64); 3] {
        let counts = self.0.lock();
        Self::ALL.map(|outcome| (outcome, counts.get(outcome).copied().unwrap_or_default()))
    }
}
