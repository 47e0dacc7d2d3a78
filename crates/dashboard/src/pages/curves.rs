//! The last ten minutes of all load balancers together, as pictures.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use hafleet_api::v1;
use maud::{Markup, html};

use crate::words;

/// Seconds that one point is for; nodes look at their counters as often.
const STEP: i64 = 10;
/// Seconds that a curve is long.
const LONG: i64 = 600;

/// One point of all curves.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Point {
    requests: f64,
    errors: f64,
    /// Milliseconds by requests, and the requests that had a response.
    time: (f64, f64),
}

/// What a node did last, up to `now`; none where it has told nothing for a while.
pub(super) fn latest(done: &[v1::Activity], now: i64) -> Option<&v1::Activity> {
    let last = done.last()?;
    (time(last)? > now - 3 * STEP).then_some(last)
}

fn time(done: &v1::Activity) -> Option<i64> {
    done.at.as_ref().map(|at| at.seconds)
}

/// The curves at `now`, in seconds since 1970, of what each node did. The figures above them are the sums of what each did last.
pub(super) fn curves<'a>(
    nodes: impl Iterator<Item = &'a Vec<v1::Activity>> + Clone,
    now: i64,
) -> Markup {
    let mut points: BTreeMap<i64, Point> = BTreeMap::new();
    for node in nodes.clone() {
        let mut before = None;
        for done in node {
            let Some(at) = time(done).filter(|at| (now - LONG..=now + STEP).contains(at)) else {
                continue;
            };
            let place = at.div_euclid(STEP);
            // Nodes take a moment longer than a step for each of theirs, and pass over a place now and then.
            let is_passed_over = before.is_some_and(|before| {
                at - before <= STEP + 1 && place - i64::div_euclid(before, STEP) == 2
            });
            for place in place - i64::from(is_passed_over)..=place {
                points.entry(place).or_default().add(done);
            }
            before = Some(at);
        }
    }
    let last = nodes.filter_map(|node| latest(node, now));
    let sum = |of: fn(&v1::Activity) -> f64| {
        let rates = last.clone().map(|done| shown(of(done)));
        rates.reduce(|one, other| one + other)
    };
    // Not all nodes have told theirs of the newest.
    if points.len() > 1 {
        points.pop_last();
    }
    let series = |of: fn(&Point) -> Option<f64>| {
        let points = points.iter();
        points
            .map(|(at, point)| (at * STEP + LONG - now, of(point)))
            .collect::<Vec<_>>()
    };
    let response = |point: &Point| (point.time.1 > 0.0).then(|| point.time.0 / point.time.1);
    let response = series(response);
    let last_response = response.iter().rev().find_map(|(_, value)| *value);
    html! {
        section.columns.thirds #curves aria-label="Traffic of all load balancers over the last ten minutes" {
            (curve("Requests", "/s", sum(|done| done.requests), &series(|point| Some(point.requests)), false))
            (curve("Errors", "/s", sum(|done| done.errors), &series(|point| Some(point.errors)), true))
            (curve("Mean response time", " ms", last_response, &response, false))
        }
    }
}

/// A figure as precise as the table of nodes shows it.
fn shown(figure: f64) -> f64 {
    match figure {
        figure if figure < 10.0 => (figure * 10.0).round() / 10.0,
        figure => figure.round(),
    }
}

impl Point {
    fn add(&mut self, done: &v1::Activity) {
        self.requests += done.requests;
        self.errors += done.errors;
        if let Some(ms) = done.response_ms {
            self.time.0 += ms * done.requests;
            self.time.1 += done.requests;
        }
    }
}

fn curve(
    name: &str,
    unit: &str,
    last: Option<f64>,
    points: &[(i64, Option<f64>)],
    is_bad: bool,
) -> Markup {
    let values = points.iter().filter_map(|(_, value)| *value);
    let most = values.clone().fold(0.0, f64::max);
    let top = scale(most);
    let shown = last.map_or_else(|| "–".to_owned(), words::figure);
    html! {
        figure.panel.curve.bad[is_bad && most > 0.0] {
            figcaption { (name) " " b { (shown) small { (unit) } } }
            svg role="img" aria-label={ (name) ": now " (shown) (unit) ", maximum " (words::figure(most)) } {
                line.grid x2="100%" y1="13" y2="13" {}
                text y="9" { (words::figure(top)) }
                svg viewBox={ "0 0 " (LONG) " 100" } preserveAspectRatio="none" y="13" height="74" {
                    path.line d=(path(points, top)) {}
                }
                line.grid x2="100%" y1="87" y2="87" {}
                text y="99" { "10 min ago" }
                text x="100%" y="99" text-anchor="end" { "now" }
            }
        }
    }
}

/// A line through the points, with a gap where one is missing.
fn path(points: &[(i64, Option<f64>)], top: f64) -> String {
    let mut path = String::new();
    let mut last = None;
    for (x, value) in points {
        let Some(value) = value else { continue };
        let is_next = last.is_some_and(|last| x - last <= 2 * STEP);
        let y = 100.0 - value / top * 100.0;
        // Writing to memory does not fail.
        let _ = write!(path, "{}{x} {y:.1}", if is_next { "L" } else { "M" });
        last = Some(*x);
    }
    path
}

/// The next of 1, 2, 5, 10, 20 and so on.
fn scale(most: f64) -> f64 {
    let mut unit = 1.0;
    loop {
        for step in [1.0, 2.0, 5.0] {
            if most <= unit * step {
                return unit * step;
            }
        }
        unit *= 10.0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done(at: i64, requests: f64, response_ms: Option<f64>) -> v1::Activity {
        v1::Activity {
            at: Some(pbjson_types::Timestamp {
                seconds: at,
                nanos: 0,
            }),
            requests,
            errors: 0.0,
            response_ms,
        }
    }

    #[test]
    fn nodes_are_summed_and_gaps_stay_gaps() {
        let one = vec![
            done(1000, 10.0, Some(10.0)),
            done(1010, 20.0, None),
            done(1060, 30.0, None),
            done(1070, 1.0, None),
        ];
        let other = vec![done(1003, 30.0, Some(30.0)), done(100, 999.0, None)];
        let text = curves([&one, &other].into_iter(), 1080).into_string();
        // Of 40, 20, a gap, and 30; the scale ends at 50.
        assert!(text.contains("M520 20.0L530 60.0M580 40.0"), "{text}");
        assert!(text.contains("<b>25<small> ms"), "{text}");
        assert_eq!(
            [0.0, 1.5, 40.0, 4312.0].map(scale),
            [1.0, 2.0, 50.0, 5000.0]
        );
    }

    #[test]
    fn the_figures_are_the_sums_of_what_the_table_shows() {
        let one = vec![done(1000, 10.0, None), done(1011, 20.0, None)];
        let other = vec![done(1009, 30.0, None), done(1020, 30.6, None)];
        let gone = vec![done(900, 500.0, None)];
        let text = curves([&one, &other, &gone].into_iter(), 1025).into_string();
        assert!(text.contains("Requests <b>51<small>/s"), "{text}");
        // The second of `other` came too late for its place, and nothing is missing there.
        assert!(text.contains("L585 "), "{text}");
        assert_eq!(latest(&gone, 1025), None);
    }
}
