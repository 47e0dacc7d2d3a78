//! One order: a look at the names, and one issuer after the other until there is a certificate.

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

/// How often it is looked at once whether names lead here: HAProxies take a moment to answer for them.
const LOOKS: u32 = 6;
const BETWEEN_LOOKS: Duration = Duration::from_secs(1);

/// A certificate that an issuer has made.
#[derive(Debug, Clone)]
pub(super) struct Made {
    pub(super) pem: Confidential,
    /// The address of the issuer's directory.
    pub(super) directory: String,
    /// That of the fleet's account there.
    pub(super) account: String,
}

/// Why there is none.
pub(super) enum Undone {
    /// The names do not lead here, or DNS lets no issuer certify them: so nobody was asked.
    Elsewhere(String),
    /// An order has failed.
    Failed(AcmeError),
}

/// All that an order needs.
pub(super) struct Job {
    pub(super) order: CertificateOrder,
    pub(super) manner: Manner,
    /// The certificate that it renews, and the directory of who made that.
    pub(super) before: Option<(Confidential, String)>,
    pub(super) issuers: Issuers,
    pub(super) zones: Arc<ChallengeZones>,
    /// Where the names are proved, if that is by DNS.
    pub(super) zone: Option<(DnsProvider, String)>,
    /// What stands in DNS for this order.
    pub(super) proofs: Mutex<Proofs>,
    pub(super) cluster: Cluster,
}

impl Job {
    pub(super) async fn run(self) -> Result<Made, Undone> {
        if self.manner.looks && self.order.challenge() == Challenge::Http {
            self.look().await.map_err(Undone::Elsewhere)?;
        }
        let name = self.order.name();
        let rest = |issuer: &AcmeDirectory| self.issuers.rest(issuer.directory(), name);
        // Only a person can want it while all want to be left alone.
        let all_rest = self
            .order
            .issuers
            .iter()
            .all(|issuer| rest(issuer).is_some());
        let mut failures = Vec::new();
        for issuer in &self.order.issuers {
            if let Some(error) = rest(issuer).filter(|_| !all_rest) {
                failures.push((issuer.name(), error));
                continue;
            }
            match self.ask(issuer).await {
                Ok(made) => return Ok(made),
                // What one issuer cannot see, none can.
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

    /// When the certificate that there is should be renewed, by its issuer's word, and when to ask that again.
    pub(super) async fn window(self) -> Result<Option<(Window, Timestamp)>, AcmeError> {
        let Some((pem, directory)) = &self.before else {
            return Ok(None);
        };
        let mut issuers = self.order.issuers.iter();
        let issuer = issuers.find(|issuer| issuer.directory() == directory);
        let Some(named) = issuer else { return Ok(None) };
        let issuer = self.issuers.open(Some(named), directory).await?;
        issuer.window(pem.expose()).await
    }

    /// Waits for a moment until the names lead here.
    async fn look(&self) -> Result<(), String> {
        let (names, thumbprint) = (&self.order.names, &self.issuers.account.thumbprint);
        let mut left = LOOKS;
        loop {
            left -= 1;
            match sight::look(names, thumbprint).await {
                Sight::Ours => return Ok(()),
                Sight::Closed if left == 0 => return Ok(()),
                Sight::Elsewhere(words) if left == 0 => return Err(words),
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

    async fn obtain(&self, named: &AcmeDirectory, directory: &str) -> Result<Made, AcmeError> {
        let issuer = self.issuers.open(Some(named), directory).await?;
        if self.manner.looks && !self.manner.rehearses {
            let allowed = issuer.may_certify(&self.order.names, self.order.challenge());
            allowed.await?;
        }
        let before = self.before.as_ref();
        let before = before.filter(|(_, maker)| maker == directory);
        let wanted = Wanted {
            names: self.order.names.clone(),
            challenge: self.order.challenge(),
            key: self.order.key,
            profile: self.order.profile.clone(),
            replaces: before.map(|(pem, _)| pem.clone()),
        };
        let obtained = issuer.obtain(&wanted, self).await;
        self.clean_up().await;
        match obtained {
            Ok(pem) => Ok(Made {
                pem,
                directory: directory.to_owned(),
                account: issuer.account().to_owned(),
            }),
            Err(error) => {
                // It may have forgotten the account.
                if error.kind == Kind::Refused {
                    self.issuers.forget(directory).await;
                }
                Err(error)
            }
        }
    }
}

impl Job {
    /// Removes what was put into DNS. What stays is removed by the next leader.
    async fn clean_up(&self) {
        let proofs = std::mem::take(&mut *self.proofs.lock());
        let (Some(zone), false) = (&self.zone, proofs.is_empty()) else {
            return;
        };
        let removed = match self.zones.of(zone).await {
            Ok(zone) => zone
                .remove(&proofs)
                .await
                .map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = removed {
            tracing::warn!(certificate = self.order.name(), error, "cannot remove DNS-01 challenge records");
        }
    }
}

/// What all issuers have said, each under its name. They are asked again when the first of them may be.
fn summed(failures: Vec<(&str, AcmeError)>) -> Undone {
    let words = match failures.as_slice() {
        [(_, only)] => only.words.clone(),
        all => {
            let all = all.iter().map(|(name, error)| format!("{name}: {error}"));
            all.collect::<Vec<_>>().join("; ")
        }
    };
    let link = failures.iter().find_map(|(_, error)| error.link.clone());
    let asked = failures.into_iter().map(|(_, error)| error);
    let asked = asked.filter(|error| error.kind != Kind::Forbidden);
    let first = asked.min_by_key(|error| error.retry_after);
    match first {
        None => Undone::Elsewhere(words),
        Some(mut first) => {
            (first.words, first.link) = (words, link);
            Undone::Failed(first)
        }
    }
}

impl Steps for Job {
    async fn prove(&self, proofs: &[Proof]) -> Result<(), AcmeError> {
        let (Some(zone), false) = (&self.zone, proofs.is_empty()) else {
            return Ok(());
        };
        self.may_finish().await?;
        let proofs = by_name(proofs);
        self.proofs.lock().clone_from(&proofs);
        self.zones.prove(zone, &proofs).await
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
