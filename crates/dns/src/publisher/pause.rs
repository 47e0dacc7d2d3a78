//! Pauses of a zone after errors.

use std::time::Duration;

use hafleet_kit::backoff::{Backoff, spread};
use tokio::time::Instant;

use crate::provider::ProviderError;

/// The first pause after an error. It is short even after a denial, because reloaded credentials may succeed.
const FIRST: Duration = Duration::from_secs(1);

/// The longest pause.
const LONGEST: Duration = Duration::from_secs(30);

/// The pause of one zone.
#[derive(Debug, Clone)]
pub(super) struct Pause {
    backoff: Backoff,
    ends: Option<(Instant, ProviderError)>,
}

impl Default for Pause {
    fn default() -> Self {
        Self {
            backoff: Backoff::new(FIRST, LONGEST),
            ends: None,
        }
    }
}

impl Pause {
    /// Something went wrong. `chance` is from 0 to 1: half of the pause is left to it, so that leaders and zones do not return
    /// together.
    pub(super) fn begin(&mut self, error: &ProviderError, chance: f64) {
        let pause = spread(self.backoff.failed(), chance);
        self.ends = Some((Instant::now() + pause, error.clone()));
    }

    /// All is well again.
    pub(super) fn end(&mut self) {
        *self = Self::default();
    }

    /// When it is over, and why it is made; none if there is none.
    pub(super) fn until(&self) -> Option<(Instant, &ProviderError)> {
        self.ends.as_ref().map(|(at, why)| (*at, why))
    }

    /// Whether nothing is to be asked at `now`.
    pub(super) fn lasts(&self, now: Instant) -> bool {
        self.until().is_some_and(|(at, _)| now < at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_up_to_a_limit_and_begin_small_again() {
        let error = ProviderError::Throttled {
            what: "z".into(),
            why: "y".into(),
        };
        let mut pause = Pause::default();
        let mut lengths = Vec::new();
        for _ in 0..8 {
            pause.begin(&error, 1.0);
            let (at, _) = pause.until().unwrap();
            lengths.push(at.duration_since(Instant::now()).as_secs());
        }
        assert_eq!(lengths, [1, 2, 4, 8, 16, 30, 30, 30]);
        pause.end();
        assert!(!pause.lasts(Instant::now()));
        pause.begin(&error, 0.0);
        let (at, why) = pause.until().unwrap();
        assert_eq!(at.duration_since(Instant::now()).as_millis(), 500);
        assert_eq!(why, &error);
    }
}
