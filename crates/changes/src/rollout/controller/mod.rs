//! The leader's loop that analyses canaries, advances rollouts and rolls them back.
//!
//! The *stored rollout* is the record in the overrides. Its `nodes` are the canaries, which run the candidate.
//! [`poll`] collects their statistics, and the crate `hafleet_rollout` analyses them.
//!
//! An *alarm* is a suspected regression. After an alarm, the leader may *suspend* the wave by emptying `nodes`. The
//! canaries then return to the committed spec. A *retry* runs the candidate on them again, to confirm the alarm.
//!
//! The *last wave* has no canaries: the candidate has become the spec, and [`WatchController`] watches it.

mod last_wave;
mod poll;
mod verdict;
mod watches;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::Failure;
use hafleet_cluster::View;
use hafleet_model::rollout::{Conclusion, Rollout};
use hafleet_model::{
    Attachments, Digest, Document, DocumentKind, NodeId, Overrides, Term, with_causes,
};
use hafleet_rollout::{Canary, CanaryAction, CanaryProgress};
use hafleet_state::{LeaderTask, Outcome, Schedule, now_ms, wait_until, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Rollouts;
use super::status::RolloutStatus;
use poll::Poller;
pub use watches::WatchController;

/// The loop's timer, which is needed only to repeat failed writes. [`LeaderTask::changed`] wakes the loop for polls and
/// for changes to the overrides.
pub const SCHEDULE: Schedule = Schedule::every_ms(30_000).backoff_ms(1_000, 5_000);

/// How long a rollout may stay *unassigned*, which means that its `nodes` are empty. This is normal in two cases:
///
/// - During a suspension.
/// - At the start, if the leader runs 0.4.0 or earlier and waits for the candidate's new discovery sources. This timeout
///   must be longer than that wait.
const UNASSIGNED_TIMEOUT: Duration = Duration::from_secs(60);

pub struct RolloutController {
    rollouts: Rollouts,
    view: watch::Receiver<Arc<View>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,

    /// The canary wave that this node is analysing.
    wave: Option<Wave>,
    /// The rollout that was running in the loop's previous iteration. It is used to detect that the rollout has ended.
    previous_rollout: Option<Arc<Rollout>>,
    /// The verdict with which this node last advanced a rollout, and that rollout's digest. A promotion records it.
    last_verdict: Option<(Digest, Conclusion)>,
    /// When this node first saw that the rollout is unassigned. `None` while this node is analysing a wave.
    unassigned_since: Option<Instant>,
    /// When the loop must wake up for its next poll, or for [`UNASSIGNED_TIMEOUT`]. Each iteration sets it again.
    next_poll: Option<Instant>,
}

/// A canary wave that this node is analysing.
struct Wave {
    /// A copy of the stored rollout. Unlike the stored rollout, it lists the canaries even during a suspension.
    rollout: Arc<Rollout>,
    poller: Poller,
    started_at: Instant,
    analysis: Canary,
    /// A decision of the analysis that has not been stored yet. If the write fails, the next iteration writes it again.
    pending_action: Option<CanaryAction>,
    /// The reason why the next wave has not started, or empty if there is none to report.
    wait_reason: String,
}

/// The cause of a rollback. A candidate that caused a rollback is rejected later, unless the user passes `--again`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RollbackCause {
    Candidate,
    LeaderFailure,
}

impl RolloutController {
    pub fn new(rollouts: Rollouts) -> Self {
        let cluster = &rollouts.fleet.cluster;
        Self {
            view: cluster.view(),
            overrides: cluster.document(DocumentKind::Overrides),
            rollouts,
            wave: None,
            previous_rollout: None,
            last_verdict: None,
            unassigned_since: None,
            next_poll: None,
        }
    }

    /// Polls the current canary wave once, and acts on the result.
    async fn poll_wave(&mut self) -> Result<(), Failure> {
        let Some(rollout) = self.active_rollout() else {
            (self.wave, self.unassigned_since) = (None, None);
            return self.complete_promotion().await;
        };
        self.last_verdict = None;

        let mut wave = match self.wave.take() {
            Some(wave) if wave.is_same_wave(&rollout) => wave.with_stored_rollout(rollout),
            _ if rollout.nodes.is_empty() => {
                return self.recover_unassigned_rollout(&rollout).await;
            }
            _ => {
                self.extend_deadline(&rollout).await?;
                self.start_analysis(rollout).await
            }
        };
        self.unassigned_since = None;

        let observations = wave.poller.poll(&self.rollouts, &wave.rollout).await;
        if wave.pending_action.is_none() {
            wave.pending_action = wave
                .analysis
                .observe(wave.started_at.elapsed(), observations);
        }
        let rollout = Arc::clone(&wave.rollout);
        let action = wave.pending_action.clone();
        self.next_poll = Some(Instant::now() + wave.next_poll_delay());
        self.wave = Some(wave);

        let Some(action) = action else {
            // The analysis has not asked for a rollback, suspension or retry. Check whether the wave has a verdict.
            return self.act_on_verdict(&rollout).await;
        };
        self.store_action(&rollout, action).await?;
        if let Some(wave) = &mut self.wave {
            wave.pending_action = None;
        }
        Ok(())
    }

    /// Records a promotion in the overrides, if only its spec has been written so far.
    async fn complete_promotion(&self) -> Result<(), Failure> {
        let Rollouts { fleet, store, .. } = &self.rollouts;
        let stored = fleet.overrides.unexpired().rollout;
        let is_unrecorded = stored.is_some_and(|stored| stored.promoted().is_none());
        let Some(rollout) = fleet.promoted_rollout().filter(|_| is_unrecorded) else {
            return Ok(());
        };
        let verdict = self.last_verdict.as_ref();
        let conclusion = verdict
            .filter(|(digest, _)| *digest == rollout.submitted_digest)
            .map(|(_, conclusion)| conclusion);
        store
            .record_promotion(&rollout, conclusion, &rollout_author(&self.rollouts))
            .await
    }

    /// Carries out a decision of the analysis by writing it to the overrides.
    async fn store_action(
        &self,
        rollout: &Arc<Rollout>,
        action: CanaryAction,
    ) -> Result<(), Failure> {
        match action {
            CanaryAction::Fail(reason) => {
                self.roll_back(rollout, &reason, RollbackCause::Candidate)
                    .await
            }
            CanaryAction::Suspend(reason) => {
                let comment = format!("suspended until a retry: {reason}");
                self.set_nodes(rollout, BTreeSet::new(), &comment).await
            }
            CanaryAction::Retry => {
                let comment = "retrying the wave to confirm the alarm";
                self.set_nodes(rollout, rollout.nodes.clone(), comment)
                    .await
            }
        }
    }

    /// Returns the stored rollout, if it is *active*: it has not expired and was started against the current spec.
    fn active_rollout(&self) -> Option<Arc<Rollout>> {
        let fleet = &self.rollouts.fleet;
        let spec_digest = fleet.specs.document()?.revision_id().digest;
        let overrides = fleet.overrides.unexpired();
        overrides.rollout_for(spec_digest).cloned()
    }

    async fn start_analysis(&self, rollout: Arc<Rollout>) -> Wave {
        let rollouts = &self.rollouts;
        let candidate = rollouts.fleet.rollout().map(|(_, candidate)| candidate);
        let scope = Arc::new(rollouts.scope_of(&candidate.unwrap_or_default()));
        let mut baselines = rollouts.fetch_baselines(&rollout.nodes).await;
        let coverage = scope.coverage(&baselines);
        let mut canaries = Vec::from_iter(rollout.nodes.iter().cloned());
        // `Poller` polls only the first few canaries. Put those first whose traffic exercises most of the change.
        canaries.sort_by_key(|node| std::cmp::Reverse(coverage.get(node)));
        let drained = rollouts.fleet.overrides.unexpired().nodes;
        let poller = Poller::new(&self.view.borrow(), &canaries, &drained);
        baselines.retain(|node, _| poller.canaries.contains(node));
        Wave {
            analysis: Canary::new(scope, verdict::analysis_rules(&rollout), baselines),
            rollout,
            poller,
            started_at: Instant::now(),
            pending_action: None,
            wait_reason: String::new(),
        }
    }

    /// Recovers a rollout once it has been unassigned for [`UNASSIGNED_TIMEOUT`]. A rollout stays unassigned that long
    /// if the previous leader failed while the rollout was unassigned, for example during a suspension.
    ///
    /// If the rollout has a plan of waves, a new wave starts. A manual rollout (`apply --canary`) has no plan, and is
    /// rolled back.
    async fn recover_unassigned_rollout(&mut self, rollout: &Arc<Rollout>) -> Result<(), Failure> {
        let since = *self.unassigned_since.get_or_insert_with(Instant::now);
        if since.elapsed() < UNASSIGNED_TIMEOUT {
            self.next_poll = Some(since + UNASSIGNED_TIMEOUT);
            return Ok(());
        }
        if rollout.plan.is_some() {
            let previous_verdict = None;
            return self.advance(rollout, previous_verdict).await;
        }
        let reason = "the leader stopped while no load balancer was running the canary spec";
        self.roll_back(rollout, reason, RollbackCause::LeaderFailure)
            .await
    }

    /// Stores `nodes` as the canaries of the `expected` rollout, and renews its deadline.
    async fn set_nodes(
        &self,
        expected: &Arc<Rollout>,
        nodes: BTreeSet<NodeId>,
        comment: &str,
    ) -> Result<(), Failure> {
        tracing::info!(comment, "changing the canary nodes of the rollout");
        let change = |overrides: &mut Overrides| {
            if let Some(rollout) = &mut overrides.rollout {
                let rollout = Arc::make_mut(rollout);
                rollout.nodes.clone_from(&nodes);
                rollout.renew(now_ms());
            }
        };
        self.update_overrides(expected, comment, change).await
    }

    async fn roll_back(
        &self,
        expected: &Arc<Rollout>,
        reason: &str,
        cause: RollbackCause,
    ) -> Result<(), Failure> {
        tracing::warn!(reason, "rolling back the rollout");
        let change = |overrides: &mut Overrides| {
            // A suspended rollout lists no nodes. Restore the list, so that the rollback record names the canaries.
            if let Some(rollout) = &mut overrides.rollout {
                Arc::make_mut(rollout).nodes.clone_from(&expected.nodes);
            }
            overrides.roll_back(reason.to_owned(), now_ms());
            if let Some(rollback_record) = &mut overrides.rollback {
                rollback_record.is_regression = cause == RollbackCause::Candidate;
            }
        };
        self.update_overrides(expected, reason, change).await
    }

    /// Applies `change` to the overrides, unless the `expected` rollout has been replaced.
    async fn update_overrides(
        &self,
        expected: &Rollout,
        comment: &str,
        change: impl Fn(&mut Overrides),
    ) -> Result<(), Failure> {
        let is_expected = |stored: &Rollout| has_same_candidate_and_nodes(stored, expected);
        let author = rollout_author(&self.rollouts);
        let rollouts = &self.rollouts;
        let files = Attachments::default();
        rollouts
            .store
            .update_overrides(is_expected, &author, comment, &files, change)
            .await
            .map(drop)
    }

    /// Records the outcome of a rollout that has ended since the loop's previous iteration.
    fn record_outcome(&mut self) {
        let rollouts = &self.rollouts;
        let current = self
            .active_rollout()
            .or_else(|| rollouts.fleet.promoted_rollout().map(Arc::new));
        let previous = std::mem::replace(&mut self.previous_rollout, current.clone());
        let Some(previous) = previous else {
            return;
        };
        if current.is_some_and(|current| current.has_same_candidate(&previous)) {
            return;
        }
        let spec_digest = rollouts
            .fleet
            .specs
            .document()
            .map(|spec| spec.revision_id().digest);
        rollouts.outcomes.record(
            &previous,
            spec_digest,
            &rollouts.fleet.overrides.newest().value,
        );
    }

    fn publish_status(&self) {
        let status = self.wave.as_ref().map(|wave| RolloutStatus {
            candidate_digest: wave.rollout.submitted_digest,
            nodes: wave.rollout.nodes.clone(),
            progress: wave.progress(),
            next_wave_at_ms: wave.next_wave_at_ms(),
            wait_reason: wave.wait_reason.clone(),
        });
        self.rollouts.status.send_replace(status);
    }
}

impl Wave {
    fn progress(&self) -> CanaryProgress {
        self.analysis.progress(self.started_at.elapsed())
    }

    /// Returns whether `stored` still describes this wave. A changed deadline is ignored.
    fn is_same_wave(&self, stored: &Rollout) -> bool {
        // The analysis may have suspended the wave. That suspension is stored only once no action is pending.
        let has_stored_suspension =
            self.progress().suspension.is_some() && self.pending_action.is_none();
        // Once a suspension is stored, the node list should stay empty until this node retries the wave. A non-empty
        // list means that another writer has restarted the wave, so the wave needs a new analysis.
        let was_restarted = has_stored_suspension && !stored.nodes.is_empty();
        has_same_candidate_and_nodes(stored, &self.rollout) && !was_restarted
    }

    /// Replaces the wave's rollout with `stored`, to pick up the current deadline. During a suspension, `stored` lists
    /// no nodes. The wave then keeps its own copy, because the retry needs the list of canaries.
    fn with_stored_rollout(mut self, stored: Arc<Rollout>) -> Self {
        if !stored.nodes.is_empty() {
            self.rollout = stored;
        }
        self
    }
}

/// Returns whether both rollouts have the same candidate and nodes. If `stored` is unassigned, the nodes are ignored.
fn has_same_candidate_and_nodes(stored: &Rollout, expected: &Rollout) -> bool {
    let has_same_nodes = stored.nodes == expected.nodes || stored.nodes.is_empty();
    stored.submitted_digest == expected.submitted_digest && has_same_nodes
}

/// Returns the author of the leader's writes for a rollout, such as `lb1 (trial)`. A rollout used to be called a trial.
fn rollout_author(rollouts: &Rollouts) -> String {
    format!("{} (trial)", rollouts.fleet.node)
}

/// Returns when to retry a failed round. That round may have written the overrides, which must not start the retry:
/// the leader would otherwise write in a tight loop while no quorum stores its writes.
fn schedule_retry(overrides: &mut watch::Receiver<Option<Arc<Document>>>) -> Instant {
    overrides.mark_unchanged();
    Instant::now() + poll::INTERVAL
}

impl LeaderTask for RolloutController {
    /// `trial` is the former term for a rollout. The name stays, because users' log filters and metric queries use it.
    const NAME: &'static str = "trial";
    const CATCH_UP_DELAY: Option<Duration> = None;

    async fn changed(&mut self) {
        // Wake up as soon as all canaries have switched to the candidate. The analysis starts with the next poll, and
        // should not have to wait for the poll interval.
        let wave = self.wave.as_ref();
        let has_started = |view: &Arc<View>| {
            wave.is_some_and(|wave| wave.poller.all_just_started_candidate(view, &wave.rollout))
        };
        tokio::select! {
            () = watch_for(&mut self.view, has_started) => {}
            () = wait_until(self.next_poll) => {}
            Ok(()) = self.overrides.changed() => {}
        }
    }

    fn observe(&mut self, _: &View) {
        self.overrides.mark_unchanged();
        self.next_poll = None;
    }

    async fn lead(&mut self, _: Term, _: &View) -> Outcome {
        let result = self.poll_wave().await;
        if result.is_err() {
            self.next_poll = Some(schedule_retry(&mut self.overrides));
        }
        self.record_outcome();
        self.publish_status();
        match result {
            // `NoRollout` means that a user has ended the rollout in the meantime.
            Ok(()) | Err(Failure::NoRollout) => Outcome::Done,
            Err(Failure::NoLeader { .. }) => Outcome::Idle("another node has become the leader"),
            Err(error) => Outcome::Failed(with_causes(&error)),
        }
    }

    fn step_down(&mut self) {
        (self.wave, self.unassigned_since) = (None, None);
        (self.previous_rollout, self.last_verdict) = (None, None);
        self.publish_status();
    }
}
