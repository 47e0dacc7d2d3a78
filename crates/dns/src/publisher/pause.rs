//! Exponential backoff after provider errors.

use std::time::Duration;

use hafleet_kit::backoff::{Backoff, spread};
use tokio::time::Instant;

use crate::provider::ProviderError;

/// The delay after the first error. It is short even after a denial, because reloaded credentials may succeed.
const FIRST: Duration = Duration::from_secs(1);

const LONGEST: Duration = Duration::from_secs(30);

/// The backoff state of a zone or client.
#[derive(Debug, Clone)]
pub(super) struct Pause {
    backoff: Backoff,
    /// The time of the next retry and the error that caused the delay.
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
    /// Starts the next backoff. `jitter`, from 0 to 1, randomises half of the delay, so that leaders and zones do not
    /// retry simultaneously.
    pub(super) fn begin(&mut self, error: &ProviderError, jitter: f64) {
        let delay = spread(self.backoff.failed(), jitter);
        self.ends = Some((Instant::now() + delay, error.clone()));
    }

    pub(super) fn end(&mut self) {
        *self = Self::default();
    }

    /// Returns the retry time and the error of the last failure, or `None` after a success.
    pub(super) fn until(&self) -> Option<(Instant, &ProviderError)> {
        self.ends.as_ref().map(|(at, error)| (*at, error))
    }

    /// Returns whether requests must still be delayed at `now`.
    pub(super) fn lasts(&self, now: Instant) -> bool {
        self.until().is_some_and(|(at, _)| now < at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_to_max_and_resets() {
        let error = ProviderError::Throttled {
            what: "z".into(),
            why: "y".into(),
        };
        let mut retry = Pause::default();
        let mut delays = Vec::new();
        for _ in 0..8 {
            retry.begin(&error, 1.0);
            let (at, _) = retry.until().unwrap();
            delays.push(at.duration_since(Instant::now()).as_secs());
        }
        assert_eq!(delays, [1, 2, 4, 8, 16, 30, 30, 30]);
        retry.end();
        assert!(!retry.lasts(Instant::now()));
        retry.begin(&error, 0.0);
        let (at, last_error) = retry.until().unwrap();
        assert_eq!(at.duration_since(Instant::now()).as_millis(), 500);
        assert_eq!(last_error, &error);
    }
}
