//! Exponential backoff after provider errors.

use std::time::Duration;

use hafleet_kit::backoff::{Backoff, with_jitter};
use tokio::time::Instant;

use crate::provider::ProviderError;

/// The delay after the first error. It is short even for "access denied", because a retry may use new credentials.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);

const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The backoff state of a zone, or of one of the clients that write to it.
#[derive(Debug, Clone)]
pub(super) struct RetryState {
    backoff: Backoff,
    /// The time of the next retry and the error that caused the delay.
    pending: Option<(Instant, ProviderError)>,
}

impl Default for RetryState {
    fn default() -> Self {
        Self {
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            pending: None,
        }
    }
}

impl RetryState {
    /// Schedules the next retry. `jitter` is a random number from 0 to 1 that scales the delay to between 50% and 100%.
    /// The jitter stops different leaders and zones from retrying simultaneously.
    pub(super) fn record_failure(&mut self, error: &ProviderError, jitter: f64) {
        let delay = with_jitter(self.backoff.next_delay(), jitter);
        self.pending = Some((Instant::now() + delay, error.clone()));
    }

    /// Records `error`, and allows an immediate retry.
    pub(super) fn record_failure_without_delay(&mut self, error: &ProviderError) {
        self.pending = Some((Instant::now(), error.clone()));
    }

    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Returns the retry time and the error of the last failure, or `None` after a success.
    pub(super) fn last_failure(&self) -> Option<(Instant, &ProviderError)> {
        self.pending
            .as_ref()
            .map(|(retry_at, error)| (*retry_at, error))
    }

    pub(super) fn is_backing_off(&self, now: Instant) -> bool {
        self.last_failure()
            .is_some_and(|(retry_at, _)| now < retry_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_to_max_and_resets() {
        let error = ProviderError::Throttled {
            what: "zone".into(),
            reason: "rate exceeded".into(),
        };
        let mut retry = RetryState::default();
        let mut delays = Vec::new();
        for _ in 0..8 {
            retry.record_failure(&error, 1.0);
            let (retry_at, _) = retry.last_failure().unwrap();
            delays.push(retry_at.duration_since(Instant::now()).as_secs());
        }
        assert_eq!(delays, [1, 2, 4, 8, 16, 30, 30, 30]);
        retry.reset();
        assert!(!retry.is_backing_off(Instant::now()));
        retry.record_failure(&error, 0.0);
        let (retry_at, last_error) = retry.last_failure().unwrap();
        assert_eq!(retry_at.duration_since(Instant::now()).as_millis(), 500);
        assert_eq!(last_error, &error);
    }
}
