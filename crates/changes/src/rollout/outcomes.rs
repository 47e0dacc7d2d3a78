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

    /// Records the outcome of `rollout`, given the digest of the fleet's spec and the `overrides` after the rollout
    /// ended.
    pub(crate) fn record(&self, rollout: &Rollout, spec_digest: Option<Digest>, overrides: &Overrides) {
        // Released names: `tried` is the last rollback, `does_harm` marks a regression, and `given` is the candidate's
        // digest.
        let last_rollback = overrides.tried.as_ref();
        let caused_regression = last_rollback.is_some_and(|last_rollback| {
            last_rollback.spec == rollout.given && last_rollback.does_harm
        });
        let promoted_revision = overrides
            .promotion
            .as_ref()
            .map(|promotion| promotion.revision);
        let is_promoted = spec_digest.is_some_and(|spec_digest| rollout.has_candidate(spec_digest))
            || promoted_revision.is_some_and(|revision| rollout.promoted() == Some(revision));
        let outcome = match () {
            () if is_promoted => "promoted",
            () if caused_regression => "taken_back",
            () => "given_up",
        };
        *self.0.lock().entry(outcome).or_default() += 1;
    }

    pub fn counts(&self) -> [(&'static str, u64); 3] {
        let counts = self.0.lock();
        Self::ALL.map(|outcome| (outcome, counts.get(outcome).copied().unwrap_or_default()))
    }
}
