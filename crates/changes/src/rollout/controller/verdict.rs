//! Acts on the verdict of a wave: advances or pauses the rollout.
//!
//! The spec's `rollout` section has two time settings. A wave is analysed for at least the `settle` time. If there is
//! too little traffic for a verdict, the analysis continues until the `patience` timeout. The wave is then
//! *inconclusive*.

use std::sync::Arc;
use std::time::Duration;

use hafleet_api::Failure;
use hafleet_api::call::WriteIntent;
use hafleet_model::rollout::{Conclusion, Rollout, RolloutPlan, Verdict};
use hafleet_model::spec::{RolloutRules, Then};
use hafleet_rollout::{AnalysisRules, Assessment};
use hafleet_state::now_ms;
use tokio::time::Instant;

use super::{RollbackCause, RolloutController, Wave, has_same_candidate_and_nodes, rollout_author};
use crate::rollout::waves::Advance;

/// The `settle` time of a manual rollout. An automatic rollout takes this time from its [`RolloutPlan`], but a manual
/// rollout has no plan.
const MANUAL_SETTLE: Duration = Duration::from_secs(60);

pub(super) fn analysis_rules(rollout: &Rollout) -> AnalysisRules {
    let default_plan = RolloutPlan::new(RolloutRules::default());
    let plan = rollout.plan.as_ref().unwrap_or(&default_plan);
    let settle = match rollout.plan {
        Some(_) => plan.rules.settle.duration(),
        None => MANUAL_SETTLE,
    };
    AnalysisRules {
        min_duration: settle,
        // The timeout is normally `patience`. But if `hafleet status` showed critical problems before the rollout, the
        // candidate may be an urgent fix. The analysis then ends after `settle`, without waiting for more traffic.
        timeout: match plan.preexisting_problems.is_empty() {
            true => plan.rules.patience.duration().max(settle),
            false => settle,
        },
        stop_at: plan.rules.stop_at,
        accepted: plan.accept.clone(),
    }
}

impl RolloutController {
    /// Extends the deadline of `rollout`, so that this leader has time to analyse the current wave from the beginning.
    pub(super) async fn extend_deadline(&self, rollout: &Arc<Rollout>) -> Result<(), Failure> {
        if rollout.paused().is_some() || !rollout.needs_renewal(now_ms()) {
            return Ok(());
        }
        // `update_rollout` always renews the deadline, so the closure has nothing to change.
        self.update_rollout(
            rollout,
            "extend the rollout's deadline for a new analysis",
            |_| (),
        )
        .await
    }

    pub(super) async fn act_on_verdict(&mut self, rollout: &Arc<Rollout>) -> Result<(), Failure> {
        let (Some(plan), Some(wave)) = (&rollout.plan, &mut self.wave) else {
            return Ok(());
        };
        let progress = wave.progress();
        wave.wait_reason.clear();
        // After a suspected regression, the wave is *suspended*: the canaries stop running the candidate until a retry.
        // A paused or suspended wave gets no verdict.
        if plan.paused.is_some() || progress.suspension.is_some() {
            return Ok(());
        }
        let conclusion = match progress.assessment {
            Assessment::Done(conclusion) => conclusion,
            Assessment::Pending(reason) => {
                wave.wait_reason = reason;
                return Ok(());
            }
        };

        let critical = self.rollouts.problems.critical();
        let new_problems: Vec<_> = critical
            .difference(&plan.preexisting_problems)
            .cloned()
            .map(String::from)
            .collect();
        if !new_problems.is_empty() {
            // New critical problems delay the next wave. If they persist until the analysis timeout, pause the rollout.
            let reason = format!(
                "there are new critical problems: {}",
                new_problems.join(", ")
            );
            if progress.elapsed < analysis_rules(rollout).timeout {
                wave.wait_reason = reason;
                return Ok(());
            }
            return self.pause(rollout, &reason, plan.conclusion.as_ref()).await;
        }

        // With `then: pause`, an inconclusive wave pauses the rollout until an admin resumes it. Pausing sets
        // `plan.conclusion`. If that field is already set here, an admin has therefore resumed this wave, and no second
        // approval is needed.
        let needs_approval = conclusion.verdict != Verdict::Passed
            && plan.rules.then == Then::Pause
            && plan.conclusion.is_none();
        if needs_approval {
            let reason = format!("inconclusive: {}", conclusion.reason);
            return self.pause(rollout, &reason, Some(&conclusion)).await;
        }

        let reason = format!("in wave {}, {}", plan.wave + 1, conclusion.reason);
        let conclusion = Conclusion {
            reason,
            ..conclusion
        };
        self.advance(rollout, Some(conclusion)).await
    }

    async fn pause(
        &self,
        rollout: &Arc<Rollout>,
        reason: &str,
        conclusion: Option<&Conclusion>,
    ) -> Result<(), Failure> {
        let change = |rollout: &mut Rollout| {
            if let Some(plan) = &mut rollout.plan {
                plan.paused = Some(reason.to_owned());
                plan.conclusion = conclusion.cloned();
            }
        };
        self.update_rollout(rollout, reason, change).await
    }

    /// Starts the next wave, or promotes the candidate. `conclusion` is the verdict of the wave that has just ended.
    pub(super) async fn advance(
        &mut self,
        rollout: &Arc<Rollout>,
        conclusion: Option<Conclusion>,
    ) -> Result<(), Failure> {
        self.last_verdict = conclusion.map(|conclusion| (rollout.submitted_digest, conclusion));
        let provenance = &rollout.provenance;
        let force = false;
        let intent = WriteIntent::new(provenance.author.clone(), provenance.comment.clone(), force);
        let advanced = self
            .rollouts
            .advance(rollout, Advance::NextWave, intent)
            .await;
        if let Err(Failure::InvalidSpec(diagnostics)) = &advanced {
            let reason = format!("the spec is no longer valid: {diagnostics}");
            return self
                .roll_back(rollout, &reason, RollbackCause::Candidate)
                .await;
        }
        advanced?;
        self.next_poll = Some(Instant::now());
        Ok(())
    }

    /// Applies `change` to the stored rollout and renews its deadline. Fails if `rollout` has been replaced.
    async fn update_rollout(
        &self,
        rollout: &Arc<Rollout>,
        comment: &str,
        change: impl Fn(&mut Rollout),
    ) -> Result<(), Failure> {
        let verify = |stored: &Rollout| match has_same_candidate_and_nodes(stored, rollout) {
            true => Ok(()),
            false => Err(Failure::NoRollout),
        };
        let author = rollout_author(&self.rollouts);
        self.rollouts
            .store
            .update_rollout(&author, comment, verify, change)
            .await
            .map(drop)
    }
}

impl Wave {
    fn time_until_next_wave(&self) -> Option<Duration> {
        let plan = self.rollout.plan.as_ref()?;
        if plan.paused.is_some() {
            return None;
        }
        self.progress().remaining
    }

    /// Returns the earliest start of the next wave, in Unix milliseconds.
    pub(super) fn next_wave_at_ms(&self) -> Option<i64> {
        let remaining = i64::try_from(self.time_until_next_wave()?.as_millis()).ok()?;
        Some(now_ms().saturating_add(remaining))
    }

    pub(super) fn next_poll_delay(&self) -> Duration {
        match self.time_until_next_wave() {
            Some(remaining) if !remaining.is_zero() => remaining.min(self.poller.interval),
            _ => self.poller.interval,
        }
    }
}
