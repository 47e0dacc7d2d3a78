//! Succession, or fast failover: replaces a leader that a quorum cannot reach, without waiting for the election delay.
//!
//! A node considers its leader unreachable if the leader's port refuses connections, or if the connection is down and
//! no heartbeats arrive through other nodes. The node then makes an *attempt*: it asks its peers which leader they can
//! reach. If a quorum can reach no leader, and that quorum promises the next term to the node, the node claims that
//! term. If only this node has lost its connection, it keeps following the leader.
//!
//! If too few peers respond, the node waits for the normal election delay in [`crate::leadership`].

pub mod rules;
mod runner;

use std::time::{Duration, Instant};

use hafleet_kit::Backoff;

use crate::config::Timing;

pub(crate) use runner::SuccessionRunner;

/// The delay after the first failed attempt, which is short because peers may not have noticed the failure yet. It
/// doubles with each further attempt.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// Schedules succession attempts while no leader is reachable.
#[derive(Debug, Default)]
pub(crate) struct SuccessionTimer {
    leaderless_since: Option<Instant>,
    is_attempt_running: bool,
    retry: Option<Retry>,
}

#[derive(Debug)]
struct Retry {
    not_before: Instant,
    backoff: Backoff,
}

impl SuccessionTimer {
    /// Resets the timer. Called when a leader is reachable, or when this node may not start an attempt.
    pub(crate) fn reset(&mut self) {
        self.leaderless_since = None;
        self.retry = None;
    }

    /// Returns whether to start an attempt now. Call this only while no leader is reachable.
    ///
    /// `nodes_ahead` is the number of responsive, eligible peers with a lower ID. Each such peer delays the attempt by
    /// `succession_stagger`, so that those peers can try first.
    ///
    /// After `true`, the caller must call [`SuccessionTimer::on_attempt_finished`].
    pub(crate) fn should_start(&mut self, now: Instant, nodes_ahead: u32, timing: &Timing) -> bool {
        let since = *self.leaderless_since.get_or_insert(now);
        let staggered_start = since + timing.succession_stagger.saturating_mul(nodes_ahead);
        let earliest = self.retry.as_ref().map_or(staggered_start, |retry| {
            staggered_start.max(retry.not_before)
        });
        if self.is_attempt_running || now < earliest {
            return false;
        }
        self.is_attempt_running = true;
        true
    }

    /// Records the end of an attempt, and returns the backoff before the next one.
    pub(crate) fn on_attempt_finished(&mut self, now: Instant, timing: &Timing) -> Duration {
        self.is_attempt_running = false;
        let retry = self.retry.get_or_insert_with(|| Retry {
            not_before: now,
            backoff: Backoff::new(INITIAL_BACKOFF, timing.election_delay),
        });
        let delay = retry.backoff.next_delay();
        retry.not_before = now + delay;
        delay
    }

    /// Returns whether the leader has been unreachable for long enough that the peers should have noticed too.
    pub(crate) fn is_persistent(&self, now: Instant, timing: &Timing) -> bool {
        self.leaderless_since
            .is_some_and(|since| now.saturating_duration_since(since) >= timing.succession_stagger)
    }
}
