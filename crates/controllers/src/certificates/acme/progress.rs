//! Decides when and how to order each certificate of the spec. The module is pure: callers pass the current time.

use std::collections::BTreeSet;

use hafleet_acme::renewal_schedule::{self, Validity};
use hafleet_acme::{AcmeError, AcmeErrorKind, RenewalWindow};
use hafleet_identity::BundleCertificate;
use hafleet_model::secrets::IssuanceRecord;
use hafleet_model::spec::CertificateOrder;
use jiff::{SignedDuration, Timestamp};

/// The delay before a failed preflight check is repeated.
const PREFLIGHT_RETRY: SignedDuration = SignedDuration::from_mins(1);
/// The delay before a CA that returned no renewal window is queried again.
const WINDOW_QUERY_RETRY: SignedDuration = SignedDuration::from_hours(6);
/// After failing for this long, the preflight check is skipped: the CA may reach names that this node cannot.
const SKIP_PREFLIGHT_AFTER: SignedDuration = SignedDuration::from_mins(10);
/// How long a certificate may be missing before that is reported.
const REPORT_MISSING_AFTER: SignedDuration = SignedDuration::from_mins(10);
/// The lifetime from which the backoff is computed while there is no certificate yet.
const DEFAULT_LIFETIME: SignedDuration = SignedDuration::from_hours(64 * 24);

/// The certificate that the fleet stores under the name of an order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredCertificate {
    pub(super) validity: Validity,
    pub(super) names: BTreeSet<String>,
    pub(super) sha256: String,
    /// The directory URL of the issuing CA, or `None` if a user uploaded the certificate.
    pub(super) directory: Option<String>,
    /// Whether the private key may be compromised.
    pub(super) is_compromised: bool,
    /// Whether a user has requested an immediate renewal.
    pub(super) is_renewal_requested: bool,
}

impl StoredCertificate {
    /// Describes `leaf`. `issued` is the record of the last order under this name, and is ignored if it is for another
    /// certificate.
    pub(super) fn new(leaf: &BundleCertificate, issued: Option<&IssuanceRecord>) -> Self {
        let record = issued.filter(|issued| issued.sha256 == leaf.sha256);
        Self {
            validity: Validity {
                not_before: leaf.not_before,
                not_after: leaf.not_after,
            },
            names: leaf.names.iter().cloned().collect(),
            sha256: leaf.sha256.clone(),
            directory: record.map(|issued| issued.directory.clone()),
            is_compromised: record.is_some_and(|issued| issued.is_exposed),
            is_renewal_requested: record
                .is_some_and(|issued| issued.is_wanted || issued.is_exposed),
        }
    }
}

/// The progress of one order during the current leadership term.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    /// The spec entry to which the other fields apply.
    order: Option<CertificateOrder>,
    pub(super) is_running: bool,
    is_renewal_requested: bool,
    /// The renewal window that the CA suggests, if any.
    window: Option<RenewalWindow>,
    /// When to query the renewal window again. `None` before the first query.
    next_window_query: Option<Timestamp>,
    is_querying_window: bool,
    failures: u32,
    /// The earliest time of the next attempt.
    retry_at: Option<Timestamp>,
    /// The time of the first failure since the last success.
    failing_since: Option<Timestamp>,
    /// The time of the first failed preflight check.
    preflight_failing_since: Option<Timestamp>,
    pub(super) last_error: Option<String>,
    /// A URL at which a user can ask the CA to resume issuance.
    pub(super) link: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct OrderOptions {
    /// Whether to check first that the names point to this fleet and that CAA records allow the CA.
    pub(super) preflight: bool,
    /// Whether to try the CA's staging environment first.
    pub(super) staging_first: bool,
}

/// A problem to report about a certificate whose orders keep failing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OrderProblem {
    /// There is no valid certificate.
    Missing,
    /// The current certificate is still valid, but its renewal is overdue.
    Overdue,
}

impl Progress {
    /// Resets the progress if `order` has changed, because the change may have fixed the cause of earlier failures.
    pub(super) fn set_order(&mut self, order: &CertificateOrder) {
        if self.order.as_ref() != Some(order) {
            *self = Self {
                order: Some(order.clone()),
                is_running: self.is_running,
                is_querying_window: self.is_querying_window,
                ..Self::default()
            };
        }
    }

    /// Makes the order due now and cancels any backoff.
    pub(super) fn request_renewal(&mut self) {
        self.is_renewal_requested = true;
        self.retry_at = None;
    }

    /// Returns when to order the certificate that replaces `stored`.
    pub(super) fn due_at(
        &self,
        order: &CertificateOrder,
        stored: Option<&StoredCertificate>,
        now: Timestamp,
    ) -> Timestamp {
        let Some(stored) = stored.filter(|_| !self.is_renewal_requested) else {
            return now;
        };
        let is_configured = |issuer: &str| {
            let mut issuers = order.issuers.iter();
            issuers.any(|configured| configured.directory() == issuer)
        };
        let desired_names: BTreeSet<_> = order.names.iter().cloned().collect();
        let is_from_configured_ca = stored.directory.as_deref().is_some_and(is_configured);
        if !is_from_configured_ca || stored.is_renewal_requested || desired_names != stored.names {
            return now;
        }
        renewal_schedule::renewal_time(stored.validity, self.window, &stored.sha256)
    }

    /// Marks a query of the renewal window as started and returns `true`, if one is due.
    pub(super) fn start_window_query_if_due(
        &mut self,
        stored: &StoredCertificate,
        now: Timestamp,
    ) -> bool {
        let is_due = self.next_window_query.is_none_or(|at| at <= now);
        let starts_query =
            is_due && !self.is_running && !self.is_querying_window && stored.directory.is_some();
        self.is_querying_window |= starts_query;
        starts_query
    }

    /// Records the result of a renewal window query. `None` keeps the previous window.
    pub(super) fn record_window(
        &mut self,
        window: Option<(RenewalWindow, Timestamp)>,
        now: Timestamp,
    ) {
        self.is_querying_window = false;
        self.next_window_query = Some(window.map_or(now + WINDOW_QUERY_RETRY, |(_, next)| next));
        self.window = window.map(|(window, _)| window).or(self.window);
    }

    /// Returns the options for an order that starts now, or `None` while a task is running or a backoff applies.
    pub(super) fn start_options(&self, now: Timestamp) -> Option<OrderOptions> {
        let can_start = !self.is_running
            && !self.is_querying_window
            && self.retry_at.is_none_or(|next| next <= now);
        let skip_preflight = self
            .preflight_failing_since
            .is_some_and(|since| now.duration_since(since) >= SKIP_PREFLIGHT_AFTER);
        can_start.then_some(OrderOptions {
            preflight: !skip_preflight,
            staging_first: self.failures > 0 || skip_preflight,
        })
    }

    /// Returns the time of the next retry, or `None` if there is no backoff or the CA is waiting for a user's action.
    pub(super) fn next_attempt(&self) -> Option<Timestamp> {
        self.retry_at.filter(|next| *next < Timestamp::MAX)
    }

    pub(super) fn record_preflight_failure(&mut self, reason: String, now: Timestamp) {
        self.is_running = false;
        self.preflight_failing_since.get_or_insert(now);
        self.failing_since.get_or_insert(now);
        self.retry_at = Some(now + PREFLIGHT_RETRY);
        self.link = None;
        self.last_error = Some(reason);
    }

    /// Records a failed order and schedules a retry. The backoff scales with the lifetime of `stored`.
    pub(super) fn record_failure(
        &mut self,
        error: AcmeError,
        stored: Option<&StoredCertificate>,
        now: Timestamp,
    ) {
        self.is_running = false;
        self.failures = self.failures.saturating_add(1);
        let lifetime = stored.map_or(DEFAULT_LIFETIME, |stored| stored.validity.lifetime());
        let next = now + renewal_schedule::retry_delay(self.failures, lifetime);
        self.retry_at = Some(error.retry_after.map_or(next, |at| at.max(next)));
        self.failing_since.get_or_insert(now);
        self.link = error.link;
        self.last_error = Some(match error.kind {
            // Matches "Secondary validation" with either capitalisation.
            AcmeErrorKind::ChallengeFailed if error.message.contains("econdary validation") => {
                format!(
                    "{} (only some of the CA's validation locations can connect; check whether a \
                 firewall filters by country)",
                    error.message
                )
            }
            _ => error.message,
        });
    }

    /// Resets the progress once the certificate is issued, even if it is not stored yet.
    pub(super) fn record_success(&mut self) {
        let order = self.order.take();
        *self = Self {
            order,
            ..Self::default()
        };
    }

    /// Returns the problem to report once failures have lasted long enough. A renewal is overdue after the longest
    /// retry delay: a day, or 1/24 of the lifetime of a short-lived certificate.
    pub(super) fn problem(
        &self,
        stored: Option<&StoredCertificate>,
        now: Timestamp,
    ) -> Option<OrderProblem> {
        let failing_for = now.duration_since(self.failing_since?);
        match stored.filter(|stored| stored.validity.not_after > now) {
            None => (failing_for >= REPORT_MISSING_AFTER).then_some(OrderProblem::Missing),
            Some(stored) => {
                let grace_period =
                    renewal_schedule::retry_delay(u32::MAX, stored.validity.lifetime());
                (failing_for >= grace_period).then_some(OrderProblem::Overdue)
            }
        }
    }
}

#[cfg(test)]
#[path = "progress_tests.rs"]
mod tests;
