//! The `security` check, which reports missing protections. Each node audits itself, and lists its problems in its
//! [`PartialResult`]. A node's status is UNKNOWN if its agent is too old to run the audit.

use super::{from_verdicts, pluralize};
use crate::answer::{CheckResult, CheckStatus, Datum};
use crate::partial_result::{GatheredResults, PartialResult};
use crate::problem::{Level, Problem};

pub(super) fn run(gathered: &GatheredResults) -> CheckResult {
    let verdicts = gathered
        .partial_results
        .iter()
        .map(|partial| partial.verdict(evaluate(partial)));
    let reported = gathered
        .partial_results
        .iter()
        .filter_map(|partial| partial.problems.clone());
    let problems = Problem::merge(reported.flatten());

    let count_level = |level| {
        problems
            .iter()
            .filter(|problem| problem.level == level)
            .count()
    };
    let (critical, warnings) = (count_level(Level::Critical), count_level(Level::Warning));
    let nodes = pluralize(gathered.partial_results.len() as u64, "node");
    let summary = match critical + warnings {
        0 => format!("no known security problems on {nodes}"),
        1 => format!("1 security problem on {nodes}"),
        count => format!("{count} security problems on {nodes}"),
    };
    let perfdata = vec![
        Datum::count("critical", critical),
        Datum::count("warnings", warnings),
    ];
    CheckResult {
        problems: problems.into_iter().map(Into::into).collect(),
        ..from_verdicts(verdicts.collect(), summary, perfdata)
    }
}

fn evaluate(partial: &PartialResult) -> (CheckStatus, String) {
    match &partial.problems {
        None => (
            CheckStatus::Unknown,
            format!(
                "agent version {} does not support this check; upgrade it",
                partial.message.agent_version
            ),
        ),
        Some(problems) => {
            let statuses = problems.iter().map(|problem| problem.level.standing());
            let ids: Vec<_> = problems.iter().map(|problem| problem.id.as_str()).collect();
            let message = match ids.is_empty() {
                true => "no known security problems".to_owned(),
                false => ids.join(", "),
            };
            (statuses.fold(CheckStatus::Ok, CheckStatus::worst), message)
        }
    }
}
