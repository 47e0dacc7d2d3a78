//! Decides when and how to order each certificate of the spec. The module is pure: callers pass the current time.

use std::collections::BTreeSet;

use hafleet_acme::due::{self, Validity};
use hafleet_acme::{AcmeError, Kind, Window};
use hafleet_identity::TrafficCertificate;
use hafleet_model::secrets::Issued;
use hafleet_model::spec::CertificateOrder;
use jiff::{SignedDuration, Timestamp};

/// The delay before a failed preflight check is repeated.
const LOOK: SignedDuration = SignedDuration::from_mins(1);
/// The delay before a CA that returned no renewal window is queried again.
const SILENCE: SignedDuration = SignedDuration::from_hours(6);
/// After failing for this long, the preflight check is skipped: the CA may reach names that this node cannot.
const DOUBT: SignedDuration = SignedDuration::from_mins(10);
/// How long a certificate may be missing before that is reported.
const MISSING: SignedDuration = SignedDuration::from_mins(10);
/// The lifetime from which the backoff is computed while there is no certificate yet.
const USUAL_LIFE: SignedDuration = SignedDuration::from_hours(64 * 24);

/// The certificate that the fleet stores under the name of an order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Present {
    pub(super) validity: Validity,
    pub(super) names: BTreeSet<String>,
    pub(super) sha256: String,
    /// The directory URL of the issuing CA, or `None` if a user uploaded the certificate.
    pub(super) directory: Option<String>,
    /// Whether the private key may be compromised.
    pub(super) is_exposed: bool,
    /// Whether a user has requested an immediate renewal.
    pub(super) is_wanted: bool,
}

impl Present {
    /// Describes `leaf`. `issued` is the record of the last order under this name, and is ignored if it is for another
    /// certificate.
    pub(super) fn of(leaf: &TrafficCertificate, issued: Option<&Issued>) -> Self {
        let record = issued.filter(|issued| issued.sha256 == leaf.sha256);
        Self {
            validity: Validity {
                from: leaf.not_before,
                until: leaf.not_after,
            },
            names: leaf.names.iter().cloned().collect(),
            sha256: leaf.sha256.clone(),
            directory: record.map(|issued| issued.directory.clone()),
            is_exposed: record.is_some_and(|issued| issued.is_exposed),
            is_wanted: record.is_some_and(|issued| issued.is_wanted || issued.is_exposed),
        }
    }
}

/// The progress of one order during the current leadership term.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    /// The spec entry to which the other fields apply.
    order: Option<CertificateOrder>,
    pub(super) is_running: bool,
    /// Whether a user has requested an immediate renewal.
    is_asked: bool,
    /// The renewal window that the CA suggests, if any.
    window: Option<Window>,
    /// When to query the renewal window again. `None` before the first query.
    ask_again: Option<Timestamp>,
    is_asking: bool,
    failures: u32,
    /// The earliest time of the next attempt.
    next: Option<Timestamp>,
    /// The time of the first failure since the last success.
    since: Option<Timestamp>,
    /// The time of the first failed preflight check.
    elsewhere: Option<Timestamp>,
    /// The reason for the last failure.
    pub(super) words: Option<String>,
    /// A URL at which a user can ask the CA to resume issuance.
    pub(super) link: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Manner {
    /// Whether to check first that the names point to this fleet and that CAA records allow the CA.
    pub(super) looks: bool,
    /// Whether to try the CA's staging environment first.
    pub(super) rehearses: bool,
}

/// A problem to report about a certificate whose orders keep failing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lack {
    /// There is no valid certificate.
    Missing,
    /// The current certificate is still valid, but its renewal is overdue.
    Late,
}

impl Progress {
    /// Resets the progress if `order` has changed, because the change may have fixed the cause of earlier failures.
    pub(super) fn follow(&mut self, order: &CertificateOrder) {
        if self.order.as_ref() != Some(order) {
            *self = Self {
                order: Some(order.clone()),
                is_running: self.is_running,
                is_asking: self.is_asking,
                ..Self::default()
            };
        }
    }

    /// Makes the order due now and cancels any backoff.
    pub(super) fn ask(&mut self) {
        self.is_asked = true;
        self.next = None;
    }

    /// Returns when to order the certificate that replaces `stored`.
    pub(super) fn due(
        &self,
        order: &CertificateOrder,
        stored: Option<&Present>,
        now: Timestamp,
    ) -> Timestamp {
        let Some(stored) = stored.filter(|_| !self.is_asked) else {
            return now;
        };
        let is_configured = |issuer: &str| {
            let mut issuers = order.issuers.iter();
            issuers.any(|configured| configured.directory() == issuer)
        };
        let desired_names: BTreeSet<_> = order.names.iter().cloned().collect();
        let is_from_configured_ca = stored.directory.as_deref().is_some_and(is_configured);
        if !is_from_configured_ca || stored.is_wanted || desired_names != stored.names {
            return now;
        }
        due::renewal(stored.validity, self.window, &stored.sha256)
    }

    /// Marks a query of the renewal window as started and returns `true`, if one is due.
    pub(super) fn asks(&mut self, stored: &Present, now: Timestamp) -> bool {
        let is_due = self.ask_again.is_none_or(|at| at <= now);
        let asks = is_due && !self.is_running && !self.is_asking && stored.directory.is_some();
        self.is_asking |= asks;
        asks
    }

    /// Records the result of a renewal window query. `None` keeps the previous window.
    pub(super) fn answered(&mut self, window: Option<(Window, Timestamp)>, now: Timestamp) {
        self.is_asking = false;
        self.ask_again = Some(window.map_or(now + SILENCE, |(_, next)| next));
        self.window = window.map(|(window, _)| window).or(self.window);
    }

    /// Returns the options for an order that starts now, or `None` while a task is running or a backoff applies.
    pub(super) fn begin(&self, now: Timestamp) -> Option<Manner> {
        let can_start = !self.is_running && !self.is_asking && self.next.is_none_or(|next| next <= now);
        let skip_preflight = self
            .elsewhere
            .is_some_and(|since| now.duration_since(since) >= DOUBT);
        can_start.then_some(Manner {
            looks: !skip_preflight,
            rehearses: self.failures > 0 || skip_preflight,
        })
    }

    /// Returns the time of the next retry, or `None` if there is no backoff or the CA is waiting for a user's action.
    pub(super) fn next_attempt(&self) -> Option<Timestamp> {
        self.next.filter(|next| *next < Timestamp::MAX)
    }

    pub(super) fn is_elsewhere(&mut self, reason: String, now: Timestamp) {
        self.is_running = false;
        self.elsewhere.get_or_insert(now);
        self.since.get_or_insert(now);
        self.next = Some(now + LOOK);
        self.link = None;
        self.words = Some(reason);
    }

    /// Records a failed order and schedules a retry. The backoff scales with the lifetime of `stored`.
    pub(super) fn failed(&mut self, error: AcmeError, stored: Option<&Present>, now: Timestamp) {
        self.is_running = false;
        self.failures = self.failures.saturating_add(1);
        let lifetime = stored.map_or(USUAL_LIFE, |stored| stored.validity.lifetime());
        let next = now + due::pause(self.failures, lifetime);
        self.next = Some(error.retry_after.map_or(next, |at| at.max(next)));
        self.since.get_or_insert(now);
        self.link = error.link;
        self.words = Some(match error.kind {
            Kind::Unproven if error.words.contains("econdary validation") => format!(
                "{} (only some of the CA's validation locations can connect; check whether a \
                 firewall filters by country)",
                error.words
            ),
            _ => error.words,
        });
    }

    /// Resets the progress once the certificate is issued, even if it is not stored yet.
    pub(super) fn succeeded(&mut self) {
        let order = self.order.take();
        *self = Self {
            order,
            ..Self::default()
        };
    }

    /// Returns the problem to report once failures have lasted long enough.
    ///
    /// A renewal is overdue a day after the first failure, or after 1/24 of the lifetime of a short-lived certificate.
    pub(super) fn lack(&self, stored: Option<&Present>, now: Timestamp) -> Option<Lack> {
        let failing_for = now.duration_since(self.since?);
        match stored.filter(|stored| stored.validity.until > now) {
            None => (failing_for >= MISSING).then_some(Lack::Missing),
            Some(stored) => {
                let grace_period = due::pause(u32::MAX, stored.validity.lifetime());
                (failing_for >= grace_period).then_some(Lack::Late)
            }
        }
    }
}

#[cfg(test)]
#[path = "progress_tests.rs"]
mod tests;
