//! The last wave: the candidate has become the fleet's spec, and no node is left on the old spec.
//!
//! Each node that has just received the spec compares its traffic with its own history. The leader restores the
//! previous revision if these analyses fail, or if an HAProxy rejects the spec or stops.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::Failure;
use hafleet_cluster::{Member, View};
use hafleet_model::report::ApplyState;
use hafleet_model::rollout::{Conclusion, Rollout, Verdict};
use hafleet_model::{Digest, NodeId, Revision};
use hafleet_rollout::{Assessment, Observation, ProcessCheck};
use tokio::time::Instant;

use super::{RolloutController, poll};
use crate::rollout::Rollouts;
use crate::rollout_store::RolloutEnding;

/// The extra time that the nodes' analyses get after the plan's minimum analysis time (`settle`) has passed.
const GRACE_PERIOD: Duration = Duration::from_secs(35);

pub(super) struct LastWave {
    candidate_digest: Digest,
    /// The verdict that led to the promotion. It is kept here so that it can be written to the overrides.
    conclusion: Option<Conclusion>,
    processes: BTreeMap<NodeId, ProcessCheck>,
    started_at: Instant,
    /// The reason for a rollback that has not succeeded yet.
    failure: Option<String>,
}

impl LastWave {
    /// Starts monitoring the live nodes that run the candidate (`tries` in their report) or follow the fleet's spec. A
    /// node that already fails to apply another revision is left out, unless it runs the candidate.
    pub(super) fn new(view: &View, rollout: &Rollout, conclusion: Option<Conclusion>) -> Self {
        let is_monitored = |member: &&Member| {
            let report = &member.report;
            let runs_fleet_spec = !report.is_witness && report.own_configuration.is_none();
            let fails_on_other_revision = matches!(report.apply, ApplyState::Failed { revision, .. }
                if Some(revision) != rollout.promoted());
            let runs_candidate = report.tries.is_some_and(|canary| canary.runs);
            (runs_fleet_spec && !fails_on_other_revision) || runs_candidate
        };
        let nodes = view.live().filter(is_monitored);
        Self {
            candidate_digest: rollout.given,
            conclusion,
            processes: nodes
                .map(|member| (member.report.id.clone(), ProcessCheck::default()))
                .collect(),
            started_at: Instant::now(),
            failure: None,
        }
    }

    /// Polls the monitored HAProxy processes, and returns the first reason to roll back `revision`.
    async fn check_processes(&mut self, rollouts: &Rollouts, revision: Revision) -> Option<String> {
        let (request, nodes) = (poll::pid_request(), self.processes.keys());
        let responses =
            join_all(nodes.map(|node| rollouts.statistics.query(node, &request, poll::TIMEOUT)))
                .await;
        let view = rollouts.fleet.view();
        let now = self.started_at.elapsed();
        let mut nodes = self.processes.iter_mut().zip(responses);
        nodes.find_map(|((node, process), response)| {
            let observation = match view.member(node).map(|member| &member.report.apply) {
                Some(ApplyState::Failed {
                    revision: failed,
                    error,
                    ..
                }) if *failed == revision => Observation::Rejected(error.clone()),
                _ => {
                    let is_candidate = true;
                    poll::observation(response, None, is_candidate)
                }
            };
            let failure = process.observe(now, node, &observation);
            // An unreachable node, or an HAProxy that was already down, does not justify rolling back the whole fleet.
            failure.filter(|_| match observation {
                Observation::HaproxyDown(_) => process.has_responded(),
                _ => observation != Observation::Unreachable,
            })
        })
    }
}

impl RolloutController {
    pub(super) async fn poll_last_wave(&mut self) -> Result<(), Failure> {
        let (rollouts, author) = (&self.rollouts, self.author());
        let promoted = rollouts.fleet.promoted_rollout();
        let Some((rollout, revision)) =
            promoted.and_then(|rollout| rollout.promoted().map(|revision| (rollout, revision)))
        else {
            self.last_wave = None;
            return Ok(());
        };
        // Discard the state of an earlier rollout. `given` is the digest of the candidate.
        self.last_wave
            .take_if(|wave| wave.candidate_digest != rollout.given);
        let new_wave = || LastWave::new(&self.view.borrow(), &rollout, None);
        let wave = self.last_wave.get_or_insert_with(new_wave);
        self.next_poll = Some(Instant::now() + poll::INTERVAL);
        let stored_rollout = rollouts.fleet.overrides.unexpired().rollout;
        // The candidate has been written as the spec, but the overrides do not record the promotion yet.
        if stored_rollout.is_some_and(|stored| stored.promoted().is_none()) {
            let verify = |stored: &Rollout| match stored.has_same_candidate(&rollout) {
                true => Ok(()),
                false => Err(Failure::NoRollout),
            };
            let change = |stored: &mut Rollout| {
                if let Some(plan) = &mut stored.plan {
                    (plan.promoted, plan.paused) = (Some(revision), None);
                    plan.conclusion.clone_from(&wave.conclusion);
                }
            };
            let comment = "the last wave of a rollout";
            return rollouts
                .store
                .update_rollout(&author, comment, verify, change)
                .await
                .map(drop);
        }
        let Some(plan) = &rollout.plan else {
            return Ok(());
        };
        // Roll back after any failure. Otherwise complete the rollout once the analyses have a conclusion.
        let failure = wave.check_processes(&self.rollouts, revision).await;
        let (elapsed, settle) = (wave.started_at.elapsed(), plan.rules.settle.duration());
        let conclusion = match rollouts.assess_revision(revision, &plan.accept) {
            Assessment::Done(conclusion) => Some(conclusion),
            Assessment::Pending(reason) => {
                (elapsed >= settle + GRACE_PERIOD).then(|| Conclusion::inconclusive(reason))
            }
        };
        let failed_conclusion = conclusion
            .as_ref()
            .filter(|conclusion| conclusion.verdict == Verdict::Failed);
        let failure =
            failure.or_else(|| failed_conclusion.map(|conclusion| conclusion.reason.clone()));
        wave.failure = wave.failure.take().or(failure);
        let ending = match (&wave.failure, conclusion) {
            (Some(reason), _) => {
                rollouts.revert(&rollout, &author, reason).await?;
                RolloutEnding::Failed(reason.clone())
            }
            (None, Some(conclusion)) if elapsed >= settle || rollout.skipped_canary() => {
                RolloutEnding::Completed(conclusion)
            }
            (None, _) => return Ok(()),
        };
        rollouts
            .store
            .record_ending(&rollout, &author, &ending)
            .await?;
        self.last_wave = None;
        Ok(())
    }
}
