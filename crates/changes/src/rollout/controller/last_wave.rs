//! Watches the last wave of a rollout, in which the candidate has become the fleet's spec.
//!
//! The overrides store this watch as a promoted rollout, so that it blocks other rollouts and can be aborted.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use hafleet_api::Failure;
use hafleet_cluster::View;
use hafleet_model::report::ApplyState;
use hafleet_model::rollout::Rollout;
use hafleet_model::watch::{ChangeOutcome, OutcomeKind};
use hafleet_model::{NodeId, Revision};
use hafleet_rollout::{Observation, ProcessCheck};
use tokio::time::Instant;

use super::{poll, rollout_author, watches};
use crate::rollout::Rollouts;
use crate::rollout::assessment::Depth;
use crate::rollout::excuses::Expected;
use crate::rollout::watch::{Phase, WatchState};

pub(super) struct LastWave {
    pub(super) revision: Revision,
    started_at: Instant,
    processes: BTreeMap<NodeId, ProcessCheck>,
    /// The first HAProxy failure. It is kept so that the next poll can try again if the revert fails.
    process_failure: Option<String>,
}

impl LastWave {
    /// Starts to watch `revision`, and the HAProxy of each live node that runs the fleet's spec or was a canary.
    pub(super) fn new(view: &View, revision: Revision) -> Self {
        let reports = view.live().map(|member| &member.report);
        let monitored = reports.filter(|report| {
            let runs_fleet_spec = !report.is_witness
                && report.local_config.is_none()
                && !matches!(report.apply, ApplyState::Failed { .. });
            runs_fleet_spec || report.canary.is_some_and(|canary| canary.is_running)
        });
        let processes = monitored.map(|report| (report.id.clone(), ProcessCheck::default()));
        Self {
            revision,
            started_at: Instant::now(),
            processes: processes.collect(),
            process_failure: None,
        }
    }

    /// Polls the watch once, and ends `rollout` if it has an outcome.
    pub(super) async fn poll(
        &mut self,
        rollouts: &Rollouts,
        rollout: &Rollout,
    ) -> Result<(), Failure> {
        let plan = rollout.plan.as_ref().ok_or(Failure::NoRollout)?;
        self.check_processes(rollouts).await;
        let expected = Expected {
            accepted: plan.accept.clone(),
            down_before: plan.down_before(),
            repeated_rejections: true,
        };
        let assessed = match &self.process_failure {
            Some(reason) => ChangeOutcome::new(OutcomeKind::Failed, reason),
            None => rollouts.assess_change(self.revision, Depth::Traffic, expected)?,
        };
        let (elapsed, settle) = (self.started_at.elapsed(), plan.rules.settle.duration());
        let state = WatchState {
            phase: Phase::of_last_wave(elapsed, settle, !rollout.skipped_canary()),
            reverts: true,
            has_later_watch: false,
        };
        let (author, down_before) = (rollout_author(rollouts), plan.down_before());
        if let Some(outcome) = watches::act(
            rollouts,
            self.revision,
            assessed,
            state,
            &down_before,
            &author,
        )
        .await?
        {
            let ending = outcome.into();
            rollouts
                .store
                .record_ending(rollout, &author, &ending)
                .await?;
        }
        Ok(())
    }

    /// Records a failure if an HAProxy has stopped after it had responded during this wave. An unreachable node, or an
    /// HAProxy that was already down, is no evidence against the spec.
    async fn check_processes(&mut self, rollouts: &Rollouts) {
        let request = poll::pid_request();
        let nodes = self.processes.keys();
        let responses =
            join_all(nodes.map(|node| rollouts.statistics.query(node, &request, poll::TIMEOUT)))
                .await;
        for ((node, process), response) in self.processes.iter_mut().zip(responses) {
            // These arguments are placeholders: `ProcessCheck` only needs to know whether HAProxy responds.
            let (member, is_candidate) = (None, true);
            let observation = poll::observation(response, member, is_candidate);
            if let Some(failure) = process.observe(self.started_at.elapsed(), node, &observation)
                && matches!(observation, Observation::HaproxyDown(_))
                && process.has_responded()
            {
                self.process_failure.get_or_insert(failure);
            }
        }
    }
}
