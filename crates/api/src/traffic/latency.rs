//! Latency histograms, which can be merged across nodes and periods. A histogram is a list of its non-empty buckets in
//! ascending order.

use crate::v1::{self, LatencyBucket};

/// The resolution of histograms: bucket `i` starts at 2^(i/8) microseconds.
/// Every value in a bucket is within 5 % of the bucket's midpoint.
const BUCKETS_PER_DOUBLING: f64 = 8.0;

/// The fractions for p50, p95 and p99.
pub const PERCENTILES: [f64; 3] = [0.5, 0.95, 0.99];

/// Adds `requests` that each took `duration_ms`.
pub fn record(histogram: &mut Vec<LatencyBucket>, duration_ms: f64, requests: u64) {
    let microseconds = (duration_ms * 1e3).max(1.0);
    let index = (microseconds.log2() * BUCKETS_PER_DOUBLING) as u32;
    merge(histogram, &[LatencyBucket { index, requests }]);
}

/// Adds `other` to `sum`. The additions saturate, because a peer may send arbitrarily large counts.
pub fn merge(sum: &mut Vec<LatencyBucket>, other: &[LatencyBucket]) {
    for added in other {
        match sum.binary_search_by_key(&added.index, |bucket| bucket.index) {
            Ok(at) => sum[at].requests = sum[at].requests.saturating_add(added.requests),
            Err(at) => sum.insert(at, *added),
        }
    }
}

/// Returns a percentile, such as p95 for a `fraction` of 0.95. Returns `None` if the histogram is empty.
pub fn percentile_ms(histogram: &[LatencyBucket], fraction: f64) -> Option<f64> {
    let total: f64 = histogram.iter().map(|bucket| bucket.requests as f64).sum();
    let mut remaining = total * fraction;
    let bucket = histogram.iter().find(|bucket| {
        remaining -= bucket.requests as f64;
        remaining <= 0.0
    })?;
    // Use the bucket's midpoint.
    let log2_microseconds = (f64::from(bucket.index) + 0.5) / BUCKETS_PER_DOUBLING;
    Some(log2_microseconds.exp2().round() / 1e3)
}

impl v1::TrafficPeriod {
    /// Adds the counts, the histogram and the recorded time of `other`.
    pub fn add(&mut self, other: &Self) {
        self.recorded_ms = self.recorded_ms.saturating_add(other.recorded_ms);
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
        self.total_response_ms = self
            .total_response_ms
            .saturating_add(other.total_response_ms);
        merge(&mut self.latency, &other.latency);
    }

    /// Converts `count` to a rate over the recorded time.
    pub fn per_second(&self, count: u64) -> f64 {
        count as f64 * 1e3 / self.recorded_ms.max(1) as f64
    }

    pub fn mean_response_ms(&self) -> Option<f64> {
        (self.requests > 0).then(|| self.total_response_ms as f64 / self.requests as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_percentiles_are_weighted_and_within_five_percent() {
        let (mut busy, mut quiet) = (Vec::new(), Vec::new());
        assert_eq!(percentile_ms(&busy, 0.5), None);
        record(&mut busy, 10.0, 90);
        record(&mut quiet, 2_000.0, 2);
        record(&mut quiet, 150.0, 8);
        merge(&mut busy, &quiet);
        for (fraction, expected) in PERCENTILES.into_iter().zip([10.0, 150.0, 2_000.0]) {
            let actual = percentile_ms(&busy, fraction).unwrap();
            assert!((actual / expected - 1.0).abs() < 0.05, "{actual}");
        }
    }
}
