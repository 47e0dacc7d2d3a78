//! Access keys, with which clients of the ELB API sign their requests. The secrets document stores each key as JSON.

use serde::{Deserialize, Serialize};

use super::Confidential;

/// A shared secret that lets an API client act on behalf of a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessKey {
    pub secret: Confidential,
    /// The user's certificate, as PEM. The key has that certificate's role. Revoking the certificate disables the key.
    pub certificate: String,
}

#[derive(Serialize, Deserialize)]
struct StoredEntry<T> {
    access_key: StoredKey<T>,
}

#[derive(Serialize, Deserialize)]
struct StoredKey<T> {
    secret: T,
    certificate: T,
}

impl AccessKey {
    /// Parses the output of [`Self::encode`]. Returns `None` for any other secret, such as a PEM file.
    pub fn parse(text: &str) -> Option<Self> {
        if !text.starts_with('{') {
            return None;
        }
        let StoredEntry { access_key } = serde_json::from_str::<StoredEntry<String>>(text).ok()?;
        Some(Self {
            secret: Confidential::new(access_key.secret),
            certificate: access_key.certificate,
        })
    }

    pub fn encode(&self) -> Confidential {
        let entry = StoredEntry {
            access_key: StoredKey {
                secret: self.secret.expose(),
                certificate: self.certificate.as_str(),
            },
        };
        Confidential::new(serde_json::to_string(&entry).unwrap_or_default())
    }
}
