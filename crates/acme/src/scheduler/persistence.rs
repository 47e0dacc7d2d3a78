//! Writes the ACME scheduler's durable state to the secrets document: new certificates, account details and *progress*.
//! The progress consists of unfinished orders and backoffs. It lets the next leader continue the work.
//!
//! Each write replicates all certificates to all nodes, so changes are batched while other orders are running.

use hafleet_model::Secrets;
use hafleet_model::secrets::{AcmeAccount, AcmeProgress, CertificateName, OrderProgress};
use jiff::{SignedDuration, Timestamp};

use super::Scheduler;
use super::certificate::ManagedCertificate;
use crate::{AcmeError, new_account, remembered};

/// How long a routine change, such as a renewed certificate, may remain unwritten.
const MAX_BATCH_DELAY: SignedDuration = SignedDuration::from_secs(60);
/// How long an urgent change may remain unwritten: a backoff, an account change, or a certificate that is needed now.
const MAX_URGENT_BATCH_DELAY: SignedDuration = SignedDuration::from_secs(2);
/// The minimum interval between automatic replacements of the account key. The key is replaced if a deactivated account
/// blocks a missing or urgent certificate. If the CA soon deactivates the new account too, another replacement is
/// unlikely to help.
const KEY_REPLACEMENT_INTERVAL: SignedDuration = SignedDuration::from_hours(7 * 24);

impl Scheduler {
    /// Returns whether to call [`Self::write_to`] now. Changes are written immediately, unless running tasks are likely
    /// to produce more changes. In that case the write waits for those tasks, but at most for the batch delay.
    pub fn is_write_due(&mut self, now: Timestamp) -> bool {
        let Some(max_delay) = self.max_write_delay(now) else {
            self.unsaved_since = None;
            return false;
        };
        let since = *self.unsaved_since.get_or_insert(now);
        let mut certificates = self.certificates.values();
        let expects_more_changes = certificates.any(|certificate| {
            // A *preflight* check runs before an order is placed. The first check normally passes, so an order follows.
            let is_first_check =
                certificate.preflight.is_running() && certificate.preflight.outcome.is_none();
            certificate.running.is_some() || is_first_check
        });
        // If the clock was set back, the elapsed time is negative. `abs` prevents that from postponing the write.
        !expects_more_changes || now.duration_since(since).abs() >= max_delay
    }

    /// Returns how long the unwritten changes may wait, or `None` if there are none.
    fn max_write_delay(&self, now: Timestamp) -> Option<SignedDuration> {
        // A CA's backoff only delays orders. It therefore triggers a write only if a certificate is due for an order.
        let is_any_due = self
            .certificates
            .values()
            .any(|certificate| certificate.is_due(now));
        let has_unsaved_backoff = is_any_due && self.connections.backoffs != self.saved.ca_backoffs;
        if has_unsaved_backoff
            || !self.connections.unsaved_registrations.is_empty()
            || self.should_replace_account_key(now)
        {
            return Some(MAX_URGENT_BATCH_DELAY);
        }

        let mut has_routine_change = false;
        for certificate in self.certificates.values() {
            let is_changed = certificate.issued.is_some()
                || certificate.progress_to_store()
                    != self.saved.orders.get(certificate.name.as_str());
            if !is_changed {
                continue;
            }
            if certificate.needs_replacement || certificate.progress.failing_since.is_some() {
                return Some(MAX_URGENT_BATCH_DELAY);
            }
            has_routine_change = true;
        }
        (has_routine_change || self.has_obsolete_progress()).then_some(MAX_BATCH_DELAY)
    }

    /// Returns whether the secrets still hold the progress of a certificate that was removed from the spec.
    /// That progress can contain a private key.
    fn has_obsolete_progress(&self) -> bool {
        let is_listed = |name: &String| {
            name.parse()
                .is_ok_and(|name: CertificateName| self.certificates.contains_key(&name))
        };
        !self.saved.orders.keys().all(is_listed)
    }

    fn should_replace_account_key(&self, now: Timestamp) -> bool {
        let last = self.saved.key_replaced_at;
        let mut certificates = self.certificates.values();
        last.is_none_or(|last| now.duration_since(last) >= KEY_REPLACEMENT_INTERVAL)
            && certificates.any(|certificate| certificate.needs_new_account(&self.connections, now))
    }

    /// Returns the names of the certificates that the next write stores.
    pub fn issued_names(&self) -> Vec<CertificateName> {
        let issued = self
            .certificates
            .values()
            .filter(|certificate| certificate.issued.is_some());
        issued.map(|certificate| certificate.name.clone()).collect()
    }

    /// Adds all unwritten changes to `secrets`. Once the result is stored, call [`Self::mark_written`].
    ///
    /// # Errors
    /// Fails if `secrets` cannot hold another certificate.
    pub fn write_to(&self, secrets: &mut Secrets, now: Timestamp) -> Result<(), AcmeError> {
        let Some(mut account) = secrets.acme().cloned() else {
            return Ok(());
        };
        for certificate in self.certificates.values() {
            certificate.write_to(secrets, &mut account, now)?;
        }
        for (directory, registration) in &self.connections.unsaved_registrations {
            let stored = account.registrations.entry(directory.clone()).or_default();
            stored.account = Some(registration.account_url.clone());
            stored
                .terms_of_service
                .clone_from(&registration.terms_of_service);
        }
        account.progress = self.progress();
        if self.should_replace_account_key(now) {
            tracing::warn!(
                "replacing the ACME account key, because a CA has deactivated the account"
            );
            account.rotate_key(new_account()?);
            account.progress.key_replaced_at = Some(now);
        }
        secrets
            .put_acme(account)
            .map(drop)
            .map_err(AcmeError::local)
    }

    /// Records that the result of [`Self::write_to`] is stored. The caller must pass the new secrets to [`Self::sync`]
    /// before it starts further tasks.
    pub fn mark_written(&mut self) {
        self.saved = self.progress();
        self.unsaved_since = None;
        self.connections.unsaved_registrations.clear();
        for certificate in self.certificates.values_mut() {
            certificate.issued = None;
            certificate.is_key_stored = true;
        }
    }

    fn progress(&self) -> AcmeProgress {
        let orders = self.certificates.iter().filter_map(|(name, certificate)| {
            let progress: &OrderProgress = certificate.progress_to_store()?;
            Some((name.to_string(), progress.clone()))
        });
        AcmeProgress {
            orders: orders.collect(),
            ca_backoffs: self.connections.backoffs.clone(),
            key_replaced_at: self.saved.key_replaced_at,
        }
    }
}

impl ManagedCertificate {
    /// Stores the newly issued certificate, if any.
    fn write_to(
        &self,
        secrets: &mut Secrets,
        account: &mut AcmeAccount,
        now: Timestamp,
    ) -> Result<(), AcmeError> {
        // Issuance records from older hafleet versions lack the `request` field. `complete_record` has filled in that
        // field in memory. That change triggers no write of its own, so every write copies the field.
        if let (Some(in_secrets), Some(completed)) =
            (account.issued.get_mut(&self.name), self.record())
        {
            in_secrets.request.clone_from(&completed.request);
        }
        let Some((bundle, record)) = &self.issued else {
            return Ok(());
        };
        let issued = (bundle.pem().clone(), record.clone());
        remembered::supersede(secrets, account, &self.entry, issued, now).map_err(AcmeError::local)
    }
}
