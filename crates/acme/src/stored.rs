//! Compares a stored certificate with the entry of the same name in the spec's `certificates` section.

use std::collections::BTreeSet;
use std::fmt;

use hafleet_identity::{Bundle, BundleCertificate};
use hafleet_model::Secrets;
use hafleet_model::secrets::{CertificateName, Confidential, IssuanceRecord};
use hafleet_model::spec::{AcmeCertificate, CertificateRequest};

use crate::renewal_schedule::Validity;

/// A certificate in the fleet's secrets.
#[derive(Debug, Clone)]
pub struct StoredCertificate {
    pub(crate) pem: Confidential,
    pub(crate) leaf: BundleCertificate,
    /// How the fleet obtained the certificate, or `None` if a user uploaded it.
    pub(crate) record: Option<IssuanceRecord>,
}

/// The reason why a stored certificate does not match the spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplacementReason {
    Uploaded,
    CaRemoved,
    NamesChanged,
    KeyChanged,
    ProfileChanged,
}

impl fmt::Display for ReplacementReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Uploaded => "the current certificate was uploaded manually",
            Self::CaRemoved => "the current certificate's CA is no longer listed",
            Self::NamesChanged => "the names have changed",
            Self::KeyChanged => "the key type has changed",
            Self::ProfileChanged => "the profile has changed",
        })
    }
}

impl StoredCertificate {
    /// Returns `None` if the certificate is missing or unreadable. Reuses the parsed `previous` if it is unchanged.
    pub fn read(secrets: &Secrets, name: &CertificateName, previous: Option<Self>) -> Option<Self> {
        let pem = secrets.get(name)?;
        let leaf = match previous.filter(|previous| previous.pem == *pem) {
            Some(previous) => previous.leaf,
            None => Bundle::read([pem.expose()]).ok()?.leaf().clone(),
        };
        let record = secrets.acme().and_then(|account| account.issued.get(name));
        Some(Self {
            pem: pem.clone(),
            record: record
                .filter(|record| record.sha256 == leaf.sha256)
                .cloned(),
            leaf,
        })
    }

    /// Returns why the spec's `entry` needs a new certificate, or `None` if the stored certificate matches it.
    ///
    /// The entry is compared with the request that was sent to the CA, not with the issued certificate. A CA may add a
    /// name to the certificate. Such a certificate would never match the entry, and would be ordered again endlessly.
    pub fn replacement_reason(&self, entry: &AcmeCertificate) -> Option<ReplacementReason> {
        let Some(record) = &self.record else {
            return Some(ReplacementReason::Uploaded);
        };
        let desired = entry.request();
        let requested = record.request.clone();
        let requested = requested.unwrap_or_else(|| self.presumed_request(&desired));
        if !entry.has_issuer(&record.directory) {
            Some(ReplacementReason::CaRemoved)
        } else if requested.names != desired.names {
            Some(ReplacementReason::NamesChanged)
        } else if requested.key != desired.key {
            Some(ReplacementReason::KeyChanged)
        } else if requested.profile != desired.profile {
            Some(ReplacementReason::ProfileChanged)
        } else {
            None
        }
    }

    /// Derives the original request from the certificate, because older hafleet versions did not store the request.
    /// A certificate does not show its ACME profile, so the profile is taken from `desired`.
    fn presumed_request(&self, desired: &CertificateRequest) -> CertificateRequest {
        CertificateRequest {
            names: self.names(),
            key: self.leaf.key_type(),
            profile: desired.profile.clone(),
        }
    }

    /// Returns the names that the certificate covers, in canonical form.
    pub(crate) fn names(&self) -> BTreeSet<String> {
        self.leaf.canonical_names()
    }

    /// Returns the validity period. If the CA backdated the certificate, the period starts at the time of issuance.
    pub(crate) fn validity(&self) -> Validity {
        let issued_at = self.record.as_ref().and_then(|record| record.issued_at);
        let start = issued_at.map_or(self.leaf.not_before, |at| at.max(self.leaf.not_before));
        Validity {
            not_before: start.min(self.leaf.not_after),
            not_after: self.leaf.not_after,
        }
    }
}
