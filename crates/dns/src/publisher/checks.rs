//! Reconciles the DNS provider's health checks for a zone. The provider's health check API has a low rate limit. The
//! calls therefore run in a background task, where they cannot delay urgent record changes.
//!
//! A task either *syncs*, which creates and updates the desired checks, or *prunes*, which deletes unused checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use hafleet_kit::Backoff;
use hafleet_model::FleetName;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::decide::{Action, Decision, Decisions};
use crate::checks::{CheckKey, CheckSyncResult, DesiredCheck};
use crate::lease::Lease;
use crate::provider::{Provider, ProviderError};

/// The interval between syncs while the desired checks are unchanged.
const RESYNC_INTERVAL: Duration = Duration::from_secs(3600);

const INITIAL_BACKOFF: Duration = Duration::from_secs(5);

/// The maximum delay between retries. After an operator fixes a quota or an IAM policy, a retry follows within this
/// time.
const MAX_BACKOFF: Duration = Duration::from_secs(600);

/// The interval at which a running task is polled for its result.
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Creates, updates and deletes the health checks of one zone.
pub(super) struct CheckReconciler {
    /// The desired checks at the time of the last sync.
    last_synced: Vec<DesiredCheck>,
    /// The IDs of the existing checks, or `None` while they are unknown.
    ids: Option<BTreeMap<CheckKey, String>>,
    synced_at: Option<Instant>,
    /// Whether unused checks may exist.
    needs_pruning: bool,
    running: Option<CheckTask>,
    backoff: Backoff,
    retry_at: Option<Instant>,
    error: Option<String>,
}

/// A background task that is aborted on drop, so that it stops when the node loses leadership.
struct CheckTask {
    task: JoinHandle<Result<TaskOutcome, ProviderError>>,
}

enum TaskOutcome {
    /// The checks that the task was given, and the result of creating or updating them.
    Synced(Vec<DesiredCheck>, CheckSyncResult),
    Pruned,
}

impl Drop for CheckTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Default for CheckReconciler {
    fn default() -> Self {
        Self {
            last_synced: Vec::new(),
            ids: None,
            synced_at: None,
            needs_pruning: false,
            running: None,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            retry_at: None,
            error: None,
        }
    }
}

impl CheckReconciler {
    pub(super) fn ids(&self) -> Option<&BTreeMap<CheckKey, String>> {
        self.ids.as_ref()
    }

    pub(super) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Forces a resync. Call this if the provider rejects a record, because the record may refer to a deleted check.
    pub(super) fn invalidate(&mut self) {
        self.synced_at = None;
    }

    /// Returns the time at which to poll the running task or to retry.
    pub(super) fn next_poll_at(&self, now: Instant) -> Option<Instant> {
        match &self.running {
            Some(_) => Some(now + TASK_POLL_INTERVAL),
            None => self.retry_at.filter(|at| *at > now),
        }
    }

    /// If the task has finished, records its result and returns `true`. The caller should then plan the zone's records
    /// again, because the IDs of the checks may have changed.
    pub(super) fn collect_result(&mut self) -> bool {
        let Some(running) = &mut self.running else {
            return false;
        };
        let Some(outcome) = (&mut running.task).now_or_never() else {
            return false;
        };
        self.running = None;
        match outcome {
            Ok(Ok(TaskOutcome::Synced(desired, result))) => self.record_sync(desired, result),
            Ok(Ok(TaskOutcome::Pruned)) => {
                self.needs_pruning = false;
                self.record_success();
            }
            Ok(Err(error)) => self.record_failure(&error),
            // The task was aborted or panicked, so start it again later.
            Err(_) => self.retry_at = Some(Instant::now() + INITIAL_BACKOFF),
        }
        true
    }

    fn record_sync(&mut self, desired: Vec<DesiredCheck>, result: CheckSyncResult) {
        let is_complete = desired
            .iter()
            .all(|check| result.ids.contains_key(&check.key));
        self.last_synced = desired;
        self.ids = Some(result.ids);
        self.synced_at = Some(Instant::now());
        // Always prune after a sync. A sync can replace a check with a new one, but leaves the old check behind.
        self.needs_pruning = true;
        match &result.error {
            Some(error) => self.record_failure(error),
            None => self.record_success(),
        }
        // If checks are still missing, retry when both the rate limit and any error backoff allow it.
        let delay = match result.retry_after {
            Some(rate_limit_delay) => rate_limit_delay,
            None if is_complete => return,
            None => INITIAL_BACKOFF,
        };
        let earliest = Instant::now() + delay;
        if self.retry_at.is_none_or(|retry_at| retry_at < earliest) {
            self.retry_at = Some(earliest);
        }
    }

    fn record_success(&mut self) {
        self.error = None;
        self.retry_at = None;
        self.backoff.reset();
    }

    fn record_failure(&mut self, error: &ProviderError) {
        tracing::warn!(%error, "failed to update health checks");
        self.error = Some(format!("failed to update health checks: {error}"));
        self.retry_at = Some(Instant::now() + self.backoff.next_delay());
    }

    /// Schedules pruning if no checks are desired, but a DNS record still refers to a check that an earlier leader
    /// created. This case needs its own trigger, because pruning normally follows a sync, and no sync runs while no
    /// checks are desired.
    ///
    /// Call this before writing the records, because the write removes their references to the checks.
    pub(super) fn detect_inherited_checks(&mut self, decisions: &Decisions) {
        let has_no_checks = decisions.checks.is_empty() && self.ids.is_none();
        if has_no_checks && writable_records_use_checks(&decisions.names) {
            // Setting `ids` makes `has_no_checks` false from now on, so this pruning is scheduled only once.
            self.ids = Some(BTreeMap::new());
            self.needs_pruning = true;
        }
    }

    pub(super) fn spawn_if_needed(
        &mut self,
        provider: &Arc<dyn Provider>,
        fleet: &FleetName,
        decisions: &Decisions,
    ) {
        let desired = &decisions.checks;
        if let Some(ids) = &mut self.ids {
            // Forget the IDs of obsolete checks. The checks themselves are pruned later, once no record uses them.
            let previous_count = ids.len();
            ids.retain(|key, _| desired.iter().any(|check| check.key == *key));
            self.needs_pruning |= ids.len() < previous_count;
        }
        let now = Instant::now();
        if self.running.is_some() || self.retry_at.is_some_and(|at| now < at) {
            return;
        }
        let (provider, fleet) = (Arc::clone(provider), fleet.clone());
        if self.needs_sync(desired, now) {
            let desired = desired.clone();
            let sync = async move {
                let result = provider.sync_checks(&fleet, &desired).await?;
                Ok(TaskOutcome::Synced(desired, result))
            };
            let task = tokio::spawn(sync);
            self.running = Some(CheckTask { task });
        } else if self.needs_pruning && are_all_names_converged(&decisions.names) {
            // Keep the desired checks, and any check that a current record still uses. A record can use an obsolete
            // check if the provider rejected the record's update.
            let sets = decisions.names.iter().flat_map(|name| &name.current.sets);
            let used_ids = sets.filter_map(|set| set.health_check.clone());
            let desired_ids = self.ids.iter().flat_map(BTreeMap::values);
            let keep = desired_ids.cloned().chain(used_ids).collect();
            let prune = async move {
                provider.prune_checks(&fleet, &keep).await?;
                Ok(TaskOutcome::Pruned)
            };
            let task = tokio::spawn(prune);
            self.running = Some(CheckTask { task });
        }
    }

    fn needs_sync(&self, desired: &[DesiredCheck], now: Instant) -> bool {
        let is_stale = |at: Instant| now.saturating_duration_since(at) >= RESYNC_INTERVAL;
        let is_synced = |check: &DesiredCheck| {
            let ids = self.ids.as_ref();
            self.last_synced.contains(check) && ids.is_some_and(|ids| ids.contains_key(&check.key))
        };
        !desired.is_empty()
            && (self.synced_at.is_none_or(is_stale) || !desired.iter().all(is_synced))
    }
}

fn writable_records_use_checks(decisions: &[Decision]) -> bool {
    decisions.iter().any(|decision| {
        let mut sets = decision.current.sets.iter();
        decision.lease.may_write() && sets.any(|set| set.health_check.is_some())
    })
}

/// Returns whether no DNS name has a pending change or is owned by another leader or fleet.
fn are_all_names_converged(decisions: &[Decision]) -> bool {
    decisions.iter().all(|decision| {
        matches!(decision.lease, Lease::Held | Lease::Free) && decision.action == Action::Skip
    })
}
