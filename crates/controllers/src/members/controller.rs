//! The loop by which the leader keeps the fleet to those who are in it: nodes that come back are taken in again, and those
//! that will not return are removed.
//!
//! A removal needs a quorum, so that the two sides of a partition never both shrink to themselves. The exception is a fleet whose
//! lost majority was replaced by new nodes: EC2 proves that a terminated instance is on no side of a partition.

use std::sync::Arc;
use std::time::Duration;

use hafleet_aws::ConnectEc2;
use hafleet_cluster::{View, WriteError};
use hafleet_model::overrides::{Provenance, Removal, RemovalReason};
use hafleet_model::{Overrides, Term, with_causes};
use hafleet_state::{
    Author, Fleet, LeaderTask, Outcome, OverridesUpdate, Pace, UpdateError, clocks, now_ms,
};
use tokio::sync::watch;
use tokio::time::Instant;

use super::instances::Instances;
use super::plan::{self, Step};

/// The view wakes it; the timer is for those who are dead for longer and longer, and for EC2.
pub const PACE: Pace = Pace::every_ms(5_000).backoff_ms(2_000, 30_000);

/// Until the last change is looked at again, where no majority is known to have it.
const UNSETTLED: Duration = Duration::from_secs(2);

/// Who is in the fleet, as the leader's work.
pub struct MembersController {
    fleet: Fleet,
    view: watch::Receiver<Arc<View>>,
    instances: Instances,
    /// How long the dead are kept.
    retention: Duration,
    clock: Steady,
}

impl MembersController {
    /// Creates the controller, which removes members that have been dead for longer than `retention`.
    pub fn new(fleet: &Fleet, retention: Duration, ec2: ConnectEc2) -> Self {
        Self {
            fleet: fleet.clone(),
            view: fleet.cluster.view(),
            instances: Instances::new(ec2),
            retention,
            clock: Steady::default(),
        }
    }

    /// The next step, after EC2 was asked of those who are missed.
    async fn next(&mut self) -> Option<Step> {
        let view = Arc::clone(&self.view.borrow_and_update());
        let missed = plan::missed_instances(&view);
        let terminated = self.instances.terminated(missed).await;
        let removed = &self.fleet.overrides.newest().value.removed;
        let is_steady = self.clock.is_for(self.retention, Instant::now(), now_ms());
        let is_right = !clocks::apart(&view).contains_key(&self.fleet.node);
        let retention = match is_steady && is_right {
            true => self.retention,
            false => Duration::MAX,
        };
        plan::next(&view, removed, terminated, retention, now_ms())
    }

    fn author(&self) -> String {
        format!("{} (members)", self.fleet.node)
    }

    /// Removes a terminated member without a quorum, if the fleet has a quorum without its terminated members.
    async fn recover_quorum(&mut self) -> Outcome {
        let view = Arc::clone(&self.view.borrow());
        let terminated = self
            .instances
            .terminated(plan::missed_instances(&view))
            .await;
        match plan::recovery(&view, terminated) {
            Some(step) => self.take(&step, true).await,
            None => Outcome::Inert("the new nodes are not admitted, so there is no quorum"),
        }
    }

    async fn take(&self, step: &Step, force: bool) -> Outcome {
        tracing::info!(?step, "changing the fleet's membership");
        let author = self.author();
        let rewrite = |stored: &Overrides| Ok(rewrite(stored, step, &author, now_ms()));
        match self
            .fleet
            .overrides
            .rewrite(
                Author {
                    name: &author,
                    force,
                },
                rewrite,
            )
            .await
        {
            // There may be another, which the next round finds.
            Ok(_) => Outcome::Deferred {
                until: Instant::now(),
                reason: "more nodes may need to be readmitted or removed",
            },
            Err(UpdateError::Write(WriteError::NotLeader { .. } | WriteError::Overtaken)) => {
                Outcome::Inert("another node became the leader")
            }
            Err(UpdateError::Write(WriteError::NoMajority { .. })) => {
                Outcome::Inert("removing a node requires a quorum")
            }
            Err(error) => Outcome::Failed(with_causes(&error)),
        }
    }
}

impl LeaderTask for MembersController {
    const NAME: &'static str = "members";
    const CATCH_UP: Option<Duration> = None;

    async fn changed(&mut self) {
        if self.view.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    fn observe(&mut self, _: &View) {
        self.view.mark_unchanged();
    }

    async fn lead(&mut self, _: Term, _: &View) -> Outcome {
        // Read after `observe`, so that no change of the view is missed.
        let view = self.fleet.view();
        if view.lacks_admitted_members() {
            return self.recover_quorum().await;
        }
        if !view.has_majority() {
            return Outcome::Inert("removing a node requires a quorum");
        }
        if let Err(error) = self.fleet.cluster.draw_origin(&self.author()).await {
            return Outcome::Failed(with_causes(&error));
        }
        let Some(step) = self.next().await else {
            return Outcome::Done;
        };
        if !self.fleet.overrides.is_settled(&self.author()).await {
            return Outcome::later(UNSETTLED, "waiting for a quorum to store the last change");
        }
        self.take(&step, false).await
    }
}

/// `stored` after `step`; none when it is so already.
fn rewrite(stored: &Overrides, step: &Step, author: &str, now_ms: i64) -> Option<OverridesUpdate> {
    let mut overrides = stored.clone();
    let comment = match step {
        Step::TakeIn { node } => {
            let removal = overrides.removed.remove(node)?;
            format!("{node} is back, and was {}", removal.reason.as_str())
        }
        Step::Remove { node, .. } if stored.removed.contains_key(node) => return None,
        Step::Remove {
            node,
            generation,
            reason,
        } => {
            let comment = match reason {
                RemovalReason::Terminated => "its instance is terminated",
                RemovalReason::Expired => "it was dead for longer than the dead are kept",
                RemovalReason::Left | RemovalReason::Forgotten => reason.as_str(),
            };
            let provenance = Provenance {
                author: author.to_owned(),
                comment: comment.to_owned(),
                since_ms: now_ms,
                until_ms: None,
            };
            let removal = Removal {
                generation: *generation,
                reason: *reason,
                provenance,
            };
            overrides.remove(node.clone(), removal);
            format!("forget {node}: {comment}")
        }
    };
    Some(OverridesUpdate::new(overrides, comment))
}

/// A clock that is this much further than time has passed has jumped: it was set, or the machine slept.
const JUMP_MS: u64 = 10_000;

/// The machine's clock since this node began to look at it. Nodes are noted as last seen by that clock, so after a jump it does not
/// tell for how long one has been dead.
#[derive(Debug, Default)]
struct Steady {
    last: Option<(Instant, i64)>,
    jumped_at: Option<Instant>,
}

impl Steady {
    /// Looks at the clock, which shows `now_ms` at `now`: whether it has not jumped for `span`.
    fn is_for(&mut self, span: Duration, now: Instant, now_ms: i64) -> bool {
        if let Some((at, ms)) = self.last.replace((now, now_ms)) {
            let passed = i64::try_from((now - at).as_millis()).unwrap_or(i64::MAX);
            let ahead = now_ms.saturating_sub(ms).saturating_sub(passed);
            if ahead.unsigned_abs() > JUMP_MS {
                tracing::warn!(
                    seconds = ahead / 1_000,
                    "the system clock jumped; suspending the expiry of dead nodes"
                );
                self.jumped_at = Some(now);
            }
        }
        self.jumped_at.is_none_or(|at| now - at > span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_jump_a_whole_span_has_to_pass() {
        let (start, day) = (Instant::now(), Duration::from_secs(86_400));
        let mut steady = Steady::default();
        let mut look = |seconds: u64, clock_s: i64| {
            let now = start + Duration::from_secs(seconds);
            steady.is_for(day, now, clock_s * 1_000)
        };
        assert!(look(0, 0) && look(5, 5) && look(10, 18));
        assert!(!look(15, 900_000), "forward jump");
        assert!(!look(86_400, 986_385));
        assert!(look(86_420, 986_405));
        assert!(!look(86_425, 0), "backward jump");
    }
}
