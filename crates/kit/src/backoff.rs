//! Pauses that grow while something fails. Pure: chance comes in as a value.

use std::time::Duration;

/// Doubling a pause more often than this gives one that nobody waits for.
const MAX_DOUBLINGS: u32 = 16;

/// How long to wait before the next attempt: each pause is twice as long as the one before, up to the longest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    failures: u32,
}

impl Backoff {
    /// Pauses from `first` to `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self {
            first,
            longest,
            failures: 0,
        }
    }

    /// An attempt has failed: the pause before the next one.
    pub fn failed(&mut self) -> Duration {
        let delay = self.delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Returns the delay after so many `doublings`, for callers that count their attempts themselves.
    pub fn delay(&self, doublings: u32) -> Duration {
        let factor = 1 << doublings.min(MAX_DOUBLINGS);
        self.first.saturating_mul(factor).min(self.longest)
    }

    /// An attempt went well: the next pause is the first one again.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// `pause` or up to half of it less, so that many that failed together do not return together. `chance` is from 0 to 1.
#[must_use]
pub fn spread(pause: Duration, chance: f64) -> Duration {
    pause.mul_f64(0.5 + chance.clamp(0.0, 1.0) / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest_and_begin_again() {
        let mut backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(12));
        let pauses: Vec<_> = (0..4).map(|_| backoff.failed().as_secs()).collect();
        assert_eq!(pauses, [5, 10, 12, 12]);
        backoff.failures = u32::MAX;
        assert_eq!(backoff.failed().as_secs(), 12);
        backoff.reset();
        assert_eq!(backoff.failed().as_secs(), 5);
    }

    #[test]
    fn half_of_a_pause_is_left_to_chance() {
        let spread = |chance| spread(Duration::from_secs(2), chance).as_millis();
        assert_eq!([0.0, 0.5, 1.0, 7.0].map(spread), [1000, 1500, 2000, 2000]);
    }
}
