//! The secrets document: the TLS certificates and keys that the fleet serves, and its other credentials.
//!
//! The body is versioned JSON: `{"version":1,"certificates":{"www.pem":{"pem":"…"}}}`. Each PEM contains a certificate,
//! its chain and its key, as HAProxy expects. `hafleet-identity` verifies that they match before they get here, and
//! encrypts the body before it leaves a node or is written to disk. This module checks only names and formats.
//!
//! Private keys are accessible through [`Confidential::expose`], and never appear in `Debug` output or errors.

mod access_key;
mod acme;
mod confidential;
mod name;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::document::version_of;

pub use access_key::AccessKey;
pub use acme::{AccountBinding, AcmeAccount, AcmeIssuer, Issued, Replaced};
pub use confidential::Confidential;
pub use name::{CertificateName, CertificateNameError};

pub const MAX_CERTIFICATES: usize = 5_000;

pub const MAX_ACCESS_KEYS: usize = 1_000;

/// The maximum size of a certificate with its chain and key. Replacing one that exceeds HAProxy's `tune.bufsize` (16
/// kB) requires a reload.
pub const MAX_PEM_BYTES: usize = 128 * 1024;

/// An error in parsing or changing the secrets document. It never quotes secret content.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretsError {
    #[error("the secrets document is malformed: {category} at line {line}, column {column}")]
    Malformed {
        /// The category of the JSON error.
        category: &'static str,
        /// The 1-based line.
        line: usize,
        /// The 1-based column.
        column: usize,
    },
    /// The body has a format version that this build does not support.
    #[error(
        "the secrets document has format version {found}, but this hafleet supports version {}: upgrade hafleet",
        Secrets::VERSION
    )]
    OtherVersion {
        found: u32,
    },
    #[error(transparent)]
    Name(#[from] CertificateNameError),
    #[error("certificate {name} is too large: {len} bytes exceeds the limit of {MAX_PEM_BYTES}")]
    TooLong {
        name: CertificateName,
        len: usize,
    },
    #[error("the limit of {MAX_CERTIFICATES} certificates has been reached: remove an unused certificate")]
    TooMany,
    #[error("the limit of {MAX_ACCESS_KEYS} access keys has been reached: remove an unused key")]
    TooManyKeys,
    /// A certificate's name collides with that of an access key, the intermediate CA or the ACME account.
    #[error("the certificate name {0} is already in use: choose another name")]
    Taken(CertificateName),
}

/// The fleet's certificates, access keys, intermediate CA key and ACME account.
///
/// The other entries are serialized as if they were certificates, so that older agents preserve them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Secrets {
    certificates: BTreeMap<CertificateName, Confidential>,
    access_keys: BTreeMap<CertificateName, AccessKey>,
    issuer: Option<IssuerKey>,
    acme: Option<AcmeAccount>,
}

/// The serialized form of [`Secrets`].
#[derive(Serialize, Deserialize)]
struct Body<T> {
    version: u32,
    certificates: BTreeMap<String, Entry<T>>,
}

#[derive(Serialize, Deserialize)]
struct Entry<T> {
    pem: T,
}

impl Secrets {
    /// The format version of the body.
    pub const VERSION: u32 = 1;

    /// Parses a decrypted document body.
    ///
    /// # Errors
    /// Fails if the body is malformed, has an unsupported version, or contains an invalid name. The error never quotes
    /// secret content.
    pub fn parse(body: &str) -> Result<Self, SecretsError> {
        let version = version_of(body).map_err(|error| at(&error))?;
        if version != Self::VERSION {
            return Err(SecretsError::OtherVersion { found: version });
        }
        let body: Body<String> = serde_json::from_str(body).map_err(|error| at(&error))?;
        let mut secrets = Self::default();
        for (name, entry) in body.certificates {
            if let Some(key) = AccessKey::parse(&entry.pem) {
                secrets.access_keys.insert(CertificateName::new(name)?, key);
                continue;
            }
            if name == IssuerKey::NAME
                && let Some(intermediate) = IssuerKey::parse(&entry.pem)
            {
                secrets.issuer = Some(intermediate);
                continue;
            }
            if name == AcmeAccount::NAME
                && let Some(acme) = AcmeAccount::parse(&entry.pem)
            {
                secrets.acme = Some(acme);
                continue;
            }
            secrets.put(CertificateName::new(name)?, Confidential::new(entry.pem))?;
        }
        Ok(secrets)
    }

    /// Serializes the unencrypted document body deterministically. The result is zeroized on drop.
    pub fn body(&self) -> Zeroizing<String> {
        let certificates = self.certificates.iter();
        let certificates = certificates.map(|(name, pem)| (name, pem.clone()));
        let keys = self.access_keys.iter().map(|(id, key)| (id, key.text()));
        let entries = certificates.chain(keys);
        let entries = entries.map(|(name, text)| (name.as_str(), text));
        let intermediate = self.issuer.as_ref();
        let intermediate = intermediate.map(|intermediate| (IssuerKey::NAME, intermediate.text()));
        let acme = self.acme.as_ref();
        let acme = acme.map(|acme| (AcmeAccount::NAME, acme.text()));
        let entries: Vec<_> = entries.chain(intermediate).chain(acme).collect();
        let body = Body {
            version: Self::VERSION,
            certificates: entries
                .iter()
                .map(|(name, text)| ((*name).to_owned(), Entry { pem: text.expose() }))
                .collect(),
        };
        // Serialization cannot fail: the body has only strings and numbers, under string keys.
        Zeroizing::new(serde_json::to_string(&body).unwrap_or_default())
    }

    pub fn iter(&self) -> impl Iterator<Item = (&CertificateName, &Confidential)> {
        self.certificates.iter()
    }

    /// Returns the PEM of the certificate `name`.
    pub fn get(&self, name: &CertificateName) -> Option<&Confidential> {
        self.certificates.get(name)
    }

    /// Adds or replaces a certificate. Returns whether anything changed.
    ///
    /// # Errors
    /// Fails if the PEM is too large, there are too many certificates, or the intermediate CA or the ACME account uses
    /// the name.
    pub fn put(&mut self, name: CertificateName, pem: Confidential) -> Result<bool, SecretsError> {
        let len = pem.expose().len();
        if len > MAX_PEM_BYTES {
            return Err(SecretsError::TooLong { name, len });
        }
        if self.certificates.len() >= MAX_CERTIFICATES && !self.certificates.contains_key(&name) {
            return Err(SecretsError::TooMany);
        }
        let is_taken = match name.as_str() {
            IssuerKey::NAME => self.issuer.is_some(),
            AcmeAccount::NAME => self.acme.is_some(),
            _ => false,
        };
        if is_taken {
            return Err(SecretsError::Taken(name));
        }
        let previous = self.certificates.insert(name.clone(), pem);
        Ok(previous.as_ref() != self.get(&name))
    }

    /// Returns the access keys by ID.
    pub fn access_keys(&self) -> &BTreeMap<CertificateName, AccessKey> {
        &self.access_keys
    }

    /// Adds or replaces an access key. Returns whether anything changed.
    ///
    /// # Errors
    /// Fails if there are too many keys, or a certificate is named `id`.
    pub fn put_access_key(
        &mut self,
        id: CertificateName,
        key: AccessKey,
    ) -> Result<bool, SecretsError> {
        if self.access_keys.len() >= MAX_ACCESS_KEYS && !self.access_keys.contains_key(&id) {
            return Err(SecretsError::TooManyKeys);
        }
        if self.certificates.contains_key(&id) {
            return Err(SecretsError::Taken(id));
        }
        let previous = self.access_keys.insert(id.clone(), key);
        Ok(previous.as_ref() != self.access_keys.get(&id))
    }

    pub fn issuer(&self) -> Option<&IssuerKey> {
        self.issuer.as_ref()
    }

    /// Sets or replaces the fleet's intermediate CA. Returns whether anything changed.
    ///
    /// # Errors
    /// Fails if a certificate is named [`IntermediateCaKey::NAME`].
    pub fn put_issuer(&mut self, intermediate: IssuerKey) -> Result<bool, SecretsError> {
        let name = CertificateName::new(IssuerKey::NAME)?;
        if self.certificates.contains_key(&name) {
            return Err(SecretsError::Taken(name));
        }
        let previous = self.issuer.replace(intermediate);
        Ok(previous != self.issuer)
    }

    /// Returns the fleet's ACME account, which exists once the fleet has contacted an ACME CA.
    pub fn acme(&self) -> Option<&AcmeAccount> {
        self.acme.as_ref()
    }

    /// Sets or replaces the fleet's ACME account. Returns whether anything changed.
    ///
    /// # Errors
    /// Fails if a certificate is named [`AcmeAccount::NAME`].
    pub fn put_acme(&mut self, account: AcmeAccount) -> Result<bool, SecretsError> {
        let name = CertificateName::new(AcmeAccount::NAME)?;
        if self.certificates.contains_key(&name) {
            return Err(SecretsError::Taken(name));
        }
        let previous = self.acme.replace(account);
        Ok(previous != self.acme)
    }

    /// Removes an access key. Returns whether it existed.
    pub fn remove_access_key(&mut self, id: &CertificateName) -> bool {
        self.access_keys.remove(id).is_some()
    }

    /// Removes a certificate. Returns whether it existed.
    pub fn remove(&mut self, name: &CertificateName) -> bool {
        self.certificates.remove(name).is_some()
    }
}

/// Reduces a JSON error to its category and position, because serde's message may quote a private key.
fn at(error: &serde_json::Error) -> SecretsError {
    let category = match error.classify() {
        serde_json::error::Category::Data => "unexpected value",
        serde_json::error::Category::Eof => "unexpected end of input",
        serde_json::error::Category::Syntax | serde_json::error::Category::Io => "invalid JSON",
    };
    SecretsError::Malformed {
        category,
        line: error.line(),
        column: error.column(),
    }
}

/// The certificate and key of the fleet's intermediate CA, both as base64-encoded DER.
///
/// PEM is avoided on purpose: older agents treat this entry as a TLS certificate, and would write any PEM to a file
/// that HAProxy can read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuerKey {
    pub certificate: String,
    /// The private key, in PKCS #8 format.
    pub key: Confidential,
}

#[derive(Serialize, Deserialize)]
struct Text<T> {
    issuer: Parts<T>,
}

#[derive(Serialize, Deserialize)]
struct Parts<T> {
    certificate: T,
    key: T,
}

impl IssuerKey {
    /// The name under which the entry is stored among the certificates.
    pub const NAME: &str = "@issuer";

    /// Parses the output of [`Self::encode`]. Returns `None` for any other text.
    fn parse(text: &str) -> Option<Self> {
        let Text { issuer } = serde_json::from_str::<Text<String>>(text).ok()?;
        Some(Self {
            certificate: issuer.certificate,
            key: Confidential::new(issuer.key),
        })
    }

    /// Returns the stored form.
    fn text(&self) -> Confidential {
        let entry = Text {
            issuer: Parts {
                certificate: self.certificate.as_str(),
                key: self.key.expose(),
            },
        };
        Confidential::new(serde_json::to_string(&entry).unwrap_or_default())
    }
}

#[cfg(test)]
#[path = "secrets_tests.rs"]
mod tests;
