//! Records the results of one certificate's preflight checks and order tasks.
//!
//! A *preflight check* tests whether an ACME challenge would succeed. Its outcome is *confirmed* if every name leads to
//! this fleet, and *inconclusive* if no name failed but some were unreachable.
//!
//! An *order task* places or polls an order. An order is *pending* from when a CA accepts it until the certificate is
//! downloaded. Each CA is identified by its *directory* URL. In stored records, `is_exposed` means that the key may be
//! compromised.

use hafleet_identity::Bundle;
use hafleet_model::secrets::{BackoffCause, IssuanceRecord, OrderBackoff, PendingOrder};
use hafleet_model::spec::covers_name;
use jiff::{SignedDuration, Timestamp};

use super::Ca;
use super::certificate::ManagedCertificate;
use super::checks::MAX_PREFLIGHT_INTERVAL;
use super::next_step::FAILURES_BEFORE_FALLBACK;
use super::task::OrderOutcome;
use crate::preflight::PreflightOutcome;
use crate::renewal_schedule::retry_delay;
use crate::{AcmeError, AcmeErrorKind};

/// How long a CA may take to complete an order.
const ORDER_TIMEOUT: SignedDuration = SignedDuration::from_hours(4);
/// The interval between polls of a slow order, unless the CA requests a longer one.
const DEFAULT_POLL_INTERVAL: SignedDuration = SignedDuration::from_secs(30);
/// The cap on the poll interval that a CA may request. Some CAs request a day but finish within minutes.
const MAX_POLL_INTERVAL: SignedDuration = SignedDuration::from_hours(1);
/// The next poll time is stored in the secrets, for a future leader, only if the interval is at least this long.
/// A shorter interval is not worth a write.
const MIN_STORED_POLL_INTERVAL: SignedDuration = SignedDuration::from_mins(2);
/// A new certificate is served immediately even if its `not_before` is up to this far in the future. The likely cause
/// is that the leader's clock is behind.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(10);
/// How many times a changed preflight outcome may end a backoff early. Without a limit, flapping DNS would cause
/// endless orders.
const MAX_EARLY_RETRIES: u32 = 4;
/// The stricter limit that replaces [`MAX_EARLY_RETRIES`] after an inconclusive outcome. Such an outcome counts as
/// changed whenever the resolved addresses change, and some CDNs return different addresses for every lookup.
const MAX_INCONCLUSIVE_RETRIES: u32 = 2;
/// The backoff after a CA issues an unusable certificate. Let's Encrypt allows one duplicate certificate per 34 hours.
const DELAY_AFTER_UNUSABLE: SignedDuration = SignedDuration::from_hours(36);

impl ManagedCertificate {
    /// Records a preflight outcome, and may end the backoffs that failed challenges have caused.
    ///
    /// The backoffs end if the outcome has changed since the last order attempt, and is now confirmed or inconclusive.
    /// Such a change suggests that a user has fixed DNS. [`MAX_EARLY_RETRIES`] limits how often this happens.
    pub(super) fn record_preflight(&mut self, outcome: PreflightOutcome, now: Timestamp) {
        self.preflight.record(outcome, now);
        let progress = &mut self.progress;
        // Use the recorded outcome instead of the argument, because `record` ignores the outcome of an outdated check.
        let Some(outcome) = &self.preflight.outcome else {
            return;
        };
        // `progress.preflight` summarises the outcome at the last order attempt.
        if outcome.summary() == progress.preflight {
            return;
        }

        let max_early_retries = match outcome {
            PreflightOutcome::Confirmed => MAX_EARLY_RETRIES,
            PreflightOutcome::Inconclusive { .. } => MAX_INCONCLUSIVE_RETRIES,
            PreflightOutcome::Failed(_) | PreflightOutcome::Unknown => return,
        };
        let validation_backoffs: Vec<_> = progress
            .backoffs
            .values_mut()
            .filter(|backoff| backoff.cause == BackoffCause::Validation && backoff.until > now)
            .collect();
        if validation_backoffs.is_empty() || progress.early_retries >= max_early_retries {
            return;
        }
        progress.early_retries += 1;
        for backoff in validation_backoffs {
            backoff.until = now;
            // The retry may fail because the CA does not see the DNS fix yet. Lower the failure count, so that the
            // next backoff lasts minutes instead of a day.
            backoff.failures = backoff.failures.min(1);
        }
        // Retry without ordering from the CA's staging environment first.
        self.is_expedited = true;
    }

    /// Records the result of an order task. Ignores the result if the spec has since changed the requested certificate,
    /// or has removed `ca` from the certificate's `issuers`.
    pub(super) fn record_order(
        &mut self,
        ca: &Ca,
        result: Result<OrderOutcome, AcmeError>,
        now: Timestamp,
    ) {
        let directory = &ca.settings.directory;
        let running = self.running.take();
        let is_listed = self
            .issuers
            .iter()
            .any(|issuer| issuer.directory() == directory);
        if running.is_none_or(|running| running.is_outdated) || !is_listed {
            return;
        }
        self.caa_failures.remove(directory);
        match result {
            Ok(OrderOutcome::ForbiddenByCaa(message)) => {
                let next_check = now + MAX_PREFLIGHT_INTERVAL;
                self.caa_failures
                    .insert(directory.clone(), (next_check, message));
            }
            Ok(OrderOutcome::Placed {
                url,
                key,
                retry_after,
            }) => {
                self.is_key_stored = false;
                self.next_poll = None;
                self.progress.pending = Some(PendingOrder {
                    directory: directory.clone(),
                    url,
                    key,
                    placed_at: now,
                    poll_at: retry_after.map(|at| at.min(now + MAX_POLL_INTERVAL)),
                    failed_polls: 0,
                    is_exposed: false,
                });
            }
            Ok(OrderOutcome::Waiting { retry_after }) => {
                self.record_waiting(retry_after, "the CA is still processing the order", now);
            }
            Ok(OrderOutcome::Issued(bundle)) => self.record_issued(directory, *bundle, now),
            Err(error) => self.record_error(directory, &error, now),
        }
    }

    /// Schedules the next poll of the pending order, or abandons the order if it has taken too long.
    fn record_waiting(&mut self, retry_after: Option<Timestamp>, reason: &str, now: Timestamp) {
        let Some(pending) = &mut self.progress.pending else {
            return;
        };
        if now.duration_since(pending.placed_at) > ORDER_TIMEOUT {
            let directory = pending.directory.clone();
            let message = format!(
                "abandoned the order after {} hours: {reason}",
                ORDER_TIMEOUT.as_hours()
            );
            return self.record_error(
                &directory,
                &AcmeError::new(AcmeErrorKind::Rejected, message),
                now,
            );
        }
        let requested = retry_after.map_or(SignedDuration::ZERO, |at| at.duration_since(now));
        let interval = requested.clamp(DEFAULT_POLL_INTERVAL, MAX_POLL_INTERVAL);
        pending.failed_polls = 0;
        pending.poll_at = (interval >= MIN_STORED_POLL_INTERVAL).then(|| now + interval);
        self.next_poll = Some((now + interval, reason.to_owned()));
    }

    /// Queues the issued certificate for storage in the secrets, unless it is unusable or not valid yet.
    fn record_issued(&mut self, directory: &str, bundle: Bundle, now: Timestamp) {
        let leaf = bundle.leaf();
        if let Err(reason) = self.check_usable(&bundle, now) {
            return self.record_error(directory, &AcmeError::unusable_certificate(reason), now);
        }
        if leaf.not_before > now + MAX_CLOCK_SKEW {
            let reason = format!(
                "the new certificate is not valid before {}; check the leader's clock",
                leaf.not_before
            );
            return self.record_waiting(Some(leaf.not_before), &reason, now);
        }

        let record = IssuanceRecord {
            directory: directory.to_owned(),
            sha256: leaf.sha256.clone(),
            is_exposed: self
                .progress
                .pending
                .as_ref()
                .is_some_and(|pending| pending.is_exposed),
            is_renewal_requested: false,
            request: Some(self.progress.request.clone()),
            issued_at: Some(now),
            is_early_renewal: self.is_early_renewal(now),
        };
        self.issued = Some((bundle, record));
        self.reset_progress();
    }

    /// Returns whether a renewal at `now` is early: within the first third of the stored certificate's lifetime.
    fn is_early_renewal(&self, now: Timestamp) -> bool {
        // A certificate that had to be replaced regardless of the renewal schedule does not count as renewed early.
        if self.needs_replacement {
            return false;
        }
        let Some(predecessor) = &self.stored else {
            return false;
        };
        let validity = predecessor.validity();
        now < validity.not_before + validity.lifetime() / 3
    }

    /// Checks that clients would accept the certificate for all requested names.
    fn check_usable(&self, bundle: &Bundle, now: Timestamp) -> Result<(), String> {
        let leaf = bundle.leaf();
        if leaf.not_after <= now {
            return Err(format!(
                "it expired at {}; check the leader's clock",
                leaf.not_after
            ));
        }
        // If the certificate is not valid yet, `record_issued` keeps the order pending. An order is abandoned after
        // `ORDER_TIMEOUT`, so a certificate that becomes valid later than that is unusable.
        if leaf.not_before > now + ORDER_TIMEOUT {
            return Err(format!(
                "it is not valid before {}; check the leader's clock",
                leaf.not_before
            ));
        }

        let covered = leaf.canonical_names();
        let mut requested = self.progress.request.names.iter();
        match requested.find(|name| !covers_name(&covered, name)) {
            Some(name) => Err(format!("it does not cover {name}")),
            None => Ok(()),
        }
    }

    /// Keeps or abandons the pending order, and starts a backoff for this certificate at `directory` if needed.
    fn record_error(&mut self, directory: &str, error: &AcmeError, now: Timestamp) {
        use AcmeErrorKind::{AccountRateLimited, Local, Unreachable};
        let lifetime = self.lifetime();
        self.progress.failing_since.get_or_insert(now);
        // Keep a pending order after a temporary error, because the CA may already have issued its certificate.
        if let Some(pending) = &mut self.progress.pending
            && matches!(error.kind, Unreachable | AccountRateLimited | Local)
            && now.duration_since(pending.placed_at) <= ORDER_TIMEOUT
        {
            pending.failed_polls = pending.failed_polls.saturating_add(1);
            let backoff_end = now + retry_delay(pending.failed_polls, lifetime);
            let poll_at = error
                .retry_after
                .map_or(backoff_end, |at| at.max(backoff_end));
            pending.poll_at = Some(poll_at);
            self.next_poll = Some((poll_at, error.message.clone()));
            if pending.failed_polls < FAILURES_BEFORE_FALLBACK {
                return;
            }
            // Polling keeps failing. Keep the order, but also start the backoff below, so that the next CA is tried.
        } else {
            (self.progress.pending, self.next_poll) = (None, None);
        }
        // Start a backoff for this certificate, unless the error affects the whole account. For such an error,
        // `Connections::record_order` starts a backoff for all certificates of the CA.
        if !error.kind.affects_account() {
            self.back_off(directory, error, now);
        }
    }

    fn back_off(&mut self, directory: &str, error: &AcmeError, now: Timestamp) {
        let previous_failures = self
            .progress
            .backoffs
            .get(directory)
            .map_or(0, |backoff| backoff.failures);
        let failures = previous_failures.saturating_add(1);
        let delay = match error.kind {
            AcmeErrorKind::UnusableCertificate => DELAY_AFTER_UNUSABLE,
            _ => retry_delay(failures, self.lifetime()),
        };
        let backoff = OrderBackoff {
            failures,
            until: now + delay,
            retry_after: error.retry_after,
            cause: backoff_cause(error.kind),
            message: error.message.clone(),
        };
        self.progress.backoffs.insert(directory.to_owned(), backoff);
        // These flags apply to one attempt only.
        (self.is_expedited, self.skips_caa_check) = (false, false);
    }
}

pub(super) fn backoff_cause(kind: AcmeErrorKind) -> BackoffCause {
    match kind {
        AcmeErrorKind::ChallengeFailed => BackoffCause::Validation,
        AcmeErrorKind::RateLimited | AcmeErrorKind::AccountRateLimited => BackoffCause::RateLimit,
        AcmeErrorKind::AccountDeactivated => BackoffCause::AccountDeactivated,
        _ => BackoffCause::Other,
    }
}
