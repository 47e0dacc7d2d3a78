//! Rate-limits the logging of errors that recur several times per second.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The minimum interval between two log entries for the same error.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct LogThrottle {
    last_logged: BTreeMap<&'static str, (Instant, String)>,
}

impl LogThrottle {
    /// Returns whether `error` should be logged, and if so records it as logged. An error is suppressed if `operation`
    /// logged the same message within [`REPEAT_INTERVAL`].
    pub(crate) fn should_log(
        &mut self,
        now: Instant,
        operation: &'static str,
        error: &str,
    ) -> bool {
        let is_repeat = |(logged_at, message): &(Instant, String)| {
            message == error && now.saturating_duration_since(*logged_at) < REPEAT_INTERVAL
        };
        if self.last_logged.get(operation).is_some_and(is_repeat) {
            return false;
        }
        self.last_logged.insert(operation, (now, error.to_owned()));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_error_is_throttled_but_a_new_one_is_not() {
        let mut throttle = LogThrottle::default();
        let start = Instant::now();
        let at = |tenths: u64| start + Duration::from_millis(100 * tenths);
        let logged =
            (0..600).filter(|tenths| throttle.should_log(at(*tenths), "term", "read-only"));
        assert_eq!(logged.collect::<Vec<_>>(), [0, 300]);
        assert!(throttle.should_log(at(600), "members", "read-only"));
        assert!(throttle.should_log(at(600), "term", "full"));
        assert!(!throttle.should_log(at(601), "term", "full"));
    }
}
