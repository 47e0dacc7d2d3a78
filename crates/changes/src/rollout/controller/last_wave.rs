//! Monitors the last wave of a rollout, in which the candidate is promoted to the fleet's spec and reaches all
//! remaining nodes.
//!
//! No node runs the old spec any more, so there is no control group. Instead, each node that has just received the spec
//! compares its traffic with its own history. The leader assesses the revision like a watched change, and
//! also reverts it if an HAProxy stops responding.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::Failure;
use hafleet_cluster::{Member, View};
use hafleet_model::report::ApplyState;
use hafleet_model::rollout::{Conclusion, Rollout};
use hafleet_model::watch::OutcomeKind;
use hafleet_model::{Digest, NodeId, Revision};
use hafleet_rollout::{Observation, ProcessCheck};
use tokio::time::Instant;

use super::{RolloutController, poll};
use crate::rollout::Rollouts;
use crate::rollout::assessment::{Criteria, Depth};
use crate::rollout_store::RolloutEnding;

/// The extra time that the nodes' analyses get after the plan's minimum analysis time (`settle`) has passed.
const GRACE_PERIOD: Duration = Duration::from_secs(35);

pub(super) struct LastWave {
    /// The digest of the candidate as submitted ([`Rollout::submitted_digest`]), which identifies the rollout.
    candidate_digest: Digest,
    /// The result of the canary wave that led to the promotion. It is kept here until it is written to the overrides.
    promotion_conclusion: Option<Conclusion>,
    processes: BTreeMap<NodeId, ProcessCheck>,
    started_at: Instant,
    /// The first reason to roll back. It is kept so that the next poll can try again if the rollback fails.
    rollback_reason: Option<String>,
}

impl LastWave {
    /// Starts monitoring two groups of live nodes:
    ///
    /// - The nodes that run the fleet's spec instead of a node-local configuration (`local_config`). A node that has
    ///   already failed to apply another revision is left out, because that failure predates this rollout.
    /// - The canaries. They are not in the first group, because they report the candidate as a `local_config`.
    pub(super) fn new(
        view: &View,
        rollout: &Rollout,
        promotion_conclusion: Option<Conclusion>,
    ) -> Self {
        let is_monitored = |member: &&Member| {
            let report = &member.report;
            let runs_fleet_spec = !report.is_witness && report.local_config.is_none();
            let fails_on_other_revision = matches!(report.apply, ApplyState::Failed { revision, .. }
                if Some(revision) != rollout.promoted());
            let runs_candidate = report.canary.is_some_and(|canary| canary.is_running);
            (runs_fleet_spec && !fails_on_other_revision) || runs_candidate
        };
        let nodes = view.live().filter(is_monitored);
        Self {
            candidate_digest: rollout.submitted_digest,
            promotion_conclusion,
            processes: nodes
                .map(|member| (member.report.id.clone(), ProcessCheck::default()))
                .collect(),
            started_at: Instant::now(),
            rollback_reason: None,
        }
    }

    /// Polls the monitored HAProxy processes, and returns the first reason to roll back `revision`.
    async fn check_processes(&mut self, rollouts: &Rollouts, revision: Revision) -> Option<String> {
        let request = poll::pid_request();
        let nodes = self.processes.keys();
        let responses =
            join_all(nodes.map(|node| rollouts.statistics.query(node, &request, poll::TIMEOUT)))
                .await;
        let view = rollouts.fleet.view();
        let now = self.started_at.elapsed();
        for ((node, process), response) in self.processes.iter_mut().zip(responses) {
            let observation = match view.member(node).map(|member| &member.report.apply) {
                Some(ApplyState::Failed {
                    revision: failed,
                    error,
                    running,
                }) if *failed >= revision && *running < Some(revision) => {
                    Observation::Rejected(error.clone())
                }
                _ => {
                    // These arguments are placeholders: `ProcessCheck` only needs to know whether HAProxy responds.
                    let (member, is_candidate) = (None, true);
                    poll::observation(response, member, is_candidate)
                }
            };
            let failure = process.observe(now, node, &observation);
            // Roll back only if HAProxy rejected the spec, or went down after it had responded during this wave. An
            // unreachable node, or an HAProxy that was already down, is no evidence against the spec.
            let is_evidence = match observation {
                Observation::HaproxyDown(_) => process.has_responded(),
                Observation::Unreachable => false,
                Observation::Rejected(_)
                | Observation::CannotServe(_)
                | Observation::Running { .. } => true,
            };
            if is_evidence && failure.is_some() {
                return failure;
            }
        }
        None
    }

    /// Returns how the rollout ends, or `None` if monitoring continues. A failure is reverted immediately.
    ///
    /// Without a failure, the rollout completes when the analyses have concluded and the minimum analysis time
    /// (`settle`) has passed. A rollout that had no canary does not wait for `settle`. Analyses that are still pending
    /// after `settle` plus [`GRACE_PERIOD`] count as inconclusive.
    async fn evaluate(
        &mut self,
        rollouts: &Rollouts,
        rollout: &Rollout,
        revision: Revision,
        author: &str,
    ) -> Result<Option<RolloutEnding>, Failure> {
        let plan = rollout.plan.as_ref().ok_or(Failure::NoRollout)?;
        let process_failure = self.check_processes(rollouts, revision).await;
        let criteria = Criteria {
            depth: Depth::LastWave,
            accept: &plan.accept,
            down_before: &plan.down_before(),
        };
        let outcome = rollouts.assess_change(revision, &criteria)?;
        if self.rollback_reason.is_none() {
            let failure = (outcome.kind == OutcomeKind::Failed).then(|| outcome.reason.clone());
            self.rollback_reason = process_failure.or(failure);
        }
        if let Some(reason) = &self.rollback_reason {
            let outcome = rollouts.writer.revert(revision, author, reason).await?;
            return Ok(Some(RolloutEnding::Unsuccessful(outcome)));
        }

        let (elapsed, settle) = (self.started_at.elapsed(), plan.rules.settle.duration());
        let conclusion = match outcome.kind {
            OutcomeKind::Superseded | OutcomeKind::Reverted => {
                return Ok(Some(RolloutEnding::Unsuccessful(outcome)));
            }
            OutcomeKind::Pending if elapsed < settle + GRACE_PERIOD => return Ok(None),
            _ if elapsed < settle && !rollout.skipped_canary() => return Ok(None),
            OutcomeKind::Passed => Conclusion::passed(outcome.reason),
            _ => Conclusion::inconclusive(outcome.reason),
        };
        Ok(Some(RolloutEnding::Completed(
            conclusion,
            outcome.stalled_nodes,
        )))
    }
}

impl RolloutController {
    /// Polls the last wave once, if there is one. Ends the rollout if the wave has failed or completed.
    pub(super) async fn poll_last_wave(&mut self) -> Result<(), Failure> {
        let rollouts = &self.rollouts;
        let author = self.author();
        // A promotion takes two writes: first the spec, then the overrides. `promoted_rollout` reports the promotion
        // as soon as the spec is written.
        let promoted = rollouts.fleet.promoted_rollout();
        let revision = promoted.as_ref().and_then(Rollout::promoted);
        let (Some(rollout), Some(revision)) = (promoted, revision) else {
            self.last_wave = None;
            return Ok(());
        };

        // Discard the state of an earlier rollout.
        self.last_wave
            .take_if(|wave| wave.candidate_digest != rollout.submitted_digest);
        let new_wave = || LastWave::new(&self.view.borrow(), &rollout, None);
        let wave = self.last_wave.get_or_insert_with(new_wave);
        self.next_poll = Some(Instant::now() + poll::INTERVAL);

        let stored_rollout = rollouts.fleet.overrides.unexpired().rollout;
        // Complete the promotion if only the spec has been written so far.
        if stored_rollout.is_some_and(|stored| stored.promoted().is_none()) {
            let conclusion = wave.promotion_conclusion.as_ref();
            return rollouts
                .store
                .record_promotion(&rollout, conclusion, &author)
                .await;
        }

        let Some(ending) = wave.evaluate(rollouts, &rollout, revision, &author).await? else {
            return Ok(());
        };
        rollouts
            .store
            .record_ending(&rollout, &author, &ending)
            .await?;
        self.last_wave = None;
        Ok(())
    }
}
