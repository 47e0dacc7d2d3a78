//! A node's persistent store of fleet keys, the symmetric keys that encrypt the fleet's secrets.
//!
//! The stored keys let a restarted node decrypt the secrets without contacting other nodes. The file is JSON,
//! `{"version":1,"keys":[{…}]}`. Each key is *sealed* to this node, that is, encrypted with the node's public key.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;

use hafleet_kit::file;
use hafleet_model::FleetName;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{FleetKey, KeyId, NodeKey, Recipient, SealedKey, SealedText, SealingError};

/// The maximum number of stored keys. The oldest are evicted first.
const MAX_KEYS: usize = 64;

/// A node's own key pair and its fleet keys. Changes are synced to disk before they take effect.
#[derive(Debug)]
pub struct Keyring {
    node_key: NodeKey,
    fleet: FleetName,
    path: PathBuf,
    /// Oldest first.
    keys: Vec<FleetKey>,
}

#[derive(Serialize, Deserialize)]
struct KeyringFile {
    version: u32,
    keys: Vec<SealedKey>,
}

impl Keyring {
    const VERSION: u32 = 1;

    /// Loads the keyring from `path`, or starts an empty one if the file does not exist. Skips keys that `node_key`
    /// cannot decrypt: they were sealed to a previous node key, and other nodes can supply them again.
    ///
    /// # Errors
    /// Fails if the file is unreadable or malformed.
    pub fn open(node_key: NodeKey, fleet: FleetName, path: PathBuf) -> Result<Self, SealingError> {
        let sealed_keys = match fs::read_to_string(&path) {
            Ok(text) => parse_file(&text)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(source) => return Err(SealingError::File { path, source }),
        };
        let mut keyring = Self {
            node_key,
            fleet,
            path,
            keys: Vec::new(),
        };
        for sealed in sealed_keys {
            match sealed.open(&keyring.node_key, &keyring.fleet) {
                Ok(key) => keyring.keys.push(key),
                Err(error) => {
                    tracing::warn!(path = %keyring.path.display(), %error, "cannot decrypt a stored fleet key; requesting it again");
                }
            }
        }
        Ok(keyring)
    }

    /// Returns this node's public key, with which other nodes encrypt fleet keys for this node.
    pub fn recipient(&self) -> Recipient {
        self.node_key.recipient()
    }

    pub fn get(&self, id: &KeyId) -> Option<&FleetKey> {
        self.keys.iter().find(|key| key.id() == *id)
    }

    /// Stores `key` and returns whether it was new.
    ///
    /// # Errors
    /// Fails if the file cannot be written, in which case the keyring is unchanged.
    pub fn insert(&mut self, key: FleetKey) -> Result<bool, SealingError> {
        if self.get(&key.id()).is_some() {
            return Ok(false);
        }
        let mut keys = self.keys.clone();
        keys.push(key);
        let excess = keys.len().saturating_sub(MAX_KEYS);
        keys.drain(..excess);
        self.write(&keys)?;
        self.keys = keys;
        Ok(true)
    }

    /// Decrypts a key from another node and stores it if its ID is `expected`. Returns whether the ID matched.
    ///
    /// # Errors
    /// Fails if the key cannot be decrypted or stored.
    pub fn insert_sealed(
        &mut self,
        sealed: &SealedKey,
        expected: &KeyId,
    ) -> Result<bool, SealingError> {
        let key = sealed.open(&self.node_key, &self.fleet)?;
        if key.id() != *expected {
            return Ok(false);
        }
        self.insert(key)?;
        Ok(true)
    }

    /// Encrypts the fleet key `id` with the public key of another node.
    pub fn share(&self, id: &KeyId, recipient: &Recipient) -> Result<SealedKey, SealingError> {
        let unknown = || SealingError::UnknownKey { id: id.clone() };
        let key = self.get(id).ok_or_else(unknown)?;
        key.seal_to(recipient, &self.fleet)
    }

    /// Returns the fleet key that decrypts `sealed`.
    ///
    /// A [`SealedText`] is ciphertext that was encrypted with a fleet key. It may include a copy of that key, sealed to
    /// this node. If the keyring lacks the key, this method decrypts the copy. It also stores the key, because later
    /// ciphertexts may include no copy. A failure to store the key is only logged, because the node can get the key
    /// again from `sealed` or from another node.
    ///
    /// # Errors
    /// Returns [`SealingError::UnknownKey`] if neither the keyring nor `sealed` has the key, or another error if the
    /// copy cannot be decrypted.
    pub fn resolve_key(&mut self, sealed: &SealedText) -> Result<FleetKey, SealingError> {
        if let Some(key) = self.get(sealed.key()) {
            return Ok(key.clone());
        }
        let id = sealed.key().clone();
        let key = sealed.key_for(&self.node_key, &self.fleet)?;
        let key = key.ok_or(SealingError::UnknownKey { id })?;
        if let Err(error) = self.insert(key.clone()) {
            tracing::warn!(key = %key.id(), %error, "cannot store a fleet key");
        }
        Ok(key)
    }

    /// Decrypts `sealed`. The plaintext is zeroed on drop.
    ///
    /// # Errors
    /// Fails like [`Self::resolve_key`], or if the ciphertext was modified.
    pub fn decrypt(&mut self, sealed: &SealedText) -> Result<Zeroizing<String>, SealingError> {
        let key = self.resolve_key(sealed)?;
        sealed.open(&key, &self.fleet)
    }

    fn write(&self, keys: &[FleetKey]) -> Result<(), SealingError> {
        let mut sealed = Vec::new();
        for key in keys {
            sealed.push(key.seal_to(&self.node_key.recipient(), &self.fleet)?);
        }
        let stored = KeyringFile {
            version: Self::VERSION,
            keys: sealed,
        };
        let text = serde_json::to_string(&stored).unwrap_or_default();
        file::write(&self.path, text.as_bytes(), file::PRIVATE).map_err(|source| {
            SealingError::File {
                path: self.path.clone(),
                source,
            }
        })
    }
}

fn parse_file(text: &str) -> Result<Vec<SealedKey>, SealingError> {
    let malformed = |reason| SealingError::Malformed {
        what: "the fleet key file",
        reason,
    };
    let fields: BTreeMap<String, serde_json::Value> =
        serde_json::from_str(text).map_err(|_| malformed("not a JSON object"))?;
    let version = fields.get("version").and_then(serde_json::Value::as_u64);
    if version != Some(u64::from(Keyring::VERSION)) {
        return Err(malformed(
            "unsupported version; install the version of hafleet that wrote it, or move it away to \
             fetch the keys from other nodes",
        ));
    }
    let stored: KeyringFile =
        serde_json::from_str(text).map_err(|_| malformed("malformed key entry"))?;
    Ok(stored.keys)
}
