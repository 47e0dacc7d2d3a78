//! Reports what the loop has done: in gossip, the log, the reload log, metrics and traces.

use hafleet_api::v1::trace_part::Work;
use hafleet_cluster::Cluster;
use hafleet_haproxy::{ApplyError, ApplyOutcome, Plan, Proxy, RenderedConfig, RestoreOutcome};
use hafleet_kit::{Stopwatch, block_in_place};
use hafleet_model::report::{ApplyMethod, ApplyState, EndpointsState};
use hafleet_model::{Digest, Header, Revision, with_causes};
use hafleet_state::{EndpointsRevision, Outcome, Traces};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::canary::SpecSubstitute;
use crate::composer::Composer;
use crate::fallback::Fallback;
use crate::local_node::{LocalNode, ProxyObservation};
use crate::metrics::ApplyMetrics;
use crate::reloads::{Reload, ReloadLog, UNASSIGNED_RELOAD_ID};
use crate::report::{reported_apply_state, shorten};

pub(super) struct Reporter {
    cluster: Cluster,
    /// The result of the last apply of the desired spec, as reported through gossip.
    pub(super) apply_state: ApplyState,
    endpoints_state: EndpointsState,
    /// The digest of the candidate that HAProxy runs, if any.
    pub(super) running_candidate: Option<Digest>,
    pub(super) reloads: ReloadLog,
    metrics: ApplyMetrics,
    traces: Traces,
    /// Times the steps of an apply, for `metrics` and `traces`.
    pub(super) stopwatch: Stopwatch,
    /// The header of a new revision whose step timings have not been recorded in `traces` yet.
    pub(super) pending_trace: Option<Header>,
    /// Passes details such as drift to this node's API. Gossip does not carry these details.
    observation: watch::Sender<ProxyObservation>,
}

impl Reporter {
    /// Gossips the `running` revision, which HAProxy already runs.
    pub(super) fn new(local: LocalNode, traces: Traces, running: Option<Revision>) -> Self {
        let apply_state = running.map_or(ApplyState::Waiting, |revision| ApplyState::Applied {
            revision,
            change: ApplyMethod::Nothing,
        });
        let reported_state = reported_apply_state(&apply_state);
        let local_config = local.local_config.current();
        let local_config = local_config.map(|local_config| local_config.report(None));
        local.fleet.cluster.update_report(|report| {
            report.apply = reported_state;
            report.local_config = local_config;
        });
        Self {
            cluster: local.fleet.cluster,
            apply_state,
            endpoints_state: EndpointsState::default(),
            running_candidate: None,
            reloads: local.reloads,
            metrics: local.metrics,
            traces,
            stopwatch: Stopwatch::default(),
            pending_trace: None,
            observation: local.observation,
        }
    }

    /// Executes `plan`, and records its steps, its result and any reload.
    pub(super) async fn record_execution(
        &mut self,
        proxy: &mut Proxy,
        plan: Plan,
        rendered: &RenderedConfig,
        revision: Revision,
        composer: &Composer,
    ) -> Result<ApplyOutcome, ApplyError> {
        let (started_at, at_ms) = (Instant::now(), jiff::Timestamp::now().as_millisecond());
        let (planned_change, reason) = (plan.change, plan.reason.clone());
        // Discard the step timings that `proxy` recorded before this plan.
        proxy.take_steps();
        let mut steps = self.stopwatch.take();
        let render = |version| block_in_place(|| composer.render_for(version));
        let result = proxy.execute_with(plan, rendered, revision, render).await;
        steps.extend(proxy.take_steps());

        let applied = result
            .as_ref()
            .map_err(|error| shorten(&with_causes(error)));
        let succeeded = result.as_ref().ok();
        // A runtime change can escalate to a reload, so prefer the method that was actually used.
        let change = succeeded.map_or(planned_change, |applied| applied.change);
        self.metrics
            .record_attempt(change, result.is_ok(), started_at.elapsed());
        self.metrics.record_steps(&steps);
        if let Some(header) = self.pending_trace.take() {
            let error = applied.as_ref().err().map(String::as_str);
            self.traces.record(&header, Work::Apply, &steps, error);
        }
        if was_reload(&result) {
            self.reloads.add(Reload {
                id: UNASSIGNED_RELOAD_ID,
                at_ms,
                revision,
                reason: succeeded.map_or(reason, |applied| applied.plan.reason.clone()),
                handover: succeeded.and_then(|applied| applied.handover.clone()),
                took_ms: u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
                outcome: applied.map(|applied| applied.pid),
            });
        }
        result
    }

    /// Runs `restart`, and records its result. `Ok(None)` means that no restart was needed.
    pub(super) async fn record_restart(
        &self,
        restart: impl Future<Output = Result<Option<RestoreOutcome>, ApplyError>>,
        reason: &str,
    ) {
        match restart.await {
            Ok(Some(restart)) => self.reloads.add_restart(&restart, reason),
            Ok(None) => {}
            Err(error) => tracing::error!(
                error = with_causes(&error),
                "cannot start HAProxy with all or part of its last configuration"
            ),
        }
    }

    pub(super) fn publish_applied(
        &mut self,
        revision: Revision,
        applied: &ApplyOutcome,
        composer: &Composer,
    ) {
        let change = applied.change;
        let is_same_revision = matches!(
            self.apply_state,
            ApplyState::Applied { revision: running, .. } if running == revision
        );
        if change == ApplyMethod::Nothing && is_same_revision {
            return;
        }
        log_applied(revision, applied, composer);
        self.publish_apply_state(ApplyState::Applied { revision, change });
    }

    /// Gossips that `revision` has failed, while HAProxy runs the revision `running`.
    pub(super) fn publish_failure(
        &mut self,
        revision: Revision,
        error: &str,
        running: Option<Revision>,
    ) {
        if let Some(header) = self.pending_trace.take() {
            let steps = self.stopwatch.take();
            self.traces
                .record(&header, Work::Apply, &steps, Some(error));
        }
        self.publish_apply_state(ApplyState::Failed {
            revision,
            error: error.to_owned(),
            running,
        });
    }

    pub(super) fn publish_apply_state(&mut self, state: ApplyState) {
        if self.apply_state == state {
            return;
        }
        let reported = reported_apply_state(&state);
        self.apply_state = state;
        self.cluster.update_report(|report| report.apply = reported);
    }

    /// Gossips which substitute this node should run, if any, together with any error from applying it.
    pub(super) fn publish_substitute(
        &mut self,
        substitute: Option<&SpecSubstitute>,
        outcome: &Outcome,
        fallback: &Fallback,
    ) {
        if *outcome == Outcome::Done {
            self.running_candidate = match substitute {
                Some(SpecSubstitute::Canary(candidate, _)) => Some(*candidate),
                Some(SpecSubstitute::Local(_)) | None => None,
            };
        }
        // While HAProxy runs a withdrawn candidate, the previous report of it remains accurate.
        let is_withdrawing = substitute.is_none() && self.running_candidate.is_some();
        let fallback = fallback.spec().map(|spec| spec.revision_id());
        let superseded = fallback.filter(|id| id.revision == Revision::LOCAL);
        let reported =
            substitute.map(|substitute| substitute.report(outcome, self.running_candidate));
        let (local_config, canary) = reported.unzip();
        self.cluster.update_report(|report| {
            report.superseded_substitute = superseded.map(|id| id.digest);
            if !is_withdrawing {
                report.local_config = local_config;
                report.canary = canary.flatten();
            }
        });
    }

    /// Gossips the applied endpoints. If newer endpoints could not be applied, returns the reason.
    pub(super) fn publish_endpoints(&mut self, composer: &Composer) -> Option<String> {
        let (applied, error) = composer.endpoints();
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

    pub(super) fn publish_observation(&self, proxy: &Proxy, composer: &Composer) {
        let drift = proxy.drift();
        if drift != self.observation.borrow().drift {
            self.metrics.record_drift(drift.len());
        }
        self.observation.send_replace(ProxyObservation {
            old_processes: proxy.old_processes(),
            last_exit: proxy.last_exit(),
            drift,
            overrides: composer.applied_overrides(),
        });
    }
}

pub(super) fn log_applied(revision: Revision, applied: &ApplyOutcome, composer: &Composer) {
    tracing::info!(
        %revision,
        endpoints = ?composer.endpoints().0.and_then(EndpointsRevision::revision),
        change = applied.change.as_str(),
        reason = applied.plan.reason,
        handover = applied.handover,
        took = ?applied.duration,
        pid = applied.pid,
        "applied"
    );
}

/// Returns whether the apply tried to start a new HAProxy process, even if that process then failed.
pub(super) fn was_reload(result: &Result<ApplyOutcome, ApplyError>) -> bool {
    match result {
        Ok(applied) => applied.change >= ApplyMethod::Reload,
        Err(error) => matches!(
            error,
            ApplyError::Start(_) | ApplyError::Verify(_) | ApplyError::Handover(_)
        ),
    }
}
