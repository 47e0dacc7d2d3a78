//! Keeps an agent that has just started from undoing changes with documents that are behind.
//!
//! HAProxy can run newer documents than the store has, because a node with a failed disk applies them from memory.

use std::time::Duration;

use hafleet_state::freshness::{FETCH_TIMEOUT, Freshness, LEADER_TIMEOUT};
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Delays a control loop's first changes to a running HAProxy until its documents are current, for a limited time.
#[derive(Debug, Default)]
pub struct StartupWait {
    started_at: Option<Instant>,
}

impl StartupWait {
    /// Returns when to check again, or `None` if HAProxy may be changed now. The first call starts the time limit.
    pub fn next_check(&mut self, freshness: Freshness, now: Instant) -> Option<Instant> {
        let timeout = match freshness {
            Freshness::Current => Duration::ZERO,
            Freshness::Unknown => LEADER_TIMEOUT,
            Freshness::Behind => FETCH_TIMEOUT,
        };
        (now < *self.started_at.get_or_insert(now) + timeout).then_some(now + POLL_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_is_longer_if_a_peer_has_newer_documents() {
        let (mut wait, start) = (StartupWait::default(), Instant::now());
        let mut waits = |freshness, elapsed| wait.next_check(freshness, start + elapsed).is_some();
        assert!(waits(Freshness::Unknown, Duration::ZERO));
        assert!(!waits(Freshness::Current, Duration::ZERO));
        assert!(!waits(Freshness::Unknown, LEADER_TIMEOUT));
        assert!(waits(Freshness::Behind, LEADER_TIMEOUT));
        assert!(!waits(Freshness::Behind, FETCH_TIMEOUT));
    }
}
