//! Rate limiting with the generic cell rate algorithm (GCRA, ITU-T I.371).
//!
//! The algorithm is equivalent to a token bucket, but its only state is the time at which the bucket is full again. It
//! works with any clock, so tests can pause time.

use std::collections::HashMap;
use std::hash::Hash;
use std::num::NonZeroU32;
use std::ops::{Add, Sub};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Above this number of keys, idle keys are evicted. Their buckets are full, so no state is lost.
const EVICTION_THRESHOLD: usize = 10_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateQuota {
    /// The time in which one token is replenished.
    interval: Duration,
    /// The capacity of the bucket, as the time that it takes to fill.
    burst: Duration,
}

impl RateQuota {
    /// Creates a quota of one event per `interval`, with bursts of up to `burst / interval` events.
    pub const fn new(interval: Duration, burst: Duration) -> Self {
        Self { interval, burst }
    }

    /// Reserves a token at `now`. `full_at` is when the bucket will be full again, or `None` if it is already full.
    ///
    /// Returns the new value of `full_at`, and how long to wait before using the token.
    pub fn reserve<I>(self, full_at: Option<I>, now: I) -> (I, Duration)
    where
        I: Copy + Ord + Add<Duration, Output = I> + Sub<I, Output = Duration>,
    {
        let next_full_at = full_at.map_or(now, |at| at.max(now)) + self.interval;
        let wait = (next_full_at - now).saturating_sub(self.burst);
        (next_full_at, wait)
    }
}

/// A rate limiter with a separate bucket per key. Idle keys are evicted.
#[derive(Debug)]
pub struct KeyedRateLimiter<K> {
    rate: RateQuota,
    /// The time at which each key's bucket is full again. A missing key has a full bucket.
    full_at: Mutex<HashMap<K, Instant>>,
}

impl<K: Eq + Hash> KeyedRateLimiter<K> {
    /// Allows `per_second` events per key, with bursts of twice as many.
    pub fn per_second(per_second: NonZeroU32) -> Self {
        let second = Duration::from_secs(1);
        Self::with_quota(RateQuota::new(second / per_second.get(), second * 2))
    }

    /// Allows `per_minute` events per key, all of which may come in one burst.
    pub fn per_minute(per_minute: NonZeroU32) -> Self {
        let minute = Duration::from_secs(60);
        Self::with_quota(RateQuota::new(minute / per_minute.get(), minute))
    }

    fn with_quota(rate: RateQuota) -> Self {
        Self {
            rate,
            full_at: Mutex::default(),
        }
    }

    /// Returns whether [`KeyedRateLimiter::allow`] would succeed, without consuming a token.
    pub fn would_allow(&self, key: &K, now: Instant) -> bool {
        let full_at = self.full_at.lock();
        let (_, wait) = self.rate.reserve(full_at.get(key).copied(), now);
        wait.is_zero()
    }

    /// Consumes a token for `key` if one is available at `now`, and returns whether it did.
    pub fn allow(&self, key: K, now: Instant) -> bool {
        let mut full_at = self.full_at.lock();
        if full_at.len() > EVICTION_THRESHOLD {
            full_at.retain(|_, at| *at > now);
        }
        let (next_full_at, wait) = self.rate.reserve(full_at.get(&key).copied(), now);
        if wait.is_zero() {
            full_at.insert(key, next_full_at);
        }
        wait.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn per_second_limit_allows_burst_then_steady_rate() {
        let limiter = KeyedRateLimiter::per_second(NonZeroU32::new(10).unwrap());
        let start = Instant::now();
        let count_allowed_after = |elapsed: Duration| {
            (0..100)
                .filter(|_| limiter.allow("a", start + elapsed))
                .count()
        };
        // One token is added every 100 ms, and the bucket holds 20.
        assert_eq!(count_allowed_after(Duration::ZERO), 20);
        assert_eq!(count_allowed_after(Duration::from_millis(500)), 5);
        assert_eq!(count_allowed_after(Duration::from_millis(599)), 0);
        assert_eq!(count_allowed_after(Duration::from_secs(60)), 20);
        assert!(limiter.allow("b", start));
    }

    #[test]
    fn per_minute_limit_allows_burst_then_steady_rate() {
        let limiter = KeyedRateLimiter::per_minute(NonZeroU32::new(10).unwrap());
        let start = Instant::now();
        let count_allowed_after = |elapsed_secs: u64| {
            let now = start + Duration::from_secs(elapsed_secs);
            // `would_allow` consumes no token, so repeating it gives the same result.
            assert_eq!(
                limiter.would_allow(&"a", now),
                limiter.would_allow(&"a", now)
            );
            let allowed =
                (0..100).take_while(|_| limiter.would_allow(&"a", now) && limiter.allow("a", now));
            allowed.count()
        };
        // One token is added every 6 s, and the bucket holds 10.
        assert_eq!(count_allowed_after(0), 10);
        assert!(!limiter.would_allow(&"a", start) && limiter.would_allow(&"b", start));
        assert_eq!(count_allowed_after(5), 0);
        assert_eq!(count_allowed_after(6), 1);
        assert_eq!(count_allowed_after(90), 10);
    }

    #[test]
    fn idle_keys_are_evicted() {
        let limiter = KeyedRateLimiter::per_second(NonZeroU32::new(1_000).unwrap());
        let start = Instant::now();
        for client in 0..50_000_u32 {
            assert!(limiter.allow(client, start + Duration::from_millis(client.into())));
        }
        assert!(limiter.full_at.lock().len() <= EVICTION_THRESHOLD + 1);
    }
}
