//! A counter that rate-limits the logging of events that can occur thousands of times per second.

use std::time::{Duration, Instant};

/// The minimum interval between log messages.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default)]
pub struct EventCounter {
    count: u64,
    /// The time of the last log message and the count at that time.
    last_logged: Option<(Instant, u64)>,
}

impl EventCounter {
    /// Counts an event. If a log message is due, returns the total count and the count since the last message. A
    /// message is due at the first event and then at most every 10 s.
    pub fn record(&mut self, now: Instant) -> Option<(u64, u64)> {
        self.count += 1;
        let previous_count = match self.last_logged {
            Some((at, _)) if now.duration_since(at) < LOG_INTERVAL => return None,
            last_logged => last_logged.map_or(0, |(_, previous_count)| previous_count),
        };
        self.last_logged = Some((now, self.count));
        Some((self.count, self.count - previous_count))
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
        let at = |tenths: u64| start + Duration::from_millis(100 * tenths);
        let logged: Vec<_> = (0..250)
            .filter_map(|tenths| counter.record(at(tenths)))
            .collect();
        assert_eq!(logged, [(1, 1), (101, 100), (201, 100)]);
        assert_eq!(counter.count(), 250);
    }
}
