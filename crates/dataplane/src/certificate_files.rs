//! The fleet's certificates on this node: from the newest secrets document to files that HAProxy reads.
//!
//! Both the loop that drives HAProxy and the API bring them up to date, each before it renders, so that whoever was told
//! that a certificate is stored can use it in a spec at once.

use std::sync::Arc;

use hafleet_haproxy::{Certificates, FileError, FleetCertificate};
use hafleet_identity::Bundle;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::{Document, Secrets, Stamp};
use hafleet_state::{SecretStore, Vault, VaultError};
use parking_lot::Mutex;

/// Why the files are not what the newest secrets say.
#[derive(Debug, thiserror::Error)]
pub enum BringError {
    /// They cannot be opened.
    #[error("cannot read the fleet's certificates: {0}")]
    Vault(#[from] VaultError),
    /// They cannot be written.
    #[error(transparent)]
    File(#[from] FileError),
}

impl BringError {
    /// Whether all that lacks is a key, which other nodes have.
    pub(crate) fn lacks_key(&self) -> bool {
        matches!(self, Self::Vault(error) if error.lacks_key())
    }
}

/// Keeps the files of the fleet's certificates as the newest secrets say. Cheap to clone; all clones are one.
#[derive(Clone)]
pub struct CertificateFiles {
    secrets: SecretStore,
    certificates: Certificates,
    last: Arc<Mutex<Option<Taken>>>,
}

/// A revision of the secrets, taken apart.
struct Taken {
    stamp: Stamp,
    certificates: Vec<FleetCertificate>,
    thumbprint: Option<String>,
}

impl CertificateFiles {
    pub(crate) fn new(secrets: SecretStore, certificates: Certificates) -> Self {
        match Bundle::stand_in() {
            Ok(bundle) => certificates.stand_in(bundle.pem().clone(), bundle.leaf().sha1.clone()),
            Err(error) => {
                tracing::error!(%error, "cannot create a placeholder certificate; binds must wait until their ACME certificates are issued");
            }
        }
        Self {
            secrets,
            certificates,
            last: Arc::default(),
        }
    }

    /// Brings the files to the newest secrets, and puts back those that somebody changed. Returns the revision whose
    /// certificates are held now; none before the first.
    ///
    /// # Errors
    /// Why not; what was held before is held still.
    pub(crate) fn bring(&self) -> Result<Option<Stamp>, BringError> {
        // The newest is read under the lock, so that nobody puts an older one in its place.
        let mut last = self.last.lock();
        let Some(document) = self.secrets.document() else {
            return Ok(None);
        };
        let is_same = |taken: &Taken| taken.stamp == document.stamp();
        if !last.as_ref().is_some_and(is_same) {
            let secrets = self.secrets.read(&document)?;
            let before = last.take().map(|taken| taken.certificates);
            let certificates = take_all(&secrets, &before.unwrap_or_default());
            *last = Some(Taken {
                stamp: document.stamp(),
                certificates,
                thumbprint: thumbprint(&secrets),
            });
        }
        let proof = last.as_ref().and_then(|taken| taken.thumbprint.as_deref());
        self.certificates.prove_by(proof);
        let taken = last.as_ref().map(|taken| taken.certificates.clone());
        let held = self.certificates.hold(taken.unwrap_or_default());
        held?;
        Ok(Some(document.stamp()))
    }
}

/// Brings files to what stands in `document`, without a fleet: for an HAProxy that is to start before the agent has met
/// anybody.
///
/// # Errors
/// When it cannot be opened, or the files cannot be written.
pub fn hold_certificates(
    document: Option<&Document>,
    vault: &Vault,
    certificates: &Certificates,
) -> Result<(), BringError> {
    let secrets = vault.read(document)?;
    certificates.prove_by(thumbprint(&secrets).as_deref());
    certificates.hold(take_all(&secrets, &[]))?;
    Ok(())
}

/// What the fleet's key for issuers of certificates is called in their proofs.
fn thumbprint(secrets: &Secrets) -> Option<String> {
    secrets.acme().map(|account| account.thumbprint.clone())
}

/// All certificates of `secrets`, in the order of their names. Those that are as `before`, which is in that order too, are
/// not read again.
fn take_all(secrets: &Secrets, before: &[FleetCertificate]) -> Vec<FleetCertificate> {
    let known = |name: &CertificateName, pem: &Confidential| {
        let at = before.binary_search_by(|known| known.name.cmp(name));
        let known = &before[at.ok()?];
        (known.pem == *pem).then(|| known.clone())
    };
    let all = secrets.iter();
    all.filter_map(|(name, pem)| known(name, pem).or_else(|| take((name, pem))))
        .collect()
}

/// A certificate with what HAProxy calls it. One that cannot be read was written by another version; the others are
/// not to suffer for it.
fn take((name, pem): (&CertificateName, &Confidential)) -> Option<FleetCertificate> {
    match Bundle::read([pem.expose()]) {
        Ok(bundle) => Some(FleetCertificate {
            name: name.clone(),
            pem: pem.clone(),
            sha1: bundle.leaf().sha1.clone(),
        }),
        Err(error) => {
            tracing::error!(certificate = %name, %error, "skipping a fleet certificate that cannot be parsed");
            None
        }
    }
}
