//! The rules that choose backends, and what tests say of them.

use std::collections::BTreeSet;

use hafleet_model::spec::{Finding, RouteTest};

use super::Subject;
use super::way::{WHOLE, Way};
use crate::render::Rendered;
use crate::text::plain_words;

/// The rule in line `line` of `rendered`, counted from 1, whose lines are `lines`: its place in the spec, and what it says where the place
/// alone does not tell it.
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

/// What is wrong by `tests`, whose requests take these `ways`.
pub fn faults(tests: &[RouteTest], ways: &[Result<Way, String>]) -> Vec<Finding> {
    let both = tests.iter().zip(ways).enumerate();
    let faults = both.filter_map(|(index, (test, way))| {
        let fault = match way {
            Ok(way) => way.fault(test)?,
            Err(reason) => reason.clone(),
        };
        let message = format!("{}: {fault}", test.url);
        Some(Finding::new(format!("tests[{index}]"), message))
    });
    faults.collect()
}

/// So many rules without a test are named.
const MOST_NAMED: usize = 10;

/// What to say of the `rules` that no test reaches, in the order of their lines.
pub fn untested(mut rules: Vec<Finding>) -> Vec<Finding> {
    rules.sort_by_key(|rule| rule.line);
    let more = rules.len().saturating_sub(MOST_NAMED);
    let told = rules.into_iter().take(MOST_NAMED).map(|rule| {
        let message = match rule.message.as_str() {
            "" => "not covered by any test".to_owned(),
            text => format!("not covered by any test: {text}"),
        };
        Finding { message, ..rule }
    });
    let rest = (more > 0).then(|| {
        let message = format!("{more} more backend selection rules are not covered by any test");
        Finding::new("tests", message)
    });
    told.chain(rest).collect()
}

/// The rules of `subject` that choose a backend and by which none of `ways` goes. Those that take a share are never asked.
pub fn unreached(subject: Subject<'_>, ways: &[Result<Way, String>]) -> Vec<Finding> {
    let reached = ways.iter().flatten().flat_map(|way| &way.rules);
    let reached: BTreeSet<_> = reached.map(|rule| (&*rule.path, &*rule.message)).collect();
    let lines: Vec<_> = subject.rendered.body().lines().collect();
    let chosen = lines.iter().zip(1..).filter_map(|(text, line)| {
        let is_choice = matches!(
            plain_words(text).as_slice(),
            ["use_backend" | "default_backend", ..]
        );
        let rule = is_choice.then(|| rule(subject.rendered, &lines, line))??;
        // Such a line stands for several routes, or for none.
        (!rule.path.ends_with(".routes")).then_some(rule)
    });
    let routes = subject
        .frontends
        .iter()
        .enumerate()
        .flat_map(|(at, frontend)| {
            let plain = frontend.routes.iter().enumerate();
            let plain = plain.filter(|(_, route)| route.is_plain());
            plain
                .map(move |(index, _)| Finding::new(format!("frontends[{at}].routes[{index}]"), ""))
        });
    let shares = subject
        .frontends
        .iter()
        .enumerate()
        .flat_map(|(at, frontend)| {
            let shares = frontend.routes.iter().enumerate();
            let shares = shares.filter(|(_, route)| route.share.is_some());
            shares.map(move |(index, _)| format!("frontends[{at}].routes[{index}]"))
        });
    let shares: BTreeSet<_> = shares.collect();
    let mut seen = BTreeSet::new();
    let all = chosen.chain(routes);
    let left = all.filter(|rule| !reached.contains(&(&*rule.path, &*rule.message)));
    let left = left.filter(|rule| !shares.contains(&rule.path));
    left.filter(|rule| seen.insert((rule.path.clone(), rule.message.clone())))
        .collect()
}
