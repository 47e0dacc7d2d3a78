//! Pauses between questions: even ones while answers come, growing ones after errors. Each is a little different, so that
//! many agents do not ask in step.

use std::time::Duration;

use hafleet_kit::backoff::{Backoff, spread};

/// The first pause after an error is this part of the interval; each further one is twice as long, up to the interval.
const FIRST_PART: u32 = 16;

/// The longest delay after throttling, in intervals.
const MAX_THROTTLED_INTERVALS: u32 = 8;

/// How long one source waits before it asks again.
#[derive(Debug)]
pub(crate) struct Pauses {
    interval: Duration,
    backoff: Backoff,
    throttling: Backoff,
}

impl Pauses {
    /// For a source that is asked each `interval`.
    pub(crate) fn new(interval: Duration) -> Self {
        Self {
            interval,
            backoff: Backoff::new(interval / FIRST_PART, interval),
            throttling: Backoff::new(interval * 2, interval * MAX_THROTTLED_INTERVALS),
        }
    }

    /// After an answer: the interval, or up to a tenth less. The time that an answer takes comes on top.
    pub(crate) fn after_answer(&mut self) -> Duration {
        self.backoff.reset();
        self.throttling.reset();
        self.interval.mul_f64(rand::random_range(0.9..=1.0))
    }

    /// Returns the delay after a throttled poll. It is at least the interval, and doubles each time, with jitter.
    pub(crate) fn after_throttling(&mut self) -> Duration {
        spread(self.throttling.failed(), rand::random())
    }

    /// After an error: more each time in a row, never more than the interval; half of it is chance.
    pub(crate) fn after_error(&mut self) -> Duration {
        spread(self.backoff.failed(), rand::random())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttled_polls_slow_down_until_one_succeeds() {
        let mut pauses = Pauses::new(Duration::from_secs(10));
        for longest in [20, 40, 80, 80] {
            let pause = pauses.after_throttling().as_secs();
            assert!((longest / 2..=longest).contains(&pause), "{pause}");
        }
        pauses.after_answer();
        assert!(pauses.after_throttling().as_secs() <= 20);
    }

    #[test]
    fn pauses_after_errors_grow_to_the_interval_and_begin_anew_after_an_answer() {
        let interval = Duration::from_secs(16);
        let mut pauses = Pauses::new(interval);
        for (at_least, at_most) in [(500, 1000), (1000, 2000), (2000, 4000), (4000, 8000)] {
            let pause = pauses.after_error().as_millis();
            assert!((at_least..=at_most).contains(&pause), "{pause}");
        }
        for _ in 0..100 {
            assert!(pauses.after_error() <= interval);
        }
        assert!(pauses.after_answer() >= interval.mul_f64(0.9));
        assert!(pauses.after_error() <= Duration::from_secs(1));
    }
}
