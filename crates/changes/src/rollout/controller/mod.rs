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

/// Trials begin with a change of the overrides. The timer is for writes that have failed.
pub const PACE: Pace = Pace::every_ms(30_000).backoff_ms(1_000, 5_000);

/// How long a trial may name no node: for longer than its sources are waited for.
const WITHOUT_NODES: Duration = Duration::from_secs(60);

/// The watch over trials, as the leader's work.
pub struct RolloutController {
    rollouts: Rollouts,
    view: watch::Receiver<Arc<View>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,

    trial: Option<Wave>,
    /// What was tried at the last look.
    tried: Option<Arc<Rollout>>,
    last_wave: Option<LastWave>,
    /// Since when there is a trial without nodes that this node does not watch.
    without_nodes: Option<Instant>,
    /// When the next round is due.
    due: Option<Instant>,
}

/// A trial that this node watches.
struct Wave {
    /// With all its nodes.
    rollout: Arc<Rollout>,
    poll: Poll,
    began: Instant,
    canary: Canary,
    /// A decision that has not been stored yet.
    action: Option<Action>,
    /// Why the next wave does not follow yet; may be empty.
    waits: String,
}

/// What a rollback is attributed to. A candidate that is to blame needs `--again` to be rolled out once more.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Blame {
    Candidate,
    Leader,
}

impl RolloutController {
    /// Creates the controller, which rests until this node leads.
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
        let mut trial = match self.trial.take() {
            Some(trial) if trial.goes_on_as(&rollout) => trial.renewed(rollout),
            _ if rollout.nodes.is_empty() => return self.wait_for_nodes(&rollout).await,
            _ => {
                self.extend(&rollout).await?;
                self.begin(rollout).await
            }
        };
        self.without_nodes = None;
        let observations = trial.poll.run(&self.rollouts, &trial.rollout).await;
        if trial.action.is_none() {
            trial.action = trial.canary.observe(trial.began.elapsed(), observations);
        }
        let (rollout, action) = (Arc::clone(&trial.rollout), trial.action.clone());
        self.due = Some(Instant::now() + trial.interval());
        self.trial = Some(trial);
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
        if let Some(trial) = &mut self.trial {
            trial.action = None;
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

    /// A rollout names no node while its sources are polled and while it is suspended. A leader that fails then leaves it so.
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

    /// Has `nodes` run what is tried.
    async fn set_nodes(
        &self,
        trial: &Arc<Rollout>,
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
        self.write(trial, comment, change).await
    }

    /// Rolls the canary back for `reason`.
    async fn roll_back(
        &self,
        trial: &Arc<Rollout>,
        reason: &str,
        blame: Blame,
    ) -> Result<(), Failure> {
        tracing::warn!(reason, "rolling back a canary");
        let change = |overrides: &mut Overrides| {
            // A suspended rollout names no node.
            if let Some(rollout) = &mut overrides.rollout {
                Arc::make_mut(rollout).nodes.clone_from(&trial.nodes);
            }
            overrides.take_back(reason.to_owned(), now_ms());
            if let Some(tried) = &mut overrides.tried {
                tried.does_harm = blame == Blame::Candidate;
            }
        };
        self.write(trial, reason, change).await
    }

    /// Writes what becomes of `trial`, unless it is another one by now.
    async fn write(
        &self,
        trial: &Rollout,
        comment: &str,
        change: impl Fn(&mut Overrides),
    ) -> Result<(), Failure> {
        let is_it = |stored: &Rollout| is_same(stored, trial);
        let author = self.author();
        let (rollouts, files) = (&self.rollouts, Texts::default());
        rollouts
            .store
            .change_overrides(is_it, &author, comment, &files, change)
            .await
    }

    /// Counts a trial that has ended since the last look.
    fn count(&mut self) {
        let rollouts = &self.rollouts;
        let now = self
            .holding()
            .or_else(|| rollouts.fleet.promoted().map(Arc::new));
        let before = std::mem::replace(&mut self.tried, now.clone());
        let is_over = |tried: &Arc<Rollout>| now.is_none_or(|now| !now.is_of(tried));
        if let Some(tried) = before.filter(is_over) {
            let spec = rollouts.fleet.specs.document();
            let spec = spec.map(|spec| spec.stamp().digest);
            rollouts
                .outcomes
                .ended(&tried, spec, &rollouts.fleet.overrides.newest().value);
        }
    }

    fn show(&self) {
        let status = self.trial.as_ref().map(|trial| RolloutStatus {
            spec: trial.rollout.given,
            nodes: trial.rollout.nodes.clone(),
            progress: trial.progress(),
            next_ms: trial.next_ms(),
            waits: trial.waits.clone(),
        });
        self.rollouts.status.send_replace(status);
    }
}

impl Wave {
    fn progress(&self) -> Progress {
        self.canary.progress(self.began.elapsed())
    }

    /// Whether `stored` is still this trial. Its end may be another one by now.
    fn goes_on_as(&self, stored: &Rollout) -> bool {
        let is_paused = self.progress().suspension.is_some() && self.action.is_none();
        // Nodes that are named meanwhile are those of another beginning.
        is_same(stored, &self.rollout) && (!is_paused || stored.nodes.is_empty())
    }

    /// With the end and the words that `stored` has.
    fn renewed(mut self, stored: Arc<Rollout>) -> Self {
        if !stored.nodes.is_empty() {
            self.rollout = stored;
        }
        self
    }
}

/// Whether both are the same text on the same nodes, or on none for the moment. Edits may have changed it since.
fn is_same(stored: &Rollout, trial: &Rollout) -> bool {
    let is_named = stored.nodes == trial.nodes || stored.nodes.is_empty();
    stored.given == trial.given && is_named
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
        let watched = self.watch().await;
        self.count();
        self.show();
        match watched {
            // `NoRollout` means that a user has ended the rollout meanwhile.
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
