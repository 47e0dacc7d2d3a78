//! Keeps an agent that has just started from undoing changes with outdated documents.
//!
//! HAProxy can run newer documents than the store has, because a node with a failed disk applies them from memory.

use std::time::Duration;

use hafleet_model::DocumentKind;
use hafleet_state::Fleet;
use tokio::time::Instant;

/// The longest wait for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest wait for documents that a peer has. It allows for a slow disk or link. It must stay below
/// `MAX_PENDING_TIME` in `agent::health::reach`, after which a booted node may enter service with outdated documents.
const FETCH_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How this node's documents compare with those of its live peers.
#[derive(Debug, Clone, Copy, Default)]
pub enum Freshness {
    Current,
    /// The node knows no leader, so newer revisions may exist.
    #[default]
    Unknown,
    Behind,
}

impl Freshness {
    /// Compares the documents of `kinds`. Call this before reading them, because newer ones can arrive at any time.
    pub fn of(fleet: &Fleet, kinds: &[DocumentKind]) -> Self {
        let has_leader = fleet.view().leader().is_some();
        if kinds.iter().any(|kind| fleet.is_behind(*kind)) {
            Self::Behind
        } else if !has_leader {
            Self::Unknown
        } else {
            Self::Current
        }
    }
}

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
