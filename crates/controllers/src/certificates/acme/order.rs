//! Runs one certificate order: a preflight check of the names, then each ACME CA in turn until one issues the
//! certificate.

use std::sync::Arc;
use std::time::Duration;

use hafleet_acme::sight::{self, Sight};
use hafleet_acme::{AcmeError, Kind, Proof, Steps, Wanted, Window};
use hafleet_cluster::Cluster;
use hafleet_dns::challenge::Proofs;
use hafleet_model::secrets::Confidential;
use hafleet_model::spec::{AcmeDirectory, CertificateOrder, Challenge, DnsProvider};
use hafleet_state::term_led;
use jiff::Timestamp;
use parking_lot::Mutex;

use super::ca_clients::Issuers;
use super::progress::Manner;
use super::zones::{ChallengeZones, by_name};

/// The number of attempts of the HTTP-01 preflight check. HAProxy may need a moment to start responding to challenges.
const LOOKS: u32 = 6;
const BETWEEN_LOOKS: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub(super) struct Made {
    pub(super) pem: Confidential,
    /// The directory URL of the CA that issued the certificate.
    pub(super) directory: String,
    /// The URL of the fleet's account at that CA.
    pub(super) account: String,
}

pub(super) enum Undone {
    /// No order was placed, because the names do not point to this fleet or CAA records forbid every CA.
    Elsewhere(String),
    Failed(AcmeError),
}

pub(super) struct Job {
    pub(super) order: CertificateOrder,
    pub(super) manner: Manner,
    /// The certificate to renew, and the directory URL of the CA that issued it.
    pub(super) before: Option<(Confidential, String)>,
    pub(super) issuers: Issuers,
    pub(super) zones: Arc<ChallengeZones>,
    /// The provider and zone for DNS-01 challenges, or `None` for HTTP-01.
    pub(super) zone: Option<(DnsProvider, String)>,
    /// The challenge records that this order has published.
    pub(super) proofs: Mutex<Proofs>,
    pub(super) cluster: Cluster,
}

impl Job {
    pub(super) async fn run(self) -> Result<Made, Undone> {
        if self.manner.looks && self.order.challenge() == Challenge::Http {
            self.look().await.map_err(Undone::Elsewhere)?;
        }
        let name = self.order.name();
        let backoff_error = |issuer: &AcmeDirectory| self.issuers.rest(issuer.directory(), name);
        // If every CA has asked for a backoff, a user must have requested this order, so the backoff is ignored.
        let all_backing_off = self
            .order
            .issuers
            .iter()
            .all(|issuer| backoff_error(issuer).is_some());
        let mut failures = Vec::new();
        for issuer in &self.order.issuers {
            if let Some(error) = backoff_error(issuer).filter(|_| !all_backing_off) {
                failures.push((issuer.name(), error));
                continue;
            }
            match self.ask(issuer).await {
                Ok(certificate) => return Ok(certificate),
                // A failed challenge or a local error would recur with every other CA.
                Err(error) if matches!(error.kind, Kind::Unproven | Kind::Own) => {
                    return Err(Undone::Failed(error));
                }
                Err(error) => {
                    tracing::warn!(certificate = name, issuer = issuer.name(), %error, "ACME CA did not issue the certificate");
                    self.issuers.said(issuer.directory(), name, &error);
                    failures.push((issuer.name(), error));
                }
            }
        }
        Err(summed(failures))
    }

    /// Queries the issuing CA for the current certificate's renewal window and the time of the next query.
    pub(super) async fn window(self) -> Result<Option<(Window, Timestamp)>, AcmeError> {
        let Some((pem, directory)) = &self.before else {
            return Ok(None);
        };
        let mut issuers = self.order.issuers.iter();
        let issuer = issuers.find(|issuer| issuer.directory() == directory);
        let Some(config) = issuer else { return Ok(None) };
        let client = self.issuers.open(Some(config), directory).await?;
        client.window(pem.expose()).await
    }

    /// Checks that the names point to this fleet, retrying briefly. Passes if the check is inconclusive.
    async fn look(&self) -> Result<(), String> {
        let (names, thumbprint) = (&self.order.names, &self.issuers.account.thumbprint);
        let mut attempts_left = LOOKS;
        loop {
            attempts_left -= 1;
            match sight::look(names, thumbprint).await {
                Sight::Ours => return Ok(()),
                Sight::Closed if attempts_left == 0 => return Ok(()),
                Sight::Elsewhere(reason) if attempts_left == 0 => return Err(reason),
                Sight::Closed | Sight::Elsewhere(_) => tokio::time::sleep(BETWEEN_LOOKS).await,
            }
        }
    }

    async fn ask(&self, issuer: &AcmeDirectory) -> Result<Made, AcmeError> {
        if let Some(staging) = issuer.staging().filter(|_| self.manner.rehearses) {
            self.obtain(issuer, staging).await?;
        }
        self.obtain(issuer, issuer.directory()).await
    }

    async fn obtain(&self, config: &AcmeDirectory, directory: &str) -> Result<Made, AcmeError> {
        let client = self.issuers.open(Some(config), directory).await?;
        if self.manner.looks && !self.manner.rehearses {
            let allowed = client.may_certify(&self.order.names, self.order.challenge());
            allowed.await?;
        }
        let previous = self.before.as_ref();
        let previous = previous.filter(|(_, issued_by)| issued_by == directory);
        let request = Wanted {
            names: self.order.names.clone(),
            challenge: self.order.challenge(),
            key: self.order.key,
            profile: self.order.profile.clone(),
            replaces: previous.map(|(pem, _)| pem.clone()),
        };
        let result = client.obtain(&request, self).await;
        self.clean_up().await;
        match result {
            Ok(pem) => Ok(Made {
                pem,
                directory: directory.to_owned(),
                account: client.account().to_owned(),
            }),
            Err(error) => {
                // The CA may have deleted the account, so the next order registers it again.
                if error.kind == Kind::Refused {
                    self.issuers.forget(directory).await;
                }
                Err(error)
            }
        }
    }
}

impl Job {
    /// Removes this order's challenge records. If that fails, the next leader removes them.
    async fn clean_up(&self) {
        let records = std::mem::take(&mut *self.proofs.lock());
        let (Some(zone), false) = (&self.zone, records.is_empty()) else {
            return;
        };
        let removed = match self.zones.of(zone).await {
            Ok(zone) => zone
                .remove(&records)
                .await
                .map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = removed {
            tracing::warn!(certificate = self.order.name(), error, "cannot remove DNS-01 challenge records");
        }
    }
}

/// Combines the errors of all CAs, each prefixed with the CA's name. The result has the earliest retry time.
fn summed(failures: Vec<(&str, AcmeError)>) -> Undone {
    let message = match failures.as_slice() {
        [(_, only)] => only.words.clone(),
        all => {
            let all = all.iter().map(|(name, error)| format!("{name}: {error}"));
            all.collect::<Vec<_>>().join("; ")
        }
    };
    let link = failures.iter().find_map(|(_, error)| error.link.clone());
    let errors = failures.into_iter().map(|(_, error)| error);
    let errors = errors.filter(|error| error.kind != Kind::Forbidden);
    let earliest = errors.min_by_key(|error| error.retry_after);
    match earliest {
        None => Undone::Elsewhere(message),
        Some(mut earliest) => {
            (earliest.words, earliest.link) = (message, link);
            Undone::Failed(earliest)
        }
    }
}

impl Steps for Job {
    async fn prove(&self, proofs: &[Proof]) -> Result<(), AcmeError> {
        let (Some(zone), false) = (&self.zone, proofs.is_empty()) else {
            return Ok(());
        };
        self.may_finish().await?;
        let records = by_name(proofs);
        self.proofs.lock().clone_from(&records);
        self.zones.prove(zone, &records).await
    }

    async fn may_finish(&self) -> Result<(), AcmeError> {
        let term = term_led(&self.cluster.view().borrow());
        let is_confirmed = match term {
            Some(term) => self.cluster.confirm_term(term).await,
            None => false,
        };
        match is_confirmed {
            true => Ok(()),
            false => Err(AcmeError::new(
                Kind::Own,
                "lost the quorum that is needed to store the certificate",
            )),
        }
    }
}
