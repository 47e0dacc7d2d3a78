//! How rollouts have ended while this node led, for metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_model::rollout::Rollout;
use hafleet_model::{Digest, Overrides};
use parking_lot::Mutex;

/// Counts, shared between the leader's watch over rollouts and those who show them.
#[derive(Debug, Clone, Default)]
pub struct Outcomes(Arc<Mutex<BTreeMap<&'static str, u64>>>);

impl Outcomes {
    /// Each outcome, and how often there was one.
    const ALL: [&str; 3] = ["promoted", "taken_back", "given_up"];

    /// Counts the end of `rollout`. `spec` and `overrides` are the fleet's afterwards.
    pub(crate) fn ended(&self, rollout: &Rollout, spec: Option<Digest>, overrides: &Overrides) {
        let last = overrides.tried.as_ref();
        let does_harm = last.is_some_and(|last| last.spec == rollout.given && last.does_harm);
        let promoted = overrides
            .promotion
            .as_ref()
            .map(|promotion| promotion.revision);
        let is_promoted = spec.is_some_and(|spec| rollout.makes(spec))
            || promoted.is_some_and(|revision| rollout.promoted() == Some(revision));
        let outcome = match () {
            () if is_promoted => "promoted",
            () if does_harm => "taken_back",
            () => "given_up",
        };
        *self.0.lock().entry(outcome).or_default() += 1;
    }

    /// How often there was each.
    pub fn counted(&self) -> [(&'static str, u64); 3] {
        let counts = self.0.lock();
        Self::ALL.map(|outcome| (outcome, counts.get(outcome).copied().unwrap_or_default()))
    }
}
