//! Something that is wrong, told the same way wherever it is told: what, why, and what to do next.

use std::fmt;

use jiff::Timestamp;
use serde::{Serialize, Serializer};

use crate::answer::Standing;
use crate::v1;
use crate::v1::problem::Level as Message;
use crate::wire::timestamp;

/// The most nodes that a line names.
const MOST_NAMED: usize = 4;

/// How bad a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Somebody may want it so.
    Information,
    /// It can wait until morning.
    Warning,
    /// It cannot wait.
    Critical,
}

impl Level {
    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Information => "information",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// How a question is answered that has found it.
    pub fn standing(self) -> Standing {
        match self {
            Self::Information => Standing::Ok,
            Self::Warning => Standing::Warning,
            Self::Critical => Standing::Critical,
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Something that is wrong on one node or on several.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
pub struct Problem {
    /// Its kind, by which alerts and runbooks know it: `haproxy-as-root`.
    pub id: String,
    /// How bad it is.
    pub level: Level,
    /// What it is about, besides nodes: a backend, `BACKEND/SERVER`, a certificate, a name in DNS; may be empty.
    pub subject: String,
    /// The nodes that have it, by id.
    pub nodes: Vec<String>,
    /// Since when, where that is known.
    pub since: Option<Timestamp>,
    /// What is wrong, without the nodes.
    pub sentence: String,
    /// Why, or what follows from it.
    pub cause: String,
    /// What to do: a command where there is one.
    pub next: String,
}

impl Problem {
    /// The id of the one problem that whoever asks has alone: their certificate ends soon.
    pub const OF_CALLER: &str = "your-certificate-ends";

    /// Puts together what several nodes say: one problem with one cause is one line. The worst come first, then those that
    /// most nodes have.
    pub fn merge(problems: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut merged: Vec<Self> = Vec::new();
        for problem in problems {
            let same = |other: &&mut Self| {
                let told = |problem: &Self| (problem.level, problem.id.clone());
                told(other) == told(&problem)
                    && other.subject == problem.subject
                    && other.sentence == problem.sentence
                    && other.cause == problem.cause
                    && other.next == problem.next
            };
            match merged.iter_mut().find(same) {
                Some(other) => {
                    other.nodes.extend(problem.nodes);
                    other.since = [other.since, problem.since].into_iter().flatten().min();
                }
                None => merged.push(problem),
            }
        }
        for problem in &mut merged {
            problem.nodes.sort_unstable();
            problem.nodes.dedup();
        }
        merged.sort_by(|one, other| {
            let order = |problem: &Self| (problem.level, problem.nodes.len());
            order(other).cmp(&order(one)).then(one.id.cmp(&other.id))
        });
        merged
    }

    /// "lb1, lb2, lb3, lb4 and 6 more".
    pub fn named_nodes(&self) -> String {
        hafleet_kit::abridged(&self.nodes, MOST_NAMED)
    }
}

/// Writes problems as released JSON of answers has them.
pub(crate) fn in_json<S: Serializer>(problems: &[v1::Problem], json: S) -> Result<S::Ok, S::Error> {
    json.collect_seq(problems.iter().cloned().map(Problem::from))
}

impl From<Problem> for v1::Problem {
    fn from(problem: Problem) -> Self {
        let level = match problem.level {
            Level::Information => Message::Information,
            Level::Warning => Message::Warning,
            Level::Critical => Message::Critical,
        };
        Self {
            id: problem.id,
            level: level.into(),
            node_ids: problem.nodes,
            sentence: problem.sentence,
            cause: problem.cause,
            next_step: problem.next,
            subject: problem.subject,
            since: problem.since.map(|since| timestamp(since.as_millisecond())),
        }
    }
}

impl From<v1::Problem> for Problem {
    /// A level that this version does not know is worth a look.
    fn from(message: v1::Problem) -> Self {
        let level = match message.level() {
            Message::Information => Level::Information,
            Message::Warning | Message::Unspecified => Level::Warning,
            Message::Critical => Level::Critical,
        };
        Self {
            id: message.id,
            level,
            nodes: message.node_ids,
            sentence: message.sentence,
            cause: message.cause,
            next: message.next_step,
            subject: message.subject,
            since: message
                .since
                .and_then(|since| Timestamp::from_second(since.seconds).ok()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(id: &str, level: Level, node: &str) -> Problem {
        Problem {
            id: id.into(),
            level,
            subject: String::new(),
            nodes: vec![node.into()],
            since: None,
            sentence: format!("{id} is wrong"),
            cause: String::new(),
            next: String::new(),
        }
    }

    #[test]
    fn what_several_nodes_have_is_one_line_and_the_worst_come_first() {
        let told = ["lb6", "lb1", "lb2", "lb3", "lb4", "lb5"]
            .map(|node| problem("common", Level::Warning, node));
        let others = [
            problem("rare", Level::Warning, "lb1"),
            problem("wanted", Level::Information, "lb1"),
            problem("bad", Level::Critical, "lb2"),
        ];
        let merged = Problem::merge(told.into_iter().chain(others));
        let ids: Vec<_> = merged.iter().map(|problem| problem.id.as_str()).collect();
        assert_eq!(ids, ["bad", "common", "rare", "wanted"]);
        assert_eq!(merged[1].named_nodes(), "lb1, lb2, lb3, lb4 and 2 more");
    }

    #[test]
    fn another_cause_is_another_line() {
        let one = problem("root", Level::Warning, "lb1");
        let other = Problem {
            cause: "the spec says so".into(),
            ..problem("root", Level::Warning, "lb2")
        };
        assert_eq!(Problem::merge([one, other]).len(), 2);
    }
}
