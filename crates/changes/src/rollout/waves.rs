//! The transitions of a rollout: whether a spec needs one, and how it advances, pauses and rolls back.
//!
//! An *automatic* rollout has a `plan` of waves, indexed from 0. A *manual* rollout has only canaries, and no plan. A
//! rollout is identified by `Rollout::submitted_digest`, the digest of its candidate before any edits.
//!
//! The *last wave* starts when the candidate is promoted to be the fleet's spec. During that wave, traffic is still
//! analysed, and the promotion can still be rolled back.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_api::call::{WriteIntent, optional};
use hafleet_api::gate::AuditContext;
use hafleet_api::{Failure, v1};
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::{Rollout, RolloutPlan};
use hafleet_model::spec::{Discovery, Publication, Then};
use hafleet_model::{Digest, Document, Overrides, Spec};
use hafleet_rollout::{NextWave, next_wave};
use hafleet_state::{Author, OverridesUpdate, WriteResult, now_ms};

use super::Rollouts;
use super::start::NewRollout;
use super::status::rollout_message;
use crate::rollout_store::{RolloutEnding, node_names};

/// The rollout options of `ApplySpec`. [`v1::ApplySpecRequest`] documents them under their protobuf names.
#[derive(Default)]
pub(crate) struct ApplyOptions {
    pub(crate) client_supports_rollouts: bool,
    pub(crate) skip_rollout: bool,
    pub(crate) allow_rolled_back: bool,
    pub(crate) replace_active_rollout: bool,
    pub(crate) require_pass: bool,
    pub(crate) accepted_proxies: BTreeSet<String>,
}

/// How far [`Rollouts::advance`] takes a rollout.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Advance {
    NextWave,
    AllNodes,
}

/// The strategy by which a submitted spec reaches the load balancers. The caller of [`Rollouts::delivery`] executes it.
pub(crate) enum Delivery {
    /// The caller commits the spec for all load balancers at once.
    Direct,
    /// The fleet has only one load balancer. The caller commits the spec, and the leader analyses it under this plan.
    WithoutCanary(Box<RolloutPlan>),
    /// The user resubmitted the current spec while a canary runs a different spec. The caller aborts that rollout.
    Aborts(Arc<Rollout>),
    /// The caller starts this rollout. The document is the current spec.
    Waves(Arc<Document>, Box<NewRollout>),
    /// A rollout of the submitted spec is already in progress. The document is the current spec.
    InProgress(Arc<Document>, Arc<Rollout>),
}

impl Rollouts {
    /// Decides how `spec` reaches the load balancers. Writes nothing.
    pub(crate) async fn delivery(
        &self,
        spec: &str,
        intent: &WriteIntent,
        options: ApplyOptions,
    ) -> Result<Delivery, Failure> {
        self.fleet.require_leader()?;
        if options.skip_rollout {
            return Ok(Delivery::Direct);
        }
        let Some(current) = self.fleet.specs.document() else {
            return Ok(Delivery::Direct);
        };

        let digest = Digest::of(spec.as_bytes());
        let in_progress = self.active_rollout(&current);
        if current.body() == spec {
            let unpromoted = in_progress.filter(|rollout| rollout.promoted().is_none());
            return Ok(unpromoted.map_or(Delivery::Direct, Delivery::Aborts));
        }
        // A team can change a part during the rollout, and that change edits the candidate. If the user then resubmits
        // the same file, `spec` includes the changed part too. Therefore compare `spec` with both the original
        // candidate (`submitted_digest`) and the edited candidate (`patch.result`).
        let is_resubmitted = |rollout: &Rollout| {
            let patch = rollout.patch_for(current.revision_id().digest);
            rollout.submitted_digest == digest || patch.is_some_and(|patch| patch.result == digest)
        };
        match in_progress {
            Some(rollout) if is_resubmitted(&rollout) && options.client_supports_rollouts => {
                return Ok(Delivery::InProgress(current, rollout));
            }
            Some(rollout) if !options.replace_active_rollout => {
                return Err(in_progress_error(&rollout));
            }
            _ => {}
        }

        let Some(mut plan) = self.rollout_plan(&current, spec, options.accepted_proxies) else {
            return Ok(Delivery::Direct);
        };
        if options.require_pass {
            // Pause after an inconclusive wave instead of advancing.
            plan.rules.then = Then::Pause;
        }
        let eligible = self.eligible_nodes(spec).await;
        if !options.replace_active_rollout {
            // Another rollout may have started while `eligible_nodes` was querying the nodes.
            self.ensure_no_automatic_rollout()?;
        }
        let (first_wave, no_canaries) = (0, BTreeSet::new());
        let NextWave::Wave(wave, nodes) =
            next_wave(&plan.rules.waves, first_wave, &no_canaries, &eligible)
        else {
            // The first wave would already cover all load balancers.
            return Ok(Delivery::WithoutCanary(plan.into()));
        };
        if !options.client_supports_rollouts {
            return Err(Failure::ClientLacksRollouts);
        }
        if !options.allow_rolled_back {
            self.ensure_not_rolled_back(digest)?;
        }

        let new_rollout = NewRollout {
            nodes,
            plan: Some(RolloutPlan { wave, ..plan }),
            provenance: Provenance {
                author: intent.author.clone(),
                comment: intent.comment.clone(),
                since_ms: now_ms(),
                until_ms: None,
            },
        };
        Ok(Delivery::Waves(current, new_rollout.into()))
    }

    /// Fails if the most recent rollback withdrew the candidate with this `digest` because of a regression or an abort.
    /// The user must pass `--again` to retry such a candidate.
    fn ensure_not_rolled_back(&self, digest: Digest) -> Result<(), Failure> {
        let last_rollback = self.fleet.overrides.newest().value.rollback.clone();
        if let Some(rollback) = last_rollback
            && rollback.spec == digest
            && (rollback.is_regression || rollback.is_aborted)
        {
            return Err(Failure::PreviouslyRolledBack(rollback.reason));
        }
        Ok(())
    }

    /// Returns the automatic rollout in progress. A stored rollout is in progress only if its candidate is a patch
    /// against the `current` spec, or was promoted to be the `current` spec.
    fn active_rollout(&self, current: &Document) -> Option<Arc<Rollout>> {
        let revision_id = current.revision_id();
        let rollout = self.fleet.overrides.unexpired().rollout?;
        let is_based_on_current = rollout.patch_for(revision_id.digest).is_some();
        let is_active =
            rollout.plan.is_some() && (is_based_on_current || rollout.is_promoted_to(revision_id));
        // Ignore a rollout without a canary, as in a fleet with one load balancer. It must not block the next change.
        (is_active && !rollout.skipped_canary()).then_some(rollout)
    }

    pub(crate) fn ensure_no_automatic_rollout(&self) -> Result<(), Failure> {
        let current = self.fleet.specs.document();
        match current.and_then(|current| self.active_rollout(&current)) {
            Some(rollout) => Err(in_progress_error(&rollout)),
            None => Ok(()),
        }
    }

    /// Returns the waves in which `spec` would be rolled out. The list is empty if `spec` needs no rollout.
    pub(crate) fn planned_waves(&self, spec: &str) -> Vec<String> {
        let current = self.fleet.specs.document();
        let plan = current.and_then(|current| self.rollout_plan(&current, spec, BTreeSet::new()));
        let waves = plan.map(|plan| plan.rules.waves).unwrap_or_default();
        waves.iter().map(ToString::to_string).collect()
    }

    /// Returns the rollout plan for replacing `current` with `spec`. If both specs have `rollout` rules, those of
    /// `current` apply. Returns `None` if neither spec has rules, or if the change does not affect clients.
    fn rollout_plan(
        &self,
        current: &Document,
        spec: &str,
        accepted_proxies: BTreeSet<String>,
    ) -> Option<RolloutPlan> {
        let specs = &self.fleet.specs;
        let (before, after) = (specs.read(current).ok()?, specs.read_text(spec).ok()?);
        let rules = (before.spec.rollout.as_ref()).or(after.spec.rollout.as_ref())?;
        let affects_clients = client_facing(&before.spec) != client_facing(&after.spec);
        affects_clients.then(|| RolloutPlan {
            accept: accepted_proxies,
            // Critical problems that predate the rollout do not stop it.
            preexisting_problems: self.problems.critical(),
            ..RolloutPlan::new(rules.clone())
        })
    }

    /// Starts the next wave of `rollout` by writing the overrides, or promotes the candidate by writing the spec.
    pub(crate) async fn advance(
        &self,
        rollout: &Rollout,
        target: Advance,
        intent: WriteIntent,
    ) -> Result<WriteResult, Failure> {
        let (Some(plan), Advance::NextWave) = (&rollout.plan, target) else {
            // Either the rollout is manual and has no waves, or the caller skips the remaining waves.
            self.confirm_unchanged(rollout, &intent.author).await?;
            return self.writer.promote(rollout, intent).await;
        };
        let had_quorum = self.fleet.view().has_quorum();
        let NextWave::Wave(wave, nodes) = self.select_next_wave(rollout, plan).await else {
            if rollout.nodes.is_empty() {
                // No canary has run the candidate, so it must not be promoted.
                return Err(Failure::NoRollout);
            }
            self.confirm_unchanged(rollout, &intent.author).await?;
            if !had_quorum {
                // With so few nodes in view, the remaining waves only seemed to be empty.
                let reason = "the quorum has only just returned".to_owned();
                return Err(Failure::NoLeader { reason });
            }
            return self.writer.promote(rollout, intent).await;
        };

        let comment = format!("wave {} of a rollout", wave + 1);
        let change = |rollout: &mut Rollout| {
            rollout.nodes.clone_from(&nodes);
            if let Some(plan) = &mut rollout.plan {
                plan.wave = wave;
                plan.paused = None;
                plan.conclusion = None;
            }
        };
        let verify = |stored: &Rollout| expect_same_wave(stored, rollout);
        let written = self
            .store
            .update_rollout(&intent.author, &comment, verify, change);
        Ok(written.await?.into())
    }

    /// Fails unless a quorum confirms that no other leader has ended or changed `rollout` (invariant I17).
    ///
    /// A promotion's own precondition covers only the spec, so this rewrites the overrides first.
    async fn confirm_unchanged(&self, rollout: &Rollout, author: &str) -> Result<(), Failure> {
        let is_paused = |rollout: &Rollout| rollout.plan.as_ref().map(|plan| plan.paused.is_some());
        let verify = |stored: &Rollout| {
            expect_same_wave(stored, rollout)?;
            match stored.nodes == rollout.nodes && is_paused(stored) == is_paused(rollout) {
                true => Ok(()),
                false => Err(Failure::NoRollout),
            }
        };
        let comment = "confirm the rollout before its promotion";
        let written = self.store.update_rollout(author, comment, verify, |_| {});
        match written.await?.committed {
            true => Ok(()),
            false => Err(Failure::NoLeader {
                reason: "a quorum did not confirm the rollout".to_owned(),
            }),
        }
    }

    async fn select_next_wave(&self, rollout: &Rollout, plan: &RolloutPlan) -> NextWave {
        let eligible = match self.fleet.rollout() {
            Some((_, candidate)) => self.eligible_nodes(&candidate).await,
            None => Vec::new(),
        };
        // `rollout.nodes` is empty if `plan.wave` has not started yet, or must be retried. In that case, select
        // `plan.wave` itself instead of the wave after it.
        let first_wave = if rollout.nodes.is_empty() {
            plan.wave
        } else {
            plan.wave + 1
        };
        next_wave(&plan.rules.waves, first_wave, &rollout.nodes, &eligible)
    }

    /// Pauses the rollout, or resumes it if `pause_reason` is `None`. An empty `expected_digest` matches any rollout.
    pub(crate) async fn set_paused(
        &self,
        author: &str,
        comment: &str,
        expected_digest: &str,
        pause_reason: Option<&str>,
        audit: &AuditContext,
    ) -> Result<WriteResult, Failure> {
        self.fleet.require_leader()?;
        let spec = self.fleet.specs.document().ok_or(Failure::NoSpec)?;
        let verify = |rollout: &Rollout| {
            let is_based_on_current = rollout.patch_for(spec.revision_id().digest).is_some();
            if !is_based_on_current {
                return Err(Failure::NoRollout);
            }
            expect_digest(rollout, expected_digest)?;
            audit.set_subject(node_names(&rollout.nodes));
            // A manual rollout has no waves to pause.
            rollout.plan.as_ref().map(drop).ok_or(Failure::NoWaves)
        };
        let change = |rollout: &mut Rollout| {
            if let Some(plan) = &mut rollout.plan {
                plan.paused = pause_reason.map(ToOwned::to_owned);
            }
        };
        let written = self.store.update_rollout(author, comment, verify, change);
        Ok(written.await?.into())
    }

    /// Rolls back the rollout, even in its last wave. An empty `expected_digest` matches any rollout.
    pub(crate) async fn abort(
        &self,
        author: Author<'_>,
        reason: String,
        expected_digest: &str,
        audit: &AuditContext,
    ) -> Result<WriteResult, Failure> {
        if let Some(rollout) = self.fleet.promoted_rollout() {
            expect_digest(&rollout, expected_digest)?;
            audit.set_subject("the last wave");
            let revision = rollout.promoted().ok_or(Failure::NoRollout)?;
            let outcome = self
                .writer
                .revert(revision, author.name, &reason, &[])
                .await?;
            if let Some(error) = outcome.revert_error {
                let problem = format!(
                    "cannot roll back {revision}, because {error}; apply a corrected spec instead"
                );
                return Err(Failure::invalid("rollout", problem));
            }
            let ending = RolloutEnding::Aborted(outcome);
            let written = self
                .store
                .record_ending(&rollout, author.name, &ending)
                .await?;
            return Ok(written.ok_or(Failure::NoRollout)?.into());
        }

        // The candidate has not been promoted, so only the overrides change.
        let rewrite = |stored: &Overrides| -> Result<Option<OverridesUpdate>, Failure> {
            let mut overrides = stored.clone();
            let newest = self.fleet.specs.document().ok_or(Failure::NoSpec)?;
            let rollout = stored.rollout_for(newest.revision_id().digest);
            let rollout = rollout.ok_or(Failure::NoRollout)?;
            expect_digest(rollout, expected_digest)?;
            audit.set_subject(node_names(&rollout.nodes));
            overrides.roll_back(reason.clone(), now_ms());
            if let Some(rollback) = &mut overrides.rollback {
                rollback.is_aborted = true;
            }
            Ok(Some(OverridesUpdate::new(overrides, reason.clone())))
        };
        let overrides = &self.fleet.overrides;
        let written = overrides.rewrite(author, rewrite);
        let written = written.await?.ok_or(Failure::NoRollout)?;
        Ok(written.into())
    }

    /// Builds the response to an `ApplySpec` call that submitted the candidate of `rollout`.
    pub(crate) fn apply_response(
        &self,
        current: &Document,
        rollout: &Rollout,
        written: WriteResult,
    ) -> v1::WriteSpecResponse {
        let view = self.fleet.view();
        v1::WriteSpecResponse {
            revision: Some(current.header().clone().into()),
            unchanged: false,
            rollout: Some(rollout_message(&view, rollout)),
            ..written.into()
        }
    }
}

fn in_progress_error(rollout: &Rollout) -> Failure {
    let plan = rollout.plan.as_ref();
    let waves = plan.map_or(0, |plan| plan.rules.waves.len());
    let unpromoted_plan = plan.filter(|plan| plan.promoted.is_none());
    Failure::RolloutInProgress {
        author: rollout.provenance.author.clone(),
        // Messages number the waves from 1. A promoted rollout is in its last wave.
        wave: unpromoted_plan.map_or(waves, |plan| plan.wave + 1),
        waves,
    }
}

/// Returns `spec` without the fleet-wide sections, which do not affect how HAProxy serves clients.
fn client_facing(spec: &Spec) -> Spec {
    Spec {
        rollout: None,
        dns: Publication::default(),
        discovery: Discovery::default(),
        sign_in: Vec::new(),
        ..spec.clone()
    }
}

/// Fails if `stored` has another candidate or wave than `expected`. A concurrent call has then changed the rollout.
fn expect_same_wave(stored: &Rollout, expected: &Rollout) -> Result<(), Failure> {
    let wave = |rollout: &Rollout| rollout.plan.as_ref().map(|plan| plan.wave);
    match stored.has_same_candidate(expected) && wave(stored) == wave(expected) {
        true => Ok(()),
        false => Err(Failure::NoRollout),
    }
}

/// Fails if `expected` differs from `rollout.submitted_digest`. An empty `expected` matches any rollout.
pub(crate) fn expect_digest(rollout: &Rollout, expected: &str) -> Result<(), Failure> {
    let expected: Option<Digest> = optional("expected_digest", expected)?;
    match expected.is_none_or(|expected| rollout.submitted_digest == expected) {
        true => Ok(()),
        false => Err(Failure::invalid(
            "expected_digest",
            "the rollout in progress is for a different spec; see `hafleet rollout`",
        )),
    }
}
