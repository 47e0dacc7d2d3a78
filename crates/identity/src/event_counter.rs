//! A counter that rate-limits the logging of events that can occur thousands of times per second.

use std::time::{Duration, Instant};

const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default)]
pub struct EventCounter {
    count: u64,
    last_logged_at: Option<Instant>,
    count_when_logged: u64,
}

impl EventCounter {
    /// Counts an event. Returns `Some((total, count since the last log message))` if the caller should log now. That
    /// happens for the first event, and then at most once per 10 s.
    pub fn record(&mut self, now: Instant) -> Option<(u64, u64)> {
        self.count += 1;
        if self
            .last_logged_at
            .is_some_and(|logged_at| now.duration_since(logged_at) < LOG_INTERVAL)
        {
            return None;
        }
        let since_last = self.count - self.count_when_logged;
        self.last_logged_at = Some(now);
        self.count_when_logged = self.count;
        Some((self.count, since_last))
    }

    pub fn count(&self) -> u64 {
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_events_are_counted_but_logged_every_ten_seconds() {
        let (mut counter, start) = (EventCounter::default(), Instant::now());
        let event_times = (0..250).map(|index: u64| start + Duration::from_millis(100 * index));
        let logged: Vec<_> = event_times
            .filter_map(|time| counter.record(time))
            .collect();
        assert_eq!(logged, [(1, 1), (101, 100), (201, 100)]);
        assert_eq!(counter.count(), 250);
    }
}
