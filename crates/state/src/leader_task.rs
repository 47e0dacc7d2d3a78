//! Control loops that are active only on the leader.

use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Role, View};
use hafleet_model::Term;
use tokio::sync::watch;

use crate::fleet::Fleet;
use crate::reconcile::Outcome;
use crate::reconcile::{Activation, Reconcile, watch_for};

/// A control loop that is active only while this node is the leader. [`LeaderLoop`] runs it on every node.
pub trait LeaderTask: Send {
    /// The task's name in logs and metrics.
    const NAME: &'static str;
    /// How long to defer a round (one run of the loop) while a peer has a newer spec or newer overrides. `None` if the
    /// task can safely run while this node is behind.
    const CATCH_UP_DELAY: Option<Duration> = Some(Duration::from_millis(200));

    /// Resolves when an input other than leadership has changed. Must be cancel-safe.
    fn changed(&mut self) -> impl Future<Output = ()> + Send;

    /// Marks the task's inputs as seen, so that `changed` does not report the same change again. Runs in every round,
    /// even on followers.
    fn observe(&mut self, view: &View);

    /// Returns a reason to deactivate the task even though this node is the leader, or `None` to keep the task active.
    fn step_down_reason(&self, _view: &View) -> Option<&'static str> {
        None
    }

    /// Runs one round while this node is the leader in `term`.
    fn lead(&mut self, term: Term, view: &View) -> impl Future<Output = Outcome> + Send;

    /// Discards the state that the task built up while it was active. Runs in every round in which it is inactive.
    fn step_down(&mut self) {}
}

/// Runs a [`LeaderTask`], and checks leadership before each round.
pub struct LeaderLoop<T> {
    task: T,
    fleet: Fleet,
    view: watch::Receiver<Arc<View>>,
    /// This node's term in the last round, or `None` if it was not the leader.
    term: Option<Term>,
}

impl<T: LeaderTask> LeaderLoop<T> {
    pub fn new(fleet: &Fleet, task: T) -> Self {
        Self {
            task,
            fleet: fleet.clone(),
            view: fleet.cluster.view(),
            term: None,
        }
    }
}

impl<T: LeaderTask> Reconcile for LeaderLoop<T> {
    const NAME: &'static str = T::NAME;

    async fn changed(&mut self) {
        let term = self.term;
        tokio::select! {
            () = watch_for(&mut self.view, |view| leader_term(view) != term) => {}
            () = self.task.changed() => {}
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let view = Arc::clone(&self.view.borrow());
        self.term = leader_term(&view);
        self.task.observe(&view);
        let term_or_idle_reason = match self.term {
            Some(term) => self.task.step_down_reason(&view).map_or(Ok(term), Err),
            None => Err("this node is not the leader"),
        };
        match (term_or_idle_reason, T::CATCH_UP_DELAY) {
            (Err(reason), _) => {
                self.task.step_down();
                Outcome::Idle(reason)
            }
            (Ok(_), Some(delay)) if self.fleet.is_leader_behind(&view) => {
                Outcome::defer(delay, "waiting for a newer revision from another node")
            }
            (Ok(term), _) => self.task.lead(term, &view).await,
        }
    }

    async fn shutdown(&mut self) {
        self.task.step_down();
    }
}

/// Returns the current term if this node is the leader.
pub fn leader_term(view: &View) -> Option<Term> {
    match view.leadership.role {
        Role::Leader(term) => Some(term),
        Role::Follower(..) | Role::Undecided { .. } | Role::Unfit { .. } => None,
    }
}
