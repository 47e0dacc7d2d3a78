//! The leader task that maintains the membership: it writes the changes of the voters that the cluster asks for, readmits
//! nodes that return, and removes those that are permanently gone. *Readmitting* a node deletes its removal from the
//! overrides.
//!
//! A removal needs a quorum, so that the two sides of a partition cannot remove each other.
//!
//! There is one exception. If most machines were replaced by new nodes, too few voters remain for a quorum. The leader
//! then still removes the members that EC2 reports as terminated, because a terminated instance cannot be running on the
//! other side of a partition.

use std::sync::Arc;
use std::time::Duration;

use hafleet_aws::Ec2Factory;
use hafleet_cluster::{View, VoterChange, WriteError, WriteReceipt};
use hafleet_model::overrides::{Provenance, Removal, RemovalReason};
use hafleet_model::{Overrides, Term, with_causes};
use hafleet_state::{
    Author, Fleet, LeaderTask, Outcome, OverridesUpdate, Schedule, UpdateError, clocks, now_ms,
};
use tokio::sync::watch;
use tokio::time::Instant;

use super::instances::TerminationTracker;
use super::plan::{self, MembershipChange};

/// The task runs whenever the cluster view changes. It also runs on this schedule, to poll EC2 and to notice nodes that
/// have been dead for too long.
pub const SCHEDULE: Schedule = Schedule::every_ms(5_000).backoff_ms(2_000, 30_000);

/// The retry delay while the leader waits for a quorum to store the previous membership change.
const UNCOMMITTED_RETRY_DELAY: Duration = Duration::from_secs(2);

pub struct MembersController {
    fleet: Fleet,
    view: watch::Receiver<Arc<View>>,
    terminations: TerminationTracker,
    /// How long a dead node remains a member before it is removed.
    retention: Duration,
    clock_jumps: ClockJumpDetector,
    /// An uncommitted write changes the view, and so wakes this task. Without this delay, it would be repeated at once.
    voters_retry_at: Instant,
}

impl MembersController {
    pub fn new(fleet: &Fleet, retention: Duration, ec2: Ec2Factory) -> Self {
        Self {
            fleet: fleet.clone(),
            view: fleet.cluster.view(),
            terminations: TerminationTracker::new(ec2),
            retention,
            clock_jumps: ClockJumpDetector::default(),
            voters_retry_at: Instant::now(),
        }
    }

    /// Queries EC2 about the dead members and returns the next membership change.
    async fn plan_change(&mut self) -> Option<MembershipChange> {
        let view = Arc::clone(&self.view.borrow_and_update());
        let dead = plan::dead_instances(&view);
        let terminated = self.terminations.poll_terminated(dead).await;
        let removed = &self.fleet.overrides.newest().value.removed;
        let now = Instant::now();
        self.clock_jumps.record_reading(now, now_ms());
        let is_clock_stable = self.clock_jumps.is_stable_for(self.retention, now);
        let is_clock_in_sync = !clocks::skews(&view).contains_key(&self.fleet.node);
        // The wall clock measures how long a node has been dead. If that clock has jumped or disagrees with the other
        // nodes' clocks, use an infinite retention, so that no node is removed too early.
        let retention = match is_clock_stable && is_clock_in_sync {
            true => self.retention,
            false => Duration::MAX,
        };
        plan::next_change(&view, removed, terminated, retention, now_ms())
    }

    fn author(&self) -> String {
        format!("{} (members)", self.fleet.node)
    }

    /// Removes one terminated member without a quorum, if removing all terminated members would restore the quorum.
    async fn recover_quorum(&mut self) -> Outcome {
        let view = Arc::clone(&self.view.borrow());
        let terminated = self
            .terminations
            .poll_terminated(plan::dead_instances(&view))
            .await;
        match plan::removal_restoring_quorum(&view, terminated) {
            Some(change) => {
                let force = true;
                self.apply(&change, force).await
            }
            None => Outcome::Idle("no quorum: too few voters are live"),
        }
    }

    /// Writes `change` to the overrides. With `force`, the write needs no quorum.
    async fn apply(&self, change: &MembershipChange, force: bool) -> Outcome {
        tracing::info!(step = ?change, "changing the fleet's membership");
        let name = &self.author();
        let author = Author { name, force };
        let rewrite = |stored: &Overrides| Ok(updated_overrides(stored, change, author, now_ms()));
        outcome_of(self.fleet.overrides.rewrite(author, rewrite).await, force)
    }

    async fn change_voters(&mut self, change: &VoterChange) -> Outcome {
        if Instant::now() < self.voters_retry_at {
            let (until, reason) = (self.voters_retry_at, "the last change was not committed");
            return Outcome::Deferred { until, reason };
        }
        let (comment, force) = (change.comment(), change.force);
        tracing::info!(force, "{comment}");
        let rewrite = |stored: &Overrides| {
            Ok((stored.voters == *change.from).then(|| {
                let voters = change.to.clone();
                OverridesUpdate::new(
                    Overrides {
                        voters,
                        ..stored.clone()
                    },
                    comment.clone(),
                )
            }))
        };
        let name = &self.author();
        let written = self
            .fleet
            .overrides
            .rewrite(Author { name, force }, rewrite)
            .await;
        if !force && matches!(&written, Ok(Some(receipt)) if !receipt.committed) {
            self.voters_retry_at = Instant::now() + UNCOMMITTED_RETRY_DELAY;
        }
        outcome_of(written, force)
    }
}

fn outcome_of(written: Result<Option<WriteReceipt>, UpdateError>, is_forced: bool) -> Outcome {
    match written {
        Ok(Some(receipt)) if receipt.committed || is_forced => Outcome::Deferred {
            until: Instant::now(),
            reason: "more membership changes may be due",
        },
        Ok(_) => Outcome::defer(
            UNCOMMITTED_RETRY_DELAY,
            "waiting for a quorum to store the last change",
        ),
        Err(UpdateError::Write(WriteError::NotLeader { .. } | WriteError::Superseded)) => {
            Outcome::defer(
                UNCOMMITTED_RETRY_DELAY,
                "another node may have become the leader",
            )
        }
        Err(UpdateError::Write(WriteError::NoQuorum { .. })) => {
            Outcome::Idle("removing a node requires a quorum")
        }
        Err(error) => Outcome::Failed(with_causes(&error)),
    }
}

impl LeaderTask for MembersController {
    const NAME: &'static str = "members";
    const CATCH_UP_DELAY: Option<Duration> = None;

    async fn changed(&mut self) {
        if self.view.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    fn observe(&mut self, _: &View) {
        self.view.mark_unchanged();
    }

    async fn lead(&mut self, _: Term, _: &View) -> Outcome {
        match self.fleet.cluster.next_voter_change().await {
            Ok(Some(change)) => return self.change_voters(&change).await,
            Ok(None) => {}
            Err(error) => return outcome_of(Err(error.into()), false),
        }
        // Read the view again, because the `View` argument may be stale. The view may have changed after the argument
        // was read, but before `observe` marked the view as seen. Such a change does not wake this task again.
        let view = self.fleet.view();
        if view.lacks_established_quorum() {
            // Most members are live, but too few of them vote.
            return self.recover_quorum().await;
        }
        if !view.has_quorum() {
            return Outcome::Idle("removing a node requires a quorum");
        }
        // Independently of the membership, this task also gives the fleet an ID if it has none (I14).
        if let Err(error) = self.fleet.cluster.ensure_fleet_id(&self.author()).await {
            return Outcome::Failed(with_causes(&error));
        }
        let Some(change) = self.plan_change().await else {
            return Outcome::Done;
        };
        // Change one member at a time: a quorum must store the previous change first.
        let _lock = self.fleet.membership_lock.lock().await;
        if !self.fleet.overrides.ensure_committed(&self.author()).await {
            return Outcome::defer(
                UNCOMMITTED_RETRY_DELAY,
                "waiting for a quorum to store the last change",
            );
        }
        let force = false;
        self.apply(&change, force).await
    }
}

/// Applies `change` to a copy of `stored`. Returns `None` if the change is already in effect.
fn updated_overrides(
    stored: &Overrides,
    change: &MembershipChange,
    author: Author<'_>,
    now_ms: i64,
) -> Option<OverridesUpdate> {
    let mut overrides = stored.clone();
    let revision_comment = match change {
        MembershipChange::Readmit { node } => {
            let removal = overrides.removed.remove(node)?;
            format!(
                "readmit {node}, which has rejoined (removal reason: {})",
                removal.reason.as_str()
            )
        }
        MembershipChange::Remove { node, .. } if stored.removed.contains_key(node) => return None,
        MembershipChange::Remove {
            node,
            generation,
            reason,
        } => {
            let comment = match reason {
                RemovalReason::Terminated => "its EC2 instance was terminated",
                RemovalReason::Expired => "it was down for longer than the retention period",
                RemovalReason::Left | RemovalReason::Forgotten => reason.as_str(),
            };
            let provenance = Provenance {
                author: author.name.to_owned(),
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
            if author.force {
                overrides.voters.evict(node);
            }
            format!("forget {node}: {comment}")
        }
    };
    Some(OverridesUpdate::new(overrides, revision_comment))
}

/// The maximum drift between the wall clock and the monotonic clock from one reading to the next. A larger drift is a
/// *jump* of the wall clock, which happens when the clock is set or the machine is suspended.
const MAX_CLOCK_DRIFT_MS: u64 = 10_000;

/// Detects jumps of the wall clock. After a jump, a node's last-seen time no longer shows how long it has been dead.
#[derive(Debug, Default)]
struct ClockJumpDetector {
    /// The monotonic time, and the wall-clock time in Unix milliseconds.
    last_reading: Option<(Instant, i64)>,
    jumped_at: Option<Instant>,
}

impl ClockJumpDetector {
    /// Records a reading of the monotonic clock (`now`) and the wall clock (`now_ms`).
    fn record_reading(&mut self, now: Instant, now_ms: i64) {
        if let Some((last_instant, last_ms)) = self.last_reading.replace((now, now_ms)) {
            let elapsed_ms = i64::try_from((now - last_instant).as_millis()).unwrap_or(i64::MAX);
            let drift_ms = now_ms.saturating_sub(last_ms).saturating_sub(elapsed_ms);
            if drift_ms.unsigned_abs() > MAX_CLOCK_DRIFT_MS {
                tracing::warn!(
                    seconds = drift_ms / 1_000,
                    "the system clock jumped; suspending the expiry of dead nodes"
                );
                self.jumped_at = Some(now);
            }
        }
    }

    /// Returns whether the wall clock has run without a jump for the last `span`.
    fn is_stable_for(&self, span: Duration, now: Instant) -> bool {
        self.jumped_at
            .is_none_or(|jumped_at| now - jumped_at > span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_is_unstable_for_a_full_span_after_a_jump() {
        let (start, day) = (Instant::now(), Duration::from_secs(86_400));
        let mut detector = ClockJumpDetector::default();
        let mut is_stable = |monotonic_secs: u64, wall_clock_secs: i64| {
            let now = start + Duration::from_secs(monotonic_secs);
            detector.record_reading(now, wall_clock_secs * 1_000);
            detector.is_stable_for(day, now)
        };
        // The third reading has drifted by 8 s, which is tolerated.
        assert!(is_stable(0, 0) && is_stable(5, 5) && is_stable(10, 18));
        assert!(!is_stable(15, 900_000), "forward jump");
        assert!(
            !is_stable(86_400, 986_385),
            "less than a day after the jump"
        );
        assert!(is_stable(86_420, 986_405), "more than a day after the jump");
        assert!(!is_stable(86_425, 0), "backward jump");
    }
}
