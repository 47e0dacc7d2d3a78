//! The secrets document: the certificates and keys that the fleet's traffic is served with.
//!
//! Its body is JSON with a version, so that it can be read by later versions:
//! `{"version":1,"certificates":{"www.pem":{"pem":"…"}}}`. Each PEM is what HAProxy loads: the certificate, its chain,
//! its key. In that form it is sealed (`hafleet-identity`), and only as such does it leave a node or get to its disk.
//! Whether those belong together is looked at before they get here (`hafleet-identity`); this module knows
//! names and forms.
//!
//! A key can be had by [`Confidential::expose`] alone. Nothing else here shows one: no `Debug`, no error, no JSON.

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

/// The most certificates that a fleet may have.
pub const MAX_CERTIFICATES: usize = 5_000;

/// The most access keys that a fleet may have.
pub const MAX_ACCESS_KEYS: usize = 1_000;

/// The longest PEM of one certificate with its chain and key, in bytes. HAProxy replaces those above its `tune.bufsize`
/// (16 kB) only by a reload.
pub const MAX_PEM_BYTES: usize = 128 * 1024;

/// A body that is no secrets document. Says where, never what is there.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretsError {
    /// Not the JSON that is expected.
    #[error("the secrets document is malformed: {what} at line {line}, column {column}")]
    Malformed {
        /// What kind of fault.
        what: &'static str,
        /// From 1.
        line: usize,
        /// From 1.
        column: usize,
    },
    /// Of another version.
    #[error(
        "the secrets document has format version {found}, but this hafleet supports version {}: upgrade hafleet",
        Secrets::VERSION
    )]
    OtherVersion {
        /// What it says.
        found: u32,
    },
    /// A name that is none.
    #[error(transparent)]
    Name(#[from] CertificateNameError),
    /// Too large a PEM.
    #[error("certificate {name} is too large: {len} bytes exceeds the limit of {MAX_PEM_BYTES}")]
    TooLong {
        /// Which one.
        name: CertificateName,
        /// Its length.
        len: usize,
    },
    /// Too many certificates.
    #[error("the limit of {MAX_CERTIFICATES} certificates has been reached: remove an unused certificate")]
    TooMany,
    /// Too many access keys.
    #[error("the limit of {MAX_ACCESS_KEYS} access keys has been reached: remove an unused key")]
    TooManyKeys,
    /// A certificate has the name of an access key, of the issuer or of the ACME account, or the other way round.
    #[error("the certificate name {0} is already in use: choose another name")]
    Taken(CertificateName),
}

/// The certificates of a fleet, by name, the access keys of programs, the key of the fleet's issuer, and that for ACME.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Secrets {
    certificates: BTreeMap<CertificateName, Confidential>,
    /// Written among the certificates: agents that do not know them keep them so.
    access_keys: BTreeMap<CertificateName, AccessKey>,
    /// Likewise.
    issuer: Option<IssuerKey>,
    /// Likewise.
    acme: Option<AcmeAccount>,
}

/// The body as written.
#[derive(Serialize, Deserialize)]
struct Body<T> {
    version: u32,
    certificates: BTreeMap<String, Entry<T>>,
}

/// One certificate as written.
#[derive(Serialize, Deserialize)]
struct Entry<T> {
    pem: T,
}

impl Secrets {
    /// The version of the form that is written.
    pub const VERSION: u32 = 1;

    /// Reads a document's body.
    ///
    /// # Errors
    /// When it is not JSON of the known version, or a name is none. The error never has a part of the body in it.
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
                && let Some(issuer) = IssuerKey::parse(&entry.pem)
            {
                secrets.issuer = Some(issuer);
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

    /// The document's body before it is sealed: the same certificates give the same bytes. It is cleared from memory when
    /// it is dropped.
    pub fn body(&self) -> Zeroizing<String> {
        let certificates = self.certificates.iter();
        let certificates = certificates.map(|(name, pem)| (name, pem.clone()));
        let keys = self.access_keys.iter().map(|(id, key)| (id, key.text()));
        let texts = certificates.chain(keys);
        let texts = texts.map(|(name, text)| (name.as_str(), text));
        let issuer = self.issuer.as_ref();
        let issuer = issuer.map(|issuer| (IssuerKey::NAME, issuer.text()));
        let acme = self.acme.as_ref();
        let acme = acme.map(|acme| (AcmeAccount::NAME, acme.text()));
        let texts: Vec<_> = texts.chain(issuer).chain(acme).collect();
        let body = Body {
            version: Self::VERSION,
            certificates: texts
                .iter()
                .map(|(name, text)| ((*name).to_owned(), Entry { pem: text.expose() }))
                .collect(),
        };
        // Texts and numbers under text keys: there is nothing in it that JSON could not hold.
        Zeroizing::new(serde_json::to_string(&body).unwrap_or_default())
    }

    /// All certificates, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&CertificateName, &Confidential)> {
        self.certificates.iter()
    }

    /// The PEM of the certificate `name`.
    pub fn get(&self, name: &CertificateName) -> Option<&Confidential> {
        self.certificates.get(name)
    }

    /// Adds a certificate or replaces the one of that name; whether anything is different now.
    ///
    /// # Errors
    /// When it is too long, there are too many already, or it would take the name of the issuer or of the ACME account.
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
        let before = self.certificates.insert(name.clone(), pem);
        Ok(before.as_ref() != self.get(&name))
    }

    /// The access keys, by their ids.
    pub fn access_keys(&self) -> &BTreeMap<CertificateName, AccessKey> {
        &self.access_keys
    }

    /// Adds an access key or replaces the one of that id; whether anything is different now.
    ///
    /// # Errors
    /// When there are too many already, or a certificate has that name.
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
        let before = self.access_keys.insert(id.clone(), key);
        Ok(before.as_ref() != self.access_keys.get(&id))
    }

    /// The key of the fleet's issuer, if it has one.
    pub fn issuer(&self) -> Option<&IssuerKey> {
        self.issuer.as_ref()
    }

    /// Takes `issuer` for the fleet's, in place of any that it has; whether anything is different now.
    ///
    /// # Errors
    /// When a certificate has the issuer's name.
    pub fn put_issuer(&mut self, issuer: IssuerKey) -> Result<bool, SecretsError> {
        let name = CertificateName::new(IssuerKey::NAME)?;
        if self.certificates.contains_key(&name) {
            return Err(SecretsError::Taken(name));
        }
        let before = self.issuer.replace(issuer);
        Ok(before != self.issuer)
    }

    /// What the fleet is to ACME issuers, once it has asked one.
    pub fn acme(&self) -> Option<&AcmeAccount> {
        self.acme.as_ref()
    }

    /// Takes `account` for the fleet's, in place of any that it has; whether anything is different now.
    ///
    /// # Errors
    /// When a certificate has the account's name.
    pub fn put_acme(&mut self, account: AcmeAccount) -> Result<bool, SecretsError> {
        let name = CertificateName::new(AcmeAccount::NAME)?;
        if self.certificates.contains_key(&name) {
            return Err(SecretsError::Taken(name));
        }
        let before = self.acme.replace(account);
        Ok(before != self.acme)
    }

    /// Removes an access key; whether there was one.
    pub fn remove_access_key(&mut self, id: &CertificateName) -> bool {
        self.access_keys.remove(id).is_some()
    }

    /// Removes a certificate; whether there was one.
    pub fn remove(&mut self, name: &CertificateName) -> bool {
        self.certificates.remove(name).is_some()
    }
}

/// Where the fault is. serde's own words may quote what they found, and that may be a key.
fn at(error: &serde_json::Error) -> SecretsError {
    let what = match error.classify() {
        serde_json::error::Category::Data => "unexpected value",
        serde_json::error::Category::Eof => "unexpected end of input",
        serde_json::error::Category::Syntax | serde_json::error::Category::Io => "invalid JSON",
    };
    SecretsError::Malformed {
        what,
        line: error.line(),
        column: error.column(),
    }
}

/// The certificate of the fleet's issuer and its key, both DER in base64. It is no PEM in any form: agents that do not know it
/// take it for a certificate of the traffic, and would write PEM to where HAProxy reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuerKey {
    /// The certificate.
    pub certificate: String,
    /// Its private key (PKCS #8).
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
    /// The name under which it stands among the certificates.
    pub const NAME: &str = "@issuer";

    /// Reads what [`IssuerKey::text`] wrote; none if `text` is something else.
    fn parse(text: &str) -> Option<Self> {
        let Text { issuer } = serde_json::from_str::<Text<String>>(text).ok()?;
        Some(Self {
            certificate: issuer.certificate,
            key: Confidential::new(issuer.key),
        })
    }

    /// As it is stored.
    fn text(&self) -> Confidential {
        let text = Text {
            issuer: Parts {
                certificate: self.certificate.as_str(),
                key: self.key.expose(),
            },
        };
        Confidential::new(serde_json::to_string(&text).unwrap_or_default())
    }
}

#[cfg(test)]
#[path = "secrets_tests.rs"]
mod tests;
