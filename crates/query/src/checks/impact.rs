//! The `restart-impact` check: whether backends stay up if the given servers restart at the same time.
//!
//! A [`PartialResult`] is one load balancer's data for the check. It has a [`Tally`] for each affected backend, which
//! counts the backend's servers by state. The `remaining_*` counts exclude the servers that restart.

use super::{from_verdicts, pluralize, unknown_result};
use crate::answer::{CheckResult, CheckStatus, Datum, Verdict};
use crate::partial_result::{GatheredResults, PartialResult};
use crate::server::ServerState;
use crate::tally::{Tally, count, total};

pub(super) fn run(gathered: &GatheredResults, servers: &[String]) -> CheckResult {
    let names = servers.join(", ");
    if gathered.lacks_backends() {
        return unknown_result(format!("no load balancer has a server named {names}"));
    }
    let verdicts: Vec<_> = gathered
        .partial_results
        .iter()
        .flat_map(node_verdicts)
        .collect();
    let backends_with = |status| {
        let mut backends: Vec<_> = gathered
            .tallies()
            .filter(|tally| {
                let (backend_status, _message) = evaluate(tally);
                backend_status == status
            })
            .map(|tally| tally.backend.as_str())
            .collect();
        backends.sort_unstable();
        backends.dedup();
        backends
    };
    let summary = if !backends_with(CheckStatus::Critical).is_empty() {
        format!(
            "restarting {names} takes down {}",
            backends_with(CheckStatus::Critical).join(", ")
        )
    } else if !backends_with(CheckStatus::Unknown).is_empty() {
        format!(
            "cannot determine whether {} survives a restart of {names}",
            backends_with(CheckStatus::Unknown).join(", ")
        )
    } else if !backends_with(CheckStatus::Warning).is_empty() {
        format!(
            "restarting {names} leaves only backup servers in {}",
            backends_with(CheckStatus::Warning).join(", ")
        )
    } else {
        let backends = backends_with(CheckStatus::Ok);
        format!(
            "no backend goes down without {names}: {}",
            backends.join(", ")
        )
    };
    let up_after_restart = gathered
        .partial_results
        .iter()
        .flat_map(|partial| &partial.message.tallies)
        .map(|tally| count(&tally.remaining_active, ServerState::Up));
    let fewest_up = Datum::count("least_left", up_after_restart.min().unwrap_or_default());
    from_verdicts(verdicts, summary, vec![fewest_up])
}

fn node_verdicts(partial: &PartialResult) -> Vec<Verdict> {
    if partial.message.tallies.is_empty() {
        return vec![partial.verdict((CheckStatus::Ok, "has none of these servers".to_owned()))];
    }
    let tallies = partial.message.tallies.iter();
    tallies
        .map(|tally| partial.verdict(evaluate(tally)))
        .collect()
}

/// Returns the status of one backend on one load balancer while the servers restart, with a message. A backend that is
/// already down is CRITICAL, even though the restart does not make it worse.
pub(super) fn evaluate(tally: &Tally) -> (CheckStatus, String) {
    use ServerState::{GoingDown, Unchecked, Up};
    let Tally {
        backend,
        remaining_active,
        remaining_backup,
        ..
    } = tally;
    let up_after = count(remaining_active, Up);
    let before_and_after = format!(
        "{backend}: {} of {} up before, {up_after} of {} after",
        tally.up(),
        tally.total(),
        total(remaining_active)
    );
    let backups = count(remaining_backup, Up);
    let failing = count(remaining_active, GoingDown) + count(remaining_backup, GoingDown);
    let unchecked = count(remaining_active, Unchecked) + count(remaining_backup, Unchecked);
    if up_after > 0 {
        return (CheckStatus::Ok, before_and_after);
    }
    if backups > 0 {
        return (
            CheckStatus::Warning,
            format!(
                "{before_and_after}, and {} to take over",
                pluralize(backups, "backup")
            ),
        );
    }
    if unchecked > 0 {
        return (
            CheckStatus::Unknown,
            format!(
                "{before_and_after}, and {} without health checks",
                pluralize(unchecked, "other server")
            ),
        );
    }
    let failing = match failing {
        0 => String::new(),
        failing => format!(
            ", and {} with failing health checks",
            pluralize(failing, "other server")
        ),
    };
    (
        CheckStatus::Critical,
        format!("{before_and_after}{failing}"),
    )
}
