//! SVG charts of the whole fleet's traffic over the last ten minutes.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use hafleet_api::v1;
use maud::{Markup, html};

use crate::formatting;

/// The length of a time bucket, which a chart draws as one point. Each node takes a traffic sample at this interval.
const BUCKET_SECS: i64 = 10;
const WINDOW_SECS: i64 = 600;

/// The sum of all nodes' samples in one bucket. `requests` and `errors` are rates per second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Point {
    requests: f64,
    errors: f64,
    /// The sum of each response time multiplied by its request rate. Dividing by `timed_requests` gives the mean.
    weighted_response_ms: f64,
    /// The total request rate of those samples that report a response time.
    timed_requests: f64,
}

/// Returns a node's latest sample, or `None` if it is at least three buckets old.
pub(super) fn latest(samples: &[v1::Activity], now: i64) -> Option<&v1::Activity> {
    let last = samples.last()?;
    (sample_time(last)? > now - 3 * BUCKET_SECS).then_some(last)
}

fn sample_time(sample: &v1::Activity) -> Option<i64> {
    sample.at.as_ref().map(|at| at.seconds)
}

/// Sums the nodes' samples within the chart's window. A bucket's key is its Unix time divided by [`BUCKET_SECS`].
fn sum_by_bucket<'a>(
    samples_per_node: impl Iterator<Item = &'a Vec<v1::Activity>>,
    now: i64,
) -> BTreeMap<i64, Point> {
    let mut points: BTreeMap<i64, Point> = BTreeMap::new();
    for samples in samples_per_node {
        let mut previous_at = None;
        for sample in samples {
            let Some(at) = sample_time(sample)
                .filter(|at| (now - WINDOW_SECS..=now + BUCKET_SECS).contains(at))
            else {
                continue;
            };
            let bucket = at.div_euclid(BUCKET_SECS);
            // Samples are slightly more than `BUCKET_SECS` apart, so a node occasionally skips a bucket. The fleet's
            // total would dip in that bucket. If the node skipped the previous bucket, add this sample there too.
            let has_skipped_bucket = previous_at.is_some_and(|previous| {
                let is_next_sample = at - previous <= BUCKET_SECS + 1;
                let previous_bucket = i64::div_euclid(previous, BUCKET_SECS);
                is_next_sample && bucket == previous_bucket + 2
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

/// Renders the fleet's charts as of Unix time `now`. The current rates in the captions are the sums of the nodes'
/// latest samples.
pub(super) fn render<'a>(
    samples_per_node: impl Iterator<Item = &'a Vec<v1::Activity>> + Clone,
    now: i64,
) -> Markup {
    let mut points = sum_by_bucket(samples_per_node.clone(), now);
    let latest_samples = samples_per_node.filter_map(|samples| latest(samples, now));
    // Sums one metric over the nodes' latest samples. Returns `None` if no node has a recent sample.
    let current_total = |metric: fn(&v1::Activity) -> f64| {
        let rates = latest_samples
            .clone()
            .map(|sample| round_for_display(metric(sample)));
        rates.reduce(|first, second| first + second)
    };
    let current_requests = current_total(|sample| sample.requests);
    let current_errors = current_total(|sample| sample.errors);
    // Drop the newest point, because some nodes may not have reported their sample for it yet.
    if points.len() > 1 {
        points.pop_last();
    }
    // Returns one metric as `(x, value)` pairs, where x is the number of seconds since the start of the window.
    let series = |metric: fn(&Point) -> Option<f64>| {
        let points = points.iter();
        points
            .map(|(bucket, point)| (bucket * BUCKET_SECS + WINDOW_SECS - now, metric(point)))
            .collect::<Vec<_>>()
    };
    let mean_response_ms = |point: &Point| {
        (point.timed_requests > 0.0).then(|| point.weighted_response_ms / point.timed_requests)
    };
    let request_rates = series(|point| Some(point.requests));
    let error_rates = series(|point| Some(point.errors));
    let response_times = series(mean_response_ms);
    let last_response_ms = response_times.iter().rev().find_map(|(_, value)| *value);
    let requests_chart = chart(
        "Requests",
        "/s",
        current_requests,
        &request_rates,
        Highlight::Never,
    );
    let errors_chart = chart(
        "Errors",
        "/s",
        current_errors,
        &error_rates,
        Highlight::IfNonZero,
    );
    let response_time_chart = chart(
        "Mean response time",
        " ms",
        last_response_ms,
        &response_times,
        Highlight::Never,
    );
    html! {
        section.columns.thirds #curves aria-label="Traffic of all load balancers over the last ten minutes" {
            a href="backends?sort=requests" { (requests_chart) }
            a href="backends?sort=errors" { (errors_chart) }
            a href="backends?sort=time" { (response_time_chart) }
        }
    }
}

/// Rounds a node's rate in the same way as the node table on the Fleet page. A chart's caption then equals the sum of
/// the rates in that table.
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

/// When a chart is drawn in the error colour.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Highlight {
    Never,
    IfNonZero,
}

/// Renders one chart. Each point is `(seconds since the start of the window, value)`.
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
            figcaption { (name) " " b { (current_text) small { (unit) } } span.more { "By backend" } }
            svg role="img" aria-label={ (name) ": now " (current_text) (unit) ", maximum " (formatting::decimal(max)) } {
                line.grid x2="100%" y1="13" y2="13" {}
                text y="9" { (formatting::decimal(axis_max)) }
                svg viewBox={ "0 0 " (WINDOW_SECS) " 100" } preserveAspectRatio="none" y="13" height="74" {
                    path.line d=(svg_path(points, axis_max)) {}
                }
                line.grid x2="100%" y1="87" y2="87" {}
                text y="99" { "10 min ago" }
                text x="100%" y="99" text-anchor="end" { "now" }
            }
        }
    }
}

/// Returns the SVG path through `points`. The line bridges one missing bucket, and has a gap where more are missing.
fn svg_path(points: &[(i64, Option<f64>)], axis_max: f64) -> String {
    let mut path = String::new();
    let mut previous_x = None;
    for (x, value) in points {
        let Some(value) = value else { continue };
        let is_adjacent = previous_x.is_some_and(|previous_x| x - previous_x <= 2 * BUCKET_SECS);
        let y = 100.0 - value / axis_max * 100.0;
        // Writing to a `String` cannot fail.
        let _ = write!(path, "{}{x} {y:.1}", if is_adjacent { "L" } else { "M" });
        previous_x = Some(*x);
    }
    path
}

/// Rounds `max` up to the next number in the series 1, 2, 5, 10, 20 and so on.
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
        // The sample at 100 is outside the window.
        let second = vec![sample(1003, 30.0, Some(30.0)), sample(100, 999.0, None)];
        let text = render([&first, &second].into_iter(), 1080).into_string();
        // The total request rates are 40, 20, a gap, 30 and 1. `render` drops the newest rate, 1. The axis maximum of
        // 50 is at y = 0, and a rate of 0 is at y = 100. The rates 40, 20 and 30 are therefore at y = 20, 60 and 40.
        assert!(text.contains("M520 20.0L530 60.0M580 40.0"), "{text}");
        // The mean is weighted by requests: (10 × 10 ms + 30 × 30 ms) / 40.
        assert!(text.contains("<b>25<small> ms"), "{text}");
    }

    #[test]
    fn axis_max_is_rounded_up_to_1_2_or_5() {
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
        // The latest rates are 20 and 30.6. Rounded, they add up to 20 + 31 = 51. The stale node does not count.
        assert!(text.contains("Requests <b>51<small>/s"), "{text}");
        // `second` has no sample in the bucket at 1010 (x = 585). The line must still be drawn through that bucket.
        assert!(text.contains("L585 "), "{text}");
        assert_eq!(latest(&stale, 1025), None);
    }
}
