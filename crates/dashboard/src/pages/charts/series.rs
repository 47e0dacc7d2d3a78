//! Sums the nodes' histories into one point per period, and finds the periods that lack data. All times are Unix times
//! in seconds.

use std::collections::BTreeMap;

use hafleet_api::convert::timestamp;
use hafleet_api::v1;

use crate::client::FleetHistory;

/// The interval at which nodes record traffic.
const SAMPLE_SECS: i64 = 10;
/// How long after the end of a period a node's record may still be missing from a cached response.
const REPORT_DELAY_SECS: i64 = 15;

/// The traffic of all nodes during one period.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Point {
    /// The sum of the nodes' rates per second.
    pub(super) requests: f64,
    pub(super) errors: f64,
    /// The sum of the nodes' records, for the latency.
    pub(super) sum: v1::TrafficPeriod,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Period {
    pub(super) start: i64,
    /// `None` if no node has a record.
    pub(super) point: Option<Point>,
    /// Whether a node that was recording before this period has no record of much of it.
    pub(super) is_partial: bool,
}

#[derive(Debug)]
pub(super) struct Series {
    /// The times at the left and right edges of the chart.
    pub(super) window: std::ops::Range<i64>,
    pub(super) period_secs: i64,
    /// Consecutive periods. Recent periods are left out until all nodes have reported them.
    pub(super) periods: Vec<Period>,
    /// The nodes whose traffic is not included at all.
    pub(super) missing_nodes: Vec<String>,
}

impl Series {
    /// Sums the last `seconds` of `history`. `is_fleet` specifies that it is not limited to one backend.
    pub(super) fn new(history: &FleetHistory, is_fleet: bool, seconds: u32, now: i64) -> Self {
        let end = now - now.rem_euclid(SAMPLE_SECS);
        let window = end - i64::from(seconds)..end;
        let lengths = history
            .by_node
            .values()
            .flatten()
            .map(|node| node.period_seconds);
        let period_secs = lengths
            .max()
            .map_or(SAMPLE_SECS, i64::from)
            .max(SAMPLE_SECS);

        let (mut nodes, mut missing_nodes) = (Vec::new(), Vec::new());
        for (id, recorded) in &history.by_node {
            let samples = history
                .activity
                .get(id)
                .filter(|_| is_fleet && seconds <= 600);
            match (recorded, samples) {
                (Some(recorded), _) => nodes.push(NodeRecords::new(recorded)),
                (None, Some(samples)) if !samples.is_empty() => {
                    nodes.push(NodeRecords::new(&from_samples(samples)));
                }
                (None, _) => missing_nodes.push(id.clone()),
            }
        }

        let mut periods = Vec::new();
        for number in window.start.div_euclid(period_secs)..=(end - 1).div_euclid(period_secs) {
            let start = number * period_secs;
            let due_secs = (now - REPORT_DELAY_SECS - start).min(period_secs);
            let period = sum(&nodes, start, due_secs);
            if due_secs < SAMPLE_SECS && (period.is_partial || period.point.is_none()) {
                break;
            }
            periods.push(period);
        }
        Self {
            window,
            period_secs,
            periods,
            missing_nodes,
        }
    }

    pub(super) fn points(&self) -> impl DoubleEndedIterator<Item = &Point> {
        self.periods
            .iter()
            .filter_map(|period| period.point.as_ref())
    }

    pub(super) fn newest(&self) -> Option<&Point> {
        self.periods.last()?.point.as_ref()
    }
}

/// One node's records by start time.
struct NodeRecords {
    recorded_since: i64,
    by_start: BTreeMap<i64, v1::TrafficPeriod>,
}

impl NodeRecords {
    fn new(history: &v1::TrafficHistory) -> Self {
        let periods = history.periods.iter();
        let by_start = periods.filter_map(|period| Some((period.start?.seconds, period.clone())));
        Self {
            recorded_since: history
                .recorded_since
                .map_or(i64::MAX, |since| since.seconds),
            by_start: by_start.collect(),
        }
    }
}

/// Sums the period at `start`, of which every node should have recorded `due_secs` by now.
fn sum(nodes: &[NodeRecords], start: i64, due_secs: i64) -> Period {
    let mut period = Period {
        start,
        point: None,
        is_partial: false,
    };
    for node in nodes {
        let record = node.by_start.get(&start);
        // A restart of the agent interrupts the recording briefly, which hardly affects the rates.
        let min_ms = due_secs.max(0).unsigned_abs() * 600;
        let is_complete = record.is_some_and(|record| record.recorded_ms >= min_ms);
        period.is_partial |= !is_complete && node.recorded_since < start;
        if let Some(record) = record {
            let point = period.point.get_or_insert_default();
            point.requests += record.per_second(record.requests);
            point.errors += record.per_second(record.errors);
            point.sum.add(record);
        }
    }
    period
}

/// Converts the samples of a 0.5.0 agent, which keeps no other history.
fn from_samples(samples: &[v1::Activity]) -> v1::TrafficHistory {
    let periods = samples.iter().filter_map(|sample| {
        let end = sample.at?.seconds.div_euclid(SAMPLE_SECS);
        let count = |rate: f64| (rate * SAMPLE_SECS as f64).round() as u64;
        Some(v1::TrafficPeriod {
            start: Some(timestamp((end - 1).saturating_mul(SAMPLE_SECS * 1_000))),
            recorded_ms: SAMPLE_SECS.unsigned_abs() * 1_000,
            requests: count(sample.requests),
            errors: count(sample.errors),
            total_response_ms: count(sample.requests * sample.response_ms.unwrap_or_default()),
            latency: Vec::new(),
        })
    });
    let periods: Vec<_> = periods.collect();
    v1::TrafficHistory {
        recorded_since: periods.first().and_then(|period| period.start),
        periods,
        ..v1::TrafficHistory::default()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns a node's history from the start and the requests of each period.
    pub(in super::super) fn node(periods: &[(i64, u64)]) -> v1::TrafficHistory {
        let periods = periods.iter().map(|&(start, requests)| v1::TrafficPeriod {
            start: Some(timestamp(start * 1_000)),
            recorded_ms: 10_000,
            requests,
            ..v1::TrafficPeriod::default()
        });
        let periods: Vec<_> = periods.collect();
        v1::TrafficHistory {
            period_seconds: 10,
            recorded_since: periods[0].start,
            periods,
        }
    }

    pub(in super::super) fn history<const N: usize>(
        nodes: [v1::TrafficHistory; N],
    ) -> FleetHistory {
        let nodes = (1..).zip(nodes);
        FleetHistory {
            by_node: nodes
                .map(|(number, node)| (format!("lb{number}"), Some(node)))
                .collect(),
            ..FleetHistory::default()
        }
    }

    /// Returns the request rate of each period from 1,000 onward, and whether the period is partial.
    fn rates(series: &Series) -> Vec<(Option<f64>, bool)> {
        let periods = series.periods.iter().filter(|period| period.start >= 1_000);
        let rate = |period: &Period| period.point.as_ref().map(|point| point.requests);
        periods
            .map(|period| (rate(period), period.is_partial))
            .collect()
    }

    #[test]
    fn only_a_node_that_stops_recording_makes_a_period_partial() {
        let first = node(&[
            (1_000, 10),
            (1_010, 10),
            (1_020, 10),
            (1_040, 10),
            (1_050, 10),
        ]);
        // This node joins late. Its record of the newest period has not arrived yet.
        let second = node(&[(1_010, 20), (1_040, 20)]);
        let series = Series::new(&history([first, second]), true, 600, 1_061);
        let expected = [
            (Some(1.0), false),
            (Some(3.0), false),
            (Some(1.0), true),
            (None, true),
            (Some(3.0), false),
        ];
        assert_eq!(rates(&series), expected);
    }

    #[test]
    fn old_agent_contributes_its_samples_or_is_named_as_missing() {
        let mut history = history([node(&[(1_000, 10)])]);
        let sample = v1::Activity {
            at: Some(timestamp(1_013_000)),
            requests: 4.0,
            ..v1::Activity::default()
        };
        history.by_node.insert("old".to_owned(), None);
        history.activity.insert("old".to_owned(), vec![sample]);
        let fleet = Series::new(&history, true, 600, 1_015);
        assert_eq!(
            (rates(&fleet), fleet.missing_nodes.len()),
            (vec![(Some(5.0), false)], 0)
        );
        assert_eq!(
            Series::new(&history, false, 600, 1_015).missing_nodes,
            ["old"]
        );
    }
}
