//! The `health` check: the problems that `hafleet status` reports. The field `standing` is a result's [`CheckStatus`].

use super::{from_verdicts, pluralize};
use crate::answer::{CheckResult, CheckStatus, Datum};
use crate::partial_result::GatheredResults;
use crate::problem::{Level, Problem};

impl CheckResult {
    /// Converts a `health` result into the result of the narrower `check`. Keeps only the problems whose IDs start with
    /// `prefix`.
    pub fn filter_problems(self, check: &str, prefix: &str) -> Self {
        let is_known = self.standing().is_known();
        let problems = self.problems.into_iter().map(Problem::from);
        let problems: Vec<_> = problems
            .filter(|problem| problem.id.starts_with(prefix))
            .collect();
        // Do not turn UNKNOWN into OK, because the nodes that did not respond may have matching problems.
        if !is_known && problems.is_empty() {
            return Self {
                check: check.to_owned(),
                problems: Vec::new(),
                ..self
            };
        }
        Self {
            check: check.to_owned(),
            missing: self.missing,
            ..from_problems(problems)
        }
    }
}

/// Summarises the problems that are listed in `gathered`. This function detects no problems itself: the agent that
/// handles the query has already done that.
pub(super) fn run(gathered: &GatheredResults) -> CheckResult {
    let reported = gathered
        .partial_results
        .iter()
        .filter_map(|partial| partial.problems.clone());
    from_problems(reported.flatten().collect())
}

fn from_problems(problems: Vec<Problem>) -> CheckResult {
    let count_level = |level| {
        let matching = problems.iter().filter(|problem| problem.level == level);
        matching.count() as u64
    };
    let (critical, warnings) = (count_level(Level::Critical), count_level(Level::Warning));
    let summary = match (critical, warnings) {
        (0, 0) => "no problems".to_owned(),
        (0, warnings) => format!("{}, nothing critical", pluralize(warnings, "warning")),
        (critical, _) => format!(
            "{} affecting clients",
            pluralize(critical, "critical problem")
        ),
    };
    let statuses = problems.iter().map(|problem| problem.level.standing());
    let status = statuses.fold(CheckStatus::Ok, CheckStatus::worst);
    let performance = vec![
        Datum::count("critical", critical),
        Datum::count("warnings", warnings),
    ];
    CheckResult {
        standing: status.into(),
        problems: problems.into_iter().map(Into::into).collect(),
        ..from_verdicts(Vec::new(), summary, performance)
    }
}
