//! Formats the health summary and the problems at the top of `hafleet status`.

use hafleet_api::v1::{self, problem::Level};
use hafleet_kit::display;

use crate::layout::wrap;
use crate::print::sanitize_line;

const MAX_DETAILED_PROBLEMS: usize = 5;
/// The column at which a problem's age is aligned, if the terminal is wide enough.
const AGE_COLUMN: usize = 88;
const MAX_AGE_WIDTH: usize = 12;
/// The column at which a problem's description starts.
const INDENT: usize = 10;

/// Formats the summary line, then each problem and its suggested remedy. Wraps lines at `width` columns, if given.
pub(crate) fn format_health(status: &v1::FleetStatus, width: Option<u16>) -> String {
    let with_level = |level: Level| {
        status
            .problems
            .iter()
            .filter(move |problem| problem.level() == level)
    };
    let critical = with_level(Level::Critical).count();
    let warnings = with_level(Level::Warning).count();
    // `judged` is false if the agent is too old to evaluate health.
    let summary = match (status.judged, critical, warnings) {
        (false, ..) => "health unknown; upgrade this agent".to_owned(),
        (true, 0, 0) => "healthy".to_owned(),
        (true, 0, 1) => "1 warning, nothing critical".to_owned(),
        (true, 0, warnings) => format!("{warnings} warnings, nothing critical"),
        (true, 1, _) => "1 critical problem affects clients".to_owned(),
        (true, critical, _) => format!("{critical} critical problems affect clients"),
    };
    let mut lines = vec![format!(
        "{}: {summary} (as seen by {})",
        status.fleet, status.node_id
    )];

    // Show the first few problems in full, critical problems before warnings. For the rest, list only the IDs.
    let critical_and_warnings: Vec<_> = with_level(Level::Critical)
        .chain(with_level(Level::Warning))
        .collect();
    let now = status.at.as_ref().map_or(0, |time| time.seconds);
    let detailed_count = critical_and_warnings.len().min(MAX_DETAILED_PROBLEMS);
    let (detailed, remaining) = critical_and_warnings.split_at(detailed_count);
    for problem in detailed {
        lines.extend(format_problem(problem, now, width));
    }
    if !remaining.is_empty() {
        let ids: Vec<_> = remaining
            .iter()
            .map(|problem| problem.id.as_str())
            .collect();
        let line = format!(
            "and {} more ({}); run `hafleet check health` for the full list",
            remaining.len(),
            ids.join(", ")
        );
        lines.push(wrap(&line, INDENT, width));
    }

    // Suggest `hafleet explain` for the problems that were shown in full. Several problems can have the same ID.
    let mut ids: Vec<&str> = Vec::new();
    for problem in detailed {
        if !ids.contains(&problem.id.as_str()) {
            ids.push(&problem.id);
        }
    }
    if !ids.is_empty() {
        // Commands are not wrapped, so that they can be copied.
        let ids = sanitize_line(&ids.join(" "));
        lines.push(format!("details   $ hafleet explain {ids}"));
    }

    let notices: Vec<_> = with_level(Level::Information)
        .map(|problem| problem.sentence.as_str())
        .collect();
    if !notices.is_empty() {
        let notices = format!("info      {}", notices.join("; "));
        lines.push(wrap(&notices, INDENT, width));
    }
    lines.join("\n")
}

/// Formats one problem: a headline with the problem's age, the cause, and the remedy. `now` is in Unix seconds.
fn format_problem(problem: &v1::Problem, now: i64, width: Option<u16>) -> Vec<String> {
    let level = match problem.level() {
        Level::Critical => "CRITICAL",
        _ => "WARNING",
    };
    let age = problem.since.as_ref().map(|since| {
        let seconds = now.saturating_sub(since.seconds).max(0);
        format!("for {}", display::format_seconds(seconds.unsigned_abs()))
    });
    let headline = sanitize_line(&format!("{level:<8}  {}", problem.sentence));
    let age_column = width.map_or(AGE_COLUMN, |width| {
        usize::from(width).saturating_sub(MAX_AGE_WIDTH)
    });
    let age_column = age_column.min(AGE_COLUMN);
    let headline = match age {
        Some(age) => format!("{headline:<age_column$}  {age}"),
        None => headline,
    };
    let mut lines = vec![wrap(&headline, INDENT, width)];
    if !problem.cause.is_empty() {
        let cause = sanitize_line(&format!("          {}", problem.cause));
        lines.push(wrap(&cause, INDENT, width));
    }
    let next_step = sanitize_line(&problem.next_step);
    if next_step.starts_with("hafleet ") {
        // Commands are not wrapped, so that they can be copied.
        lines.push(format!("          $ {next_step}"));
    } else if !next_step.is_empty() {
        lines.push(wrap(&format!("          {next_step}"), INDENT, width));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(id: &str, level: Level) -> v1::Problem {
        v1::Problem {
            id: id.to_owned(),
            level: level.into(),
            sentence: format!("{id} happens"),
            cause: "a server failed".into(),
            next_step: "hafleet nodes".into(),
            since: Some(pbjson_types::Timestamp {
                seconds: 40,
                nanos: 0,
            }),
            ..v1::Problem::default()
        }
    }

    fn status(problems: Vec<v1::Problem>) -> v1::FleetStatus {
        v1::FleetStatus {
            fleet: "shop".into(),
            node_id: "lb1".into(),
            at: Some(pbjson_types::Timestamp {
                seconds: 100,
                nanos: 0,
            }),
            problems,
            judged: true,
            ..v1::FleetStatus::default()
        }
    }

    #[test]
    fn first_line_summarises_health() {
        assert_eq!(
            format_health(&status(Vec::new()), None),
            "shop: healthy (as seen by lb1)"
        );
        let from_old_agent = v1::FleetStatus {
            judged: false,
            ..status(Vec::new())
        };
        let output = format_health(&from_old_agent, None);
        assert!(output.contains("health unknown"), "{output}");
    }

    #[test]
    fn critical_problem_is_shown_in_full_before_info_notices() {
        let problems = vec![
            problem("a", Level::Critical),
            problem("b", Level::Information),
        ];
        let output = format_health(&status(problems), None);
        let lines: Vec<_> = output.lines().collect();
        assert_eq!(
            lines[0],
            "shop: 1 critical problem affects clients (as seen by lb1)"
        );
        assert!(
            lines[1].starts_with("CRITICAL  a happens") && lines[1].ends_with("for 60 s"),
            "{output}"
        );
        assert_eq!(lines[3], "          $ hafleet nodes");
        assert_eq!(lines[4], "details   $ hafleet explain a");
        assert_eq!(lines[5], "info      b happens");
    }

    #[test]
    fn long_problem_list_is_truncated() {
        let output = format_health(&status(vec![problem("a", Level::Warning); 9]), None);
        // One summary line, three lines for each of five problems, and the "and 4 more" and `hafleet explain` lines.
        assert_eq!(output.lines().count(), 1 + 5 * 3 + 2);
        assert!(output.contains("and 4 more"), "{output}");
    }

    #[test]
    fn lines_wrap_to_terminal_width_except_commands() {
        let long_problem = v1::Problem {
            sentence: "clients of site get errors: 31 of 100 requests failed since revision 1.7 was applied".into(),
            cause: "revision 1.7 by ada removed the route for www.example.com, and no other route matches".into(),
            next_step: "hafleet rollback 1.6 --expect 1.7 --wait 30s -m 'clients of site got errors since 1.7'".into(),
            ..problem("errors", Level::Critical)
        };
        let output = format_health(&status(vec![long_problem.clone()]), Some(80));
        let (commands, others): (Vec<_>, Vec<_>) =
            output.lines().partition(|line| line.contains("$ hafleet"));
        assert!(
            others.iter().all(|line| line.chars().count() <= 80),
            "{output}"
        );
        assert!(commands[0].ends_with(&long_problem.next_step), "{output}");
        assert!(commands[1].ends_with("hafleet explain errors"), "{output}");
        assert!(output.contains("for 60 s"), "{output}");
    }
}
