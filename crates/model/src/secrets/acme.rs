//! The fleet's ACME state (RFC 8555): its account key, its CA registrations, and the issued certificates.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{AcmeProgress, CertificateName, Confidential};
use crate::spec::CertificateRequest;

/// The account key that the fleet uses with every ACME CA, and the state associated with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeAccount {
    /// The P-256 private key, as base64-encoded PKCS #8 DER.
    pub key: Confidential,
    /// The key's JWK thumbprint (RFC 7638) in base64url, which is part of every challenge response.
    pub thumbprint: String,
    /// The registrations, by the CA's directory URL.
    pub registrations: BTreeMap<String, AcmeRegistration>,
    /// The certificates obtained through ACME, by name. The fleet renews those that the spec lists, and remembers the
    /// others until they expire.
    pub issued: BTreeMap<CertificateName, IssuanceRecord>,
    /// Replaced certificates that await revocation, by hexadecimal SHA-256 fingerprint.
    pub to_revoke: BTreeMap<String, PendingRevocation>,
    /// The certificates that a user has revoked or removed, which must never be served again. Maps each fingerprint to
    /// the certificate's expiry time, in Unix seconds.
    pub discarded: BTreeMap<String, i64>,
    /// The names that the candidate of a rollout orders through HTTP-01. All nodes respond to their challenges.
    pub candidate_names: BTreeSet<String>,
    pub progress: AcmeProgress,
}

/// The fleet's registration with one ACME CA.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AcmeRegistration {
    /// The account URL; `None` until the fleet has registered.
    pub account: Option<String>,
    /// The URL of the CA's terms of service, which the fleet accepts by registering.
    pub terms_of_service: Option<String>,
    pub binding: Option<AccountBinding>,
    /// The previous account key, until the key rollover with this CA completes. Encoded like [`AcmeAccount::key`].
    pub former_key: Option<Confidential>,
}

/// External account binding (EAB) credentials, which link an ACME account to an existing customer account at the CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountBinding {
    pub key_id: String,
    /// The HMAC key, in base64url.
    pub hmac_key: Confidential,
}

/// The record of a certificate that was obtained through ACME.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuanceRecord {
    /// The CA's directory URL.
    pub directory: String,
    /// The hexadecimal SHA-256 fingerprint of the issued certificate. If the certificate in the secrets document has a
    /// different fingerprint, a user has replaced the issued certificate.
    pub sha256: String,
    /// Whether the certificate's private key may be compromised. If so, the fleet replaces the certificate immediately
    /// and revokes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_exposed: bool,
    #[serde(
        rename = "is_wanted",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_renewal_requested: bool,
    /// What the fleet requested, which may differ from what the CA issued. `None` in records from before 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<CertificateRequest>,
    /// When the fleet received the certificate. The certificate's `notBefore` is earlier, because CAs backdate it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued_at: Option<Timestamp>,
    /// Whether the certificate replaced its predecessor early, at the CA's suggestion.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_early_renewal: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRevocation {
    /// The name under which the certificate was stored.
    pub name: String,
    /// The directory URL of the CA that issued it.
    pub directory: String,
    /// The leaf certificate, as PEM.
    pub certificate: String,
    /// The certificate's expiry time, in Unix seconds.
    pub until: i64,
}

/// The JSON form of [`AcmeAccount`]. `T` is `String` for parsing and `&str` for encoding.
#[derive(Serialize, Deserialize)]
struct StoredEntry<T> {
    acme: StoredAccount<T>,
}

#[derive(Serialize, Deserialize)]
struct StoredAccount<T> {
    key: T,
    thumbprint: T,
    #[serde(default = "BTreeMap::new")]
    issuers: BTreeMap<String, StoredRegistration<T>>,
    #[serde(default = "BTreeMap::new")]
    issued: BTreeMap<String, IssuanceRecord>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    to_revoke: BTreeMap<String, PendingRevocation>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    discarded: BTreeMap<String, i64>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    candidate_names: BTreeSet<String>,
    #[serde(default)]
    progress: AcmeProgress,
}

#[derive(Serialize, Deserialize)]
struct StoredRegistration<T> {
    account: Option<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    terms_of_service: Option<T>,
    key_id: Option<T>,
    hmac_key: Option<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    former_key: Option<T>,
}

impl AcmeAccount {
    /// The reserved name under which the account is stored among the certificates in the secrets document.
    pub const NAME: &str = "@acme";

    /// Switches to the key of `new`. Each registered account keeps the old key in `former_key`, because the CA knows
    /// only that key until the rollover completes.
    pub fn rotate_key(&mut self, new: Self) {
        let registrations = self.registrations.values_mut();
        for registration in registrations.filter(|registration| registration.account.is_some()) {
            registration
                .former_key
                .get_or_insert_with(|| self.key.clone());
        }
        (self.key, self.thumbprint) = (new.key, new.thumbprint);
    }

    /// Parses the output of [`Self::encode`]. Returns `None` for any other text.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let StoredEntry { acme } = serde_json::from_str::<StoredEntry<String>>(text).ok()?;
        let registrations = acme.issuers.into_iter().map(|(directory, stored)| {
            let binding = stored.key_id.zip(stored.hmac_key);
            let registration = AcmeRegistration {
                account: stored.account,
                terms_of_service: stored.terms_of_service,
                binding: binding.map(|(key_id, hmac_key)| AccountBinding {
                    key_id,
                    hmac_key: Confidential::new(hmac_key),
                }),
                former_key: stored.former_key.map(Confidential::new),
            };
            (directory, registration)
        });
        let issued = acme.issued.into_iter();
        let issued = issued.map(|(name, issued)| Some((CertificateName::new(name).ok()?, issued)));
        Some(Self {
            key: Confidential::new(acme.key),
            thumbprint: acme.thumbprint,
            registrations: registrations.collect(),
            issued: issued.collect::<Option<_>>()?,
            to_revoke: acme.to_revoke,
            discarded: acme.discarded,
            candidate_names: acme.candidate_names,
            progress: acme.progress,
        })
    }

    /// Returns the text to store in the secrets document.
    ///
    /// The key is deliberately not PEM-encoded. Older agents mistake this entry for a TLS certificate, and would write
    /// any PEM key in it to a file that HAProxy can read.
    pub(super) fn encode(&self) -> Confidential {
        let registrations = self.registrations.iter().map(|(directory, registration)| {
            let binding = registration.binding.as_ref();
            let stored = StoredRegistration {
                account: registration.account.as_deref(),
                terms_of_service: registration.terms_of_service.as_deref(),
                key_id: binding.map(|binding| binding.key_id.as_str()),
                hmac_key: binding.map(|binding| binding.hmac_key.expose()),
                former_key: registration.former_key.as_ref().map(Confidential::expose),
            };
            (directory.clone(), stored)
        });
        let issued = self.issued.iter();
        let entry = StoredEntry {
            acme: StoredAccount {
                key: self.key.expose(),
                thumbprint: self.thumbprint.as_str(),
                issuers: registrations.collect(),
                issued: issued
                    .map(|(name, issued)| (name.to_string(), issued.clone()))
                    .collect(),
                to_revoke: self.to_revoke.clone(),
                discarded: self.discarded.clone(),
                candidate_names: self.candidate_names.clone(),
                progress: self.progress.clone(),
            },
        };
        Confidential::new(serde_json::to_string(&entry).unwrap_or_default())
    }
}
