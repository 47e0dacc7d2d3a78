//! Exponential backoff and jitter. The functions are deterministic: the caller supplies the randomness.

use std::time::Duration;

/// Bounds the exponent. Further doubling would give impractically long delays.
const MAX_DOUBLINGS: u32 = 16;

/// A retry delay that doubles after each failure, up to a maximum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            failures: 0,
        }
    }

    /// Records a failure and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Returns the initial delay doubled `doublings` times (at most 16), and capped at the maximum. This is for callers
    /// that count failures themselves.
    pub fn delay(&self, doublings: u32) -> Duration {
        let factor = 1 << doublings.min(MAX_DOUBLINGS);
        self.initial.saturating_mul(factor).min(self.max)
    }

    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Scales `delay` to between 50% and 100%, so that clients that failed together do not retry together.
/// `random` must be between 0 and 1.
#[must_use]
pub fn with_jitter(delay: Duration, random: f64) -> Duration {
    delay.mul_f64(0.5 + random.clamp(0.0, 1.0) / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_max_and_resets() {
        let mut backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(12));
        let delays: Vec<_> = (0..4).map(|_| backoff.next_delay().as_secs()).collect();
        assert_eq!(delays, [5, 10, 12, 12]);
        backoff.failures = u32::MAX;
        assert_eq!(backoff.next_delay().as_secs(), 12);
        backoff.reset();
        assert_eq!(backoff.next_delay().as_secs(), 5);
    }

    #[test]
    fn jitter_removes_at_most_half_of_delay() {
        let jittered = |random| with_jitter(Duration::from_secs(2), random).as_millis();
        assert_eq!([0.0, 0.5, 1.0, 7.0].map(jittered), [1000, 1500, 2000, 2000]);
    }
}
