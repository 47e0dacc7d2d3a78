//! Certificate revocation and account key rollover. Pending jobs are recorded in the secrets, so a new leader resumes
//! them.
//!
//! A *rollover* switches the fleet's account at one ACME CA to a new key. The rollover is pending while the account's
//! registration at that CA has a `former_key`. A revocation is pending while its certificate is in `to_revoke`.

use std::collections::BTreeMap;

use hafleet_acme::renewal_schedule::{DEFAULT_LIFETIME, retry_delay};
use hafleet_acme::{AcmeError, CaClient};
use hafleet_model::secrets::AcmeAccount;
use jiff::Timestamp;

const MAX_CONCURRENT_JOBS: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MaintenanceJob {
    /// Rolls over the account key at the CA with this directory URL.
    ChangeKey(String),
    /// Revokes the certificate with this SHA-256 fingerprint.
    Revoke(String),
}

#[derive(Debug, Default)]
struct JobState {
    is_running: bool,
    is_done: bool,
    failures: u32,
    retry_at: Option<Timestamp>,
    last_error: String,
}

/// The pending maintenance jobs and their retry state.
#[derive(Debug, Default)]
pub(super) struct MaintenanceQueue(BTreeMap<MaintenanceJob, JobState>);

impl MaintenanceQueue {
    /// Updates the queue to match the jobs recorded in `account`. An expired certificate needs no revocation.
    pub(super) fn sync_with(&mut self, account: &AcmeAccount, now: Timestamp) {
        let mut previous = std::mem::take(&mut self.0);
        for (directory, registration) in &account.registrations {
            if registration.former_key.is_some() {
                let job = MaintenanceJob::ChangeKey(directory.clone());
                let state = previous.remove(&job).unwrap_or_default();
                self.0.insert(job, state);
            }
        }
        for (sha256, replaced) in &account.to_revoke {
            let job = MaintenanceJob::Revoke(sha256.clone());
            let mut state = previous.remove(&job).unwrap_or_default();
            let has_expired = replaced.until <= now.as_second();
            state.is_done |= has_expired;
            self.0.insert(job, state);
        }
    }

    /// Returns a job that is due, and marks it as running. Returns `None` if [`MAX_CONCURRENT_JOBS`] are running.
    pub(super) fn start_next(&mut self, now: Timestamp) -> Option<MaintenanceJob> {
        if self.0.values().filter(|state| state.is_running).count() >= MAX_CONCURRENT_JOBS {
            return None;
        }
        let mut due = self.0.iter_mut().filter(|(_, state)| {
            let is_due = state.retry_at.is_none_or(|next| next <= now);
            is_due && !state.is_running && !state.is_done
        });
        let (job, state) = due.next()?;
        state.is_running = true;
        Some(job.clone())
    }

    pub(super) fn record_result(
        &mut self,
        job: &MaintenanceJob,
        result: Result<(), AcmeError>,
        now: Timestamp,
    ) {
        let Some(state) = self.0.get_mut(job) else {
            return;
        };
        state.is_running = false;
        match result {
            Ok(()) => state.is_done = true,
            Err(error) => {
                tracing::warn!(chore = ?job, %error, "ACME revocation or key rollover failed; will retry");
                state.failures = state.failures.saturating_add(1);
                let backoff_end = now + retry_delay(state.failures, DEFAULT_LIFETIME);
                // The CA's `Retry-After` can only lengthen the backoff.
                state.retry_at = Some(
                    error
                        .retry_after
                        .map_or(backoff_end, |at| at.max(backoff_end)),
                );
                state.last_error = error.message;
            }
        }
    }

    /// Returns whether to remove the completed jobs from the secrets now. Waiting until no job is running lets one
    /// write cover several jobs.
    pub(super) fn is_write_due(&self) -> bool {
        self.0.values().any(|state| state.is_done) && !self.0.values().any(|state| state.is_running)
    }

    pub(super) fn completed(&self) -> Vec<MaintenanceJob> {
        let done = self.0.iter().filter(|(_, state)| state.is_done);
        done.map(|(job, _)| job.clone()).collect()
    }

    /// Returns the last error from revoking the certificate with the fingerprint `sha256`, or an empty string.
    pub(super) fn revocation_error(&self, sha256: &str) -> &str {
        let state = self.0.get(&MaintenanceJob::Revoke(sha256.to_owned()));
        state.map_or("", |state| &state.last_error)
    }
}

impl MaintenanceJob {
    /// Returns the directory URL of the job's CA.
    pub(super) fn directory<'a>(&'a self, account: &'a AcmeAccount) -> &'a str {
        match self {
            Self::ChangeKey(directory) => directory,
            Self::Revoke(sha256) => account
                .to_revoke
                .get(sha256)
                .map_or("", |replaced| &replaced.directory),
        }
    }

    /// Runs the job. A rollover needs no further work, because `client` performs any pending rollover when it connects.
    pub(super) async fn run(
        &self,
        client: &CaClient,
        account: &AcmeAccount,
    ) -> Result<(), AcmeError> {
        let to_revoke = match self {
            Self::ChangeKey(_) => None,
            Self::Revoke(sha256) => account.to_revoke.get(sha256),
        };
        let Some(replaced) = to_revoke else {
            return Ok(());
        };
        client.revoke(&replaced.certificate).await?;
        tracing::info!(
            certificate = replaced.name,
            "revoked the previous certificate"
        );
        Ok(())
    }

    pub(super) fn remove_from(&self, account: &mut AcmeAccount) {
        match self {
            Self::ChangeKey(directory) => {
                if let Some(registration) = account.registrations.get_mut(directory) {
                    registration.former_key = None;
                }
            }
            Self::Revoke(sha256) => {
                account.to_revoke.remove(sha256);
            }
        }
    }
}
