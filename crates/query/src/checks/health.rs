//! Whether anything is wrong with a fleet.

use super::{counted, of_verdicts};
use crate::answer::{Answer, Datum, Standing};
use crate::part::Asked;
use crate::problem::{Level, Problem};

impl Answer {
    /// Of an answer about the health of a fleet, what is about `check` alone: the problems whose ids begin so.
    pub fn about(self, check: &str, prefix: &str) -> Self {
        let is_known = self.standing().is_known();
        let problems = self.problems.into_iter().map(Problem::from);
        let problems: Vec<_> = problems
            .filter(|problem| problem.id.starts_with(prefix))
            .collect();
        // Whether there are problems, who does not answer cannot say.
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
            ..of_problems(problems)
        }
    }
}

/// The problems are those that the agent that answers has judged, and stand in the parts.
pub(super) fn answer(asked: &Asked) -> Answer {
    let told = asked.parts.iter().filter_map(|part| part.problems.clone());
    of_problems(told.flatten().collect())
}

fn of_problems(problems: Vec<Problem>) -> Answer {
    let of = |level| {
        let found = problems.iter().filter(|problem| problem.level == level);
        found.count() as u64
    };
    let (critical, warnings) = (of(Level::Critical), of(Level::Warning));
    let summary = match (critical, warnings) {
        (0, 0) => "no problems".to_owned(),
        (0, warnings) => format!("{}, no client impact", counted(warnings, "warning")),
        (critical, _) => format!("{} affecting clients", counted(critical, "critical problem")),
    };
    let worst = problems.iter().map(|problem| problem.level.standing());
    let standing = worst.fold(Standing::Ok, Standing::and);
    let performance = vec![
        Datum::count("critical", critical),
        Datum::count("warnings", warnings),
    ];
    Answer {
        standing: standing.into(),
        problems: problems.into_iter().map(Into::into).collect(),
        ..of_verdicts(Vec::new(), summary, performance)
    }
}
