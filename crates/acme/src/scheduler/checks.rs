//! The timing of the two recurring checks that the ACME scheduler runs for a certificate:
//!
//! - The *preflight check* tests whether the CA's challenge would succeed, before an order is placed.
//! - The query for *renewal information* (RFC 9773) asks the CA when to renew the current certificate.
//!
//! The results are not persisted, because a new leader can repeat both checks at no cost.

use jiff::{SignedDuration, Timestamp};

use crate::preflight::PreflightOutcome;
use crate::renewal_info::DEFAULT_POLL_INTERVAL;
use crate::renewal_schedule::{DEFAULT_LIFETIME, retry_delay};
use crate::{AcmeError, AcmeErrorKind, RenewalInfo};

/// The interval between preflight checks doubles from this minimum to the maximum. The interval starts short, because
/// an early failure usually means only that HAProxy has not applied the new spec yet.
const MIN_PREFLIGHT_INTERVAL: SignedDuration = SignedDuration::from_secs(1);
pub(super) const MAX_PREFLIGHT_INTERVAL: SignedDuration = SignedDuration::from_secs(45);

/// Whether a check is running, and whether its result will still apply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum RunState {
    #[default]
    Idle,
    Running,
    /// The check is still running, but the certificate has changed since the check started.
    Outdated,
}

impl RunState {
    /// Returns the state after the certificate has changed: a running check continues, but its result is discarded.
    fn invalidated(self) -> Self {
        if self == Self::Idle {
            Self::Idle
        } else {
            Self::Outdated
        }
    }

    /// Marks the check as finished, and returns whether its result applies.
    fn finish(&mut self) -> bool {
        std::mem::take(self) == Self::Running
    }
}

#[derive(Debug, Default)]
pub(super) struct PreflightCheck {
    run: RunState,
    /// The latest outcome, or `None` before the first check.
    pub(super) outcome: Option<PreflightOutcome>,
    first_checked_at: Option<Timestamp>,
    next_check: Option<Timestamp>,
}

impl PreflightCheck {
    /// Discards the latest outcome. If a check is running, its outcome will be discarded too.
    pub(super) fn reset(&mut self) {
        *self = Self {
            run: self.run.invalidated(),
            ..Self::default()
        };
    }

    pub(super) fn is_running(&self) -> bool {
        self.run != RunState::Idle
    }

    /// Returns the earliest time of the next check, or `None` before the first check.
    pub(super) fn next_check(&self) -> Option<Timestamp> {
        self.next_check
    }

    pub(super) fn failure(&self) -> Option<&str> {
        match &self.outcome {
            Some(PreflightOutcome::Failed(message)) => Some(message),
            _ => None,
        }
    }

    /// Returns the time since the first check finished.
    pub(super) fn age(&self, now: Timestamp) -> SignedDuration {
        self.first_checked_at
            .map_or(SignedDuration::ZERO, |first| now.duration_since(first))
    }

    pub(super) fn start(&mut self) {
        self.run = RunState::Running;
    }

    pub(super) fn record(&mut self, outcome: PreflightOutcome, now: Timestamp) {
        if self.run.finish() {
            self.first_checked_at.get_or_insert(now);
            // Using the time since the first check as the interval doubles the interval each time, up to the maximum.
            let interval = self
                .age(now)
                .clamp(MIN_PREFLIGHT_INTERVAL, MAX_PREFLIGHT_INTERVAL);
            self.next_check = Some(now + interval);
            self.outcome = Some(outcome);
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct RenewalInfoQuery {
    run: RunState,
    /// The result of the latest successful query.
    pub(super) latest: Option<RenewalInfo>,
    failures: u32,
    next_query: Option<Timestamp>,
}

impl RenewalInfoQuery {
    /// Discards the results for a certificate that has been replaced, including the result of a running query.
    pub(super) fn reset(&mut self) {
        *self = Self {
            run: self.run.invalidated(),
            ..Self::default()
        };
    }

    pub(super) fn is_running(&self) -> bool {
        self.run != RunState::Idle
    }

    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        !self.is_running() && self.next_query.is_none_or(|at| at <= now)
    }

    pub(super) fn start(&mut self) {
        self.run = RunState::Running;
    }

    /// Schedules the next query. Temporary errors are retried sooner than permanent ones (RFC 9773, section 4.3.3).
    pub(super) fn record(&mut self, result: Result<RenewalInfo, AcmeError>, now: Timestamp) {
        if !self.run.finish() {
            return;
        }
        match result {
            Ok(info) => {
                self.failures = 0;
                self.next_query = Some(info.next_poll);
                self.latest = Some(info);
            }
            Err(error) => {
                self.failures = self.failures.saturating_add(1);
                let delay = match error.kind {
                    AcmeErrorKind::Rejected => DEFAULT_POLL_INTERVAL,
                    _ => retry_delay(self.failures, DEFAULT_LIFETIME).min(DEFAULT_POLL_INTERVAL),
                };
                // `None` is less than any `Some`, so the CA's `Retry-After` can only lengthen the delay.
                self.next_query = Some(now + delay).max(error.retry_after);
            }
        }
    }
}
