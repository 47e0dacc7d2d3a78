//! Whether a backend survives a rolling restart.

use super::{Share, counted, of_standing, of_verdicts, on_backend};
use crate::answer::{Answer, Datum, Standing};
use crate::part::Asked;
use crate::server::ServerState;
use crate::tally::{Tally, count, total};
use crate::v1::RollingRestartCheck;

pub(super) fn answer(asked: &Asked, check: &RollingRestartCheck) -> Answer {
    let (backend, at_a_time) = (&check.backend, check.at_a_time);
    let min_up = Share(check.min_up_millionths);
    let verdicts = match on_backend(asked, backend, |tally| judge(tally, at_a_time, min_up)) {
        Ok(verdicts) => verdicts,
        Err(answer) => return *answer,
    };
    let noes = of_standing(&verdicts, Standing::Critical);
    let unsure = of_standing(&verdicts, Standing::Unknown);
    let question = format!("a rolling restart of {backend} ({at_a_time} at a time, {min_up} up)");
    let summary = match (noes, unsure) {
        (0, 0) => format!(
            "{} can tolerate {question}",
            counted(verdicts.len() as u64, "load balancer")
        ),
        (0, unsure) => format!(
            "{unsure} of {} load balancers cannot determine whether {question} is safe",
            verdicts.len()
        ),
        (noes, _) => format!(
            "{noes} of {} load balancers cannot tolerate {question}",
            verdicts.len()
        ),
    };
    let least_up = asked.tallies().map(Tally::up).min().unwrap_or_default();
    let most = asked.tallies().map(Tally::total).max().unwrap_or_default();
    let up = Datum {
        max: Some(i64::from(most)),
        ..Datum::count("least_up", least_up)
    };
    of_verdicts(verdicts, summary, vec![up])
}

/// Whether enough active servers stay up when `at_a_time` of those that are up restart.
///
/// Only `UP` counts as up: not what is failing checks or drained, and no backups, which take traffic only when no active
/// server does. What is not checked may be up: it decides nothing, and where it would have to, nobody knows.
pub(super) fn judge(tally: &Tally, at_a_time: u32, min_up: Share) -> (Standing, String) {
    let (all, up) = (tally.total(), tally.up());
    let needed = min_up.of(all).max(1);
    let unchecked = count(&tally.active, ServerState::Unchecked);
    let left = up.saturating_sub(at_a_time);
    let left_at_best = (up + unchecked).saturating_sub(at_a_time);
    let exceptions = tally.exceptions();
    if all == 0 {
        let backups = match total(&tally.backup) {
            0 => String::new(),
            backups => format!(" (not counting {})", counted(backups, "backup")),
        };
        (
            Standing::Critical,
            format!("{} has no active server{backups}", tally.backend),
        )
    } else if left >= needed {
        (
            Standing::Ok,
            format!("{up} of {all} up, {left} during a restart, {needed} needed{exceptions}"),
        )
    } else if left_at_best >= needed {
        let unchecked = counted(unchecked, "server");
        (
            Standing::Unknown,
            format!(
                "{up} of {all} confirmed up, {needed} needed during a restart, and {unchecked} \
                 without health checks{exceptions}"
            ),
        )
    } else {
        (
            Standing::Critical,
            format!("{up} of {all} up, {left} during a restart, {needed} needed{exceptions}"),
        )
    }
}
