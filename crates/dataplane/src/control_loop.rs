//! The control loop that applies the spec, endpoints and overrides to the local HAProxy, and reports the result.
//!
//! A change or a timer starts a *round* of the loop. A full round selects and renders the spec, makes a plan and
//! executes the plan. A round that the timer starts usually only checks HAProxy's health.
//!
//! If the latest endpoints cause an apply to fail, they are marked as *rejected*, and the same round tries again with
//! earlier endpoints. If the spec causes it to fail, the loop reports that, and applies the other documents to the spec
//! that HAProxy runs (see `fallback`).
//!
//! A *substitute* is a spec that runs instead of the fleet's spec. It is either a rollout's candidate or a *local
//! configuration*, which an operator has set for this node only.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use hafleet_api::v1::trace_part::Work;
use hafleet_cluster::{Cluster, View};
use hafleet_haproxy::{
    ApplyError, ApplyOutcome, Hang, Inspector, Plan, ProcessId, Proxy, RestoreOutcome,
};
use hafleet_kit::{Backoff, Stopwatch, block_in_place};
use hafleet_model::report::{ApplyMethod, ApplyState, DataPlane, DataPlaneHealth, EndpointsState};
use hafleet_model::{Digest, Document, DocumentKind, Header, Revision, with_causes};
use hafleet_state::{
    Activation, EndpointsRevision, Outcome, Reconcile, Schedule, Traces, wait_until, watch_for,
};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::canary::SpecSubstitute;
use crate::composer::{ComposeError, Composer};
use crate::document_wait::DocumentWait;
use crate::fallback::{AttemptInputs, Fallback};
use crate::local_config::{LocalConfig, LocalConfigStore};
use crate::local_node::{LocalNode, ProxyObservation};
use crate::metrics::ApplyMetrics;
use crate::reloads::{Reload, ReloadLimiter, ReloadLog};
use crate::report::{reported_apply_state, shorten};
use crate::resolver::HostAddresses;
use crate::server_load::{ReloadSpread, count_load_balancers};
use crate::shared_limits::SharedLimits;
use crate::startup_wait::{Freshness, StartupWait};

/// The interval between HAProxy health checks, and the backoff after a failed round.
pub const SCHEDULE: Schedule = Schedule::every_ms(1_000).backoff_ms(15_000, 300_000);

/// The backoff for retrying a rejected spec. Meanwhile, rounds apply the running spec and do not fail.
const RETRY_BACKOFF: Backoff = Backoff::new(SCHEDULE.initial_backoff, SCHEDULE.max_backoff);

/// The longest backoff while HAProxy is not serving. The cause, such as a lack of memory, may end at any time.
const MAX_OUTAGE_BACKOFF: Duration = Duration::from_secs(14);

/// The interval between checks for *drift*: changes that were made to HAProxy outside hafleet. Each check is a full
/// comparison with HAProxy's running state.
const DRIFT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long to wait for an encryption key from another node before reporting it as missing.
const KEY_TIMEOUT: Duration = Duration::from_secs(10);

/// A placeholder for the ID of a reload, which [`ReloadLog::add`] replaces.
const UNASSIGNED_RELOAD_ID: u64 = 0;

enum ApplyAttempt {
    Finished(ApplyResult),
    RetryWithEarlierEndpoints,
}

enum ApplyResult {
    Applied(ApplyOutcome),
    Deferred {
        until: Instant,
        reason: &'static str,
    },
    Failed(String),
}

/// Drives the local HAProxy toward the desired configuration.
pub struct DataPlaneLoop {
    proxy: Proxy,
    cluster: Cluster,
    spec: watch::Receiver<Option<Arc<Document>>>,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    endpoints: watch::Receiver<Option<Arc<Document>>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,
    local_config: LocalConfigStore,
    local_config_changes: watch::Receiver<Option<Arc<LocalConfig>>>,
    /// The last rollout candidate that was built, cached between rounds.
    candidate: Option<Arc<Document>>,
    /// The digest of the candidate that HAProxy runs, if any.
    running_candidate: Option<Digest>,
    /// Changes when another node provides an encryption key.
    keys: watch::Receiver<u64>,
    /// Changes when a host name resolves to a different address.
    host_addresses: watch::Receiver<HostAddresses>,
    /// Signals changes in the number of load balancers that share fleet-wide limits.
    shared_limits: SharedLimits,
    /// Since when the key that decrypts the secrets has been missing.
    key_missing_since: Option<Instant>,
    /// Combines the documents, and renders them as the desired HAProxy configuration.
    composer: Composer,
    document_wait: DocumentWait,
    startup_wait: StartupWait,
    /// The freshness of the documents at the start of the current round.
    freshness: Freshness,
    fallback: Fallback,
    /// The result of the last apply of the desired spec, as reported through gossip.
    apply_state: ApplyState,
    endpoints_state: EndpointsState,
    reload_limiter: ReloadLimiter,
    reload_spread: ReloadSpread,
    reloads: ReloadLog,
    metrics: ApplyMetrics,
    traces: Traces,
    /// Times the steps of an apply, for `metrics` and `traces`.
    stopwatch: Stopwatch,
    /// The header of a new revision whose step timings have not been recorded in `traces` yet.
    pending_trace: Option<Header>,
    /// The total number of explicitly requested reloads. A reload is due if this exceeds `handled_reload_requests`.
    reload_requests: watch::Receiver<u64>,
    handled_reload_requests: u64,
    /// Passes details such as drift to this node's API. Gossip does not carry these details.
    observation: watch::Sender<ProxyObservation>,
    last_drift_check: Option<Instant>,
    last_health_check: Option<Instant>,
    /// The HAProxy process at the last health check.
    observed_process: Option<ProcessId>,
    /// Whether `observed_process` was serving at the last health check.
    was_serving: bool,
    /// Whether the loop woke up because of the health of HAProxy or of the agent, rather than because of an input.
    has_health_changed: bool,
    /// Changes when HAProxy hangs, and when the hang ends.
    hang: watch::Receiver<Option<Hang>>,
    shortage: DescriptorShortage,
}

/// Tracks whether the agent lacks file descriptors. Any failure during such a shortage may have been caused by it.
struct DescriptorShortage {
    view: watch::Receiver<Arc<View>>,
    has_started: bool,
}

impl DescriptorShortage {
    /// Waits for the end of the current or next shortage. Cancel-safe.
    async fn ended(&mut self) {
        let is_short = |view: &Arc<View>| {
            view.local_member()
                .is_some_and(|local| local.report.is_outdated())
        };
        if !self.has_started {
            watch_for(&mut self.view, is_short).await;
            self.has_started = true;
        }
        watch_for(&mut self.view, |view| !is_short(view)).await;
        self.has_started = false;
    }
}

impl DataPlaneLoop {
    /// Creates the loop, and gossips the revision that HAProxy already runs.
    pub fn new(
        proxy: Proxy,
        local: LocalNode,
        reload_limiter: ReloadLimiter,
        traces: Traces,
    ) -> Self {
        let cluster = local.fleet.cluster;
        let local_config = local.local_config;
        let composer = Composer::new(local.renderer);
        let mut spec = cluster.document(DocumentKind::Spec);
        // Make the first wait for a change return immediately.
        spec.mark_changed();
        let secrets = cluster.document(DocumentKind::Secrets);
        let endpoints = cluster.document(DocumentKind::Endpoints);
        let overrides = cluster.document(DocumentKind::Overrides);
        let apply_state = proxy
            .applied_revision()
            .map_or(ApplyState::Waiting, |revision| ApplyState::Applied {
                revision,
                change: ApplyMethod::Nothing,
            });
        let reported_state = reported_apply_state(&apply_state);
        let local_config_report = local_config
            .current()
            .map(|local_config| local_config.report(None));
        cluster.update_report(|report| {
            report.apply = reported_state;
            report.local_config = local_config_report;
        });
        Self {
            local_config_changes: local_config.watch(),
            local_config,
            candidate: None,
            running_candidate: None,
            hang: proxy.watch_hang(),
            shortage: DescriptorShortage {
                view: cluster.view(),
                has_started: false,
            },
            proxy,
            cluster,
            spec,
            secrets,
            endpoints,
            overrides,
            keys: composer.watch_keys(),
            host_addresses: composer.watch_host_addresses(),
            shared_limits: composer.renderer().shared_limits.clone(),
            key_missing_since: None,
            composer,
            document_wait: DocumentWait::default(),
            startup_wait: StartupWait::default(),
            freshness: Freshness::default(),
            fallback: Fallback::new(local.running_spec_path, RETRY_BACKOFF),
            apply_state,
            endpoints_state: EndpointsState::default(),
            reload_limiter,
            reload_spread: ReloadSpread::new(&local.fleet.node),
            reload_requests: local.reloads.watch_requests(),
            handled_reload_requests: 0,
            reloads: local.reloads,
            metrics: local.metrics,
            traces,
            stopwatch: Stopwatch::default(),
            pending_trace: None,
            observation: local.observation,
            last_drift_check: None,
            last_health_check: None,
            observed_process: None,
            was_serving: false,
            has_health_changed: false,
        }
    }

    async fn run_round(&mut self, activation: Activation) -> Outcome {
        // Report HAProxy's health first, because a restart or an apply may be slow or fail.
        let has_health_changed = std::mem::take(&mut self.has_health_changed);
        if has_health_changed {
            // HAProxy itself may have caused the rejection.
            self.fallback.retry_now();
        } else if activation == Activation::Change {
            self.fallback.reset_backoff();
        }
        if activation == Activation::Timer || has_health_changed {
            let is_up = self.check_health().await.health == DataPlaneHealth::Up;
            // If HAProxy is up without a known process, another program has reloaded it. Waiting for the timer lets
            // that reload finish.
            let is_apply_due = !is_recent(self.last_drift_check, DRIFT_CHECK_INTERVAL)
                || (activation == Activation::Timer && self.observed_process.is_none())
                || self.fallback.is_retry_due()
                || self.proxy.newly_resolved_host().is_some();
            if is_up && !is_apply_due {
                // If an input has just changed too, its watch channel is still marked as changed and starts the next
                // round.
                return Outcome::Done;
            }
        }

        self.freshness = Freshness::of(&self.composer.renderer().fleet, &DocumentKind::ALL);
        // This round covers all changes so far. `desired_document` marks the spec and local configuration as seen.
        self.secrets.mark_unchanged();
        self.endpoints.mark_unchanged();
        self.overrides.mark_unchanged();
        self.keys.mark_unchanged();
        self.host_addresses.mark_unchanged();
        if activation == Activation::Retry {
            self.composer.clear_rejections();
        }
        let (document, substitute) = self.desired_document();
        let Some(document) = document else {
            // Clear any reported substitute, and keep HAProxy running with its last configuration.
            self.publish_substitute(None, &Outcome::Done);
            self.check_health().await;
            self.restart_if_stopped().await;
            return Outcome::Idle("the fleet has no spec yet");
        };

        let is_input_change = activation == Activation::Change && !has_health_changed;
        let skip_drift_check =
            is_input_change && is_recent(self.last_drift_check, DRIFT_CHECK_INTERVAL);
        let mut outcome = self.apply_desired(&document, skip_drift_check).await;
        self.publish_substitute(substitute.as_ref(), &outcome);
        if let Some(SpecSubstitute::Local(_)) = substitute {
            self.record_local_config_outcome(&document, &outcome);
        }
        if let Some(running) = self.fallback.spec() {
            outcome = self.apply_fallback(&running, skip_drift_check).await;
        }
        if matches!(outcome, Outcome::Failed(_)) {
            // Keep the previous configuration serving, as completely as possible.
            self.restart_if_stopped().await;
            self.restore_omitted_resources().await;
            self.refresh_certificates().await;
            self.apply_with_running_certificates().await;
            self.refresh_state().await;
        }

        // Reuse a recent health check, so that a burst of changes causes no more checks than the timer would.
        let is_routine_change = skip_drift_check && self.observed_process == self.proxy.process();
        let can_skip_health_check = is_routine_change
            && outcome == Outcome::Done
            && is_recent(self.last_health_check, SCHEDULE.interval);
        if can_skip_health_check {
            self.publish_observation();
        } else {
            self.check_health().await;
        }
        outcome
    }

    /// Applies and reports the desired spec, `document`, unless it was rejected and no retry is due.
    async fn apply_desired(&mut self, document: &Arc<Document>, skip_drift_check: bool) -> Outcome {
        let inputs = AttemptInputs {
            spec: document.header().clone(),
            secrets: self.secrets.borrow().as_deref().map(Document::revision_id),
            received_keys: *self.keys.borrow(),
            reload_requests: *self.reload_requests.borrow(),
        };
        self.fallback.observe(&inputs);
        let previous_error = self.fallback.error().map(str::to_owned);
        if let Some(error) = &previous_error
            && !self.fallback.is_retry_due()
        {
            return Outcome::Failed(error.clone());
        }
        let revision = document.revision();
        let is_new = self.apply_state.running() != Some(revision);
        let is_fleet_spec = revision != Revision::LOCAL;
        self.pending_trace = (is_new && is_fleet_spec).then(|| document.header().clone());
        match self.apply_document(document, skip_drift_check).await {
            ApplyResult::Applied(applied) => {
                self.fallback.record_applied(document);
                self.report_applied(revision, &applied);
                self.finish_apply()
            }
            // A rejection stands until a retry succeeds.
            ApplyResult::Deferred { until, reason } => {
                previous_error.map_or(Outcome::Deferred { until, reason }, Outcome::Failed)
            }
            ApplyResult::Failed(reason) => {
                let (error, running) = (shorten(&reason), self.proxy.applied_revision());
                self.report_failure(revision, &error);
                self.fallback
                    .record_failure(inputs, &error, running, &self.cluster);
                Outcome::Failed(error)
            }
        }
    }

    /// Applies the other documents to `running`, the spec that HAProxy runs. The node keeps reporting its rejection of
    /// the desired spec.
    async fn apply_fallback(&mut self, running: &Document, skip_drift_check: bool) -> Outcome {
        self.pending_trace = None;
        match self.apply_document(running, skip_drift_check).await {
            ApplyResult::Applied(applied) => {
                if applied.change != ApplyMethod::Nothing {
                    self.log_applied(running.revision(), &applied);
                }
                // HAProxy may have been down when the rejection was reported.
                if let ApplyState::Failed {
                    revision, error, ..
                } = self.apply_state.clone()
                {
                    self.report_failure(revision, &error);
                }
                self.finish_apply()
            }
            ApplyResult::Deferred { until, reason } => Outcome::Deferred { until, reason },
            ApplyResult::Failed(reason) => Outcome::Failed(shorten(&reason)),
        }
    }

    /// Applies the spec in `document`, with the latest endpoints that were not rejected. If `skip_drift_check` is set,
    /// the planner assumes that HAProxy has no drift, and avoids querying HAProxy where possible.
    async fn apply_document(&mut self, document: &Document, skip_drift_check: bool) -> ApplyResult {
        if !skip_drift_check {
            self.last_drift_check = Some(Instant::now());
        }
        // If HAProxy is down, first restart it with the last configuration. The new configuration might fail.
        self.restart_if_stopped().await;
        // If an operator drained or disabled servers before the agent took over HAProxy, keep them in that state.
        self.proxy.sync_manual_states().await;
        loop {
            match self.try_apply_document(document, skip_drift_check).await {
                ApplyAttempt::Finished(result) => return result,
                ApplyAttempt::RetryWithEarlierEndpoints => {}
            }
        }
    }

    async fn restart_if_stopped(&mut self) {
        let at_ms = jiff::Timestamp::now().as_millisecond();
        let restored = self.proxy.restore_last().await;
        self.record_restart(at_ms, restored, "HAProxy was not running");
    }

    /// Reloads HAProxy with the resources that its last restart omitted, once they are available.
    ///
    /// If a resource such as a file is missing during a restart, HAProxy starts without it. The next successful apply
    /// adds the resource again, so this method is needed only after a failed apply.
    async fn restore_omitted_resources(&mut self) {
        let at_ms = jiff::Timestamp::now().as_millisecond();
        let completed = self.proxy.restore_omitted().await;
        self.record_restart(
            at_ms,
            completed,
            "resources that were missing at startup are available again",
        );
    }

    /// Logs the result of a restart and adds it to the `ReloadLog`. `Ok(None)` means that no restart was needed.
    fn record_restart(
        &self,
        at_ms: i64,
        restart: Result<Option<RestoreOutcome>, ApplyError>,
        reason: &str,
    ) {
        let restart = match restart {
            Ok(Some(restart)) => restart,
            Ok(None) => return,
            Err(error) => {
                let error = with_causes(&error);
                tracing::error!(
                    error,
                    "cannot start HAProxy with all or part of its last configuration"
                );
                return;
            }
        };
        log_restart(&restart);
        if let Some(revision) = restart.revision {
            self.reloads.add(Reload {
                id: UNASSIGNED_RELOAD_ID,
                at_ms,
                revision,
                reason: reason.to_owned(),
                handover: None,
                took_ms: u64::try_from(restart.duration.as_millis()).unwrap_or(u64::MAX),
                outcome: Ok(restart.pid),
            });
        }
    }

    async fn try_apply_document(
        &mut self,
        document: &Document,
        skip_drift_check: bool,
    ) -> ApplyAttempt {
        let revision = document.revision();
        self.stopwatch.start("read the spec");
        let fleet = &self.composer.renderer().fleet;
        let lacks_document = DocumentKind::ALL.into_iter().any(|kind| {
            let is_absent = self.cluster.document(kind).borrow().is_none();
            is_absent && fleet.is_behind(kind)
        });
        if let Some(until) = self
            .document_wait
            .next_check(lacks_document, Instant::now())
        {
            let reason = "waiting for the fleet's other documents";
            return ApplyAttempt::Finished(ApplyResult::Deferred { until, reason });
        }
        if let Some(until) = self.servers_awaited_until(document) {
            let reason = "waiting for the servers of new discovery sources";
            return ApplyAttempt::Finished(ApplyResult::Deferred { until, reason });
        }
        self.composer.prepare(document).await;
        match block_in_place(|| self.composer.compose(document)) {
            Ok(()) => self.key_missing_since = None,
            Err(ComposeError::Rejected(reason)) => {
                return ApplyAttempt::Finished(ApplyResult::Failed(reason));
            }
            Err(ComposeError::KeyMissing(reason)) => {
                return ApplyAttempt::Finished(self.wait_for_key(reason));
            }
        }
        if self.fallback.error().is_none() && self.apply_state.running() != Some(revision) {
            self.publish_apply_state(ApplyState::Applying { revision });
        }
        self.stopwatch.start("compare with what runs");
        // `compose` has succeeded, so the `else` branch is unreachable.
        let Some(desired) = self.composer.desired() else {
            return ApplyAttempt::RetryWithEarlierEndpoints;
        };
        let plan = match skip_drift_check {
            true => self.proxy.plan_fast(&desired.rendered).await,
            false => self.proxy.plan(&desired.rendered).await,
        };
        let plan = match plan {
            Ok(plan) if *self.reload_requests.borrow() > self.handled_reload_requests => {
                plan.into_reload("reload requested")
            }
            Ok(plan) => plan,
            Err(error) => {
                return ApplyAttempt::Finished(ApplyResult::Failed(with_causes(&error)));
            }
        };
        if let Some(until) = self.startup_wait.next_check(self.freshness, Instant::now())
            && plan.change != ApplyMethod::Nothing
            && self.proxy.process().is_some()
        {
            let reason = "waiting for the fleet's newest documents";
            return ApplyAttempt::Finished(ApplyResult::Deferred { until, reason });
        }
        if let Some(until) = self.spread_until(document, &plan) {
            self.stopwatch.start("wait: the fleet spreads its reloads");
            let reason = "waiting for this node's turn to reload";
            return ApplyAttempt::Finished(ApplyResult::Deferred { until, reason });
        }
        if let Some(until) = self.reload_deferred_until(document)
            && plan.change >= ApplyMethod::Reload
        {
            self.stopwatch
                .start("wait: the last reload was a moment ago");
            return ApplyAttempt::Finished(ApplyResult::Deferred {
                until,
                reason: "waiting for the minimum interval between reloads",
            });
        }
        self.reload_spread.reset();
        self.execute_plan(revision, plan).await
    }

    /// Returns the time until which `plan` waits because the fleet spreads its reloads, or `None` if it need not wait.
    fn spread_until(&mut self, document: &Document, plan: &Plan) -> Option<Instant> {
        let is_urgent = !self.was_serving
            || self.fallback.error().is_some()
            || *self.reload_requests.borrow() > self.handled_reload_requests;
        if plan.change != ApplyMethod::Reload || is_urgent {
            return None;
        }
        let nodes = count_load_balancers(&self.composer.renderer().fleet.view());
        let running = self.proxy.applied_revision();
        self.reload_spread
            .deferred_until(running, document.header(), nodes, Instant::now())
    }

    /// Returns the time until which a new spec waits for the servers of its sources, or `None` if it need not wait.
    fn servers_awaited_until(&mut self, document: &Document) -> Option<Instant> {
        // All candidates and local configurations have the same revision, so it does not show whether one is new.
        let revision = document.revision();
        if revision != Revision::LOCAL && self.proxy.applied_revision() == Some(revision) {
            return None;
        }
        let fleet = &self.composer.renderer().fleet;
        let loaded = fleet.specs.read(document).ok()?;
        let endpoints = fleet.endpoints.newest().readable.endpoints;
        self.document_wait
            .deadline(&loaded.spec, &endpoints, Instant::now())
    }

    /// Returns the earliest time for a reload that applies `document`, or `None` if it may start now.
    fn reload_deferred_until(&self, document: &Document) -> Option<Instant> {
        // Reloads must be a minimum interval apart. The interval is shorter for a reload that replaces a running
        // candidate, because that reload may be a rollback.
        let replaces_candidate = self
            .running_candidate
            .is_some_and(|running| running != document.revision_id().digest);
        match replaces_candidate {
            true => self.reload_limiter.rollback_deferred_until(Instant::now()),
            false => self.reload_limiter.deferred_until(Instant::now()),
        }
    }

    async fn execute_plan(&mut self, revision: Revision, plan: Plan) -> ApplyAttempt {
        let Some(desired) = self.composer.desired() else {
            return ApplyAttempt::RetryWithEarlierEndpoints;
        };
        let started_at = Instant::now();
        let at_ms = jiff::Timestamp::now().as_millisecond();
        let reason = plan.reason.clone();
        let planned_change = plan.change;
        self.handled_reload_requests = *self.reload_requests.borrow();
        // Discard the step timings that `self.proxy` recorded before this plan.
        self.proxy.take_steps();
        let mut steps = self.stopwatch.take();
        let result = self.proxy.execute(plan, &desired.rendered, revision).await;

        // A runtime change can escalate to a reload, so prefer the method that was actually used.
        let change = result
            .as_ref()
            .map_or(planned_change, |applied| applied.change);
        self.metrics
            .record_attempt(change, result.is_ok(), started_at.elapsed());
        steps.extend(self.proxy.take_steps());
        self.metrics.record_steps(&steps);
        if let Some(header) = self.pending_trace.take() {
            let error = result
                .as_ref()
                .err()
                .map(|error| shorten(&with_causes(error)));
            self.traces
                .record(&header, Work::Apply, &steps, error.as_deref());
        }

        // Even a failed reload delays the next one, and appears in the reload log.
        if was_reload(&result) {
            let table_sync_timeout = desired.rendered.stick_table_sync_timeout();
            self.reload_limiter
                .record_reload(started_at, table_sync_timeout, rand::random());
            let applied = result.as_ref().ok();
            self.reloads.add(Reload {
                id: UNASSIGNED_RELOAD_ID,
                at_ms,
                revision,
                reason: applied.map_or(reason, |applied| applied.plan.reason.clone()),
                handover: applied.and_then(|applied| applied.handover.clone()),
                took_ms: u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
                outcome: match &result {
                    Ok(applied) => Ok(applied.pid),
                    Err(error) => Err(shorten(&with_causes(error))),
                },
            });
        }

        match result {
            Ok(applied) => {
                // Check the new process's health first. Otherwise the report would briefly combine the new revision
                // with the old process's health.
                if applied.change >= ApplyMethod::Reload {
                    self.check_health().await;
                }
                self.composer.mark_applied();
                ApplyAttempt::Finished(ApplyResult::Applied(applied))
            }
            Err(error) => {
                let reason = with_causes(&error);
                let are_endpoints_at_fault = self.composer.reject_endpoints(&error, &reason).await;
                match are_endpoints_at_fault {
                    true => ApplyAttempt::RetryWithEarlierEndpoints,
                    false => ApplyAttempt::Finished(ApplyResult::Failed(reason)),
                }
            }
        }
    }

    /// Handles an apply that lacks the key to decrypt the secrets. A newly joined node may not have received that key
    /// yet, so the apply is deferred for up to `KEY_TIMEOUT` before it fails.
    fn wait_for_key(&mut self, reason: String) -> ApplyResult {
        let since = *self.key_missing_since.get_or_insert_with(Instant::now);
        if since.elapsed() > KEY_TIMEOUT {
            return ApplyResult::Failed(reason);
        }
        ApplyResult::Deferred {
            // The extra millisecond ensures that the next round finds the timeout exceeded.
            until: since + KEY_TIMEOUT + Duration::from_millis(1),
            reason: "waiting for the certificate encryption key from other nodes",
        }
    }

    /// Gossips the endpoints of a successful apply. If the apply had to fall back to older endpoints, returns `Failed`,
    /// so that the loop tries the latest endpoints again.
    fn finish_apply(&mut self) -> Outcome {
        match self.publish_endpoints() {
            Some(error) => Outcome::Failed(format!("endpoints {error}")),
            None => Outcome::Done,
        }
    }

    fn report_applied(&mut self, revision: Revision, applied: &ApplyOutcome) {
        let change = applied.change;
        let is_same_revision = matches!(
            self.apply_state,
            ApplyState::Applied { revision: running, .. } if running == revision
        );
        if change == ApplyMethod::Nothing && is_same_revision {
            return;
        }
        self.log_applied(revision, applied);
        self.publish_apply_state(ApplyState::Applied { revision, change });
    }

    fn log_applied(&self, revision: Revision, applied: &ApplyOutcome) {
        tracing::info!(
            %revision,
            endpoints = ?self.composer.endpoints().0.and_then(EndpointsRevision::revision),
            change = applied.change.as_str(),
            reason = applied.plan.reason,
            handover = applied.handover,
            took = ?applied.duration,
            pid = applied.pid,
            "applied"
        );
    }

    fn report_failure(&mut self, revision: Revision, error: &str) {
        self.publish_endpoints();
        if let Some(header) = self.pending_trace.take() {
            let steps = self.stopwatch.take();
            self.traces
                .record(&header, Work::Apply, &steps, Some(error));
        }
        let running = self.proxy.applied_revision();
        self.publish_apply_state(ApplyState::Failed {
            revision,
            error: error.to_owned(),
            running,
        });
    }

    fn publish_apply_state(&mut self, state: ApplyState) {
        if self.apply_state == state {
            return;
        }
        let reported = reported_apply_state(&state);
        self.apply_state = state;
        self.cluster.update_report(|report| report.apply = reported);
    }

    /// Gossips which substitute this node should run, if any, together with any error from applying it.
    fn publish_substitute(&mut self, substitute: Option<&SpecSubstitute>, outcome: &Outcome) {
        if *outcome == Outcome::Done {
            self.running_candidate = match substitute {
                Some(SpecSubstitute::Canary(candidate, _)) => Some(*candidate),
                Some(SpecSubstitute::Local(_)) | None => None,
            };
        }
        // While HAProxy runs a withdrawn candidate, the previous report of it remains accurate.
        let is_withdrawing = substitute.is_none() && self.running_candidate.is_some();
        let fallback = self.fallback.spec().map(|spec| spec.revision_id());
        let outdated = fallback.filter(|id| id.revision == Revision::LOCAL);
        let reported =
            substitute.map(|substitute| substitute.report(outcome, self.running_candidate));
        // Older agents do not know the `canary` field, so a canary also reports its candidate as `local_config`.
        let (local_config, canary) = reported.unzip();
        self.cluster.update_report(|report| {
            report.outdated_substitute = outdated.map(|id| id.digest);
            if !is_withdrawing {
                report.local_config = local_config;
                report.canary = canary.flatten();
            }
        });
    }

    /// Passes the result of applying a local configuration to the waiting `LocalConfigStore::apply` call.
    fn record_local_config_outcome(&self, document: &Document, outcome: &Outcome) {
        let digest = document.revision_id().digest;
        match outcome {
            Outcome::Done => self.local_config.record_outcome(digest, Ok(())),
            Outcome::Failed(reason) => self
                .local_config
                .record_outcome(digest, Err(reason.clone())),
            Outcome::Deferred { .. } | Outcome::Idle(_) => {}
        }
    }

    /// Returns the spec that this node should run. The second value is set if that spec is a substitute. A local
    /// configuration takes precedence over a candidate.
    fn desired_document(&mut self) -> (Option<Arc<Document>>, Option<SpecSubstitute>) {
        let spec = self.spec.borrow_and_update().clone();
        let local_config = self.local_config_changes.borrow_and_update().clone();
        if let Some(local_config) = local_config
            && let Some(document) = local_config.document()
        {
            return (
                Some(Arc::new(document)),
                Some(SpecSubstitute::Local(local_config)),
            );
        }
        let renderer = self.composer.renderer();
        let cached = self.candidate.as_ref();
        let candidate = spec
            .as_ref()
            .and_then(|spec| renderer.candidate(spec, cached));
        let Some((candidate, rollout)) = candidate else {
            self.candidate = None;
            return (spec, None);
        };
        self.candidate = Some(Arc::clone(&candidate));
        let digest = candidate.revision_id().digest;
        (
            Some(candidate),
            Some(SpecSubstitute::Canary(digest, rollout)),
        )
    }

    /// Gossips the applied endpoints. If newer endpoints could not be applied, returns the reason.
    fn publish_endpoints(&mut self) -> Option<String> {
        let (applied, error) = self.composer.endpoints();
        let state = EndpointsState {
            applied: applied.and_then(EndpointsRevision::revision),
            error: error.as_deref().map(shorten),
        };
        if self.endpoints_state != state {
            self.endpoints_state = state.clone();
            self.cluster
                .update_report(|report| report.endpoints = state);
        }
        error
    }

    /// Updates HAProxy's servers, maintenance and lists if not even the spec that it runs can be applied.
    async fn refresh_state(&mut self) {
        let Some(desired) = self.composer.desired() else {
            return;
        };
        let revision = desired.spec_id.revision;
        if let Err(error) = self.proxy.refresh_state(&desired.rendered, revision).await {
            let error = with_causes(&error);
            tracing::warn!(error, "cannot update the running HAProxy");
        }
    }

    /// Applies and saves everything else if the reload for a new choice of certificates has failed.
    async fn apply_with_running_certificates(&mut self) {
        let rendered = block_in_place(|| self.composer.render_with_applied_certificates());
        let Some((revision, rendered)) = rendered else {
            return;
        };
        let result = match self.proxy.plan(&rendered).await {
            Ok(plan) if plan.change > ApplyMethod::Runtime => return,
            Ok(plan) => self.proxy.execute(plan, &rendered, revision).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(_) => {
                self.composer.mark_servers_applied();
                self.publish_endpoints();
            }
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(error, "cannot apply changes with the running certificates");
            }
        }
    }

    /// Updates the running HAProxy's certificates. They must stay current even when the spec cannot be applied.
    async fn refresh_certificates(&mut self) {
        match self.proxy.refresh_certificates().await {
            Ok(names) if names.is_empty() => {}
            Ok(names) => tracing::info!(
                certificates = names.join(", "),
                "updated certificates in the running HAProxy"
            ),
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(error, "cannot update certificates in the running HAProxy");
            }
        }
    }

    async fn check_health(&mut self) -> DataPlane {
        let data_plane = self.proxy.observe().await;
        self.last_health_check = Some(Instant::now());
        self.observed_process = if data_plane.pid.is_some() {
            self.proxy.process()
        } else {
            None
        };
        self.was_serving = data_plane.pid.is_some() && data_plane.health == DataPlaneHealth::Up;
        let observed = data_plane.clone();
        self.cluster
            .update_report(move |report| report.data_plane = observed);
        self.publish_observation();
        data_plane
    }

    fn publish_observation(&mut self) {
        let drift = self.proxy.drift();
        if drift != self.observation.borrow().drift {
            self.metrics.record_drift(drift.len());
        }
        self.observation.send_replace(ProxyObservation {
            old_processes: self.proxy.old_processes(),
            drift,
            overrides: self.composer.applied_overrides(),
        });
    }
}

impl Reconcile for DataPlaneLoop {
    const NAME: &'static str = "haproxy";

    async fn changed(&mut self) {
        let process = self.observed_process;
        let exited = OptionFuture::from(process.map(ProcessId::wait_for_exit));
        self.has_health_changed = tokio::select! {
            Ok(()) = self.spec.changed() => false,
            Ok(()) = self.secrets.changed() => false,
            Ok(()) = self.endpoints.changed() => false,
            Ok(()) = self.overrides.changed() => false,
            Ok(()) = self.local_config_changes.changed() => false,
            Ok(()) = self.keys.changed() => false,
            Ok(()) = self.host_addresses.changed() => false,
            () = self.shared_limits.changed() => false,
            Ok(()) = self.reload_requests.changed() => false,
            () = wait_until(self.composer.next_expiry()) => false,
            Some(()) = exited => true,
            Ok(()) = self.hang.changed() => true,
            () = self.shortage.ended() => true,
            is_health = poll_local_state(self.proxy.inspector(), self.was_serving, &self.composer) => is_health,
        };
    }

    async fn reconcile(&mut self, activation: Activation) -> Outcome {
        let reporter = report_hangs(self.hang.clone(), self.cluster.clone());
        tokio::select! {
            outcome = self.run_round(activation) => outcome,
            never = reporter => match never {},
        }
    }
}

/// Reports HAProxy as down whenever it hangs. A round is slow to do so, because each of its queries has to time out.
/// The end of a hang starts another round, which reports HAProxy's health again.
async fn report_hangs(mut hangs: watch::Receiver<Option<Hang>>, cluster: Cluster) -> Infallible {
    hangs.mark_changed();
    while hangs.changed().await.is_ok() {
        let Some(Hang { pid, reason }) = *hangs.borrow_and_update() else {
            continue;
        };
        cluster.update_report(|report| {
            report.data_plane.health = DataPlaneHealth::Down;
            report.data_plane.pid = Some(pid);
            report.data_plane.stall_reason = Some(reason);
        });
    }
    std::future::pending().await
}

/// Waits until HAProxy stops or resumes serving, or a node-local address list changes. Returns `true` in the first case,
/// and also once HAProxy has not served for [`MAX_OUTAGE_BACKOFF`].
///
/// Normally the loop's timer checks both. The timer does not run while an apply is deferred or backs off, which can
/// take minutes. This function polls during such a wait. At other times it never polls: it first sleeps for two timer
/// intervals, and the next round cancels it after one.
async fn poll_local_state(haproxy: Inspector, was_serving: bool, composer: &Composer) -> bool {
    let started_at = Instant::now();
    loop {
        tokio::time::sleep(2 * SCHEDULE.interval).await;
        let is_restart_due = !was_serving && started_at.elapsed() >= MAX_OUTAGE_BACKOFF;
        if is_restart_due || haproxy.is_serving().await != was_serving {
            return true;
        }
        if block_in_place(|| composer.has_outdated_lists()) {
            return false;
        }
    }
}

fn is_recent(instant: Option<Instant>, max_age: Duration) -> bool {
    instant.is_some_and(|instant| instant.elapsed() < max_age)
}

/// Returns whether the apply tried to start a new HAProxy process, even if that process then failed.
fn was_reload(result: &Result<ApplyOutcome, ApplyError>) -> bool {
    match result {
        Ok(applied) => applied.change >= ApplyMethod::Reload,
        Err(error) => matches!(
            error,
            ApplyError::Start(_) | ApplyError::Verify(_) | ApplyError::Handover(_)
        ),
    }
}

pub fn log_restart(restart: &RestoreOutcome) {
    let revision = restart.revision.map(|revision| revision.to_string());
    tracing::info!(
        revision,
        pid = restart.pid,
        took = ?restart.duration,
        "restarted HAProxy with its last configuration"
    );
    for missing in &restart.omitted {
        tracing::error!(
            missing,
            "HAProxy is running without this resource until it becomes available"
        );
    }
}

#[cfg(test)]
#[path = "control_loop_tests.rs"]
mod tests;
