//! Evaluates routing tests, and finds the backend selection rules that no test covers.

use std::collections::BTreeSet;

use hafleet_model::spec::{Diagnostic, RouteTest};

use super::DryRunInput;
use super::trace::{HAPROXY_CFG_PATH, RouteTrace};
use crate::render::RenderedConfig;
use crate::text::plain_words;

/// Identifies the rule at the 1-based `line` of `rendered`, whose body is split into `lines`. The returned `Diagnostic`
/// is only a location: the rule's spec path and, if the path alone is ambiguous, the rule's text as its message.
pub(super) fn rule_at(
    rendered: &RenderedConfig,
    lines: &[&str],
    line: usize,
) -> Option<Diagnostic> {
    let path = rendered.origin(line)?;
    let text = lines.get(line.checked_sub(1)?)?.trim();
    let message = match path.as_str() {
        HAPROXY_CFG_PATH => format!("line {line}: {text}"),
        "raw" | "template" => text.to_owned(),
        path if path.contains(".raw[") => text.to_owned(),
        _ => String::new(),
    };
    Some(Diagnostic::new(path, message))
}

/// Returns a diagnostic for each of `tests` whose trace differs from its expectation.
pub fn failed_tests(tests: &[RouteTest], traces: &[Result<RouteTrace, String>]) -> Vec<Diagnostic> {
    let pairs = tests.iter().zip(traces).enumerate();
    let failures = pairs.filter_map(|(index, (test, trace))| {
        let failure = match trace {
            Ok(trace) => trace.mismatch(test)?,
            Err(reason) => reason.clone(),
        };
        let message = format!("{}: {failure}", test.url);
        Some(Diagnostic::new(format!("tests[{index}]"), message))
    });
    failures.collect()
}

/// The number of uncovered rules that get their own warning. Further rules are only counted.
const MAX_LISTED_RULES: usize = 10;

/// Returns warnings for uncovered `rules`, in line order.
pub fn coverage_warnings(mut rules: Vec<Diagnostic>) -> Vec<Diagnostic> {
    rules.sort_by_key(|rule| rule.line);
    let omitted = rules.len().saturating_sub(MAX_LISTED_RULES);
    let listed = rules.into_iter().take(MAX_LISTED_RULES).map(|rule| {
        let message = match rule.message.as_str() {
            "" => "not covered by any test".to_owned(),
            text => format!("not covered by any test: {text}"),
        };
        Diagnostic { message, ..rule }
    });
    let summary = (omitted > 0).then(|| {
        let message = format!("{omitted} more backend selection rules are not covered by any test");
        Diagnostic::new("tests", message)
    });
    listed.chain(summary).collect()
}

/// Returns the backend selection rules of `input` that none of `traces` used. Routes that take a percentage of the
/// traffic are excluded, because a dry run never takes them.
pub fn uncovered_rules(
    input: DryRunInput<'_>,
    traces: &[Result<RouteTrace, String>],
) -> Vec<Diagnostic> {
    let covered = traces.iter().flatten().flat_map(|trace| &trace.rules);
    let covered: BTreeSet<_> = covered.map(|rule| (&*rule.path, &*rule.message)).collect();
    let lines: Vec<_> = input.rendered.body().lines().collect();
    let selection_rules = lines.iter().zip(1..).filter_map(|(text, line)| {
        let selects_backend = matches!(
            plain_words(text).as_slice(),
            ["use_backend" | "default_backend", ..]
        );
        let rule = selects_backend.then(|| rule_at(input.rendered, &lines, line))??;
        // A `.routes` path denotes one map lookup that implements many routes. `mapped_routes` lists them singly.
        (!rule.path.ends_with(".routes")).then_some(rule)
    });
    let (mut mapped_routes, mut percentage_routes) = (Vec::new(), BTreeSet::new());
    for (frontend_index, frontend) in input.frontends.iter().enumerate() {
        for (route_index, route) in frontend.routes.iter().enumerate() {
            let path = format!("frontends[{frontend_index}].routes[{route_index}]");
            if route.matches_only_host_and_path() {
                mapped_routes.push(Diagnostic::new(path.clone(), ""));
            }
            if route.share.is_some() {
                percentage_routes.insert(path);
            }
        }
    }
    let mut seen = BTreeSet::new();
    let all_rules = selection_rules.chain(mapped_routes);
    let uncovered = all_rules.filter(|rule| !covered.contains(&(&*rule.path, &*rule.message)));
    let uncovered = uncovered.filter(|rule| !percentage_routes.contains(&rule.path));
    uncovered
        .filter(|rule| seen.insert((rule.path.clone(), rule.message.clone())))
        .collect()
}
