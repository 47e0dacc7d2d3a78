//! Decides a watch. The last wave of a rollout is a watch too. The first rule that applies decides:
//!
//! 1. A change *fails* if a node rejects it, a backend goes down or traffic regresses. It is then reverted, unless its
//!    watch only reports failures or has expired.
//! 2. A change without a verdict waits, and is inconclusive once its watch is overdue or has expired.
//! 3. A superseded change waits until then too while a later change is watched, whose revert would restore it.
//! 4. A passed or inconclusive last wave waits until `settle` has elapsed, unless its rollout had no canary.
//! 5. Otherwise the watch ends with the change's [assessment](super::assessment), which omits [excused](super::excuses) failures.
//!
//! A watch *expires* with its command's `--wait`. A last wave is *overdue* 35 s after `settle`, and also fails if an
//! HAProxy stops. A revert leaves requests with the change's servers until [a restored one passes a check](super::server_checks).

use std::time::Duration;

use hafleet_model::watch::{ChangeOutcome, OutcomeKind};

/// The time after `settle` in which the nodes may still finish their analyses of a last wave.
const GRACE_PERIOD: Duration = Duration::from_secs(35);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Settling,
    Open,
    Overdue,
    /// The caller has stopped waiting, and may have accepted the change or moved on.
    Expired,
}

impl Phase {
    pub(crate) fn of_last_wave(elapsed: Duration, settle: Duration, had_canary: bool) -> Self {
        if elapsed >= settle + GRACE_PERIOD {
            Self::Overdue
        } else if elapsed < settle && had_canary {
            Self::Settling
        } else {
            Self::Open
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct WatchState {
    pub(crate) phase: Phase,
    pub(crate) reverts: bool,
    pub(crate) has_later_watch: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Wait,
    /// Revert the change for this reason.
    Revert(String),
    Finish(ChangeOutcome),
}

pub(crate) fn decide(mut assessed: ChangeOutcome, state: WatchState) -> Decision {
    let can_wait = state.phase < Phase::Overdue;
    match assessed.kind {
        OutcomeKind::Failed if state.reverts && state.phase != Phase::Expired => {
            Decision::Revert(assessed.reason)
        }
        OutcomeKind::Pending if can_wait => Decision::Wait,
        OutcomeKind::Pending => {
            assessed.kind = OutcomeKind::Inconclusive;
            if state.phase == Phase::Expired {
                (assessed.reason).insert_str(0, "--wait expired before the analysis ended: ");
            }
            Decision::Finish(assessed)
        }
        OutcomeKind::Superseded if can_wait && state.has_later_watch => Decision::Wait,
        OutcomeKind::Passed | OutcomeKind::Inconclusive if state.phase == Phase::Settling => {
            Decision::Wait
        }
        _ => Decision::Finish(assessed),
    }
}

#[cfg(test)]
mod tests {
    use OutcomeKind::{Failed, Inconclusive, Passed, Pending, Reverted, Superseded};

    use super::*;

    /// Returns the decision in each phase, from the first to the last.
    fn decisions(kind: OutcomeKind, reverts: bool, has_later_watch: bool) -> String {
        let phases = [Phase::Settling, Phase::Open, Phase::Overdue, Phase::Expired];
        let decisions = phases.map(|phase| {
            let state = WatchState {
                phase,
                reverts,
                has_later_watch,
            };
            match decide(ChangeOutcome::new(kind, "why"), state) {
                Decision::Wait => "wait".to_owned(),
                Decision::Revert(_) => "revert".to_owned(),
                Decision::Finish(outcome) => format!("{:?}", outcome.kind),
            }
        });
        decisions.join(" ")
    }

    #[test]
    fn failure_is_reverted_only_on_request_and_before_expiry() {
        for has_later_watch in [false, true] {
            let decide = |reverts| decisions(Failed, reverts, has_later_watch);
            assert_eq!(decide(true), "revert revert revert Failed");
            assert_eq!(decide(false), "Failed Failed Failed Failed");
        }
    }

    #[test]
    fn other_outcomes_are_never_reverted_and_wait_for_a_limited_time() {
        for (kind, expected) in [
            (Pending, "wait wait Inconclusive Inconclusive"),
            (Passed, "wait Passed Passed Passed"),
            (Inconclusive, "wait Inconclusive Inconclusive Inconclusive"),
            (Reverted, "Reverted Reverted Reverted Reverted"),
        ] {
            for has_later_watch in [false, true] {
                assert_eq!(decisions(kind, true, has_later_watch), expected);
            }
        }
    }

    #[test]
    fn superseded_change_waits_only_for_a_later_watch() {
        let decide = |has_later_watch| decisions(Superseded, true, has_later_watch);
        assert_eq!(decide(true), "wait wait Superseded Superseded");
        assert_eq!(decide(false), "Superseded Superseded Superseded Superseded");
    }

    #[test]
    fn last_wave_settles_only_after_a_canary() {
        let phases = |had_canary| {
            [29, 30, 64, 65].map(|seconds| {
                let [elapsed, settle] = [seconds, 30].map(Duration::from_secs);
                Phase::of_last_wave(elapsed, settle, had_canary)
            })
        };
        let (open, overdue) = (Phase::Open, Phase::Overdue);
        assert_eq!(phases(true), [Phase::Settling, open, open, overdue]);
        assert_eq!(phases(false), [open, open, open, overdue]);
    }
}
