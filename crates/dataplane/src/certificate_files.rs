//! Writes the certificates in the latest secrets document to files that HAProxy reads.
//!
//! Both the control loop and the API sync the files before they render, so a spec can use a certificate as soon as its
//! upload has been acknowledged.

use std::sync::Arc;

use hafleet_haproxy::{Certificates, FileError, FleetCertificate};
use hafleet_identity::Bundle;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::{Document, RevisionId, Secrets};
use hafleet_state::{SecretStore, Vault, VaultError};
use parking_lot::Mutex;

#[derive(Debug, thiserror::Error)]
pub enum CertificateSyncError {
    /// The secrets cannot be decrypted or parsed.
    #[error("cannot read the fleet's certificates: {0}")]
    Vault(#[from] VaultError),
    #[error(transparent)]
    File(#[from] FileError),
}

impl CertificateSyncError {
    /// Returns whether the only problem is a missing decryption key, which other nodes can provide.
    pub(crate) fn is_key_missing(&self) -> bool {
        matches!(self, Self::Vault(error) if error.is_missing_key())
    }
}

/// Keeps the certificate files in sync with the latest secrets. Clones share the same state.
#[derive(Clone)]
pub struct CertificateFiles {
    secrets: SecretStore,
    certificates: Certificates,
    cache: Arc<Mutex<Option<ParsedSecrets>>>,
}

struct ParsedSecrets {
    revision_id: RevisionId,
    certificates: Vec<FleetCertificate>,
    acme_thumbprint: Option<String>,
}

impl CertificateFiles {
    pub(crate) fn new(secrets: SecretStore, certificates: Certificates) -> Self {
        // HAProxy serves the placeholder in place of an ACME certificate that is ordered but not yet issued.
        match Bundle::placeholder() {
            Ok(bundle) => {
                certificates.set_placeholder(bundle.pem().clone(), bundle.leaf().sha1.clone());
            }
            Err(error) => {
                tracing::error!(%error, "cannot create a placeholder certificate; binds must wait until their ACME certificates are issued");
            }
        }
        Self {
            secrets,
            certificates,
            cache: Arc::default(),
        }
    }

    /// Syncs the files with the latest secrets, which also repairs files that were modified externally. Returns the
    /// revision ID of the secrets, or `None` if the fleet has no secrets yet.
    ///
    /// # Errors
    /// Fails if the secrets cannot be read or the files cannot be written. The previous certificates remain in place.
    pub(crate) fn sync(&self) -> Result<Option<RevisionId>, CertificateSyncError> {
        // Take the lock before reading the document. Otherwise a slow call could write older certificates last.
        let mut cache = self.cache.lock();
        let Some(document) = self.secrets.document() else {
            return Ok(None);
        };
        let is_current = |parsed: &ParsedSecrets| parsed.revision_id == document.revision_id();
        if !cache.as_ref().is_some_and(is_current) {
            let secrets = self.secrets.read(&document)?;
            let previous = cache.take().map(|parsed| parsed.certificates);
            let certificates = parse_certificates(&secrets, &previous.unwrap_or_default());
            *cache = Some(ParsedSecrets {
                revision_id: document.revision_id(),
                certificates,
                acme_thumbprint: acme_thumbprint(&secrets),
            });
        }
        let account_thumbprint = cache
            .as_ref()
            .and_then(|parsed| parsed.acme_thumbprint.as_deref());
        self.certificates.set_acme_thumbprint(account_thumbprint);
        let parsed = cache.as_ref().map(|parsed| parsed.certificates.clone());
        self.certificates.store(parsed.unwrap_or_default())?;
        Ok(Some(document.revision_id()))
    }
}

/// Writes the certificates in `document` without a running cluster, so that HAProxy can start before the agent has
/// contacted any peer.
///
/// # Errors
/// Fails if the document cannot be decrypted or the files cannot be written.
pub fn write_certificates(
    document: Option<&Document>,
    vault: &Vault,
    certificates: &Certificates,
) -> Result<(), CertificateSyncError> {
    let secrets = vault.read(document)?;
    certificates.set_acme_thumbprint(acme_thumbprint(&secrets).as_deref());
    certificates.store(parse_certificates(&secrets, &[]))?;
    Ok(())
}

/// Returns the thumbprint of the fleet's ACME account key, which is part of every challenge response.
fn acme_thumbprint(secrets: &Secrets) -> Option<String> {
    secrets.acme().map(|account| account.thumbprint.clone())
}

/// Parses all certificates in `secrets`, sorted by name. Unchanged entries are reused from `previous`, which must also
/// be sorted.
fn parse_certificates(secrets: &Secrets, previous: &[FleetCertificate]) -> Vec<FleetCertificate> {
    let reuse = |name: &CertificateName, pem: &Confidential| {
        let index = previous.binary_search_by(|cached| cached.name.cmp(name));
        let cached = &previous[index.ok()?];
        (cached.pem == *pem).then(|| cached.clone())
    };
    let entries = secrets.iter();
    entries
        .filter_map(|(name, pem)| reuse(name, pem).or_else(|| parse_certificate(name, pem)))
        .collect()
}

/// Parses a certificate and computes the SHA-1 fingerprint by which HAProxy identifies it.
///
/// Returns `None` if parsing fails, so that the other certificates can still be used. Certificates are validated before
/// they are stored, so parsing can fail only if a different agent version did the validation.
fn parse_certificate(name: &CertificateName, pem: &Confidential) -> Option<FleetCertificate> {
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
