//! Describes the state of one certificate for `hafleet certificate list` and `hafleet status`.
//!
//! An *issuer* is one of the CAs that the spec lists for the certificate, in order of preference. The *preflight* check
//! runs before the leader places an order, and tests whether the CA's validation would succeed.

use hafleet_model::secrets::{BackoffCause, OrderBackoff, OrderProblem};
use jiff::{SignedDuration, Timestamp};

use super::certificate::ManagedCertificate;
use super::connections::{Connections, Issuer};
use crate::renewal_schedule::{FAILURES_AT_MAX_DELAY, retry_delay};

/// How long a certificate may be missing before that is reported.
const REPORT_MISSING_AFTER: SignedDuration = SignedDuration::from_mins(10);

/// The issuance and renewal status of one certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateStatus {
    /// When the stored certificate is due for renewal, or `None` if a new one is needed immediately.
    pub renewal_time: Option<Timestamp>,
    /// A page on which the CA explains the renewal time.
    pub explanation_url: Option<String>,
    /// Whether an order task is running, or an issued certificate has yet to be stored.
    pub is_running: bool,
    /// The reason why a due certificate has not been issued yet. Empty if nothing is holding it up.
    pub message: String,
    /// Whether the delay is only a wait for DNS, a rate limit or a slow CA, as opposed to a failed order.
    pub is_waiting: bool,
    /// The time of the next check or order. `None` if none is scheduled, or the CA is waiting for a user's action.
    pub next_attempt: Option<Timestamp>,
    /// The problem to report, once the delay has lasted long enough.
    pub problem: Option<OrderProblem>,
    /// Whether the stored certificate's key may be compromised.
    pub is_compromised: bool,
    /// The places in the spec that reference the certificate. Empty unless the certificate is missing.
    pub users: Vec<String>,
}

impl ManagedCertificate {
    pub(super) fn status(&self, connections: &Connections, now: Timestamp) -> CertificateStatus {
        let message = match self.is_due(now) {
            true => self.failure_message(connections, now),
            false => String::new(),
        };
        let is_delayed = !message.is_empty();
        let renewal_info = self.renewal_info.latest.as_ref();
        CertificateStatus {
            renewal_time: self.renewal_time,
            explanation_url: renewal_info.and_then(|info| info.explanation_url.clone()),
            is_running: self.running.is_some() || self.issued.is_some(),
            is_waiting: is_delayed && !self.has_failed(connections, now),
            next_attempt: if is_delayed {
                self.next_attempt(connections, now)
            } else {
                None
            },
            message,
            problem: self.progress.problem,
            is_compromised: self.record().is_some_and(|record| record.is_exposed),
            users: if self.stored.is_none() {
                self.users.clone()
            } else {
                Vec::new()
            },
        }
    }

    /// Returns a message with every reason why the certificate is delayed, or an empty string.
    pub(super) fn failure_message(&self, connections: &Connections, now: Timestamp) -> String {
        if self.progress.pending.is_some()
            && let Some((_, reason)) = &self.next_poll
        {
            return reason.clone();
        }
        let mut parts = Vec::new();
        if let Some(failure) = self.preflight.failure() {
            parts.push(failure.to_owned());
        }
        for issuer in self.tried_issuers(connections, now) {
            let caa_failure = self
                .caa_failures
                .get(issuer.directory())
                .map(|(_, message)| message);
            let backoff = self.last_backoff(issuer, connections, now);
            let Some(message) = caa_failure.or(backoff.map(|backoff| &backoff.message)) else {
                continue;
            };
            let is_only_part = self.issuers.len() == 1 && parts.is_empty();
            parts.push(match is_only_part {
                true => message.clone(),
                false => format!("{}: {message}", issuer.name),
            });
        }
        parts.join("; ")
    }

    /// Returns the issuers up to and including the first one that is not blocked. Later issuers are not tried.
    fn tried_issuers(&self, connections: &Connections, now: Timestamp) -> &[Issuer] {
        let mut issuers = self.issuers.iter();
        let available =
            issuers.position(|issuer| self.blocked_until(issuer, connections, now).is_none());
        available.map_or(&self.issuers, |index| &self.issuers[..=index])
    }

    /// Returns the backoff that best explains why `issuer` has not issued the certificate.
    fn last_backoff<'a>(
        &'a self,
        issuer: &Issuer,
        connections: &'a Connections,
        now: Timestamp,
    ) -> Option<&'a OrderBackoff> {
        let ca_backoff = connections
            .active_backoff(&issuer.ca, now)
            .or(connections.connect_failure(&issuer.ca));
        ca_backoff.or(self.progress.backoffs.get(issuer.directory()))
    }

    /// Returns whether issuance has failed. A temporary rate limit does not count as a failure.
    fn has_failed(&self, connections: &Connections, now: Timestamp) -> bool {
        if let Some(pending) = &self.progress.pending {
            return pending.failed_polls > 0;
        }
        // A rate limit expires automatically, except when the CA has paused issuance until a user acts (`MAX`).
        let is_failure = |backoff: &OrderBackoff| {
            backoff.cause != BackoffCause::RateLimit || backoff.ends_at() == Timestamp::MAX
        };
        let issuers = self.tried_issuers(connections, now).iter();
        let mut backoffs = issuers.filter_map(|issuer| self.last_backoff(issuer, connections, now));
        !self.caa_failures.is_empty() || backoffs.any(is_failure)
    }

    fn next_attempt(&self, connections: &Connections, now: Timestamp) -> Option<Timestamp> {
        if self.progress.pending.is_some() {
            return self.poll_time();
        }
        if self.preflight.failure().is_some() {
            return self.preflight.next_check();
        }
        let issuers = self.issuers.iter();
        let ends =
            issuers.map(|issuer| self.blocked_until(issuer, connections, now).unwrap_or(now));
        // `Timestamp::MAX` means that the CA has paused the names until a user acts.
        ends.min().filter(|end| *end < Timestamp::MAX)
    }

    /// Returns the problem to report, if any. A renewal is overdue once it has been failing for as long as the maximum
    /// retry delay. That delay is 1/24 of the certificate's lifetime, but at least an hour and at most a day.
    pub(super) fn problem(&self, now: Timestamp) -> Option<OrderProblem> {
        let failing_for = now.duration_since(self.progress.failing_since?);
        let has_valid_certificate = self
            .stored
            .as_ref()
            .is_some_and(|stored| stored.leaf.not_after > now);
        if has_valid_certificate {
            let grace_period = retry_delay(FAILURES_AT_MAX_DELAY, self.lifetime());
            return (failing_for >= grace_period).then_some(OrderProblem::Overdue);
        }
        // A missing certificate is only a problem if something in the spec references it.
        (failing_for >= REPORT_MISSING_AFTER && !self.users.is_empty())
            .then_some(OrderProblem::Missing)
    }
}
