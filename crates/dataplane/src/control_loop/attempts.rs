//! Brings HAProxy as close to the desired configuration as possible.
//!
//! A round first restarts a stopped HAProxy with its last configuration, without any wait. It then makes these attempts
//! in order, and the first that succeeds or [must wait](super::wait) ends the round:
//!
//! 1. **The desired spec.** A rejected spec is retried after a backoff, or as soon as the secrets or HAProxy's health
//!    change or a reload is requested. It counts as failed until a retry succeeds, or until another spec is desired.
//! 2. **The running spec**, if it is a different one, with the newest endpoints, overrides and certificates.
//! 3. **The running spec and selection of certificates**, with the newest endpoints and overrides, if that needs no reload.
//! 4. **Runtime steps only:** the content of certificates, and the state of servers, maintenance and lists.
//!
//! If the last configuration is for another HAProxy version, attempts 1 and 2 come before the restart.
//!
//! If the endpoints cause 1 or 2 to fail, that attempt is repeated with the last applied endpoints, or with earlier ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_haproxy::{ApplyError, ApplyOutcome, RenderedConfig};
use hafleet_kit::block_in_place;
use hafleet_model::endpoints::SourceId;
use hafleet_model::report::{ApplyMethod, ApplyState};
use hafleet_model::{Document, DocumentKind, Revision, with_causes};
use hafleet_state::Outcome;
use hafleet_state::freshness::Freshness;
use tokio::time::Instant;

use super::DataPlaneLoop;
use super::reporter::{log_applied, was_reload};
use super::wait::{PlannedChange, Step, unknown_sources};
use crate::canary::SpecSubstitute;
use crate::composer::ComposeError;
use crate::reloads::ReloadLog;
use crate::report::shorten;
use crate::server_load::count_load_balancers;

/// The facts that hold for all attempts of a round.
#[derive(Debug, Clone, Copy)]
pub(super) struct Round {
    /// The freshness of the documents before the round read them.
    pub(super) freshness: Freshness,
    /// Whether the planner may assume that HAProxy has no drift, and avoid querying it.
    pub(super) skips_drift_check: bool,
}

impl DataPlaneLoop {
    /// Makes the attempts for the desired `spec`. The round fails unless attempt 1 or 2 succeeds or waits.
    pub(super) async fn make_attempts(
        &mut self,
        spec: &Arc<Document>,
        substitute: Option<&SpecSubstitute>,
        round: Round,
    ) -> Outcome {
        let mut outcome = self.apply_desired_spec(spec, round).await;
        self.report_substitute(spec, substitute, &outcome);
        if let Some(running) = self.fallback.spec() {
            outcome = self.apply_running_spec(&running, round).await;
        }
        if outcome != Outcome::Done {
            self.restart_if_stopped().await;
        }
        if let Outcome::Failed(_) = outcome {
            // A restart omits resources that are missing, such as a file. Only a successful apply would add them again.
            let reason = ReloadLog::RESOURCES_AVAILABLE;
            let completion = self.proxy.restore_omitted();
            self.reporter.record_restart(completion, reason).await;
            if !self.apply_running_certificates().await {
                self.apply_runtime_steps().await;
            }
        }
        outcome
    }

    pub(super) async fn restart_if_stopped(&mut self) {
        let (restart, reason) = (self.proxy.restore_last(), ReloadLog::NOT_RUNNING);
        self.reporter.record_restart(restart, reason).await;
    }

    async fn apply_desired_spec(&mut self, spec: &Arc<Document>, round: Round) -> Outcome {
        let inputs = self.inputs.of_attempt(spec);
        self.fallback.observe(&inputs);
        let previous_error = self.fallback.error().map(str::to_owned);
        if let Some(error) = &previous_error
            && !self.fallback.is_retry_due()
        {
            return Outcome::Failed(error.clone());
        }
        let revision = spec.revision();
        let is_new = self.reporter.apply_state.running() != Some(revision);
        let is_traced = is_new && revision != Revision::LOCAL;
        self.reporter.pending_trace = is_traced.then(|| spec.header().clone());
        match self.apply(spec, round).await {
            Ok(applied) => {
                self.fallback.record_applied(spec);
                self.reporter
                    .publish_applied(revision, &applied, &self.composer);
                self.finish_apply()
            }
            Err(Outcome::Failed(error)) => {
                let running = self.proxy.applied_revision();
                self.reporter.publish_endpoints(&self.composer);
                self.reporter.publish_failure(revision, &error, running);
                let last = self.proxy.last_revision();
                self.fallback
                    .record_failure(inputs, &error, last, &self.cluster);
                Outcome::Failed(error)
            }
            // A rejection stands until a retry succeeds.
            Err(wait) => previous_error.map_or(wait, Outcome::Failed),
        }
    }

    async fn apply_running_spec(&mut self, spec: &Document, round: Round) -> Outcome {
        self.reporter.pending_trace = None;
        let applied = match self.apply(spec, round).await {
            Ok(applied) => applied,
            Err(outcome) => return outcome,
        };
        if applied.change != ApplyMethod::Nothing {
            log_applied(spec.revision(), &applied, &self.composer);
        }
        let outcome = self.finish_apply();
        // HAProxy may have been down when the rejection was reported.
        if let ApplyState::Failed {
            revision, error, ..
        } = self.reporter.apply_state.clone()
        {
            let running = self.proxy.applied_revision();
            self.reporter.publish_failure(revision, &error, running);
        }
        outcome
    }

    /// Returns whether the attempt was possible and has succeeded.
    async fn apply_running_certificates(&mut self) -> bool {
        let rendered = block_in_place(|| self.composer.render_with_applied_certificates());
        let Some((revision, rendered)) = rendered else {
            return false;
        };
        let result = match self.proxy.plan(&rendered).await {
            Ok(plan) if plan.change > ApplyMethod::Runtime => return false,
            Ok(plan) => self.proxy.execute(plan, &rendered, revision).await,
            Err(error) => Err(error),
        };
        if let Err(error) = &result {
            warn(error, "cannot apply changes with the running certificates");
            return false;
        }
        self.composer.mark_servers_applied();
        self.reporter.publish_endpoints(&self.composer);
        true
    }

    async fn apply_runtime_steps(&mut self) {
        match self.proxy.refresh_certificates().await {
            Ok(names) if names.is_empty() => {}
            Ok(names) => tracing::info!(
                certificates = names.join(", "),
                "updated certificates in the running HAProxy"
            ),
            Err(error) => warn(&error, "cannot update certificates in the running HAProxy"),
        }
        // The running process must accept the commands, whichever binary is installed.
        let rendered = block_in_place(|| self.composer.render_for(self.proxy.running_version()));
        if let (Some(desired), Ok(rendered)) = (self.composer.desired(), rendered)
            && let revision = desired.spec_id.revision
            && let Err(error) = self.proxy.refresh_state(&rendered, revision).await
        {
            warn(&error, "cannot update the running HAProxy");
        }
    }

    /// Applies `spec` with the newest endpoints that were not rejected. The error is a failure or a wait.
    async fn apply(&mut self, spec: &Document, round: Round) -> Result<ApplyOutcome, Outcome> {
        if !round.skips_drift_check {
            self.last_drift_check = Some(Instant::now());
        }
        let replaces_restart = self.proxy.needs_new_rendering().await;
        if !replaces_restart {
            self.restart_if_stopped().await;
        }
        // If an operator drained or disabled servers before the agent took over HAProxy, keep them in that state.
        self.proxy.sync_manual_states().await;
        let revision = spec.revision();
        let mut is_reload_requested = false;
        loop {
            let rendered = self.compose(spec).await?;
            self.reporter.stopwatch.start("compare with what runs");
            let plan = match round.skips_drift_check {
                true => self.proxy.plan_fast(&rendered).await,
                false => self.proxy.plan(&rendered).await,
            };
            let mut plan = plan.map_err(|error| failed(&with_causes(&error)))?;
            is_reload_requested |= self.inputs.is_reload_requested();
            if is_reload_requested {
                plan = plan.into_reload("reload requested");
            }
            if !replaces_restart {
                self.wait(Step::Execute(self.planned_change(spec, plan.change, round)))?;
            }

            self.inputs.mark_reload_requests_handled();
            let started_at = Instant::now();
            let (reporter, proxy) = (&mut self.reporter, &mut self.proxy);
            let execution =
                reporter.record_execution(proxy, plan, &rendered, revision, &self.composer);
            let result = execution.await;
            // Even a failed reload delays the next one.
            if was_reload(&result) {
                let table_sync_timeout = rendered.stick_table_sync_timeout();
                let limiter = &mut self.waits.reload_limiter;
                limiter.record_reload(started_at, table_sync_timeout, rand::random());
            }
            match result {
                Ok(applied) => {
                    // Otherwise the report would briefly combine the new revision with the old process's health.
                    if applied.change >= ApplyMethod::Reload {
                        self.check_health().await;
                    }
                    self.composer.mark_applied();
                    return Ok(applied);
                }
                Err(error) => {
                    let reason = with_causes(&error);
                    // A binary that was replaced during the attempt may have rejected what was rendered for another.
                    if !self.proxy.detect_new_binary().await
                        && !self.composer.reject_endpoints(&error, &reason).await
                    {
                        return Err(failed(&reason));
                    }
                }
            }
        }
    }

    async fn compose(&mut self, spec: &Document) -> Result<Arc<RenderedConfig>, Outcome> {
        self.reporter.stopwatch.start("read the spec");
        let fleet = &self.composer.renderer().fleet;
        let lacks_document = DocumentKind::ALL.into_iter().any(|kind| {
            let is_absent = self.cluster.document(kind).borrow().is_none();
            is_absent && fleet.is_behind(kind)
        });
        self.wait(Step::Render {
            lacks_document,
            unknown_sources: self.unknown_sources_if_new(spec),
        })?;
        self.composer.prepare(spec).await;
        let rendered = match block_in_place(|| self.composer.compose(spec)) {
            Ok(rendered) => rendered,
            Err(ComposeError::Rejected(reason)) => return Err(failed(&reason)),
            Err(ComposeError::KeyMissing(reason)) => {
                return self.wait(Step::Decrypt).and(Err(failed(&reason)));
            }
        };
        let revision = spec.revision();
        if self.fallback.error().is_none() && self.reporter.apply_state.running() != Some(revision)
        {
            self.reporter
                .publish_apply_state(ApplyState::Applying { revision });
        }
        Ok(rendered)
    }

    /// Fails with [`Outcome::Deferred`] if `step` must wait.
    fn wait(&mut self, step: Step) -> Result<(), Outcome> {
        let Some((reason, until)) = self.waits.reason(step, Instant::now()) else {
            return Ok(());
        };
        if let Some(label) = reason.label() {
            self.reporter.stopwatch.start(label);
        }
        let reason = reason.description();
        Err(Outcome::Deferred { until, reason })
    }

    fn unknown_sources_if_new(&self, spec: &Document) -> Option<BTreeSet<SourceId>> {
        // All candidates and local configurations have the same revision, so it does not show whether one is new.
        let revision = spec.revision();
        if revision != Revision::LOCAL && self.proxy.applied_revision() == Some(revision) {
            return None;
        }
        let fleet = &self.composer.renderer().fleet;
        let loaded = fleet.specs.read(spec).ok()?;
        let endpoints = fleet.endpoints.newest().readable.endpoints;
        Some(unknown_sources(&loaded.spec, &endpoints))
    }

    fn planned_change(&self, spec: &Document, method: ApplyMethod, round: Round) -> PlannedChange {
        let is_urgent = !self.health.was_serving
            || self.fallback.error().is_some()
            || self.inputs.is_reload_requested();
        let nodes = count_load_balancers(&self.composer.renderer().fleet.view());
        let running = self.proxy.applied_revision();
        let turn = self.reload_spread.delay(running, spec.header(), nodes);
        let candidate = self.reporter.running_candidate;
        PlannedChange {
            method,
            freshness: round.freshness,
            turn: turn.filter(|_| !is_urgent),
            replaces_candidate: candidate.is_some_and(|digest| digest != spec.revision_id().digest),
        }
    }

    /// Gossips the endpoints of a successful apply. If the apply had to fall back to older endpoints, returns `Failed`,
    /// so that the loop tries the latest endpoints again.
    fn finish_apply(&mut self) -> Outcome {
        match self.reporter.publish_endpoints(&self.composer) {
            Some(error) => Outcome::Failed(format!("endpoints {error}")),
            None => Outcome::Done,
        }
    }

    /// Gossips the result of applying a substitute, and passes it to a waiting `LocalConfigStore::apply` call.
    fn report_substitute(
        &mut self,
        spec: &Document,
        substitute: Option<&SpecSubstitute>,
        outcome: &Outcome,
    ) {
        self.reporter
            .publish_substitute(substitute, outcome, &self.fallback);
        let result = match outcome {
            Outcome::Done => Ok(()),
            Outcome::Failed(reason) => Err(reason.clone()),
            Outcome::Deferred { .. } | Outcome::Idle(_) => return,
        };
        if let Some(SpecSubstitute::Local(_)) = substitute {
            self.local_config
                .record_outcome(spec.revision_id().digest, result);
        }
    }
}

fn failed(reason: &str) -> Outcome {
    Outcome::Failed(shorten(reason))
}

fn warn(error: &ApplyError, message: &str) {
    tracing::warn!(error = with_causes(error), "{message}");
}
