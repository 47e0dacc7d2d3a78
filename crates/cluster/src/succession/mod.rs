//! Taking over from a leader that a majority does not hear, without waiting for time to prove that it is gone.
//!
//! A node does not hear its leader when the port refuses, or when the connection is broken and no heartbeat comes through anybody
//! else. It then asks the others whom they hear lead. Where more than half of the fleet hears nobody, and promises a term to this
//! node, it claims that term. A node that alone does not hear the leader learns that others do, and goes on following.
//!
//! Agents of 0.2.0 and before do not know the question. Without enough answers, time decides: see [`crate::leadership`].

pub mod rules;
mod successor;

use std::time::{Duration, Instant};

use hafleet_kit::Backoff;

use crate::config::Timing;

pub(crate) use successor::Successor;

/// The pause after the first attempt that failed: others may not have looked yet. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_millis(50);

/// Since when a node hears nobody lead, and when it asks the others.
#[derive(Debug, Default)]
pub(crate) struct Doubt {
    since: Option<Instant>,
    is_asking: bool,
    /// When it may ask again, and how long it rests after that.
    again: Option<(Instant, Backoff)>,
}

impl Doubt {
    /// Somebody is heard, or this node cannot tell.
    pub(crate) fn end(&mut self) {
        self.since = None;
        self.again = None;
    }

    /// Nobody is heard at `now`, and `before` others come first in order. Whether to ask the others; each time that is so,
    /// [`Doubt::answered`] has to follow.
    pub(crate) fn is_to_ask(&mut self, now: Instant, before: u32, timing: &Timing) -> bool {
        let since = *self.since.get_or_insert(now);
        let turn = since + timing.turn.saturating_mul(before);
        let from = self
            .again
            .as_ref()
            .map_or(turn, |(again, _)| turn.max(*again));
        if self.is_asking || now < from {
            return false;
        }
        self.is_asking = true;
        true
    }

    /// The others were asked, in vain. Returns how long to rest.
    pub(crate) fn answered(&mut self, now: Instant, timing: &Timing) -> Duration {
        self.is_asking = false;
        let first = (now, Backoff::new(FIRST_PAUSE, timing.settle_silent));
        let (again, backoff) = self.again.get_or_insert(first);
        let pause = backoff.failed();
        *again = now + pause;
        pause
    }

    /// Whether it has lasted for so long that the others have noticed what was to be noticed.
    pub(crate) fn has_lasted(&self, now: Instant, timing: &Timing) -> bool {
        self.since
            .is_some_and(|since| now.saturating_duration_since(since) >= timing.turn)
    }
}
