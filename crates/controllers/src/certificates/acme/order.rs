//! Runs one certificate order: a preflight check of the names, then each ACME CA (`issuers` in the spec) until one
//! succeeds.

use std::sync::Arc;
use std::time::Duration;

use hafleet_acme::preflight::{self, PreflightOutcome};
use hafleet_acme::{
    AcmeError, AcmeErrorKind, ChallengeRecord, OrderHooks, OrderRequest, RenewalWindow,
};
use hafleet_cluster::Cluster;
use hafleet_dns::challenge::ChallengeDigests;
use hafleet_model::secrets::Confidential;
use hafleet_model::spec::{AcmeDirectory, CertificateOrder, Challenge, DnsProvider};
use hafleet_state::leader_term;
use jiff::Timestamp;
use parking_lot::Mutex;

use super::ca_clients::CaClients;
use super::progress::OrderOptions;
use super::zones::{ChallengeZones, records};

/// The number of attempts of the HTTP-01 preflight check. HAProxy may need a moment to start responding to challenges.
const PREFLIGHT_ATTEMPTS: u32 = 6;
const PREFLIGHT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub(super) struct IssuedCertificate {
    pub(super) pem: Confidential,
    /// The directory URL of the CA that issued the certificate.
    pub(super) directory: String,
    /// The URL of the fleet's account at that CA.
    pub(super) account: String,
}

pub(super) enum OrderError {
    /// No order was placed, because the names do not point to this fleet or CAA records forbid every CA.
    Preflight(String),
    Failed(AcmeError),
}

pub(super) struct OrderJob {
    pub(super) order: CertificateOrder,
    pub(super) options: OrderOptions,
    /// The certificate to renew, and the directory URL of the CA that issued it.
    pub(super) previous: Option<(Confidential, String)>,
    pub(super) clients: CaClients,
    pub(super) zones: Arc<ChallengeZones>,
    /// The provider and zone for DNS-01 challenges, or `None` for HTTP-01.
    pub(super) zone: Option<(DnsProvider, String)>,
    pub(super) records: Mutex<ChallengeDigests>,
    pub(super) cluster: Cluster,
}

impl OrderJob {
    pub(super) async fn run(self) -> Result<IssuedCertificate, OrderError> {
        if self.options.preflight && self.order.challenge() == Challenge::Http {
            self.preflight().await.map_err(OrderError::Preflight)?;
        }
        let name = self.order.name();
        let backoff_error =
            |issuer: &AcmeDirectory| self.clients.active_backoff(issuer.directory(), name);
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
            match self.order_from(issuer).await {
                Ok(certificate) => return Ok(certificate),
                // A failed challenge or a local error would recur with every other CA.
                Err(error)
                    if matches!(
                        error.kind,
                        AcmeErrorKind::ChallengeFailed | AcmeErrorKind::Local
                    ) =>
                {
                    return Err(OrderError::Failed(error));
                }
                Err(error) => {
                    tracing::warn!(certificate = name, issuer = issuer.name(), %error, "ACME CA did not issue the certificate");
                    self.clients.record_error(issuer.directory(), name, &error);
                    failures.push((issuer.name(), error));
                }
            }
        }
        Err(combine_failures(failures))
    }

    /// Queries the issuing CA for the current certificate's renewal window and the time of the next query.
    pub(super) async fn renewal_window(
        self,
    ) -> Result<Option<(RenewalWindow, Timestamp)>, AcmeError> {
        let Some((pem, directory)) = &self.previous else {
            return Ok(None);
        };
        let mut issuers = self.order.issuers.iter();
        let issuer = issuers.find(|issuer| issuer.directory() == directory);
        let Some(config) = issuer else {
            return Ok(None);
        };
        let client = self.clients.open(Some(config), directory).await?;
        client.renewal_window(pem.expose()).await
    }

    /// Checks that the names point to this fleet, retrying briefly. Passes if the check is inconclusive.
    async fn preflight(&self) -> Result<(), String> {
        let (names, thumbprint) = (&self.order.names, &self.clients.account.thumbprint);
        let mut attempts_left = PREFLIGHT_ATTEMPTS;
        loop {
            attempts_left -= 1;
            match preflight::check(names, thumbprint).await {
                PreflightOutcome::Passed => return Ok(()),
                // A closed port is inconclusive, because the CA may still be able to connect.
                PreflightOutcome::PortClosed if attempts_left == 0 => return Ok(()),
                PreflightOutcome::Failed(reason) if attempts_left == 0 => return Err(reason),
                PreflightOutcome::PortClosed | PreflightOutcome::Failed(_) => {
                    tokio::time::sleep(PREFLIGHT_INTERVAL).await;
                }
            }
        }
    }

    async fn order_from(&self, issuer: &AcmeDirectory) -> Result<IssuedCertificate, AcmeError> {
        if let Some(staging) = issuer.staging().filter(|_| self.options.staging_first) {
            self.obtain(issuer, staging).await?;
        }
        self.obtain(issuer, issuer.directory()).await
    }

    async fn obtain(
        &self,
        config: &AcmeDirectory,
        directory: &str,
    ) -> Result<IssuedCertificate, AcmeError> {
        let client = self.clients.open(Some(config), directory).await?;
        if self.options.preflight && !self.options.staging_first {
            let allowed = client.check_caa(&self.order.names, self.order.challenge());
            allowed.await?;
        }
        let previous = self.previous.as_ref();
        let previous = previous.filter(|(_, issued_by)| issued_by == directory);
        let request = OrderRequest {
            names: self.order.names.clone(),
            challenge: self.order.challenge(),
            key: self.order.key,
            profile: self.order.profile.clone(),
            replaces: previous.map(|(pem, _)| pem.clone()),
        };
        let result = client.obtain(&request, self).await;
        self.remove_records().await;
        match result {
            Ok(pem) => Ok(IssuedCertificate {
                pem,
                directory: directory.to_owned(),
                account: client.account_url().to_owned(),
            }),
            Err(error) => {
                // The CA may have deleted the account, so the next order registers it again.
                if error.kind == AcmeErrorKind::Rejected {
                    self.clients.evict(directory).await;
                }
                Err(error)
            }
        }
    }
}

impl OrderJob {
    /// Removes this order's challenge records. If that fails, the next leader removes them.
    async fn remove_records(&self) {
        let records = std::mem::take(&mut *self.records.lock());
        let (Some(zone), false) = (&self.zone, records.is_empty()) else {
            return;
        };
        let removed = match self.zones.get_or_open(zone).await {
            Ok(zone) => zone
                .remove(&records)
                .await
                .map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = removed {
            tracing::warn!(
                certificate = self.order.name(),
                error,
                "cannot remove DNS-01 challenge records"
            );
        }
    }
}

/// Combines the errors of all CAs under the earliest retry time. If CAA records forbid every CA, no order was placed.
fn combine_failures(failures: Vec<(&str, AcmeError)>) -> OrderError {
    let message = match failures.as_slice() {
        [(_, only)] => only.message.clone(),
        all => {
            let all = all.iter().map(|(name, error)| format!("{name}: {error}"));
            all.collect::<Vec<_>>().join("; ")
        }
    };
    let link = failures.iter().find_map(|(_, error)| error.link.clone());
    let errors = failures.into_iter().map(|(_, error)| error);
    let errors = errors.filter(|error| error.kind != AcmeErrorKind::ForbiddenByCaa);
    let earliest = errors.min_by_key(|error| error.retry_after);
    match earliest {
        None => OrderError::Preflight(message),
        Some(mut earliest) => {
            (earliest.message, earliest.link) = (message, link);
            OrderError::Failed(earliest)
        }
    }
}

impl OrderHooks for OrderJob {
    async fn publish_challenges(&self, challenges: &[ChallengeRecord]) -> Result<(), AcmeError> {
        let (Some(zone), false) = (&self.zone, challenges.is_empty()) else {
            return Ok(());
        };
        // Like finalisation, a DNS write needs a confirmed term (invariant I21).
        self.before_finalize().await?;
        let records = records(challenges);
        self.records.lock().clone_from(&records);
        self.zones.publish(zone, &records).await
    }

    async fn before_finalize(&self) -> Result<(), AcmeError> {
        let term = leader_term(&self.cluster.view().borrow());
        let is_confirmed = match term {
            Some(term) => self.cluster.confirm_term(term).await,
            None => false,
        };
        match is_confirmed {
            true => Ok(()),
            false => Err(AcmeError::new(
                AcmeErrorKind::Local,
                "lost the quorum that is needed to store the certificate",
            )),
        }
    }
}
