//! What is to be done at issuers besides orders. The fleet's secrets say what, so that the next leader goes on where one has ended.

use std::collections::BTreeMap;

use hafleet_acme::{AcmeError, due};
use hafleet_model::secrets::AcmeAccount;
use hafleet_model::spec::{AcmeDirectory, CertificateOrder};
use jiff::{SignedDuration, Timestamp};

use super::ca_clients::Issuers;

/// Pauses between tries get as long as for a certificate that lives for so long.
const LIFE: SignedDuration = SignedDuration::from_hours(64 * 24);

/// One of them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Chore {
    /// The issuer with this directory does not know the fleet's new key yet.
    ChangeKey(String),
    /// The certificate with this SHA-256 is to be revoked.
    Revoke(String),
}

/// How far it is.
#[derive(Debug, Default)]
struct Attempt {
    is_running: bool,
    is_done: bool,
    failures: u32,
    /// Not before then.
    next: Option<Timestamp>,
    /// Why it is not done.
    words: String,
}

/// All that there are.
#[derive(Debug, Default)]
pub(super) struct Chores(BTreeMap<Chore, Attempt>);

impl Chores {
    /// Takes those that `account` has.
    pub(super) fn follow(&mut self, account: &AcmeAccount, now: Timestamp) {
        let issuers = account.issuers.iter();
        let former = issuers.filter(|(_, issuer)| issuer.former_key.is_some());
        let keys = former.map(|(directory, _)| (Chore::ChangeKey(directory.clone()), false));
        let replaced = account.to_revoke.iter();
        let revoked = replaced.map(|(sha256, replaced)| {
            let has_ended = replaced.until <= now.as_second();
            (Chore::Revoke(sha256.clone()), has_ended)
        });
        let wanted: BTreeMap<_, _> = keys.chain(revoked).collect();
        self.0.retain(|chore, _| wanted.contains_key(chore));
        for (chore, is_over) in wanted {
            self.0.entry(chore).or_default().is_done |= is_over;
        }
    }

    /// One that is to be begun now; then it is under way.
    pub(super) fn begin(&mut self, now: Timestamp) -> Option<Chore> {
        let mut due = self.0.iter_mut().filter(|(_, attempt)| {
            let may = attempt.next.is_none_or(|next| next <= now);
            may && !attempt.is_running && !attempt.is_done
        });
        let (chore, attempt) = due.next()?;
        attempt.is_running = true;
        Some(chore.clone())
    }

    /// Takes down what has become of one.
    pub(super) fn ended(&mut self, chore: &Chore, result: Result<(), AcmeError>, now: Timestamp) {
        let Some(attempt) = self.0.get_mut(chore) else {
            return;
        };
        attempt.is_running = false;
        match result {
            Ok(()) => attempt.is_done = true,
            Err(error) => {
                tracing::warn!(?chore, %error, "ACME revocation or key rollover failed; will retry");
                attempt.failures = attempt.failures.saturating_add(1);
                let next = now + due::pause(attempt.failures, LIFE);
                attempt.next = Some(error.retry_after.map_or(next, |at| at.max(next)));
                attempt.words = error.words;
            }
        }
    }

    /// Those that are done, and are to be forgotten.
    pub(super) fn done(&self) -> Vec<Chore> {
        let done = self.0.iter().filter(|(_, attempt)| attempt.is_done);
        done.map(|(chore, _)| chore.clone()).collect()
    }

    /// Why the certificate with this SHA-256 is not revoked yet; empty before the first failure.
    pub(super) fn words(&self, sha256: &str) -> &str {
        let attempt = self.0.get(&Chore::Revoke(sha256.to_owned()));
        attempt.map_or("", |attempt| &attempt.words)
    }
}

impl Chore {
    /// Has its issuer do it. `orders` may say how to get there.
    pub(super) async fn run(
        &self,
        issuers: &Issuers,
        orders: &[CertificateOrder],
    ) -> Result<(), AcmeError> {
        let revoked = match self {
            Self::ChangeKey(_) => None,
            Self::Revoke(sha256) => issuers.account.to_revoke.get(sha256),
        };
        let directory = match (self, revoked) {
            (Self::ChangeKey(directory), _) => directory,
            (Self::Revoke(_), Some(replaced)) => &replaced.directory,
            (Self::Revoke(_), None) => return Ok(()),
        };
        let mut named = orders.iter().flat_map(|order| &order.issuers);
        let named: Option<&AcmeDirectory> = named.find(|issuer| issuer.directory() == directory);
        // An account that has a former key gets the new one when it is opened.
        let issuer = issuers.open(named, directory).await?;
        let Some(replaced) = revoked else {
            return Ok(());
        };
        issuer.revoke(&replaced.certificate).await?;
        tracing::info!(
            certificate = replaced.name,
            "revoked the previous certificate"
        );
        Ok(())
    }

    /// Takes it out of `account`.
    pub(super) fn forget(&self, account: &mut AcmeAccount) {
        match self {
            Self::ChangeKey(directory) => {
                if let Some(issuer) = account.issuers.get_mut(directory) {
                    issuer.former_key = None;
                }
            }
            Self::Revoke(sha256) => {
                account.to_revoke.remove(sha256);
            }
        }
    }
}
