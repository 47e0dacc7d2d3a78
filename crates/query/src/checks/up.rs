//! Whether a backend is up.

use super::{counted, of_standing, of_verdicts, on_backend};
use crate::answer::{Answer, Datum, Standing};
use crate::part::Asked;
use crate::server::ServerState;
use crate::tally::{Tally, count};
use crate::v1::{LeastServers, UpCheck};

pub(super) fn answer(asked: &Asked, check: &UpCheck) -> Answer {
    let backend = &check.backend;
    let judge = |tally: &Tally| limited(tally, check);
    let verdicts = match on_backend(asked, backend, judge) {
        Ok(verdicts) => verdicts,
        Err(answer) => return *answer,
    };
    let noes = of_standing(&verdicts, Standing::Critical);
    let unsure = of_standing(&verdicts, Standing::Unknown);
    let partly = of_standing(&verdicts, Standing::Warning);
    let all = verdicts.len();
    let summary = match (noes, unsure, partly) {
        (0, 0, 0) => format!(
            "{backend} is up on {}",
            counted(all as u64, "load balancer")
        ),
        (0, 0, partly) => {
            format!("{backend} is up, but degraded on {partly} of {all} load balancers")
        }
        (0, unsure, _) => {
            format!("{unsure} of {all} load balancers cannot determine whether {backend} is up")
        }
        (noes, ..) => format!("{backend} is not up on {noes} of {all} load balancers"),
    };
    let least_up = asked.tallies().map(Tally::up).min().unwrap_or_default();
    let most = asked.tallies().map(Tally::total).max().unwrap_or_default();
    let limit = |least: Option<LeastServers>| least.map(|least| i64::from(least.of(most)));
    let up = Datum {
        warn: limit(check.warn_below),
        crit: limit(check.crit_below),
        max: Some(i64::from(most)),
        ..Datum::count("least_up", least_up)
    };
    of_verdicts(verdicts, summary, vec![up])
}

/// The same where so many servers have to be up: with a limit, it alone says how many may be missing.
fn limited(tally: &Tally, check: &UpCheck) -> (Standing, String) {
    let (standing, words) = judge(tally);
    let lacks =
        |least: Option<LeastServers>| least.filter(|least| tally.up() < least.of(tally.total()));
    let needed = |least: LeastServers| format!("{words}, {} needed", least.of(tally.total()));
    if standing == Standing::Critical || standing == Standing::Unknown {
        return (standing, words);
    }
    match (lacks(check.crit_below), lacks(check.warn_below)) {
        (Some(least), _) => (Standing::Critical, needed(least)),
        (None, Some(least)) => (Standing::Warning, needed(least)),
        (None, None) if check.warn_below.is_some() && tally.up() > 0 => (Standing::Ok, words),
        (None, None) => (standing, words),
    }
}

/// A backend is up when an active server is. It is a warning when others are not, unless somebody wanted that, and when
/// only backups serve.
pub(super) fn judge(tally: &Tally) -> (Standing, String) {
    use ServerState::{GoingDown, GoingUp, Unchecked, Untested, Up};
    let (up, all) = (tally.up(), tally.total());
    let serving = up + count(&tally.active, GoingDown);
    let unchecked = count(&tally.active, Unchecked);
    let untested = count(&tally.active, Untested);
    let backups = count(&tally.backup, Up) + count(&tally.backup, GoingDown);
    let exceptions = tally.exceptions();
    if serving > 0 {
        let deliberate = ServerState::ALL
            .into_iter()
            .filter(|state| state.is_deliberate() || *state == Unchecked);
        let deliberate: u32 = deliberate.map(|state| count(&tally.active, state)).sum();
        let is_whole = up + deliberate + count(&tally.active, GoingUp) + untested == all;
        let standing = if is_whole {
            Standing::Ok
        } else {
            Standing::Warning
        };
        return (standing, format!("{up} of {all} up{exceptions}"));
    }
    if unchecked > 0 {
        let servers = counted(unchecked, "server");
        return (
            Standing::Unknown,
            format!("{servers} of {all} without health checks, and no other is up{exceptions}"),
        );
    }
    if untested > 0 {
        return (
            Standing::Unknown,
            format!("{untested} of {all} not checked yet, and no other is up{exceptions}"),
        );
    }
    if backups > 0 {
        let backups = counted(backups, "backup");
        return (
            Standing::Warning,
            format!("none of {all} up, and {backups} serving{exceptions}"),
        );
    }
    if count(&tally.backup, Unchecked) > 0 {
        return (
            Standing::Unknown,
            format!("none of {all} up, and the backups have no health checks{exceptions}"),
        );
    }
    (Standing::Critical, format!("none of {all} up{exceptions}"))
}
