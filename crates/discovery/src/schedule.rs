//! The delays between the polls of a discovery source. After a response, the delay is the poll interval. After an
//! error, polls back off exponentially, up to the interval. If the source *throttles* a poll (rejects it with a rate
//! limit error), polls back off beyond the interval. Jitter keeps the agents from polling at the same time.

use std::time::Duration;

use hafleet_kit::backoff::{Backoff, with_jitter};

/// The initial backoff after an error is the poll interval divided by this value.
const INITIAL_BACKOFF_DIVISOR: u32 = 16;

/// The longest delay after throttling, in intervals.
const MAX_THROTTLED_INTERVALS: u32 = 8;

#[derive(Debug)]
pub(crate) struct PollSchedule {
    interval: Duration,
    backoff: Backoff,
    throttling: Backoff,
}

impl PollSchedule {
    pub(crate) fn new(interval: Duration) -> Self {
        Self {
            interval,
            backoff: Backoff::new(interval / INITIAL_BACKOFF_DIVISOR, interval),
            throttling: Backoff::new(interval * 2, interval * MAX_THROTTLED_INTERVALS),
        }
    }

    /// Resets the backoff and returns 90% to 100% of the interval. The duration of the poll is not subtracted.
    pub(crate) fn after_response(&mut self) -> Duration {
        self.backoff.reset();
        self.throttling.reset();
        self.interval.mul_f64(rand::random_range(0.9..=1.0))
    }

    /// Returns the delay after a throttled poll. The delay is at least the interval, and grows exponentially.
    pub(crate) fn after_throttling(&mut self) -> Duration {
        with_jitter(self.throttling.next_delay(), rand::random())
    }

    /// Returns 50% to 100% of the current backoff. The backoff doubles with each error, up to the interval.
    pub(crate) fn after_error(&mut self) -> Duration {
        with_jitter(self.backoff.next_delay(), rand::random())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttled_polls_slow_down_until_one_succeeds() {
        let mut schedule = PollSchedule::new(Duration::from_secs(10));
        for max_seconds in [20, 40, 80, 80] {
            let delay = schedule.after_throttling().as_secs();
            assert!((max_seconds / 2..=max_seconds).contains(&delay), "{delay}");
        }
        schedule.after_response();
        assert!(schedule.after_throttling().as_secs() <= 20);
    }

    #[test]
    fn backoff_grows_to_the_interval_and_resets_after_a_response() {
        let interval = Duration::from_secs(16);
        let mut schedule = PollSchedule::new(interval);
        for (min_ms, max_ms) in [(500, 1000), (1000, 2000), (2000, 4000), (4000, 8000)] {
            let delay = schedule.after_error().as_millis();
            assert!((min_ms..=max_ms).contains(&delay), "{delay}");
        }
        for _ in 0..100 {
            assert!(schedule.after_error() <= interval);
        }
        assert!(schedule.after_response() >= interval.mul_f64(0.9));
        assert!(schedule.after_error() <= Duration::from_secs(1));
    }
}
