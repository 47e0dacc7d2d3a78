//! The bounded, rate-limited queue of captured HTTP requests that a live traffic stream has yet to send.

use std::time::Duration;

use hafleet_api::v1;
use hafleet_kit::rate::RateQuota;
use tokio::time::Instant;

/// The maximum number of queued requests. Each takes about 1 kB at most.
const CAPACITY: usize = 2000;

pub(super) struct RequestQueue {
    /// The caller's rate limit. `None` if that limit is zero, because the caller wants no individual requests.
    quota: Option<RateQuota>,
    /// The state of the rate limiter: the time at which its token bucket will be full again.
    quota_full_at: Option<Instant>,
    requests: Vec<v1::CapturedRequest>,
}

impl RequestQueue {
    pub(super) fn new(max_per_second: u32) -> Self {
        let second = Duration::from_secs(1);
        let interval = second.checked_div(max_per_second);
        Self {
            quota: interval.map(|interval| RateQuota::new(interval, second)),
            quota_full_at: None,
            requests: Vec::new(),
        }
    }

    /// Queues `request`, or counts it in `status` as `skipped` (over the rate limit) or `lost` (the queue is full).
    pub(super) fn push(&mut self, request: v1::CapturedRequest, status: &mut v1::CaptureStatus) {
        let Some(quota) = self.quota else { return };
        let (full_at, wait) = quota.reserve(self.quota_full_at, Instant::now());
        if !wait.is_zero() {
            status.skipped += 1;
        } else if self.requests.len() >= CAPACITY {
            status.lost += 1;
        } else {
            self.quota_full_at = Some(full_at);
            self.requests.push(request);
        }
    }

    pub(super) fn take(&mut self) -> Vec<v1::CapturedRequest> {
        std::mem::take(&mut self.requests)
    }
}
