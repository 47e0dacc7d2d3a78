//! A client-side rate limit for requests to a DNS provider's API.
//!
//! Route 53 allows ten requests per second with a burst of 50, and fewer for some actions. All clients of an account
//! share that limit (Amazon Route 53 Developer Guide, "API request throttling").

use std::sync::Arc;
use std::time::Duration;

use hafleet_kit::RateQuota;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The *spacing* is the minimum time between two requests. It applies only after the provider has throttled a request.
/// It starts at this value, and doubles with each further throttling error, up to `MAX_SPACING`.
const INITIAL_SPACING: Duration = Duration::from_millis(250);

const MAX_SPACING: Duration = Duration::from_secs(2);

/// How long requests are still spaced out after the last throttling error.
const RECOVERY_TIME: Duration = Duration::from_secs(30);

/// A token bucket for requests. Clones share the bucket.
///
/// Other clients share the account, so the provider may throttle requests that are within this budget. After a
/// throttling error, the budget therefore also spaces out requests.
///
/// The spacing matters because a DNS update is a read followed by a write. If the two are sent back to back, the read
/// can use up the provider's last token on every retry, and the write never succeeds.
#[derive(Debug, Clone)]
pub struct Budget(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    rate: RateQuota,
    /// The time at which the bucket is full again.
    full_at: Option<Instant>,
    /// The time for which the latest request was scheduled.
    last_request: Option<Instant>,
    /// The current spacing, and the time of the throttling error that set it.
    spacing: Option<(Duration, Instant)>,
}

impl Budget {
    /// Allows `per_second` requests per second (at least one), with a burst of the same size.
    pub fn new(per_second: u16) -> Self {
        let second = Duration::from_secs(1);
        Self::with_rate(second / u32::from(per_second.max(1)), second)
    }

    /// Allows one request per `interval`, with a burst of `burst` requests.
    pub fn with_interval(interval: Duration, burst: u32) -> Self {
        Self::with_rate(interval, interval * burst)
    }

    fn with_rate(interval: Duration, burst_duration: Duration) -> Self {
        Self(Arc::new(Mutex::new(State {
            rate: RateQuota::new(interval, burst_duration),
            full_at: None,
            last_request: None,
            spacing: None,
        })))
    }

    pub fn set_rate(&self, per_second: u16) {
        let second = Duration::from_secs(1);
        self.0.lock().rate = RateQuota::new(second / u32::from(per_second.max(1)), second);
    }

    /// Waits until another request is allowed. The token is spent even if the future is dropped.
    pub async fn acquire(&self) {
        tokio::time::sleep_until(self.reserve_request_time()).await;
    }

    /// Spends a token if one is available. Unlike [`Self::acquire`], this method ignores the spacing.
    ///
    /// # Errors
    /// Returns the time until the next token is available.
    pub fn try_acquire(&self) -> Result<(), Duration> {
        let mut state = self.0.lock();
        let (full_at, wait) = state.rate.reserve(state.full_at, Instant::now());
        if !wait.is_zero() {
            return Err(wait);
        }
        state.full_at = Some(full_at);
        Ok(())
    }

    pub fn record_throttling(&self) {
        let mut state = self.0.lock();
        let now = Instant::now();
        let spacing = state.spacing_at(now).map_or(INITIAL_SPACING, |old| old * 2);
        state.spacing = Some((spacing.min(MAX_SPACING), now));
    }

    /// Spends a token, and returns the earliest time at which both the rate limit and the spacing allow the request.
    fn reserve_request_time(&self) -> Instant {
        let mut state = self.0.lock();
        let now = Instant::now();
        let (full_at, wait) = state.rate.reserve(state.full_at, now);
        state.full_at = Some(full_at);
        let mut scheduled = now + wait;
        if let Some(last_request) = state.last_request
            && let Some(spacing) = state.spacing_at(now)
        {
            scheduled = scheduled.max(last_request + spacing);
        }
        state.last_request = Some(scheduled);
        scheduled
    }
}

impl State {
    fn spacing_at(&self, now: Instant) -> Option<Duration> {
        let (spacing, since) = self.spacing?;
        (now.saturating_duration_since(since) < RECOVERY_TIME).then_some(spacing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_beyond_the_burst_wait() {
        let budget = Budget::new(5);
        let started = Instant::now();
        for _ in 0..5 {
            budget.acquire().await;
        }
        assert_eq!(started.elapsed(), Duration::ZERO);
        for _ in 0..10 {
            budget.acquire().await;
        }
        assert_eq!(started.elapsed().as_secs(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_time_does_not_increase_the_burst() {
        let budget = Budget::new(2);
        tokio::time::advance(Duration::from_secs(60)).await;
        let started = Instant::now();
        for _ in 0..4 {
            budget.acquire().await;
        }
        assert_eq!(started.elapsed().as_secs(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn try_acquire_returns_the_wait_time() {
        let budget = Budget::with_interval(Duration::from_secs(2), 3);
        for _ in 0..3 {
            budget.try_acquire().unwrap();
        }
        assert_eq!(budget.try_acquire(), Err(Duration::from_secs(2)));
        tokio::time::advance(Duration::from_secs(2)).await;
        budget.try_acquire().unwrap();
        assert!(budget.try_acquire().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn throttling_spaces_out_requests_temporarily() {
        let budget = Budget::new(5);
        budget.acquire().await;
        for spacing_millis in [250, 500, 1000, 2000, 2000] {
            budget.record_throttling();
            let started = Instant::now();
            budget.acquire().await;
            budget.acquire().await;
            assert_eq!(started.elapsed().as_millis(), 2 * spacing_millis);
        }
        tokio::time::advance(RECOVERY_TIME).await;
        let started = Instant::now();
        for _ in 0..5 {
            budget.acquire().await;
        }
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}
