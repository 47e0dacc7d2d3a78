//! Each backend's response times since the agent started, in the fixed buckets of a Prometheus histogram.

use std::collections::BTreeMap;

use hafleet_haproxy::latency::LatencySample;

/// The upper bounds of the buckets in seconds, apart from the last bucket, which has none.
pub(crate) const BOUNDS: [f64; 13] = [
    0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0,
];

/// How long a backend without requests is remembered. It may no longer exist.
const RETENTION_SECS: i64 = 24 * 3_600;

#[derive(Debug, Clone, Default)]
pub(crate) struct ResponseTimes(pub(crate) BTreeMap<String, Histogram>);

#[derive(Debug, Clone, Default)]
pub(crate) struct Histogram {
    /// The number of requests that took at most the corresponding one of [`BOUNDS`].
    pub(crate) buckets: [u64; BOUNDS.len()],
    pub(crate) count: u64,
    pub(crate) sum_seconds: f64,
    last_sample_at: i64,
}

impl ResponseTimes {
    /// Adds `samples` at the Unix time `now`.
    pub(super) fn record(&mut self, samples: Vec<LatencySample>, now: i64) {
        for sample in samples {
            let (seconds, requests) = (sample.duration.as_secs_f64(), u64::from(sample.one_in));
            let histogram = self.0.entry(sample.backend).or_default();
            let first = BOUNDS.partition_point(|bound| *bound < seconds);
            for bucket in &mut histogram.buckets[first..] {
                *bucket += requests;
            }
            histogram.count += requests;
            histogram.sum_seconds += seconds * f64::from(sample.one_in);
            histogram.last_sample_at = now;
        }
        let oldest = now - RETENTION_SECS;
        self.0
            .retain(|_, histogram| histogram.last_sample_at > oldest);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn buckets_are_cumulative_and_expire_after_a_day_without_requests() {
        let samples = [(5, 4), (600, 1), (60_000, 1)].map(|(ms, one_in)| LatencySample {
            backend: "app".to_owned(),
            duration: Duration::from_millis(ms),
            one_in,
        });
        let mut times = ResponseTimes::default();
        times.record(samples.into(), 0);
        times.record(Vec::new(), RETENTION_SECS - 1);
        let histogram = &times.0["app"];
        assert_eq!(histogram.buckets, [0, 4, 4, 4, 4, 4, 4, 4, 5, 5, 5, 5, 5]);
        assert_eq!(histogram.count, 6);
        assert!((histogram.sum_seconds - 60.62).abs() < 1e-6);
        times.record(Vec::new(), RETENTION_SECS);
        assert!(times.0.is_empty());
    }
}
