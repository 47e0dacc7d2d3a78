//! The loop that brings this node's HAProxy to the fleet's spec with what discovery found and what operators ask of
//! servers, and says how that goes.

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

/// HAProxy is asked for its health at this pace; a spec that it refused is tried again after the pauses.
pub const PACE: Pace = Pace::every_ms(1_000).backoff_ms(15_000, 300_000);

/// HAProxy is asked what it runs after so long, though nothing is known to have changed it.
const COMPARISON: Duration = Duration::from_secs(10);

/// How long a key may take to come from another node before its lack is reported.
const KEY_PATIENCE: Duration = Duration::from_secs(10);

/// One HAProxy and the spec that it should run.
pub struct DataPlaneLoop {
    proxy: Proxy,
    cluster: Cluster,
    spec: watch::Receiver<Option<Arc<Document>>>,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    endpoints: watch::Receiver<Option<Arc<Document>>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,
    /// What this node runs in place of the fleet's spec.
    own: LocalConfigStore,
    own_changes: watch::Receiver<Option<Arc<LocalConfig>>>,
    /// The last candidate that it was to run in place of the spec.
    candidate: Option<Arc<Document>>,
    /// The one that HAProxy runs.
    runs_candidate: Option<Digest>,
    /// Changes whenever another node has given a key.
    keys: watch::Receiver<u64>,
    /// Changes whenever a host name has another address.
    names: watch::Receiver<Names>,
    /// Changes whenever more or fewer load balancers share limits.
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
    /// The revision that HAProxy is being brought to for the first time.
    traced: Option<Header>,
    /// How often a reload was asked for, and how often that was heard.
    asked: watch::Receiver<u64>,
    heard: u64,
    last_seen: watch::Sender<LastSeen>,
    /// When it was last asked what it runs, and when whether it serves.
    compared: Option<Instant>,
    observed: Option<Instant>,
    /// The process that ran when HAProxy was last looked at.
    served_by: Option<ProcessId>,
    /// It ended since.
    has_ended: bool,
}

impl DataPlaneLoop {
    /// Creates the loop, and reports what `proxy` already runs.
    pub fn new(proxy: Proxy, local: LocalNode, pace: ReloadPace, traces: Traces) -> Self {
        let (cluster, own) = (local.fleet.cluster, local.local_config);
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
        let adopted = told(&state);
        let own_report = own.newest().map(|own| own.report(None));
        cluster.report(|report| {
            report.apply = adopted;
            report.own_configuration = own_report;
        });
        Self {
            own_changes: own.watch(),
            own,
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
            pace,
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

    /// Brings HAProxy to `document`, with the newest endpoints that it can have. It is asked what it runs, where that is not `known`
    /// from a moment ago.
    async fn bring(&mut self, document: &Document, known: bool) -> Outcome {
        if !known {
            self.compared = Some(Instant::now());
        }
        // What ran last serves first, whatever becomes of this one.
        self.restore().await;
        self.proxy.look_at_servers().await;
        let is_new = self.state.running() != Some(document.revision());
        let is_fleets = document.revision() != Revision::OWN;
        self.traced = (is_new && is_fleets).then(|| document.header().clone());
        loop {
            if let Some(outcome) = self.try_bring(document, known).await {
                return outcome;
            }
        }
    }

    /// Starts again what HAProxy ran last, if none runs.
    async fn restore(&mut self) {
        let at_ms = jiff::Timestamp::now().as_millisecond();
        let restored = self.proxy.restore_last().await;
        self.note_restart(at_ms, restored, "HAProxy was not running");
    }

    /// Brings back what HAProxy had to do without when it was started again, where the newest spec does not.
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

    /// None when the endpoints were refused, and it should be tried with the ones before them.
    async fn try_bring(&mut self, document: &Document, known: bool) -> Option<Outcome> {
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
        let wanted = self.composer.wanted()?;
        let plan = match known {
            true => self.proxy.plan_soon(&wanted.rendered).await,
            false => self.proxy.plan(&wanted.rendered).await,
        };
        let plan = match plan {
            Ok(plan) if *self.asked.borrow() > self.heard => plan.into_reload("reload requested"),
            Ok(plan) => plan,
            Err(error) => return Some(self.refuse(revision, &with_causes(&error))),
        };
        let goes_back = self
            .runs_candidate
            .is_some_and(|runs| runs != document.stamp().digest);
        let wait = match goes_back {
            true => self.pace.wait_to_go_back(Instant::now()),
            false => self.pace.wait(Instant::now()),
        };
        match wait {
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
        let wanted = self.composer.wanted()?;
        let begun = Instant::now();
        let at_ms = jiff::Timestamp::now().as_millisecond();
        let (reason, planned) = (plan.reason.clone(), plan.change);
        self.heard = *self.asked.borrow();
        self.proxy.take_steps();
        let mut steps = self.stopwatch.take();
        let carried_out = self.proxy.carry_out(plan, &wanted.rendered, revision);
        let outcome = carried_out.await;
        let change = outcome.as_ref().map_or(planned, |applied| applied.change);
        self.applies.tried(change, outcome.is_ok(), begun.elapsed());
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
            let teaching = wanted.rendered.teaching_time();
            self.pace.reloaded(begun, teaching, rand::random());
            let applied = outcome.as_ref().ok();
            self.reloads.add(Reload {
                id: 0,
                at_ms,
                revision,
                reason: applied.map_or(reason, |applied| applied.plan.reason.clone()),
                handover: applied.and_then(|applied| applied.handover.clone()),
                took_ms: u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX),
                outcome: match &outcome {
                    Ok(applied) => Ok(applied.pid),
                    Err(error) => Err(shorten(&with_causes(error))),
                },
            });
        }
        match outcome {
            Ok(applied) => {
                // Readers of the report must not see a revision in force beside the state of the process before it.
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

    /// A node that has just joined is given the key within moments, and that is nothing to report.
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

    /// HAProxy runs it. That it has older endpoints than there are is a failure, to be tried again.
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
        let is_same = matches!(self.state, ApplyState::Applied { revision: running, .. } if running == revision);
        if change == Change::Nothing && is_same {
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

    /// Says what this node has in place of the fleet's spec, and why HAProxy does not run it.
    fn publish_apart(&mut self, apart: Option<&Apart>, outcome: &Outcome) {
        if *outcome == Outcome::Done {
            self.runs_candidate = match apart {
                Some(Apart::Tries(candidate, _)) => Some(*candidate),
                Some(Apart::Own(_)) | None => None,
            };
        }
        if apart.is_none() && self.runs_candidate.is_some() {
            // It still runs what it is to run no more, and has said so.
            return;
        }
        let reported = apart.map(|apart| apart.report(outcome, self.runs_candidate));
        let (own, tries) = reported.unzip();
        self.cluster.report(|report| {
            report.own_configuration = own;
            report.tries = tries.flatten();
        });
    }

    /// What this node should run, and why if that is not the fleet's spec.
    fn wanted(&mut self) -> (Option<Arc<Document>>, Option<Apart>) {
        let spec = self.spec.borrow_and_update().clone();
        let own = self.own_changes.borrow_and_update().clone();
        if let Some(own) = own
            && let Some(document) = own.document()
        {
            return (Some(Arc::new(document)), Some(Apart::Own(own)));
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

    /// Says which endpoints HAProxy has, and returns why they are not the newest.
    fn publish_endpoints(&mut self) -> Option<String> {
        let (found, error) = self.composer.endpoints();
        let state = EndpointsState {
            applied: found.and_then(Found::revision),
            error: error.as_deref().map(shorten),
        };
        if self.endpoints_state != state {
            self.endpoints_state = state.clone();
            self.cluster.report(|report| report.endpoints = state);
        }
        error
    }

    /// What HAProxy goes on running is to have the newest certificates all the same.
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
        let served_by = self.served_by;
        let ended = OptionFuture::from(served_by.map(ProcessId::ended));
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
        // That HAProxy is gone is said before it is started again, which may take long, or fail.
        let has_ended = std::mem::take(&mut self.has_ended);
        if activation == Activation::Timer || has_ended {
            let is_up = self.observe().await.health == DataPlaneHealth::Up;
            if is_up && is_recent(self.compared, COMPARISON) {
                // No change is marked as seen yet: one that has come at the same moment begins the next round.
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
        let (document, apart) = self.wanted();
        let Some(document) = document else {
            self.publish_apart(None, &Outcome::Done);
            self.observe().await;
            self.restore().await;
            return Outcome::Inert("the fleet has no spec yet");
        };
        let is_change = activation == Activation::Change && !has_ended;
        let known = is_change && is_recent(self.compared, COMPARISON);
        let outcome = self.bring(&document, known).await;
        self.publish_apart(apart.as_ref(), &outcome);
        if let Some(Apart::Own(_)) = apart {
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
        // While changes follow each other, it is looked at as often as without them.
        let is_same = known && self.served_by == self.proxy.process();
        match is_same && outcome == Outcome::Done && is_recent(self.observed, PACE.interval) {
            true => self.publish_last_seen(),
            false => drop(self.observe().await),
        }
        outcome
    }
}

/// Whether `moment` was less than `time` ago.
fn is_recent(moment: Option<Instant>, time: Duration) -> bool {
    moment.is_some_and(|moment| moment.elapsed() < time)
}

/// Whether a new process was started, or tried. A configuration that was refused on paper is none.
fn was_reload(outcome: &Result<Applied, ApplyError>) -> bool {
    match outcome {
        Ok(applied) => applied.change >= Change::Reload,
        Err(error) => matches!(
            error,
            ApplyError::Start(_) | ApplyError::Verify(_) | ApplyError::Handover(_)
        ),
    }
}

/// Says what HAProxy runs again, and without what.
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
