//! Evaluates routing tests, and finds the backend selection rules that no test covers.

use std::collections::BTreeSet;

use hafleet_model::spec::{Finding, RouteTest};

use super::Subject;
use super::way::{WHOLE, Way};
use crate::render::Rendered;
use crate::text::plain_words;

/// Returns the spec path of the rule at `line` (counted from 1) of `rendered`, whose lines are `lines`. The message
/// contains the rule's text if the path alone does not identify it.
pub(super) fn rule(rendered: &Rendered, lines: &[&str], line: usize) -> Option<Finding> {
    let path = rendered.origin(line)?;
    let text = lines.get(line.checked_sub(1)?)?.trim();
    let message = match path.as_str() {
        WHOLE => format!("line {line}: {text}"),
        "raw" | "template" => text.to_owned(),
        path if path.contains(".raw[") => text.to_owned(),
        _ => String::new(),
    };
    Some(Finding::new(path, message))
}

/// Returns a diagnostic for each of `tests` whose trace differs from its expectation.
pub fn faults(tests: &[RouteTest], traces: &[Result<Way, String>]) -> Vec<Finding> {
    let pairs = tests.iter().zip(traces).enumerate();
    let failures = pairs.filter_map(|(index, (test, trace))| {
        let failure = match trace {
            Ok(trace) => trace.fault(test)?,
            Err(reason) => reason.clone(),
        };
        let message = format!("{}: {failure}", test.url);
        Some(Finding::new(format!("tests[{index}]"), message))
    });
    failures.collect()
}

/// Further uncovered rules are only counted.
const MOST_NAMED: usize = 10;

/// Returns warnings for uncovered `rules`, in line order.
pub fn untested(mut rules: Vec<Finding>) -> Vec<Finding> {
    rules.sort_by_key(|rule| rule.line);
    let omitted = rules.len().saturating_sub(MOST_NAMED);
    let listed = rules.into_iter().take(MOST_NAMED).map(|rule| {
        let message = match rule.message.as_str() {
            "" => "not covered by any test".to_owned(),
            text => format!("not covered by any test: {text}"),
        };
        Finding { message, ..rule }
    });
    let summary = (omitted > 0).then(|| {
        let message = format!("{omitted} more backend selection rules are not covered by any test");
        Finding::new("tests", message)
    });
    listed.chain(summary).collect()
}

/// Returns the backend selection rules of `input` that none of `traces` used. Percentage routes are excluded, because a
/// dry run never takes them.
pub fn unreached(input: Subject<'_>, traces: &[Result<Way, String>]) -> Vec<Finding> {
    let covered = traces.iter().flatten().flat_map(|trace| &trace.rules);
    let covered: BTreeSet<_> = covered.map(|rule| (&*rule.path, &*rule.message)).collect();
    let lines: Vec<_> = input.rendered.body().lines().collect();
    let selection_rules = lines.iter().zip(1..).filter_map(|(text, line)| {
        let selects_backend = matches!(
            plain_words(text).as_slice(),
            ["use_backend" | "default_backend", ..]
        );
        let rule = selects_backend.then(|| rule(input.rendered, &lines, line))??;
        // Such a line implements any number of routes, which are listed separately below.
        (!rule.path.ends_with(".routes")).then_some(rule)
    });
    let routes = input
        .frontends
        .iter()
        .enumerate()
        .flat_map(|(frontend_index, frontend)| {
            let plain = frontend.routes.iter().enumerate();
            let plain = plain.filter(|(_, route)| route.is_plain());
            plain
                .map(move |(index, _)| Finding::new(format!("frontends[{frontend_index}].routes[{index}]"), ""))
        });
    let percentage_routes = input
        .frontends
        .iter()
        .enumerate()
        .flat_map(|(frontend_index, frontend)| {
            let percentage_routes = frontend.routes.iter().enumerate();
            let percentage_routes = percentage_routes.filter(|(_, route)| route.share.is_some());
            percentage_routes.map(move |(index, _)| format!("frontends[{frontend_index}].routes[{index}]"))
        });
    let percentage_routes: BTreeSet<_> = percentage_routes.collect();
    let mut seen = BTreeSet::new();
    let all = selection_rules.chain(routes);
    let uncovered = all.filter(|rule| !covered.contains(&(&*rule.path, &*rule.message)));
    let uncovered = uncovered.filter(|rule| !percentage_routes.contains(&rule.path));
    uncovered.filter(|rule| seen.insert((rule.path.clone(), rule.message.clone())))
        .collect()
}
