//! Rate-limits the logging of errors that recur several times per second.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct LogThrottle {
    last_logged: BTreeMap<&'static str, LoggedError>,
}

#[derive(Debug)]
struct LoggedError {
    message: String,
    logged_at: Instant,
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
        let is_repeat = |last: &LoggedError| {
            last.message == error && now.saturating_duration_since(last.logged_at) < REPEAT_INTERVAL
        };
        if self.last_logged.get(operation).is_some_and(is_repeat) {
            return false;
        }
        let logged = LoggedError {
            message: error.to_owned(),
            logged_at: now,
        };
        self.last_logged.insert(operation, logged);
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
        let at_tick = |tick: u64| start + Duration::from_millis(100 * tick);
        // An error that recurs every 100 ms for a minute is logged after 0 s and 30 s.
        let logged_ticks =
            (0..600).filter(|tick| throttle.should_log(at_tick(*tick), "store term", "read-only"));
        assert_eq!(logged_ticks.collect::<Vec<_>>(), [0, 300]);
        assert!(throttle.should_log(at_tick(600), "store members", "read-only"));
        assert!(throttle.should_log(at_tick(600), "store term", "disk full"));
        assert!(!throttle.should_log(at_tick(601), "store term", "disk full"));
    }
}
