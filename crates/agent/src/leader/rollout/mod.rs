//! The leader's loop that analyses canaries, advances rollouts and rolls them back.
//!
//! `hafleet_rollout` makes the decisions from the statistics that [`poll`] collects. While a wave is suspended, the overrides keep the
//! rollout but name no node.

mod last_wave;
mod outcomes;
mod poll;
mod waves;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::Failure;
use hafleet_cluster::View;
use hafleet_model::rollout::Rollout;
use hafleet_model::{Digest, Document, DocumentKind, NodeId, Overrides, Texts, with_causes};
use hafleet_rollout::{Action, Canary, Progress};
use tokio::sync::watch;
use tokio::time::Instant;

use super::term_led;
use crate::api::query::AgentQuestions;
use crate::node::overrides::{now_ms, wait_until};
use crate::reconcile::{Activation, Outcome, Pace, Reconcile};
use last_wave::LastWave;
pub(crate) use outcomes::Outcomes;
use poll::Poll;

/// Trials begin with a change of the overrides. The timer is for writes that have failed.
pub(crate) const PACE: Pace = Pace {
    interval: Duration::from_secs(30),
    first_pause: Duration::from_secs(1),
    longest_pause: Duration::from_secs(5),
};

/// How long a trial may name no node: for longer than its sources are waited for.
const WITHOUT_NODES: Duration = Duration::from_secs(60);

/// How the trial that this node watches goes; none while it watches none.
pub(crate) type Shown = Arc<watch::Sender<Option<TrialStatus>>>;

/// How a trial goes.
#[derive(Debug, Clone)]
pub(crate) struct TrialStatus {
    /// The digest of what is tried.
    pub(crate) spec: Digest,
    /// All nodes of the trial.
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) progress: Progress,
    /// When the next wave follows at the earliest, in milliseconds since 1970, where that is known.
    pub(crate) next_ms: Option<i64>,
    /// Why it does not follow yet; may be empty.
    pub(crate) waits: String,
}

/// The watch over trials, as the leader's work.
pub(crate) struct TrialLoop {
    questions: AgentQuestions,
    shown: Shown,
    view: watch::Receiver<Arc<View>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,
    leads: bool,
    trial: Option<Trial>,
    /// What was tried at the last look.
    tried: Option<Arc<Rollout>>,
    last_wave: Option<LastWave>,
    /// Since when there is a trial without nodes that this node does not watch.
    without_nodes: Option<Instant>,
    /// When the next round is due.
    due: Option<Instant>,
}

/// A trial that this node watches.
struct Trial {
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

impl TrialLoop {
    pub(crate) fn new(questions: AgentQuestions, shown: Shown) -> Self {
        let cluster = &questions.api.cluster;
        Self {
            view: cluster.view(),
            overrides: cluster.document(DocumentKind::Overrides),
            questions,
            shown,
            leads: false,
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
        let observations = trial.poll.run(&self.questions, &trial.rollout).await;
        if trial.action.is_none() {
            trial.action = trial.canary.observe(trial.began.elapsed(), observations);
        }
        let (rollout, action) = (Arc::clone(&trial.rollout), trial.action.clone());
        self.due = Some(Instant::now() + trial.interval());
        self.trial = Some(trial);
        match action {
            None => return self.conclude(&rollout).await,
            Some(Action::Fail(reason)) => self.roll_back(&rollout, &reason, true).await?,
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
        let documents = &self.questions.api.documents;
        let spec = documents.specs.document()?.stamp().digest;
        let overrides = documents.overrides.holding();
        overrides.rollout_beside(spec).cloned()
    }

    async fn begin(&self, rollout: Arc<Rollout>) -> Trial {
        let api = &self.questions.api;
        let spec = api.documents.rollout().map(|(_, spec)| spec);
        let scope = Arc::new(api.scope_of(&spec.unwrap_or_default()));
        let mut baselines = api.baselines(&rollout.nodes).await;
        let coverage = scope.coverage(&baselines);
        let mut canaries = Vec::from_iter(rollout.nodes.iter().cloned());
        canaries.sort_by_key(|node| std::cmp::Reverse(coverage.get(node)));
        let drained = api.documents.overrides.holding().nodes;
        let poll = Poll::new(&self.view.borrow(), &canaries, &drained);
        baselines.retain(|node, _| poll.canaries.contains(node));
        Trial {
            canary: Canary::new(scope, waves::rules(&rollout), baselines),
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
        self.roll_back(rollout, reason, false).await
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

    /// Ends the trial for `reason`, which is that it `does_harm` or another one.
    async fn roll_back(
        &self,
        trial: &Arc<Rollout>,
        reason: &str,
        does_harm: bool,
    ) -> Result<(), Failure> {
        tracing::warn!(reason, "rolling back a canary");
        let change = |overrides: &mut Overrides| {
            // A suspended rollout names no node.
            if let Some(rollout) = &mut overrides.rollout {
                Arc::make_mut(rollout).nodes.clone_from(&trial.nodes);
            }
            overrides.take_back(reason.to_owned(), now_ms());
            if let Some(tried) = &mut overrides.tried {
                tried.does_harm = does_harm;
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
        let (api, files) = (&self.questions.api, Texts::default());
        api.rewrite_tried(is_it, (&author, comment), &files, change)
            .await
    }

    /// Counts a trial that has ended since the last look.
    fn count(&mut self) {
        let api = &self.questions.api;
        let now = self
            .holding()
            .or_else(|| api.documents.promoted().map(Arc::new));
        let before = std::mem::replace(&mut self.tried, now.clone());
        let is_over = |tried: &Arc<Rollout>| now.is_none_or(|now| !now.is_of(tried));
        if let Some(tried) = before.filter(is_over) {
            let spec = api.documents.specs.document();
            let spec = spec.map(|spec| spec.stamp().digest);
            api.outcomes
                .ended(&tried, spec, &api.documents.overrides.newest().overrides);
        }
    }

    fn show(&self) {
        let status = self.trial.as_ref().map(|trial| TrialStatus {
            spec: trial.rollout.given,
            nodes: trial.rollout.nodes.clone(),
            progress: trial.progress(),
            next_ms: trial.next_ms(),
            waits: trial.waits.clone(),
        });
        self.shown.send_replace(status);
    }
}

impl Trial {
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

impl Reconcile for TrialLoop {
    const NAME: &'static str = "trial";

    async fn changed(&mut self) {
        let (view, leads, trial) = (&mut self.view, self.leads, self.trial.as_ref());
        let is_news = |view: &Arc<View>| {
            // What is tried counts from its first reading, which therefore does not wait for its turn.
            let has_come = |trial: &Trial| trial.poll.has_started(view, &trial.rollout);
            term_led(view).is_some() != leads || trial.is_some_and(has_come)
        };
        let news = async {
            while view.changed().await.is_ok() {
                if is_news(&view.borrow_and_update()) {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = news => {}
            () = wait_until(self.due) => {}
            Ok(()) = self.overrides.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        self.overrides.mark_unchanged();
        self.leads = term_led(&self.view.borrow_and_update()).is_some();
        self.due = None;
        if !self.leads {
            (self.trial, self.without_nodes) = (None, None);
            (self.tried, self.last_wave) = (None, None);
            self.show();
            return Outcome::Inert("another node leads, or none");
        }
        let watched = self.watch().await;
        self.count();
        self.show();
        match watched {
            Ok(()) => Outcome::Done,
            Err(Failure::NoLeader { .. }) => Outcome::Inert("another node has begun to lead"),
            // A person was faster.
            Err(Failure::NoRollout) => Outcome::Done,
            Err(error) => Outcome::Failed(with_causes(&error)),
        }
    }
}
