//! What it does to their backends when servers are restarted at once.

use super::{counted, of_verdicts};
use crate::answer::{Answer, Datum, Standing, Verdict};
use crate::part::{Asked, Part};
use crate::server::ServerState;
use crate::tally::{Tally, count, total};

pub(super) fn answer(asked: &Asked, servers: &[String]) -> Answer {
    let named = servers.join(", ");
    if asked.lacks_backends() {
        return Answer::unknown("", format!("no load balancer has a server named {named}"));
    }
    let verdicts: Vec<_> = asked.parts.iter().flat_map(verdicts).collect();
    let of = |standing| {
        let mut backends: Vec<_> = asked
            .tallies()
            .filter(|tally| judge(tally).0 == standing)
            .map(|tally| tally.backend.as_str())
            .collect();
        backends.sort_unstable();
        backends.dedup();
        backends
    };
    let summary = if !of(Standing::Critical).is_empty() {
        format!(
            "restarting {named} takes down {}",
            of(Standing::Critical).join(", ")
        )
    } else if !of(Standing::Unknown).is_empty() {
        format!(
            "cannot determine whether {} survives a restart of {named}",
            of(Standing::Unknown).join(", ")
        )
    } else if !of(Standing::Warning).is_empty() {
        format!(
            "restarting {named} leaves only backup servers in {}",
            of(Standing::Warning).join(", ")
        )
    } else {
        let backends = of(Standing::Ok);
        format!(
            "no backend goes down without {named}: {}",
            backends.join(", ")
        )
    };
    let left = asked
        .parts
        .iter()
        .flat_map(|part| &part.message.tallies)
        .map(|tally| count(&tally.remaining_active, ServerState::Up));
    let left = Datum::count("least_left", left.min().unwrap_or_default());
    of_verdicts(verdicts, summary, vec![left])
}

fn verdicts(part: &Part) -> Vec<Verdict> {
    if part.message.tallies.is_empty() {
        return vec![part.verdict((Standing::Ok, "has none of these servers".to_owned()))];
    }
    let tallies = part.message.tallies.iter();
    tallies.map(|tally| part.verdict(judge(tally))).collect()
}

/// Before and after. A backend of which nothing was up before is no better or worse for it, and is a no all the same:
/// it is down.
pub(super) fn judge(tally: &Tally) -> (Standing, String) {
    use ServerState::{GoingDown, Unchecked, Up};
    let Tally {
        backend,
        remaining_active,
        remaining_backup,
        ..
    } = tally;
    let up_after = count(remaining_active, Up);
    let change = format!(
        "{backend}: {} of {} up before, {up_after} of {} after",
        tally.up(),
        tally.total(),
        total(remaining_active)
    );
    let backups = count(remaining_backup, Up);
    let shaky = count(remaining_active, GoingDown) + count(remaining_backup, GoingDown);
    let unchecked = count(remaining_active, Unchecked) + count(remaining_backup, Unchecked);
    if up_after > 0 {
        return (Standing::Ok, change);
    }
    if backups > 0 {
        return (
            Standing::Warning,
            format!("{change}, and {} to take over", counted(backups, "backup")),
        );
    }
    if unchecked > 0 {
        return (
            Standing::Unknown,
            format!(
                "{change}, and {} without health checks",
                counted(unchecked, "other server")
            ),
        );
    }
    let shaky = match shaky {
        0 => String::new(),
        shaky => format!(
            ", and {} with failing health checks",
            counted(shaky, "other server")
        ),
    };
    (Standing::Critical, format!("{change}{shaky}"))
}
