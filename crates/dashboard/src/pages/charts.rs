//! SVG charts of the whole fleet's traffic over the last ten minutes.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use hafleet_api::v1;
use maud::{Markup, html};

use crate::formatting;

/// The length of a bucket, which is drawn as one point. It equals the nodes' sampling interval.
const STEP_SECS: i64 = 10;
const WINDOW_SECS: i64 = 600;

/// The sum of all nodes' samples in one bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Point {
    requests: f64,
    errors: f64,
    /// The sum of each response time multiplied by its request rate. Dividing by `timed_requests` gives the mean.
    weighted_response_ms: f64,
    timed_requests: f64,
}

/// Returns a node's latest sample, or `None` if it is at least three buckets old.
pub(super) fn latest(samples: &[v1::Activity], now: i64) -> Option<&v1::Activity> {
    let last = samples.last()?;
    (sample_time(last)? > now - 3 * STEP_SECS).then_some(last)
}

fn sample_time(sample: &v1::Activity) -> Option<i64> {
    sample.at.as_ref().map(|at| at.seconds)
}

fn sum_by_bucket<'a>(
    nodes: impl Iterator<Item = &'a Vec<v1::Activity>>,
    now: i64,
) -> BTreeMap<i64, Point> {
    let mut points: BTreeMap<i64, Point> = BTreeMap::new();
    for samples in nodes {
        let mut previous_at = None;
        for sample in samples {
            let Some(at) =
                sample_time(sample).filter(|at| (now - WINDOW_SECS..=now + STEP_SECS).contains(at))
            else {
                continue;
            };
            let bucket = at.div_euclid(STEP_SECS);
            // Samples are slightly more than `STEP_SECS` apart, so a node occasionally skips a bucket. Fill it with this sample.
            let has_skipped_bucket = previous_at.is_some_and(|previous| {
                at - previous <= STEP_SECS + 1 && bucket - i64::div_euclid(previous, STEP_SECS) == 2
            });
            if has_skipped_bucket {
                points.entry(bucket - 1).or_default().add(sample);
            }
            points.entry(bucket).or_default().add(sample);
            previous_at = Some(at);
        }
    }
    points
}

/// Renders the charts of each node's samples at Unix time `now`. The current rates are the sums of the latest samples.
pub(super) fn render<'a>(
    nodes: impl Iterator<Item = &'a Vec<v1::Activity>> + Clone,
    now: i64,
) -> Markup {
    let mut points = sum_by_bucket(nodes.clone(), now);
    let latest_samples = nodes.filter_map(|node| latest(node, now));
    let sum = |metric: fn(&v1::Activity) -> f64| {
        let rates = latest_samples
            .clone()
            .map(|sample| round_for_display(metric(sample)));
        rates.reduce(|first, second| first + second)
    };
    // Drop the newest point, for which some nodes have not reported yet.
    if points.len() > 1 {
        points.pop_last();
    }
    let series = |metric: fn(&Point) -> Option<f64>| {
        let points = points.iter();
        points
            .map(|(bucket, point)| (bucket * STEP_SECS + WINDOW_SECS - now, metric(point)))
            .collect::<Vec<_>>()
    };
    let mean_response_ms = |point: &Point| {
        (point.timed_requests > 0.0).then(|| point.weighted_response_ms / point.timed_requests)
    };
    let response_times = series(mean_response_ms);
    let last_response_ms = response_times.iter().rev().find_map(|(_, value)| *value);
    html! {
        section.columns.thirds #curves aria-label="Traffic of all load balancers over the last ten minutes" {
            (chart("Requests", "/s", sum(|sample| sample.requests), &series(|point| Some(point.requests)), Highlight::Never))
            (chart("Errors", "/s", sum(|sample| sample.errors), &series(|point| Some(point.errors)), Highlight::IfNonZero))
            (chart("Mean response time", " ms", last_response_ms, &response_times, Highlight::Never))
        }
    }
}

/// Rounds a rate to the precision of the node table, so that the totals match it.
fn round_for_display(rate: f64) -> f64 {
    match rate {
        rate if rate < 10.0 => (rate * 10.0).round() / 10.0,
        rate => rate.round(),
    }
}

impl Point {
    fn add(&mut self, sample: &v1::Activity) {
        self.requests += sample.requests;
        self.errors += sample.errors;
        if let Some(ms) = sample.response_ms {
            self.weighted_response_ms += ms * sample.requests;
            self.timed_requests += sample.requests;
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Highlight {
    Never,
    IfNonZero,
}

/// Renders one chart. Each point is the seconds since the start of the window, and the value at that time.
fn chart(
    name: &str,
    unit: &str,
    current: Option<f64>,
    points: &[(i64, Option<f64>)],
    highlight: Highlight,
) -> Markup {
    let values = points.iter().filter_map(|(_, value)| *value);
    let max = values.clone().fold(0.0, f64::max);
    let axis_max = round_up_axis_max(max);
    let current_text = current.map_or_else(|| "–".to_owned(), formatting::decimal);
    html! {
        figure.panel.curve.bad[highlight == Highlight::IfNonZero && max > 0.0] {
            figcaption { (name) " " b { (current_text) small { (unit) } } }
            svg role="img" aria-label={ (name) ": now " (current_text) (unit) ", maximum " (formatting::decimal(max)) } {
                line.grid x2="100%" y1="13" y2="13" {}
                text y="9" { (formatting::decimal(axis_max)) }
                svg viewBox={ "0 0 " (WINDOW_SECS) " 100" } preserveAspectRatio="none" y="13" height="74" {
                    path.line d=(path(points, axis_max)) {}
                }
                line.grid x2="100%" y1="87" y2="87" {}
                text y="99" { "10 min ago" }
                text x="100%" y="99" text-anchor="end" { "now" }
            }
        }
    }
}

/// Returns the SVG path through `points`. The line bridges one missing bucket, and has a gap where more are missing.
fn path(points: &[(i64, Option<f64>)], axis_max: f64) -> String {
    let mut path = String::new();
    let mut previous_x = None;
    for (x, value) in points {
        let Some(value) = value else { continue };
        let is_adjacent = previous_x.is_some_and(|previous_x| x - previous_x <= 2 * STEP_SECS);
        let y = 100.0 - value / axis_max * 100.0;
        // Writing to a `String` cannot fail.
        let _ = write!(path, "{}{x} {y:.1}", if is_adjacent { "L" } else { "M" });
        previous_x = Some(*x);
    }
    path
}

/// Rounds `max` up to the series 1, 2, 5, 10, 20 and so on.
fn round_up_axis_max(max: f64) -> f64 {
    let mut unit = 1.0;
    loop {
        for step in [1.0, 2.0, 5.0] {
            if max <= unit * step {
                return unit * step;
            }
        }
        unit *= 10.0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at: i64, requests: f64, response_ms: Option<f64>) -> v1::Activity {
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
    fn sums_nodes_and_preserves_gaps() {
        let first = vec![
            sample(1000, 10.0, Some(10.0)),
            sample(1010, 20.0, None),
            sample(1060, 30.0, None),
            sample(1070, 1.0, None),
        ];
        let second = vec![sample(1003, 30.0, Some(30.0)), sample(100, 999.0, None)];
        let text = render([&first, &second].into_iter(), 1080).into_string();
        // The points are 40, 20, a gap and 30. The axis ends at 50 and y counts down from the top, so y is 20, 60 and 40.
        assert!(text.contains("M520 20.0L530 60.0M580 40.0"), "{text}");
        // The mean is weighted by requests: (10 × 10 ms + 30 × 30 ms) / 40.
        assert!(text.contains("<b>25<small> ms"), "{text}");
        assert_eq!(
            [0.0, 1.5, 40.0, 4312.0].map(round_up_axis_max),
            [1.0, 2.0, 50.0, 5000.0]
        );
    }

    #[test]
    fn current_rate_is_sum_of_rounded_node_rates() {
        let first = vec![sample(1000, 10.0, None), sample(1011, 20.0, None)];
        let second = vec![sample(1009, 30.0, None), sample(1020, 30.6, None)];
        let stale = vec![sample(900, 500.0, None)];
        let text = render([&first, &second, &stale].into_iter(), 1025).into_string();
        assert!(text.contains("Requests <b>51<small>/s"), "{text}");
        // The last sample of `second` skipped a bucket, which must not appear as a gap.
        assert!(text.contains("L585 "), "{text}");
        assert_eq!(latest(&stale, 1025), None);
    }
}
