//! The leader's loop that analyses canaries, advances rollouts and rolls them back.
//!
//! `hafleet_rollout` makes the decisions from the statistics that [`poll`] collects. While a wave is suspended, the overrides keep the
//! rollout but name no node.

mod last_wave;
mod poll;
mod verdict;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::Failure;
use hafleet_cluster::View;
use hafleet_model::rollout::Rollout;
use hafleet_model::{Document, DocumentKind, NodeId, Overrides, Term, Texts, with_causes};
use hafleet_rollout::{Action, Canary, Progress};
use hafleet_state::{LeaderTask, Outcome, Pace, now_ms, wait_until, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Rollouts;
use super::status::RolloutStatus;
use last_wave::LastWave;
use poll::Poll;

/// The loop's schedule. Changes to the overrides wake the loop; the timer only retries failed writes.
pub const PACE: Pace = Pace::every_ms(30_000).backoff_ms(1_000, 5_000);

/// The maximum time for which a rollout may have no nodes. It exceeds the wait for discovery sources.
const WITHOUT_NODES: Duration = Duration::from_secs(60);

/// The leader task that monitors rollouts.
pub struct RolloutController {
    rollouts: Rollouts,
    view: watch::Receiver<Arc<View>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,

    trial: Option<Wave>,
    /// The rollout at the previous iteration, for detecting its end.
    tried: Option<Arc<Rollout>>,
    last_wave: Option<LastWave>,
    /// The time since which a rollout that this node is not analysing has had no nodes.
    without_nodes: Option<Instant>,
    /// The time of the next poll.
    due: Option<Instant>,
}

/// A canary wave that this node is analysing.
struct Wave {
    /// The rollout with all its canaries, even while the wave is suspended.
    rollout: Arc<Rollout>,
    poll: Poll,
    began: Instant,
    canary: Canary,
    /// A decision that has not been stored yet.
    action: Option<Action>,
    /// The reason why the next wave has not started. May be empty.
    waits: String,
}

/// The cause of a rollback. A candidate that caused its own rollback needs `--again` to be rolled out again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Blame {
    Candidate,
    Leader,
}

impl RolloutController {
    /// Creates the controller, which is idle until this node becomes the leader.
    pub fn new(rollouts: Rollouts) -> Self {
        let cluster = &rollouts.fleet.cluster;
        Self {
            view: cluster.view(),
            overrides: cluster.document(DocumentKind::Overrides),
            rollouts,
            trial: None,
            tried: None,
            last_wave: None,
            without_nodes: None,
            due: None,
        }
    }

    /// Polls the current wave once, and acts on the result.
    async fn watch(&mut self) -> Result<(), Failure> {
        let Some(rollout) = self.holding() else {
            (self.trial, self.without_nodes) = (None, None);
            return self.watch_last_wave().await;
        };
        self.last_wave = None;
        let mut wave = match self.trial.take() {
            Some(wave) if wave.goes_on_as(&rollout) => wave.renewed(rollout),
            _ if rollout.nodes.is_empty() => return self.wait_for_nodes(&rollout).await,
            _ => {
                self.extend(&rollout).await?;
                self.begin(rollout).await
            }
        };
        self.without_nodes = None;
        let observations = wave.poll.run(&self.rollouts, &wave.rollout).await;
        if wave.action.is_none() {
            wave.action = wave.canary.observe(wave.began.elapsed(), observations);
        }
        let (rollout, action) = (Arc::clone(&wave.rollout), wave.action.clone());
        self.due = Some(Instant::now() + wave.interval());
        self.trial = Some(wave);
        match action {
            None => return self.conclude(&rollout).await,
            Some(Action::Fail(reason)) => {
                self.roll_back(&rollout, &reason, Blame::Candidate).await?
            }
            Some(Action::Suspend(reason)) => {
                let comment = format!("suspended until a retry: {reason}");
                self.set_nodes(&rollout, BTreeSet::new(), &comment).await?;
            }
            Some(Action::Retry) => {
                let comment = "retrying the wave to confirm the alarm";
                self.set_nodes(&rollout, rollout.nodes.clone(), comment)
                    .await?;
            }
        }
        if let Some(wave) = &mut self.trial {
            wave.action = None;
        }
        Ok(())
    }

    fn holding(&self) -> Option<Arc<Rollout>> {
        let fleet = &self.rollouts.fleet;
        let spec = fleet.specs.document()?.stamp().digest;
        let overrides = fleet.overrides.holding();
        overrides.rollout_beside(spec).cloned()
    }

    async fn begin(&self, rollout: Arc<Rollout>) -> Wave {
        let rollouts = &self.rollouts;
        let spec = rollouts.fleet.rollout().map(|(_, spec)| spec);
        let scope = Arc::new(rollouts.scope_of(&spec.unwrap_or_default()));
        let mut baselines = rollouts.baselines(&rollout.nodes).await;
        let coverage = scope.coverage(&baselines);
        let mut canaries = Vec::from_iter(rollout.nodes.iter().cloned());
        canaries.sort_by_key(|node| std::cmp::Reverse(coverage.get(node)));
        let drained = rollouts.fleet.overrides.holding().nodes;
        let poll = Poll::new(&self.view.borrow(), &canaries, &drained);
        baselines.retain(|node, _| poll.canaries.contains(node));
        Wave {
            canary: Canary::new(scope, verdict::rules(&rollout), baselines),
            rollout,
            poll,
            began: Instant::now(),
            action: None,
            waits: String::new(),
        }
    }

    /// Restarts or rolls back a rollout that has had no nodes for too long.
    ///
    /// A rollout has no nodes while its sources are polled and while it is suspended. It stays in that state if the
    /// leader fails then.
    async fn wait_for_nodes(&mut self, rollout: &Arc<Rollout>) -> Result<(), Failure> {
        let since = *self.without_nodes.get_or_insert_with(Instant::now);
        if since.elapsed() < WITHOUT_NODES {
            self.due = Some(since + WITHOUT_NODES);
            return Ok(());
        }
        if rollout.plan.is_some() {
            return self.advance(rollout, None).await;
        }
        let reason = "the leader stopped while no load balancer ran it";
        self.roll_back(rollout, reason, Blame::Leader).await
    }

    /// Assigns the candidate to `nodes`.
    async fn set_nodes(
        &self,
        expected: &Arc<Rollout>,
        nodes: BTreeSet<NodeId>,
        comment: &str,
    ) -> Result<(), Failure> {
        tracing::info!(comment, "changing the nodes of a canary");
        let change = |overrides: &mut Overrides| {
            if let Some(rollout) = &mut overrides.rollout {
                let rollout = Arc::make_mut(rollout);
                rollout.nodes.clone_from(&nodes);
                rollout.renew(now_ms());
            }
        };
        self.write(expected, comment, change).await
    }

    /// Rolls the canary back for `reason`.
    async fn roll_back(
        &self,
        expected: &Arc<Rollout>,
        reason: &str,
        cause: Blame,
    ) -> Result<(), Failure> {
        tracing::warn!(reason, "rolling back a canary");
        let change = |overrides: &mut Overrides| {
            // A suspended rollout names no node.
            if let Some(rollout) = &mut overrides.rollout {
                Arc::make_mut(rollout).nodes.clone_from(&expected.nodes);
            }
            overrides.take_back(reason.to_owned(), now_ms());
            if let Some(rollback) = &mut overrides.tried {
                rollback.does_harm = cause == Blame::Candidate;
            }
        };
        self.write(expected, reason, change).await
    }

    /// Applies `change` to the overrides, unless the `expected` rollout has been replaced.
    async fn write(
        &self,
        expected: &Rollout,
        comment: &str,
        change: impl Fn(&mut Overrides),
    ) -> Result<(), Failure> {
        let is_expected = |stored: &Rollout| is_same(stored, expected);
        let author = self.author();
        let (rollouts, files) = (&self.rollouts, Texts::default());
        rollouts
            .store
            .change_overrides(is_expected, &author, comment, &files, change)
            .await
    }

    /// Records the outcome of a rollout that has ended since the previous iteration.
    fn count(&mut self) {
        let rollouts = &self.rollouts;
        let current = self
            .holding()
            .or_else(|| rollouts.fleet.promoted().map(Arc::new));
        let previous = std::mem::replace(&mut self.tried, current.clone());
        let has_ended = |rollout: &Arc<Rollout>| current.is_none_or(|current| !current.is_of(rollout));
        if let Some(rollout) = previous.filter(has_ended) {
            let spec = rollouts.fleet.specs.document();
            let spec = spec.map(|spec| spec.stamp().digest);
            rollouts
                .outcomes
                .ended(&rollout, spec, &rollouts.fleet.overrides.newest().value);
        }
    }

    fn show(&self) {
        let status = self.trial.as_ref().map(|wave| RolloutStatus {
            spec: wave.rollout.given,
            nodes: wave.rollout.nodes.clone(),
            progress: wave.progress(),
            next_ms: wave.next_ms(),
            waits: wave.waits.clone(),
        });
        self.rollouts.status.send_replace(status);
    }
}

impl Wave {
    fn progress(&self) -> Progress {
        self.canary.progress(self.began.elapsed())
    }

    /// Returns whether `stored` is still the rollout of this wave. Its deadline may have changed.
    fn goes_on_as(&self, stored: &Rollout) -> bool {
        let is_suspended = self.progress().suspension.is_some() && self.action.is_none();
        // If a suspended rollout has nodes again, it has been restarted.
        is_same(stored, &self.rollout) && (!is_suspended || stored.nodes.is_empty())
    }

    /// Adopts the deadline and other metadata of `stored`, unless it is suspended.
    fn renewed(mut self, stored: Arc<Rollout>) -> Self {
        if !stored.nodes.is_empty() {
            self.rollout = stored;
        }
        self
    }
}

/// Returns whether `stored` has the same candidate as `expected`, ignoring later edits, and either the same nodes or
/// none.
fn is_same(stored: &Rollout, expected: &Rollout) -> bool {
    let has_same_nodes = stored.nodes == expected.nodes || stored.nodes.is_empty();
    stored.given == expected.given && has_same_nodes
}

impl LeaderTask for RolloutController {
    const NAME: &'static str = "trial";
    const CATCH_UP: Option<Duration> = None;

    async fn changed(&mut self) {
        // The analysis starts with the first poll after all canaries run the candidate, so that poll is not delayed.
        let wave = self.trial.as_ref();
        let has_started =
            |view: &Arc<View>| wave.is_some_and(|wave| wave.poll.has_started(view, &wave.rollout));
        tokio::select! {
            () = watch_for(&mut self.view, has_started) => {}
            () = wait_until(self.due) => {}
            Ok(()) = self.overrides.changed() => {}
        }
    }

    fn observe(&mut self, _: &View) {
        self.overrides.mark_unchanged();
        self.due = None;
    }

    async fn lead(&mut self, _: Term, _: &View) -> Outcome {
        let result = self.watch().await;
        self.count();
        self.show();
        match result {
            // `NoRollout` means that a user has ended the rollout in the meantime.
            Ok(()) | Err(Failure::NoRollout) => Outcome::Done,
            Err(Failure::NoLeader { .. }) => Outcome::Inert("another node has become the leader"),
            Err(error) => Outcome::Failed(with_causes(&error)),
        }
    }

    fn step_down(&mut self) {
        (self.trial, self.without_nodes) = (None, None);
        (self.tried, self.last_wave) = (None, None);
        self.show();
    }
}
