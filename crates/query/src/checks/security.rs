//! What a fleet lacks of what keeps it safe. Each node judges itself; a node that cannot is not taken for safe.

use super::{counted, of_verdicts};
use crate::answer::{Answer, Datum, Standing};
use crate::part::{Asked, Part};
use crate::problem::{Level, Problem};

pub(super) fn answer(asked: &Asked) -> Answer {
    let verdicts = asked.parts.iter().map(|part| part.verdict(judge(part)));
    let told = asked.parts.iter().filter_map(|part| part.problems.clone());
    let problems = Problem::merge(told.flatten());
    let of = |level| {
        problems
            .iter()
            .filter(|problem| problem.level == level)
            .count()
    };
    let (critical, warnings) = (of(Level::Critical), of(Level::Warning));
    let nodes = counted(asked.parts.len() as u64, "node");
    let summary = match critical + warnings {
        0 => format!("no known security problems on {nodes}"),
        1 => format!("1 security problem on {nodes}"),
        found => format!("{found} security problems on {nodes}"),
    };
    let performance = vec![
        Datum::count("critical", critical),
        Datum::count("warnings", warnings),
    ];
    Answer {
        problems: problems.into_iter().map(Into::into).collect(),
        ..of_verdicts(verdicts.collect(), summary, performance)
    }
}

fn judge(part: &Part) -> (Standing, String) {
    match &part.problems {
        None => (
            Standing::Unknown,
            format!(
                "agent version {} does not support this check; upgrade it",
                part.message.agent_version
            ),
        ),
        Some(problems) => {
            let worst = problems.iter().map(|problem| problem.level.standing());
            let ids: Vec<_> = problems.iter().map(|problem| problem.id.as_str()).collect();
            let words = match ids.is_empty() {
                true => "no known security problems".to_owned(),
                false => ids.join(", "),
            };
            (worst.fold(Standing::Ok, Standing::and), words)
        }
    }
}
