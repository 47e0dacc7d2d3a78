//! How many connections clients have, over all load balancers.

use super::{counted, of_verdicts};
use crate::answer::{Answer, Datum, Standing};
use crate::part::{Asked, Part};
use crate::v1::ConnectionsCheck;

pub(super) fn answer(asked: &Asked, check: &ConnectionsCheck) -> Answer {
    let (warn, crit) = (check.warn, check.crit);
    let current = |part: &Part| part.connections().unwrap_or_default();
    let sum = asked.parts.iter().map(current).fold(0, u64::saturating_add);
    // A threshold of 10 is the range 0 to 10, outside of which it alerts (Monitoring Plugins Development Guidelines,
    // "Threshold and Ranges").
    let is_outside = |limit: Option<u64>| limit.is_some_and(|limit| sum > limit);
    let standing = if is_outside(crit) {
        Standing::Critical
    } else if is_outside(warn) {
        Standing::Warning
    } else {
        Standing::Ok
    };
    let verdicts = asked.parts.iter().map(|part| {
        let all = counted(current(part), "connection");
        let words = match part.message.old_connections {
            0 => all,
            old => format!("{all}, including {old} on old processes"),
        };
        part.verdict((Standing::Ok, words))
    });
    let limit = |limit: Option<u64>| limit.map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
    let figure = Datum {
        warn: limit(warn),
        crit: limit(crit),
        ..Datum::count("current", sum)
    };
    let summary = format!(
        "{} on {}",
        counted(sum, "connection"),
        counted(asked.parts.len() as u64, "load balancer")
    );
    let answer = of_verdicts(verdicts.collect(), summary, vec![figure]);
    Answer {
        standing: standing.into(),
        ..answer
    }
}
