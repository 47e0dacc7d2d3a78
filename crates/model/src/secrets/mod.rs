//! The secrets document: the TLS certificates and keys that the fleet serves, and its other credentials.
//!
//! The body is versioned JSON: `{"version":1,"certificates":{"www.pem":{"pem":"…"}}}`. Each PEM contains a certificate,
//! its chain and its key, as HAProxy expects. This module checks only names and formats. `hafleet-identity`
//! verifies that certificate and key match, and encrypts the body before it leaves a node or is written to disk.
//!
//! Private keys are accessible through [`Confidential::expose`], and never appear in `Debug` output or errors.

mod access_key;
mod acme;
mod acme_progress;
mod confidential;
mod name;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::document::format_version;

pub use access_key::AccessKey;
pub use acme::{AccountBinding, AcmeAccount, AcmeRegistration, IssuanceRecord, PendingRevocation};
pub use acme_progress::{
    AcmeProgress, BackoffCause, OrderBackoff, OrderProblem, OrderProgress, PendingOrder,
};
pub use confidential::Confidential;
pub use name::{CertificateName, CertificateNameError};

pub const MAX_CERTIFICATES: usize = 5_000;

pub const MAX_ACCESS_KEYS: usize = 1_000;

/// The maximum size of a certificate with its chain and key. A PEM that is larger than HAProxy's `tune.bufsize` (16 kB)
/// is allowed, but replacing it requires a reload.
pub const MAX_PEM_BYTES: usize = 128 * 1024;

/// An error in parsing or changing the secrets document. It never quotes secret content.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretsError {
    #[error("the secrets document is malformed: {category} at line {line}, column {column}")]
    Malformed {
        category: &'static str,
        /// 1-based, like `column`.
        line: usize,
        column: usize,
    },
    #[error(
        "the secrets document has format version {found}, but this hafleet supports version {}: upgrade hafleet",
        Secrets::VERSION
    )]
    UnsupportedVersion { found: u32 },
    #[error(transparent)]
    Name(#[from] CertificateNameError),
    #[error("certificate {name} is too large: {len} bytes exceeds the limit of {MAX_PEM_BYTES}")]
    TooLong { name: CertificateName, len: usize },
    #[error(
        "the limit of {MAX_CERTIFICATES} certificates has been reached: remove an unused certificate"
    )]
    TooManyCertificates,
    #[error("the limit of {MAX_ACCESS_KEYS} access keys has been reached: remove an unused key")]
    TooManyKeys,
    /// A certificate's name collides with that of an access key, the intermediate CA or the ACME account.
    #[error("the certificate name {0} is already in use: choose another name")]
    NameInUse(CertificateName),
}

/// The fleet's certificates, access keys for the ELB API, intermediate CA key and ACME account.
///
/// Every kind of secret is serialized as an entry of the `certificates` object, so that older agents preserve it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Secrets {
    certificates: BTreeMap<CertificateName, Confidential>,
    /// The access keys by ID. An ID is stored as a certificate name (see above), so its type is `CertificateName`.
    access_keys: BTreeMap<CertificateName, AccessKey>,
    intermediate_ca: Option<IntermediateCaKey>,
    acme: Option<AcmeAccount>,
}

/// The stored format. `T` is `String` for parsing and `&str` for serializing.
#[derive(Serialize, Deserialize)]
struct Body<T> {
    version: u32,
    certificates: BTreeMap<String, Entry<T>>,
}

#[derive(Serialize, Deserialize)]
struct Entry<T> {
    /// A certificate's PEM, or the encoded form of another kind of secret.
    pem: T,
}

impl Secrets {
    pub const VERSION: u32 = 1;

    /// Parses a decrypted document body.
    ///
    /// # Errors
    /// Fails if the body is malformed, has an unsupported version, or contains an invalid name.
    pub fn parse(body: &str) -> Result<Self, SecretsError> {
        let version = format_version(body).map_err(|error| redact_error(&error))?;
        if version != Self::VERSION {
            return Err(SecretsError::UnsupportedVersion { found: version });
        }
        let body: Body<String> =
            serde_json::from_str(body).map_err(|error| redact_error(&error))?;
        let mut secrets = Self::default();
        for (name, entry) in body.certificates {
            // `pem` holds either a certificate, or another kind of secret that is encoded as JSON. Try the JSON first.
            if let Some(key) = AccessKey::parse(&entry.pem) {
                secrets.access_keys.insert(CertificateName::new(name)?, key);
                continue;
            }
            if name == IntermediateCaKey::NAME
                && let Some(intermediate) = IntermediateCaKey::parse(&entry.pem)
            {
                secrets.intermediate_ca = Some(intermediate);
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
        let mut entries: Vec<(&str, Confidential)> = Vec::new();
        for (name, pem) in &self.certificates {
            entries.push((name.as_str(), pem.clone()));
        }
        for (id, key) in &self.access_keys {
            entries.push((id.as_str(), key.encode()));
        }
        if let Some(intermediate) = &self.intermediate_ca {
            entries.push((IntermediateCaKey::NAME, intermediate.encode()));
        }
        if let Some(acme) = &self.acme {
            entries.push((AcmeAccount::NAME, acme.encode()));
        }
        let body = Body {
            version: Self::VERSION,
            certificates: entries
                .iter()
                .map(|(name, text)| ((*name).to_owned(), Entry { pem: text.expose() }))
                .collect(),
        };
        // Serialization cannot fail: the body has only strings, numbers and maps with string keys.
        Zeroizing::new(serde_json::to_string(&body).unwrap_or_default())
    }

    /// Iterates over the TLS certificates, but not the other kinds of secrets.
    pub fn iter(&self) -> impl Iterator<Item = (&CertificateName, &Confidential)> {
        self.certificates.iter()
    }

    /// Returns the PEM of the TLS certificate `name`.
    pub fn get(&self, name: &CertificateName) -> Option<&Confidential> {
        self.certificates.get(name)
    }

    /// Adds or replaces a certificate. Returns whether anything changed.
    ///
    /// # Errors
    /// Fails if the PEM is too large, there are too many certificates, or another kind of secret uses the name.
    pub fn put(&mut self, name: CertificateName, pem: Confidential) -> Result<bool, SecretsError> {
        let len = pem.expose().len();
        if len > MAX_PEM_BYTES {
            return Err(SecretsError::TooLong { name, len });
        }
        if self.certificates.len() >= MAX_CERTIFICATES && !self.certificates.contains_key(&name) {
            return Err(SecretsError::TooManyCertificates);
        }
        let is_taken = match name.as_str() {
            IntermediateCaKey::NAME => self.intermediate_ca.is_some(),
            AcmeAccount::NAME => self.acme.is_some(),
            _ => self.access_keys.contains_key(&name),
        };
        if is_taken {
            return Err(SecretsError::NameInUse(name));
        }
        let previous = self.certificates.insert(name.clone(), pem);
        Ok(previous.as_ref() != self.get(&name))
    }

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
            return Err(SecretsError::NameInUse(id));
        }
        let previous = self.access_keys.insert(id.clone(), key);
        Ok(previous.as_ref() != self.access_keys.get(&id))
    }

    pub fn intermediate_ca(&self) -> Option<&IntermediateCaKey> {
        self.intermediate_ca.as_ref()
    }

    /// Sets or replaces the fleet's intermediate CA. Returns whether anything changed.
    ///
    /// # Errors
    /// Fails if a certificate is named [`IntermediateCaKey::NAME`].
    pub fn put_intermediate_ca(
        &mut self,
        intermediate: IntermediateCaKey,
    ) -> Result<bool, SecretsError> {
        let name = CertificateName::new(IntermediateCaKey::NAME)?;
        if self.certificates.contains_key(&name) {
            return Err(SecretsError::NameInUse(name));
        }
        let previous = self.intermediate_ca.replace(intermediate);
        Ok(previous != self.intermediate_ca)
    }

    #[must_use]
    pub fn certificates_only(&self) -> Self {
        Self {
            certificates: self.certificates.clone(),
            ..Self::default()
        }
    }

    #[must_use]
    pub fn without_intermediate_ca(mut self) -> Self {
        self.intermediate_ca = None;
        self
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
            return Err(SecretsError::NameInUse(name));
        }
        let previous = self.acme.replace(account);
        Ok(previous != self.acme)
    }

    /// Removes an access key. Returns whether it existed.
    pub fn remove_access_key(&mut self, id: &CertificateName) -> bool {
        self.access_keys.remove(id).is_some()
    }

    /// Removes a TLS certificate. Returns whether it existed.
    pub fn remove(&mut self, name: &CertificateName) -> bool {
        self.certificates.remove(name).is_some()
    }
}

/// Reduces a JSON error to its category and position, because serde's message may quote a private key.
fn redact_error(error: &serde_json::Error) -> SecretsError {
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
/// The format must not be PEM. Older agents mistake this entry for a TLS certificate. If it were PEM, they would write
/// the CA's key to a file that HAProxy can read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IntermediateCaKey {
    pub certificate: String,
    /// The private key, in PKCS #8 format.
    pub key: Confidential,
}

/// The JSON that the intermediate CA's entry holds in its `pem` field.
#[derive(Serialize, Deserialize)]
struct StoredIntermediateCa<T> {
    /// The intermediate CA. The field's name is part of the stored format.
    issuer: StoredKeyPair<T>,
}

#[derive(Serialize, Deserialize)]
struct StoredKeyPair<T> {
    certificate: T,
    key: T,
}

impl IntermediateCaKey {
    /// The name under which the entry is stored among the certificates.
    pub const NAME: &str = "@issuer";

    /// Parses the output of [`Self::encode`]. Returns `None` for any other text.
    fn parse(text: &str) -> Option<Self> {
        let StoredIntermediateCa { issuer } =
            serde_json::from_str::<StoredIntermediateCa<String>>(text).ok()?;
        Some(Self {
            certificate: issuer.certificate,
            key: Confidential::new(issuer.key),
        })
    }

    fn encode(&self) -> Confidential {
        let entry = StoredIntermediateCa {
            issuer: StoredKeyPair {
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
