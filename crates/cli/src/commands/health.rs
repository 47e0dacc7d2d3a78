//! What is wrong with the fleet, at the top of `hafleet status`.

use hafleet_api::v1::{self, problem::Level};
use hafleet_kit::words;

use crate::layout::wrapped;
use crate::print::within_line;

/// The most problems that are told in full.
const IN_FULL: usize = 5;
/// Where the time stands, in columns, if there is room for it.
const WIDTH: usize = 88;
/// The most that it takes.
const TIME: usize = 12;
/// Where the words of a problem begin.
const INDENT: usize = 10;

/// The verdict, and the problems with what to do about each, in at most `width` columns if that is given.
pub(crate) fn verdict(status: &v1::FleetStatus, width: Option<u16>) -> String {
    let of = |level: Level| {
        status
            .problems
            .iter()
            .filter(move |problem| problem.level() == level)
    };
    let (critical, warnings) = (of(Level::Critical).count(), of(Level::Warning).count());
    let words = match (status.judged, critical, warnings) {
        (false, ..) => "health unknown; upgrade this agent".to_owned(),
        (true, 0, 0) => "healthy".to_owned(),
        (true, 0, 1) => "1 warning, no client impact".to_owned(),
        (true, 0, warnings) => format!("{warnings} warnings, no client impact"),
        (true, 1, _) => "1 critical problem affects clients".to_owned(),
        (true, critical, _) => format!("{critical} critical problems affect clients"),
    };
    let mut lines = vec![format!(
        "{}: {words} (as seen by {})",
        status.fleet, status.node_id
    )];
    let serious: Vec<_> = of(Level::Critical).chain(of(Level::Warning)).collect();
    let now = status.at.as_ref().map_or(0, |at| at.seconds);
    for problem in serious.iter().take(IN_FULL) {
        lines.extend(told(problem, now, width));
    }
    if let Some(more) = serious.get(IN_FULL..).filter(|more| !more.is_empty()) {
        let ids: Vec<_> = more.iter().map(|problem| problem.id.as_str()).collect();
        let more = format!(
            "and {} more ({}); run `hafleet check health` for the full list",
            more.len(),
            ids.join(", ")
        );
        lines.push(wrapped(&more, INDENT, width));
    }
    let mut ids: Vec<&str> = Vec::new();
    for problem in serious.iter().take(IN_FULL) {
        if !ids.contains(&problem.id.as_str()) {
            ids.push(&problem.id);
        }
    }
    if !ids.is_empty() {
        // In one line, to be copied.
        let ids = within_line(&ids.join(" "));
        lines.push(format!("details   $ hafleet explain {ids}"));
    }
    let also: Vec<_> = of(Level::Information)
        .map(|problem| problem.sentence.as_str())
        .collect();
    if !also.is_empty() {
        let also = format!("info      {}", also.join("; "));
        lines.push(wrapped(&also, INDENT, width));
    }
    lines.join("\n")
}

fn told(problem: &v1::Problem, now: i64, width: Option<u16>) -> Vec<String> {
    let level = match problem.level() {
        Level::Critical => "CRITICAL",
        _ => "WARNING",
    };
    let since = problem.since.as_ref().map(|since| {
        let seconds = now.saturating_sub(since.seconds).max(0);
        format!("for {}", words::span(seconds.unsigned_abs()))
    });
    let first = within_line(&format!("{level:<8}  {}", problem.sentence));
    let room = width.map_or(WIDTH, |width| usize::from(width).saturating_sub(TIME));
    let room = room.min(WIDTH);
    let first = match since {
        Some(since) => format!("{first:<room$}  {since}"),
        None => first,
    };
    let mut lines = vec![wrapped(&first, INDENT, width)];
    if !problem.cause.is_empty() {
        let cause = within_line(&format!("          {}", problem.cause));
        lines.push(wrapped(&cause, INDENT, width));
    }
    let next_step = within_line(&problem.next_step);
    if next_step.starts_with("hafleet ") {
        // In one line, to be copied.
        lines.push(format!("          $ {next_step}"));
    } else if !next_step.is_empty() {
        lines.push(wrapped(&format!("          {next_step}"), INDENT, width));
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
            cause: "somebody did it".into(),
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
    fn the_first_line_is_the_verdict() {
        assert_eq!(
            verdict(&status(Vec::new()), None),
            "shop: healthy (as seen by lb1)"
        );
        let old = v1::FleetStatus {
            judged: false,
            ..status(Vec::new())
        };
        let told = verdict(&old, None);
        assert!(told.contains("health unknown"), "{told}");
        let problems = vec![
            problem("a", Level::Critical),
            problem("b", Level::Information),
        ];
        let told = verdict(&status(problems), None);
        let lines: Vec<_> = told.lines().collect();
        assert_eq!(lines[0], "shop: 1 critical problem affects clients (as seen by lb1)");
        assert!(
            lines[1].starts_with("CRITICAL  a happens") && lines[1].ends_with("for 60 s"),
            "{told}"
        );
        assert_eq!(lines[3], "          $ hafleet nodes");
        assert_eq!(lines[4], "details   $ hafleet explain a");
        assert_eq!(lines[5], "info      b happens");
    }

    #[test]
    fn many_problems_do_not_fill_the_screen() {
        let told = verdict(&status(vec![problem("a", Level::Warning); 9]), None);
        assert_eq!(told.lines().count(), 1 + 5 * 3 + 2);
        assert!(told.contains("and 4 more"), "{told}");
    }
    #[test]
    fn a_narrow_terminal_has_lines_of_its_own_width_but_for_commands() {
        let long = v1::Problem {
            sentence: "clients of site get errors: 31 of 100 requests since 1.7 runs on all nodes".into(),
            cause: "revision 1.7 by ada took away the route for www.example.com, and no other one fits".into(),
            next_step: "hafleet rollback 1.6 --expect 1.7 --wait 30s -m 'clients of site got errors since 1.7'".into(),
            ..problem("errors", Level::Critical)
        };
        let told = verdict(&status(vec![long.clone()]), Some(80));
        let (commands, others): (Vec<_>, Vec<_>) =
            told.lines().partition(|line| line.contains("$ hafleet"));
        assert!(
            others.iter().all(|line| line.chars().count() <= 80),
            "{told}"
        );
        assert!(commands[0].ends_with(&long.next_step), "{told}");
        assert!(commands[1].ends_with("hafleet explain errors"), "{told}");
        assert!(told.contains("for 60 s"), "{told}");
    }
}
