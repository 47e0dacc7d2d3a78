//! Chooses the sampling rate of live traffic capture, so that a busy node captures only some of its requests.
//!
//! HAProxy writes a *record* for one in every `one_in` requests, so each record stands for `one_in` requests. The
//! sampler estimates the request rate from the records of one time *window*, and derives the next `one_in` from it.

use std::time::{Duration, Instant};

use super::RequestRecord;

/// The request rate up to which a node captures every request.
pub const MAX_RECORDS_PER_SECOND: u64 = 1_000;
/// The number of records per second that a busier node aims for. A captured request costs HAProxy about twice as much as
/// an uncaptured one, so this rate bounds the throughput loss on a saturated node.
const SAMPLED_RECORDS_PER_SECOND: u64 = 500;

const WINDOW: Duration = Duration::from_secs(1);
/// The minimum length of a window that ends early. Records can arrive in a batch, and over a shorter time that would
/// look like a very high request rate.
const MIN_WINDOW: Duration = Duration::from_millis(40);

pub(super) struct Sampler {
    one_in: u32,
    window_start: Instant,
    records: u64,
    /// The estimated number of requests in the window.
    requests: u64,
    /// The request rate within the latest batch of records. Unlike the window's mean, it excludes the quiet time before
    /// a burst.
    batch_rate: u64,
}

impl Sampler {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            one_in: 1,
            window_start: now,
            records: 0,
            requests: 0,
            batch_rate: 0,
        }
    }

    /// Adds `records` to the current window, plus `lost` records that could not be read. Each lost record is assumed to
    /// stand for `one_in` requests.
    pub(super) fn count(&mut self, records: &[RequestRecord], lost: u64, one_in: u32) {
        let weights = records.iter().map(|record| u64::from(record.one_in));
        let requests = weights.sum::<u64>() + lost * u64::from(one_in);
        self.records += records.len() as u64 + lost;
        self.requests += requests;
        if let [first, .., last] = records {
            let span = Duration::from_micros(last.started_at_us.abs_diff(first.started_at_us));
            self.batch_rate = per_second(requests, span.max(MIN_WINDOW / 2));
        }
    }

    /// Returns the sampling rate, which is recomputed at the end of each window. A window ends early in a *burst*, when
    /// it already has more than [`MAX_RECORDS_PER_SECOND`] records.
    pub(super) fn one_in(&mut self, now: Instant) -> u32 {
        let elapsed = now.saturating_duration_since(self.window_start);
        let is_burst = self.records > MAX_RECORDS_PER_SECOND && elapsed >= MIN_WINDOW;
        if is_burst || elapsed >= WINDOW {
            let burst_rate = if is_burst { self.batch_rate } else { 0 };
            let one_in = match per_second(self.requests, elapsed).max(burst_rate) {
                ..=MAX_RECORDS_PER_SECOND => 1,
                rate => rate.div_ceil(SAMPLED_RECORDS_PER_SECOND),
            };
            *self = Self {
                one_in: u32::try_from(one_in).unwrap_or(u32::MAX),
                ..Self::new(now)
            };
        }
        self.one_in
    }
}

fn per_second(count: u64, period: Duration) -> u64 {
    u64::try_from(u128::from(count) * 1_000 / period.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampling_follows_the_request_rate() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut sampler = Sampler::new(start);
        // The test passes all records as `lost`, because that needs only a number. Lost records count like any others.
        // 1,000 requests per second need no sampling.
        sampler.count(&[], 1_000, 1);
        assert_eq!(sampler.one_in(at(1_000)), 1);
        // A burst ends the window early: 5,000 requests in 200 ms are 25,000 per second.
        sampler.count(&[], 5_000, 1);
        assert_eq!(sampler.one_in(at(1_200)), 50);
        // At 1 in 50, 250 records represent 12,500 requests. The sampling rate changes only when the window ends.
        sampler.count(&[], 250, 50);
        assert_eq!(sampler.one_in(at(1_700)), 50);
        assert_eq!(sampler.one_in(at(2_200)), 25);
        // A window without requests turns sampling off.
        assert_eq!(sampler.one_in(at(3_200)), 1);
    }

    #[test]
    fn burst_after_a_quiet_period_is_sampled_at_its_own_rate() {
        let start = Instant::now();
        let mut sampler = Sampler::new(start);
        let records = (0..=1_000).map(|index| RequestRecord {
            started_at_us: index * 50,
            one_in: 1,
            ..RequestRecord::default()
        });
        sampler.count(&records.collect::<Vec<_>>(), 0, 1);
        // 1,001 requests in 50 ms are 20,020 per second.
        assert_eq!(sampler.one_in(start + Duration::from_millis(900)), 41);
    }
}
