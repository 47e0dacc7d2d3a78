//! The control loop that applies the spec, discovered endpoints and overrides to the local HAProxy, and reports the
//! result.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use hafleet_api::v1::trace_part::Work;
use hafleet_cluster::Cluster;
use hafleet_haproxy::{Applied, ApplyError, Plan, ProcessId, Proxy, Restart};
use hafleet_kit::{Stopwatch, occupy};
use hafleet_model::report::{ApplyState, Change, DataPlane, DataPlaneHealth, EndpointsState};
use hafleet_model::{Digest, Document, DocumentKind, Header, Revision, with_causes};
use hafleet_state::{Activation, Found, Outcome, Pace, Reconcile, Traces, wait_until};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::canary::Apart;
use crate::composer::{Composer, Fault};
use crate::local_config::{LocalConfig, LocalConfigStore};
use crate::local_node::{LastSeen, LocalNode};
use crate::metrics::ApplyMetrics;
use crate::reloads::{Reload, ReloadLog, ReloadPace};
use crate::report::{shorten, told};
use crate::resolver::Names;
use crate::shared_limits::SharedLimits;

/// The interval between HAProxy health checks, and the backoff for retrying a rejected spec.
pub const PACE: Pace = Pace::every_ms(1_000).backoff_ms(15_000, 300_000);

/// The interval between full comparisons with HAProxy's running state, which detect drift.
const COMPARISON: Duration = Duration::from_secs(10);

/// How long to wait for an encryption key from another node before reporting it as missing.
const KEY_PATIENCE: Duration = Duration::from_secs(10);

/// Drives the local HAProxy toward the desired configuration.
pub struct DataPlaneLoop {
    proxy: Proxy,
    cluster: Cluster,
    spec: watch::Receiver<Option<Arc<Document>>>,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    endpoints: watch::Receiver<Option<Arc<Document>>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,
    own: LocalConfigStore,
    own_changes: watch::Receiver<Option<Arc<LocalConfig>>>,
    /// The most recently built rollout candidate, cached between rounds.
    candidate: Option<Arc<Document>>,
    /// The digest of the candidate that HAProxy runs, if any.
    runs_candidate: Option<Digest>,
    /// Changes when another node provides an encryption key.
    keys: watch::Receiver<u64>,
    /// Changes when a host name resolves to a different address.
    names: watch::Receiver<Names>,
    /// Signals changes in the number of load balancers that share fleet-wide limits.
    sharing: SharedLimits,
    lacking_key_since: Option<Instant>,
    composer: Composer,
    state: ApplyState,
    endpoints_state: EndpointsState,
    pace: ReloadPace,
    reloads: ReloadLog,
    applies: ApplyMetrics,
    traces: Traces,
    stopwatch: Stopwatch,
    /// The header of the revision to trace. Set only while HAProxy does not run that revision yet.
    traced: Option<Header>,
    /// The total number of reload requests. A reload is due while it exceeds `handled_reload_requests`.
    asked: watch::Receiver<u64>,
    heard: u64,
    last_seen: watch::Sender<LastSeen>,
    /// The time of the last full comparison with HAProxy's running state.
    compared: Option<Instant>,
    /// The time of the last health check.
    observed: Option<Instant>,
    /// The HAProxy process at the last health check.
    served_by: Option<ProcessId>,
    /// Whether that process has exited since then.
    has_ended: bool,
}

impl DataPlaneLoop {
    /// Creates the loop, and reports what `proxy` already runs.
    pub fn new(proxy: Proxy, local: LocalNode, reload_limiter: ReloadPace, traces: Traces) -> Self {
        let (cluster, local_config) = (local.fleet.cluster, local.local_config);
        let composer = Composer::new(local.renderer);
        let mut spec = cluster.document(DocumentKind::Spec);
        spec.mark_changed();
        let secrets = cluster.document(DocumentKind::Secrets);
        let endpoints = cluster.document(DocumentKind::Endpoints);
        let overrides = cluster.document(DocumentKind::Overrides);
        let state = proxy
            .applied_revision()
            .map_or(ApplyState::Waiting, |revision| ApplyState::Applied {
                revision,
                change: Change::Nothing,
            });
        let reported_state = told(&state);
        let local_config_report = local_config.newest().map(|local_config| local_config.report(None));
        cluster.report(|report| {
            report.apply = reported_state;
            report.own_configuration = local_config_report;
        });
        Self {
            own_changes: local_config.watch(),
            own: local_config,
            candidate: None,
            runs_candidate: None,
            proxy,
            cluster,
            spec,
            secrets,
            endpoints,
            overrides,
            keys: composer.learned_keys(),
            names: composer.learned_names(),
            sharing: composer.renderer().shared_limits.clone(),
            lacking_key_since: None,
            composer,
            state,
            endpoints_state: EndpointsState::default(),
            pace: reload_limiter,
            asked: local.reloads.asked(),
            heard: 0,
            reloads: local.reloads,
            applies: local.metrics,
            traces,
            stopwatch: Stopwatch::default(),
            traced: None,
            last_seen: local.last_seen,
            compared: None,
            observed: None,
            served_by: None,
            has_ended: false,
        }
    }

    /// Applies `document` with the latest usable endpoints. If `trust_cache` is set, a recent comparison allows
    /// planning without querying HAProxy's running state.
    async fn bring(&mut self, document: &Document, trust_cache: bool) -> Outcome {
        if !trust_cache {
            self.compared = Some(Instant::now());
        }
        // Restore service with the last configuration first, in case the new one fails.
        self.restore().await;
        self.proxy.look_at_servers().await;
        let is_new = self.state.running() != Some(document.revision());
        let is_fleet_spec = document.revision() != Revision::OWN;
        self.traced = (is_new && is_fleet_spec).then(|| document.header().clone());
        loop {
            if let Some(outcome) = self.try_bring(document, trust_cache).await {
                return outcome;
            }
        }
    }

    /// Restarts HAProxy with its last configuration if it is not running.
    async fn restore(&mut self) {
        let at_ms = jiff::Timestamp::now().as_millisecond();
        let restored = self.proxy.restore_last().await;
        self.note_restart(at_ms, restored, "HAProxy was not running");
    }

    /// Restores the parts that were omitted when HAProxy restarted. Needed only when the latest spec cannot be applied.
    async fn complete(&mut self) {
        let at_ms = jiff::Timestamp::now().as_millisecond();
        let completed = self.proxy.complete_last().await;
        self.note_restart(
            at_ms,
            completed,
            "resources that were missing at startup are available again",
        );
    }

    fn note_restart(&self, at_ms: i64, restart: Result<Option<Restart>, ApplyError>, reason: &str) {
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
                id: 0,
                at_ms,
                revision,
                reason: reason.to_owned(),
                handover: None,
                took_ms: u64::try_from(restart.took.as_millis()).unwrap_or(u64::MAX),
                outcome: Ok(restart.pid),
            });
        }
    }

    /// Makes one attempt to apply `document`. Returns `None` if the endpoints were rejected and the caller should retry
    /// with earlier ones.
    async fn try_bring(&mut self, document: &Document, trust_cache: bool) -> Option<Outcome> {
        let revision = document.revision();
        self.stopwatch.begin("read the spec");
        self.composer.prepare(document).await;
        match occupy(|| self.composer.compose(document)) {
            Ok(()) => self.lacking_key_since = None,
            Err(Fault::Refused(reason)) => return Some(self.refuse(revision, &reason)),
            Err(Fault::LacksKey(reason)) => return Some(self.wait_for_key(revision, &reason)),
        }
        if self.state.running() != Some(revision) {
            self.publish(ApplyState::Applying { revision });
        }
        self.stopwatch.begin("compare with what runs");
        let desired = self.composer.wanted()?;
        let plan = match trust_cache {
            true => self.proxy.plan_soon(&desired.rendered).await,
            false => self.proxy.plan(&desired.rendered).await,
        };
        let plan = match plan {
            Ok(plan) if *self.asked.borrow() > self.heard => plan.into_reload("reload requested"),
            Ok(plan) => plan,
            Err(error) => return Some(self.refuse(revision, &with_causes(&error))),
        };
        let leaves_candidate = self
            .runs_candidate
            .is_some_and(|running| running != document.stamp().digest);
        let not_before = match leaves_candidate {
            true => self.pace.wait_to_go_back(Instant::now()),
            false => self.pace.wait(Instant::now()),
        };
        match not_before {
            Some(until) if plan.change >= Change::Reload => {
                self.stopwatch
                    .begin("wait: the last reload was a moment ago");
                Some(Outcome::Deferred {
                    until,
                    reason: "waiting for the minimum interval between reloads",
                })
            }
            _ => self.apply(revision, plan).await,
        }
    }

    async fn apply(&mut self, revision: Revision, plan: Plan) -> Option<Outcome> {
        let desired = self.composer.wanted()?;
        let started_at = Instant::now();
        let at_ms = jiff::Timestamp::now().as_millisecond();
        let (reason, planned_change) = (plan.reason.clone(), plan.change);
        self.heard = *self.asked.borrow();
        self.proxy.take_steps();
        let mut steps = self.stopwatch.take();
        let execution = self.proxy.carry_out(plan, &desired.rendered, revision);
        let outcome = execution.await;
        let change = outcome.as_ref().map_or(planned_change, |applied| applied.change);
        self.applies.tried(change, outcome.is_ok(), started_at.elapsed());
        steps.extend(self.proxy.take_steps());
        self.applies.took(&steps);
        if let Some(header) = self.traced.take() {
            let error = outcome
                .as_ref()
                .err()
                .map(|error| shorten(&with_causes(error)));
            self.traces
                .add(&header, Work::Apply, &steps, error.as_deref());
        }
        if was_reload(&outcome) {
            let table_sync_timeout = desired.rendered.teaching_time();
            self.pace.reloaded(started_at, table_sync_timeout, rand::random());
            let applied = outcome.as_ref().ok();
            self.reloads.add(Reload {
                id: 0,
                at_ms,
                revision,
                reason: applied.map_or(reason, |applied| applied.plan.reason.clone()),
                handover: applied.and_then(|applied| applied.handover.clone()),
                took_ms: u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
                outcome: match &outcome {
                    Ok(applied) => Ok(applied.pid),
                    Err(error) => Err(shorten(&with_causes(error))),
                },
            });
        }
        match outcome {
            Ok(applied) => {
                // Observe the new process first, so that the report never shows the new revision with the old process's
                // state.
                if applied.change >= Change::Reload {
                    self.observe().await;
                }
                Some(self.accept(revision, &applied))
            }
            Err(error) => {
                let reason = with_causes(&error);
                match self.composer.reject_endpoints(&error, &reason).await {
                    true => None,
                    false => Some(self.refuse(revision, &reason)),
                }
            }
        }
    }

    /// Defers the apply until `KEY_TIMEOUT` has passed. A node that has just joined normally receives the key within
    /// moments, which is not a failure.
    fn wait_for_key(&mut self, revision: Revision, reason: &str) -> Outcome {
        let since = *self.lacking_key_since.get_or_insert_with(Instant::now);
        if since.elapsed() > KEY_PATIENCE {
            return self.refuse(revision, reason);
        }
        Outcome::Deferred {
            until: since + KEY_PATIENCE + Duration::from_millis(1),
            reason: "waiting for the certificate encryption key from other nodes",
        }
    }

    /// Records a successful apply. A fallback to older endpoints still counts as a failure, so that the latest ones are
    /// retried.
    fn accept(&mut self, revision: Revision, applied: &Applied) -> Outcome {
        self.composer.accept();
        self.tell(revision, applied);
        match self.publish_endpoints() {
            Some(error) => Outcome::Failed(format!("endpoints {error}")),
            None => Outcome::Done,
        }
    }

    fn tell(&mut self, revision: Revision, applied: &Applied) {
        let change = applied.change;
        let is_same_revision = matches!(self.state, ApplyState::Applied { revision: running, .. } if running == revision);
        if change == Change::Nothing && is_same_revision {
            return;
        }
        tracing::info!(
            %revision,
            endpoints = ?self.composer.endpoints().0.and_then(Found::revision),
            change = change.as_str(),
            reason = applied.plan.reason,
            handover = applied.handover,
            took = ?applied.duration,
            pid = applied.pid,
            "applied"
        );
        self.publish(ApplyState::Applied { revision, change });
    }

    fn refuse(&mut self, revision: Revision, reason: &str) -> Outcome {
        self.publish_endpoints();
        let error = shorten(reason);
        if let Some(header) = self.traced.take() {
            let steps = self.stopwatch.take();
            self.traces.add(&header, Work::Apply, &steps, Some(&error));
        }
        let running = self.proxy.applied_revision();
        self.publish(ApplyState::Failed {
            revision,
            error: error.clone(),
            running,
        });
        Outcome::Failed(error)
    }

    fn publish(&mut self, state: ApplyState) {
        if self.state == state {
            return;
        }
        let reported = told(&state);
        self.state = state;
        self.cluster.report(|report| report.apply = reported);
    }

    /// Reports the local configuration or candidate that replaces the fleet's spec, with any error from applying it.
    fn publish_apart(&mut self, substitute: Option<&Apart>, outcome: &Outcome) {
        if *outcome == Outcome::Done {
            self.runs_candidate = match substitute {
                Some(Apart::Tries(candidate, _)) => Some(*candidate),
                Some(Apart::Own(_)) | None => None,
            };
        }
        if substitute.is_none() && self.runs_candidate.is_some() {
            // HAProxy still runs the withdrawn candidate, so the previous report remains accurate.
            return;
        }
        let reported = substitute.map(|substitute| substitute.report(outcome, self.runs_candidate));
        let (local_config, canary) = reported.unzip();
        self.cluster.report(|report| {
            report.own_configuration = local_config;
            report.tries = canary.flatten();
        });
    }

    /// Returns the spec that this node should run and, if that is not the fleet's spec, the reason.
    fn wanted(&mut self) -> (Option<Arc<Document>>, Option<Apart>) {
        let spec = self.spec.borrow_and_update().clone();
        let local_config = self.own_changes.borrow_and_update().clone();
        if let Some(local_config) = local_config
            && let Some(document) = local_config.document()
        {
            return (Some(Arc::new(document)), Some(Apart::Own(local_config)));
        }
        let renderer = self.composer.renderer();
        let candidate = spec.as_ref();
        let candidate =
            candidate.and_then(|spec| renderer.candidate(spec, self.candidate.as_ref()));
        let Some((candidate, rollout)) = candidate else {
            self.candidate = None;
            return (spec, None);
        };
        self.candidate = Some(Arc::clone(&candidate));
        let digest = candidate.stamp().digest;
        (Some(candidate), Some(Apart::Tries(digest, rollout)))
    }

    /// Reports the applied endpoints. Returns the reason if they are not the latest.
    fn publish_endpoints(&mut self) -> Option<String> {
        let (applied, error) = self.composer.endpoints();
        let state = EndpointsState {
            applied: applied.and_then(Found::revision),
            error: error.as_deref().map(shorten),
        };
        if self.endpoints_state != state {
            self.endpoints_state = state.clone();
            self.cluster.report(|report| report.endpoints = state);
        }
        error
    }

    /// Updates the certificates of the running process, which must stay current even when the spec cannot be applied.
    async fn refresh_certificates(&mut self) {
        match self.proxy.refresh_certificates().await {
            Ok(names) if names.is_empty() => {}
            Ok(names) => tracing::info!(certificates = names.join(", "), "updated certificates in the running HAProxy"),
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(error, "cannot update certificates in the running HAProxy");
            }
        }
    }

    async fn observe(&mut self) -> DataPlane {
        let data_plane = self.proxy.observe().await;
        self.observed = Some(Instant::now());
        self.served_by = data_plane.pid.and_then(|_| self.proxy.process());
        let observed = data_plane.clone();
        self.cluster
            .report(move |report| report.data_plane = observed);
        self.publish_last_seen();
        data_plane
    }

    fn publish_last_seen(&mut self) {
        let drift = self.proxy.drift();
        if drift != self.last_seen.borrow().drift {
            self.applies.corrected(drift.len());
        }
        self.last_seen.send_replace(LastSeen {
            old_processes: self.proxy.old_processes(),
            drift,
            overrides: self.composer.overrides(),
        });
    }
}

impl Reconcile for DataPlaneLoop {
    const NAME: &'static str = "haproxy";

    async fn changed(&mut self) {
        let process = self.served_by;
        let ended = OptionFuture::from(process.map(ProcessId::ended));
        self.has_ended = tokio::select! {
            Ok(()) = self.spec.changed() => false,
            Ok(()) = self.secrets.changed() => false,
            Ok(()) = self.endpoints.changed() => false,
            Ok(()) = self.overrides.changed() => false,
            Ok(()) = self.own_changes.changed() => false,
            Ok(()) = self.keys.changed() => false,
            Ok(()) = self.names.changed() => false,
            () = self.sharing.changed() => false,
            Ok(()) = self.asked.changed() => false,
            () = wait_until(self.composer.next_expiry()) => false,
            Some(()) = ended => true,
        };
    }

    async fn reconcile(&mut self, activation: Activation) -> Outcome {
        // Report that HAProxy has exited before restarting it, because the restart may be slow or fail.
        let has_exited = std::mem::take(&mut self.has_ended);
        if activation == Activation::Timer || has_exited {
            let is_up = self.observe().await.health == DataPlaneHealth::Up;
            if is_up && is_recent(self.compared, COMPARISON) {
                // No change has been marked as seen yet, so a change that coincided with the timer starts the next
                // round.
                return Outcome::Done;
            }
        }
        self.secrets.mark_unchanged();
        self.endpoints.mark_unchanged();
        self.overrides.mark_unchanged();
        self.keys.mark_unchanged();
        self.names.mark_unchanged();
        if activation == Activation::Retry {
            self.composer.try_anew();
        }
        let (document, substitute) = self.wanted();
        let Some(document) = document else {
            self.publish_apart(None, &Outcome::Done);
            self.observe().await;
            self.restore().await;
            return Outcome::Inert("the fleet has no spec yet");
        };
        let is_change = activation == Activation::Change && !has_exited;
        let trust_cache = is_change && is_recent(self.compared, COMPARISON);
        let outcome = self.bring(&document, trust_cache).await;
        self.publish_apart(substitute.as_ref(), &outcome);
        if let Some(Apart::Own(_)) = substitute {
            let digest = document.stamp().digest;
            match &outcome {
                Outcome::Done => self.own.tell(digest, Ok(())),
                Outcome::Failed(reason) => self.own.tell(digest, Err(reason.clone())),
                Outcome::Deferred { .. } | Outcome::Inert(_) => {}
            }
        }
        if matches!(outcome, Outcome::Failed(_)) {
            self.restore().await;
            self.complete().await;
            self.refresh_certificates().await;
        }
        // A burst of changes must not cause more health checks than the timer would.
        let is_same_process = trust_cache && self.served_by == self.proxy.process();
        match is_same_process && outcome == Outcome::Done && is_recent(self.observed, PACE.interval) {
            true => self.publish_last_seen(),
            false => drop(self.observe().await),
        }
        outcome
    }
}

/// Returns whether `instant` is less than `max_age` in the past.
fn is_recent(instant: Option<Instant>, max_age: Duration) -> bool {
    instant.is_some_and(|instant| instant.elapsed() < max_age)
}

/// Returns whether HAProxy was started or a start was attempted. A configuration that failed validation does not count.
fn was_reload(outcome: &Result<Applied, ApplyError>) -> bool {
    match outcome {
        Ok(applied) => applied.change >= Change::Reload,
        Err(error) => matches!(
            error,
            ApplyError::Start(_) | ApplyError::Verify(_) | ApplyError::Handover(_)
        ),
    }
}

/// Logs that HAProxy was restarted with its last configuration, and any parts that had to be omitted.
pub fn log_restart(restart: &Restart) {
    let revision = restart.revision.map(|revision| revision.to_string());
    tracing::info!(
        revision,
        pid = restart.pid,
        took = ?restart.took,
        "restarted HAProxy with its last configuration"
    );
    for missing in &restart.left_out {
        tracing::error!(missing, "HAProxy is running without this resource until it becomes available");
    }
}

#[cfg(test)]
#[path = "control_loop_tests.rs"]
mod tests;
