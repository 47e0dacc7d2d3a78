//! The queue of a server with one worker, which also works on requests that their clients have abandoned.

use std::time::Duration;

use tokio::time::Instant;

/// The backlog from which a queue is *full*: the timeout of the health checks, which also wait in the queue.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which health checks take a server with a full queue out of service: two checks with their intervals,
/// and a margin.
const DETECTION_TIME: Duration = Duration::from_secs(8);

#[derive(Debug, Default)]
pub(super) struct Queue {
    busy_until: Option<Instant>,
    full_since: Option<Instant>,
    /// The number of expensive requests that met a full queue.
    pub(super) overflowing: u32,
    /// The number of those that arrived after [`DETECTION_TIME`].
    pub(super) futile: u32,
}

impl Queue {
    /// Adds a request that needs `work`, and returns the time until it is complete.
    pub(super) fn push(&mut self, now: Instant, work: Duration) -> Duration {
        let backlog = self
            .busy_until
            .map_or(Duration::ZERO, |end| end.saturating_duration_since(now));
        if backlog <= CHECK_TIMEOUT {
            self.full_since = None;
        } else if !work.is_zero() {
            self.overflowing += 1;
            self.futile += u32::from(now - *self.full_since.get_or_insert(now) > DETECTION_TIME);
        }
        self.busy_until = Some(now + backlog + work);
        backlog + work
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_futile_only_after_a_long_overload() {
        let (mut queue, start) = (Queue::default(), Instant::now());
        let mut push = |at, work| {
            let delay = queue.push(start + Duration::from_secs(at), Duration::from_secs(work));
            (delay.as_secs(), queue.overflowing, queue.futile)
        };
        assert_eq!(push(0, 20), (20, 0, 0));
        assert_eq!(push(1, 1), (20, 1, 0));
        assert_eq!(push(10, 0), (11, 1, 0));
        assert_eq!(push(10, 1), (12, 2, 1));
        assert_eq!(push(30, 5), (5, 2, 1));
        assert_eq!(push(31, 1), (5, 3, 1));
    }
}
