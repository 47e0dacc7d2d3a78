//! Check results in the format of Nagios plugins: a status, a summary line with performance data, and details.
//!
//! A [`CheckResult`] is the result of one check. It contains:
//!
//! - [`CheckStatus`]: the status, such as OK or CRITICAL. Protobuf fields of this type are named `standing`.
//! - [`Problem`]: a fault that the check found, with its cause and remedy.
//! - [`Verdict`]: one node's result. Its field `words` is the message.
//! - [`Missing`]: a node that did not respond.
//! - [`Datum`]: one value of the performance data.

use std::fmt;

use serde::Serializer;

use crate::problem::Problem;
pub use crate::v1::{
    CheckAnswer as CheckResult, MissingNode as Missing, NodeVerdict as Verdict,
    PerformanceDatum as Datum, Standing as CheckStatus,
};

/// The maximum number of verdicts in a result. The most severe are kept.
pub const MAX_VERDICTS: usize = 100;

impl CheckStatus {
    /// Returns the exit code that Nagios expects for this status.
    pub fn exit_status(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::Warning => 1,
            Self::Critical => 2,
            Self::Unknown | Self::Unspecified => 3,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
            Self::Unknown | Self::Unspecified => "UNKNOWN",
        }
    }

    pub fn is_known(self) -> bool {
        !matches!(self, Self::Unknown | Self::Unspecified)
    }

    /// Returns the more severe of two statuses. CRITICAL outranks UNKNOWN, because one known failure fails the check
    /// regardless of any missing data.
    #[must_use]
    pub fn worst(self, other: Self) -> Self {
        if other.severity() > self.severity() {
            other
        } else {
            self
        }
    }

    pub(crate) fn severity(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::Warning => 1,
            Self::Unknown | Self::Unspecified => 2,
            Self::Critical => 3,
        }
    }
}

impl fmt::Display for CheckStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Serializes a protobuf status field, which is an integer, as a lowercase name such as `ok`.
pub(crate) fn serialize_standing<S: Serializer>(
    standing: &i32,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let standing = CheckStatus::try_from(*standing).unwrap_or_default();
    serializer.serialize_str(&standing.as_str().to_lowercase())
}

impl Datum {
    /// Creates a performance value with a minimum of 0.
    pub fn count(label: &str, value: impl TryInto<i64>) -> Self {
        Self {
            label: label.to_owned(),
            value: value.try_into().unwrap_or(i64::MAX),
            min: Some(0),
            ..Self::default()
        }
    }
}

impl fmt::Display for Datum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The plugin format is `label=value;warn;crit;min;max`, without trailing empty fields.
        let numbers = [Some(self.value), self.warn, self.crit, self.min, self.max];
        let fields: Vec<_> = numbers
            .iter()
            .map(|number| number.map(|value| value.to_string()).unwrap_or_default())
            .collect();
        write!(
            f,
            "{}={}",
            self.label,
            fields.join(";").trim_end_matches(';')
        )
    }
}

impl CheckResult {
    /// Creates an UNKNOWN result. `check` is the name of the check, and may be empty if the caller sets it later.
    pub fn unknown(check: &str, summary: impl Into<String>) -> Self {
        Self {
            check: check.to_owned(),
            standing: CheckStatus::Unknown.into(),
            summary: summary.into(),
            ..Self::default()
        }
    }

    /// Returns whether `verdict` gets its own line in the output. Normally every verdict does. If the result lists
    /// problems, only UNKNOWN verdicts get a line, because the problems already explain the other verdicts.
    fn should_print(&self, verdict: &Verdict) -> bool {
        self.problems.is_empty() || !verdict.standing().is_known()
    }

    /// Formats the plugin output: the summary line with the performance data, then the problems and per-node details.
    pub fn plugin_output(&self) -> String {
        let name = self.check.to_uppercase();
        let summary = sanitize(&self.summary);
        let mut text = format!("{name} {} - {summary}", self.standing());
        if !self.performance.is_empty() {
            let performance: Vec<_> = self.performance.iter().map(ToString::to_string).collect();
            text = format!("{text} | {}", performance.join(" "));
        }
        for problem in self.problems.iter().cloned() {
            text.push_str(&format_problem(&problem.into()));
        }
        for verdict in self
            .verdicts
            .iter()
            .filter(|verdict| self.should_print(verdict))
        {
            let (standing, message) = (verdict.standing(), sanitize(&verdict.words));
            text = format!("{text}\n{}: {standing}: {message}", verdict.node_id);
        }
        if self.omitted > 0 {
            text = format!("{text}\nand {} more", self.omitted);
        }
        for missing in &self.missing {
            text = format!(
                "{text}\n{}: no response: {}",
                missing.node_id,
                sanitize(&missing.reason)
            );
        }
        text
    }
}

/// Formats a problem as up to three lines, each preceded by a newline.
fn format_problem(problem: &Problem) -> String {
    let (level, sentence) = (problem.level, sanitize(&problem.symptom));
    let nodes = sanitize(&problem.node_list());
    let mut text = format!("\n{level}: {sentence} ({nodes}) [{}]", problem.id);
    for line in [&problem.cause, &problem.remedy] {
        if !line.is_empty() {
            text = format!("{text}\n  {}", sanitize(line));
        }
    }
    text
}

/// Replaces control characters and `|` with spaces. In plugin output, a newline would end the line, and `|` would start
/// the performance data.
fn sanitize(text: &str) -> String {
    let is_safe = |c: char| c != '|' && !c.is_control();
    text.chars()
        .map(|c| if is_safe(c) { c } else { ' ' })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::v1;

    #[test]
    fn severity_order_is_ok_warning_unknown_critical() {
        use CheckStatus::{Critical, Ok, Unknown, Warning};
        for (left, right, expected) in [
            (Ok, Ok, Ok),
            (Ok, Warning, Warning),
            (Warning, Unknown, Unknown),
            (Unknown, Ok, Unknown),
            (Unknown, Critical, Critical),
            (Critical, Warning, Critical),
        ] {
            assert_eq!(left.worst(right), expected, "{left} {right}");
            assert_eq!(right.worst(left), expected, "{right} {left}");
        }
    }

    #[test]
    fn first_line_has_the_performance_data() {
        let datum = Datum {
            warn: Some(500),
            crit: Some(800),
            ..Datum::count("current", 123)
        };
        let answer = CheckResult {
            performance: vec![datum, Datum::count("lbs", 3)],
            ..CheckResult::unknown("connections", "123 open|\nnow")
        };
        assert_eq!(
            answer.plugin_output(),
            "CONNECTIONS UNKNOWN - 123 open  now | current=123;500;800;0 lbs=3;;;0"
        );
    }

    #[test]
    fn json_keeps_the_released_field_names() {
        let verdict = Verdict {
            node_id: "lb1".into(),
            standing: CheckStatus::Warning.into(),
            words: "1 of 2 up".into(),
        };
        let missing = Missing {
            node_id: "lb2".into(),
            reason: "node is dead".into(),
        };
        let problem = v1::Problem {
            id: "dns-stale".into(),
            level: v1::problem::Level::Critical.into(),
            node_ids: vec!["lb1".into()],
            next_step: "hafleet dns".into(),
            ..v1::Problem::default()
        };
        let answer = CheckResult {
            performance: vec![Datum::count("up", 1)],
            verdicts: vec![verdict],
            missing: vec![missing],
            problems: vec![problem],
            ..CheckResult::unknown("up", "no data")
        };
        let expected = json!({
            "check": "up",
            "standing": "unknown",
            "summary": "no data",
            "performance": [
                {"label": "up", "value": 1, "warn": null, "crit": null, "min": 0, "max": null},
            ],
            "verdicts": [{"lb": "lb1", "standing": "warning", "words": "1 of 2 up"}],
            "omitted": 0,
            "missing": [{"lb": "lb2", "reason": "node is dead"}],
            "problems": [{
                "id": "dns-stale", "level": "critical", "subject": "", "nodes": ["lb1"],
                "since": null, "sentence": "", "cause": "", "next": "hafleet dns",
            }],
        });
        assert_eq!(json!(answer), expected);
    }
}
