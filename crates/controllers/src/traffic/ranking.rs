//! Adds up request counts and latency histograms, and merges the nodes' summaries into a ranking.
//!
//! `hafleet top` ranks *keys*: clients, paths or hosts. A node's summary lists only that node's most frequent keys. An
//! unlisted key had at most `max_unlisted` requests on that node. A merged count can therefore be too low, and its
//! `max_uncounted` gives the maximum error.

use std::collections::BTreeMap;

use hafleet_api::traffic::latency::{self, PERCENTILES};
use hafleet_api::v1;

/// Adds `request` to `counts`. A request that was sampled at a rate of one in N counts N times.
pub(super) fn add_request(counts: &mut v1::TrafficCounts, request: &v1::CapturedRequest) {
    let weight = u64::from(request.one_in);
    counts.requests += weight;
    match request.status {
        400..500 => counts.responses_4xx += weight,
        500..600 => counts.responses_5xx += weight,
        _ => {}
    }
    if request.is_grpc_error() {
        counts.grpc_errors += weight;
    }
    latency::record(&mut counts.latency, request.duration_ms, weight);
}

/// Adds `other` to `sum`. The additions saturate, because a peer may send arbitrarily large counts.
pub(super) fn add_counts(sum: &mut v1::TrafficCounts, other: &v1::TrafficCounts) {
    sum.requests = sum.requests.saturating_add(other.requests);
    sum.max_uncounted = sum.max_uncounted.saturating_add(other.max_uncounted);
    sum.responses_4xx = sum.responses_4xx.saturating_add(other.responses_4xx);
    sum.responses_5xx = sum.responses_5xx.saturating_add(other.responses_5xx);
    sum.grpc_errors = sum.grpc_errors.saturating_add(other.grpc_errors);
    latency::merge(&mut sum.latency, &other.latency);
}

/// Ranks the keys of all `summaries`, and returns the first `max_rows`.
pub(super) fn rank(summaries: &[&v1::TrafficSummary], max_rows: usize) -> v1::TrafficRanking {
    let mut requests_by_key: BTreeMap<&str, u64> = BTreeMap::new();
    for (key, counts) in summaries.iter().flat_map(|summary| &summary.keys) {
        let requests = requests_by_key.entry(key).or_default();
        *requests = requests.saturating_add(counts.requests);
    }
    let mut ranked: Vec<_> = requests_by_key.into_iter().collect();
    ranked.sort_by_key(|(_, requests)| std::cmp::Reverse(*requests));

    let mut total = merge_row(summaries, |summary| summary.total.as_ref());
    // The total row's share is 1, or 0 if there were no requests.
    total.share = ratio(total.requests, total.requests);
    let rows = ranked
        .into_iter()
        .take(max_rows)
        .map(|(key, requests)| v1::TrafficRow {
            key: key.to_owned(),
            share: ratio(requests, total.requests),
            ..merge_row(summaries, |summary| summary.keys.get(key))
        });
    v1::TrafficRanking {
        seconds: summaries
            .iter()
            .map(|summary| summary.seconds)
            .fold(0.0, f64::max),
        sampled: summaries.iter().any(|summary| summary.sampled),
        rows: rows.collect(),
        total: Some(total),
    }
}

/// Merges the counts that `select` picks from each summary into one row. The caller fills in `key` and `share`.
fn merge_row(
    summaries: &[&v1::TrafficSummary],
    select: impl Fn(&v1::TrafficSummary) -> Option<&v1::TrafficCounts>,
) -> v1::TrafficRow {
    let mut sum = v1::TrafficCounts::default();
    let mut requests_per_second = 0.0;
    for summary in summaries {
        let Some(counts) = select(summary) else {
            // This node does not list the key, but may still have had requests for it.
            sum.max_uncounted = sum.max_uncounted.saturating_add(summary.max_unlisted);
            continue;
        };
        add_counts(&mut sum, counts);
        // Compute each node's rate separately, because some nodes may have started counting later than others.
        requests_per_second += counts.requests as f64 / summary.seconds.max(1.0);
    }
    let [p50_ms, p95_ms, p99_ms] = PERCENTILES
        .map(|fraction| latency::percentile_ms(&sum.latency, fraction).unwrap_or_default());
    v1::TrafficRow {
        requests: sum.requests,
        max_uncounted: sum.max_uncounted,
        requests_per_second,
        share_4xx: ratio(sum.responses_4xx, sum.requests),
        share_5xx: ratio(sum.responses_5xx, sum.requests),
        share_grpc_errors: ratio(sum.grpc_errors, sum.requests),
        p50_ms,
        p95_ms,
        p99_ms,
        ..v1::TrafficRow::default()
    }
}

fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}
