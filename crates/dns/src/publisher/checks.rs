//! Reconciles the health checks of a zone in a background task. Record changes are urgent, so they never wait for
//! health check requests, which have a low rate limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use hafleet_kit::Backoff;
use hafleet_model::FleetName;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::decide::{Action, Decision, Decisions};
use crate::checks::{CheckKey, Kept, WantedCheck};
use crate::lease::Lease;
use crate::provider::{Provider, ProviderError};

/// The interval at which health checks are verified while the desired checks are unchanged.
const CHECKS_EVERY: Duration = Duration::from_secs(3600);

/// The delay after the first failure. Each further failure doubles it.
const FIRST_PAUSE: Duration = Duration::from_secs(5);

/// The maximum delay, which bounds how long a raised quota or a corrected IAM policy goes unnoticed.
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// The interval at which a running task is polled for its result.
const SOON: Duration = Duration::from_millis(250);

/// Creates, updates and deletes the health checks of one zone.
pub(super) struct CheckKeeper {
    /// The desired checks at the time of the last sync.
    wanted: Vec<WantedCheck>,
    /// The IDs of the existing checks, or `None` while they are unknown.
    ids: Option<BTreeMap<CheckKey, String>>,
    looked_at: Option<Instant>,
    /// Whether unused checks may exist.
    has_leftovers: bool,
    work: Option<Work>,
    pauses: Backoff,
    not_before: Option<Instant>,
    error: Option<String>,
}

/// A background task that is aborted on drop, so that it stops when the node loses leadership.
struct Work {
    task: JoinHandle<Result<Done, ProviderError>>,
}

enum Done {
    Kept(Vec<WantedCheck>, Kept),
    Dropped,
}

impl Drop for Work {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Default for CheckKeeper {
    fn default() -> Self {
        Self {
            wanted: Vec::new(),
            ids: None,
            looked_at: None,
            has_leftovers: false,
            work: None,
            pauses: Backoff::new(FIRST_PAUSE, LONGEST_PAUSE),
            not_before: None,
            error: None,
        }
    }
}

impl CheckKeeper {
    /// Returns the IDs of the existing checks, or `None` while they are unknown.
    pub(super) fn ids(&self) -> Option<&BTreeMap<CheckKey, String>> {
        self.ids.as_ref()
    }

    /// Returns the reason why checks are missing.
    pub(super) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Forces a resync, because a deleted check may be the reason why records were rejected.
    pub(super) fn doubt(&mut self) {
        self.looked_at = None;
    }

    /// Returns the time at which to poll the running task or to retry.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        match &self.work {
            Some(_) => Some(now + SOON),
            None => self.not_before.filter(|at| *at > now),
        }
    }

    /// Collects the result of a finished task. Returns whether decisions may have to be recomputed.
    pub(super) fn look(&mut self) -> bool {
        let Some(running) = &mut self.work else {
            return false;
        };
        let Some(outcome) = (&mut running.task).now_or_never() else {
            return false;
        };
        self.work = None;
        match outcome {
            Ok(Ok(Done::Kept(desired, result))) => self.kept(desired, result),
            Ok(Ok(Done::Dropped)) => {
                self.has_leftovers = false;
                self.went_well();
            }
            Ok(Err(error)) => self.failed(&error),
            // The task was aborted or panicked, so start it again later.
            Err(_) => self.not_before = Some(Instant::now() + FIRST_PAUSE),
        }
        true
    }

    fn kept(&mut self, desired: Vec<WantedCheck>, result: Kept) {
        let is_complete = desired.iter().all(|check| result.ids.contains_key(&check.key));
        self.wanted = desired;
        self.ids = Some(result.ids);
        self.looked_at = Some(Instant::now());
        self.has_leftovers = true;
        match &result.trouble {
            Some(error) => self.failed(error),
            None => self.went_well(),
        }
        let delay = result.rest_after.or((!is_complete).then_some(FIRST_PAUSE));
        if let Some(delay) = delay {
            let at = Instant::now() + delay;
            self.not_before = Some(self.not_before.map_or(at, |earlier| earlier.max(at)));
        }
    }

    fn went_well(&mut self) {
        self.error = None;
        self.not_before = None;
        self.pauses.reset();
    }

    fn failed(&mut self, error: &ProviderError) {
        tracing::warn!(%error, "failed to update health checks");
        self.error = Some(format!("failed to update health checks: {error}"));
        self.not_before = Some(Instant::now() + self.pauses.failed());
    }

    /// Schedules pruning if the records use health checks from an earlier leader's spec. Call this before writing,
    /// because the write removes the references to those checks.
    pub(super) fn note(&mut self, decisions: &Decisions) {
        let has_no_checks = decisions.checks.is_empty() && self.ids.is_none();
        if has_no_checks && are_published(&decisions.names) {
            self.ids = Some(BTreeMap::new());
            self.has_leftovers = true;
        }
    }

    /// Starts a sync or a pruning task if one is needed, without waiting for it.
    pub(super) fn go_on(
        &mut self,
        provider: &Arc<dyn Provider>,
        fleet: &FleetName,
        decisions: &Decisions,
    ) {
        let desired = &decisions.checks;
        if let Some(ids) = &mut self.ids {
            // Obsolete checks are deleted later, after the records that use them.
            let previous_count = ids.len();
            ids.retain(|key, _| desired.iter().any(|check| check.key == *key));
            self.has_leftovers |= ids.len() < previous_count;
        }
        let now = Instant::now();
        if self.work.is_some() || self.not_before.is_some_and(|at| now < at) {
            return;
        }
        let (provider, fleet) = (Arc::clone(provider), fleet.clone());
        if self.is_wanting(desired, now) {
            let desired = desired.clone();
            let sync = async move {
                let result = provider.keep_checks(&fleet, &desired).await?;
                Ok(Done::Kept(desired, result))
            };
            let task = tokio::spawn(sync);
            self.work = Some(Work { task });
        } else if self.has_leftovers && are_settled(&decisions.names) {
            // Keep the checks that current records use, because a rejected change leaves those records in place.
            let sets = decisions.names.iter().flat_map(|name| &name.present.sets);
            let used = sets.filter_map(|set| set.health_check.clone());
            let ids = self.ids.iter().flat_map(BTreeMap::values);
            let keep = ids.cloned().chain(used).collect();
            let prune = async move {
                provider.drop_checks(&fleet, &keep).await?;
                Ok(Done::Dropped)
            };
            let task = tokio::spawn(prune);
            self.work = Some(Work { task });
        }
    }

    /// Returns whether a desired check is missing or outdated, or a periodic resync is due.
    fn is_wanting(&self, desired: &[WantedCheck], now: Instant) -> bool {
        let is_stale = |at: Instant| now.saturating_duration_since(at) >= CHECKS_EVERY;
        let is_synced = |check: &WantedCheck| {
            let ids = self.ids.as_ref();
            self.wanted.contains(check) && ids.is_some_and(|ids| ids.contains_key(&check.key))
        };
        !desired.is_empty() && (self.looked_at.is_none_or(is_stale) || !desired.iter().all(is_synced))
    }
}

/// Returns whether any record that this leader may write uses a health check.
fn are_published(names: &[Decision]) -> bool {
    names.iter().any(|decision| {
        let mut sets = decision.present.sets.iter();
        decision.lease.may_write() && sets.any(|set| set.health_check.is_some())
    })
}

/// Returns whether this leader controls all names and no change is pending.
fn are_settled(names: &[Decision]) -> bool {
    names.iter().all(|decision| {
        matches!(decision.lease, Lease::Held | Lease::Free) && decision.action == Action::Rest
    })
}
