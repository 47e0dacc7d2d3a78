//! Chooses the sampling rate of live traffic capture, so that a busy node captures only some of its requests.
//!
//! HAProxy writes a *record* for one in every `one_in` requests, so each record stands for `one_in` requests. The
//! sampler estimates the request rate from the records of one time *window*, and derives the next `one_in` from it.

use std::time::{Duration, Instant};

use super::RequestRecord;

/// The number of records per second and node that adaptive sampling aims to stay below. A captured request costs
/// HAProxy about twice as much as an uncaptured one, so this limit bounds the throughput loss on a saturated node.
pub const MAX_RECORDS_PER_SECOND: u64 = 1_000;

const WINDOW: Duration = Duration::from_secs(1);
/// The minimum length of a window that ends early. Records can arrive in a batch, and over a shorter time that would
/// look like a very high request rate.
const MIN_WINDOW: Duration = Duration::from_millis(100);

pub(super) struct Sampler {
    one_in: u32,
    window_start: Instant,
    records: u64,
    /// The estimated number of requests in the window.
    requests: u64,
}

impl Sampler {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            one_in: 1,
            window_start: now,
            records: 0,
            requests: 0,
        }
    }

    /// Adds `records` to the current window, plus `lost` records that could not be read. Each lost record is assumed to
    /// stand for `one_in` requests.
    pub(super) fn count(&mut self, records: &[RequestRecord], lost: u64, one_in: u32) {
        let weights = records.iter().map(|record| u64::from(record.one_in));
        self.records += records.len() as u64 + lost;
        self.requests += weights.sum::<u64>() + lost * u64::from(one_in);
    }

    /// Returns the sampling rate, which is recomputed at the end of each window. A window ends early in a *burst*, when
    /// it already has more than [`MAX_RECORDS_PER_SECOND`] records.
    pub(super) fn one_in(&mut self, now: Instant) -> u32 {
        let elapsed = now.saturating_duration_since(self.window_start);
        let is_burst = self.records > MAX_RECORDS_PER_SECOND && elapsed >= MIN_WINDOW;
        if is_burst || elapsed >= WINDOW {
            let per_second = u128::from(self.requests) * 1_000 / elapsed.as_millis();
            let one_in = per_second.div_ceil(MAX_RECORDS_PER_SECOND.into()).max(1);
            *self = Self {
                one_in: u32::try_from(one_in).unwrap_or(u32::MAX),
                ..Self::new(now)
            };
        }
        self.one_in
    }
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
        assert_eq!(sampler.one_in(at(1_200)), 25);
        // At 1 in 25, 500 records represent 12,500 requests. The sampling rate changes only when the window ends.
        sampler.count(&[], 500, 25);
        assert_eq!(sampler.one_in(at(1_700)), 25);
        assert_eq!(sampler.one_in(at(2_200)), 13);
        // A window without requests turns sampling off.
        assert_eq!(sampler.one_in(at(3_200)), 1);
    }
}
