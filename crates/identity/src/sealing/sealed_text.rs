//! The stored form of an encrypted document, as versioned JSON. The text is encrypted with the symmetric *fleet key*.
//! The JSON also has a copy of that key for each node, *sealed* to the node: encrypted with the node's public key.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hafleet_model::{FleetName, NodeId, format_version};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{FleetKey, KeyId, NodeKey, Recipient, SealedKey, SealingError};

/// The public keys of the nodes that can decrypt a text.
pub type Recipients = BTreeMap<NodeId, Recipient>;

/// An encrypted text. `key` is the fleet key's ID, `nodes` is keyed by node ID, and `nonce` and `text` are base64.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedText {
    key: KeyId,
    nodes: BTreeMap<String, RecipientKey>,
    nonce: String,
    text: String,
}

/// The fleet key, sealed to the node whose base64 public key is `recipient`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RecipientKey {
    recipient: String,
    #[serde(flatten)]
    sealed: SealedKey,
}

#[derive(Serialize, Deserialize)]
struct Envelope<S> {
    version: u32,
    sealed: S,
}

impl SealedText {
    /// The format version. Lower versions denote unencrypted documents.
    pub const VERSION: u32 = 2;

    /// Returns whether `text` is an encrypted document, judging only by its format version.
    pub fn is_sealed(text: &str) -> bool {
        format_version(text).is_ok_and(|version| version == Self::VERSION)
    }

    /// Encrypts `text` with `key`, and seals the key to each of `recipients`.
    ///
    /// # Errors
    /// Fails if a public key is unusable or the system random number generator fails.
    pub fn seal(
        text: &str,
        key: &FleetKey,
        recipients: &Recipients,
        fleet: &FleetName,
    ) -> Result<Self, SealingError> {
        let id = key.id();
        let (nonce, encrypted) = key.encrypt(text.as_bytes(), &associated_data(fleet, &id))?;
        let mut nodes = BTreeMap::new();
        for (node, recipient) in recipients {
            let sealed = key.seal_to(recipient, fleet)?;
            let recipient = recipient.to_string();
            nodes.insert(node.to_string(), RecipientKey { recipient, sealed });
        }
        Ok(Self {
            key: id,
            nodes,
            nonce: STANDARD.encode(nonce),
            text: STANDARD.encode(encrypted),
        })
    }

    /// Parses the JSON that [`Self::to_json`] writes.
    ///
    /// # Errors
    /// Fails if `text` is malformed, or if its version is not [`Self::VERSION`].
    pub fn parse(text: &str) -> Result<Self, SealingError> {
        let envelope: Envelope<Self> =
            serde_json::from_str(text).map_err(|_| SealingError::Malformed {
                what: "the encrypted document",
                reason: "invalid JSON envelope",
            })?;
        if envelope.version != Self::VERSION {
            return Err(SealingError::Malformed {
                what: "the encrypted document",
                reason: "unsupported version",
            });
        }
        Ok(envelope.sealed)
    }

    pub fn to_json(&self) -> String {
        let envelope = Envelope {
            version: Self::VERSION,
            sealed: self,
        };
        // Serialising strings and numbers under string keys cannot fail.
        serde_json::to_string(&envelope).unwrap_or_default()
    }

    /// Returns the ID of the fleet key that encrypted the text.
    pub fn key(&self) -> &KeyId {
        &self.key
    }

    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        self.nodes.keys().map(String::as_str)
    }

    /// Decrypts and returns the fleet key. Returns `None` if no copy was sealed to `node_key`.
    ///
    /// # Errors
    /// Fails if this node's copy of the key cannot be decrypted or has the wrong ID.
    pub fn key_for(
        &self,
        node_key: &NodeKey,
        fleet: &FleetName,
    ) -> Result<Option<FleetKey>, SealingError> {
        let recipient = node_key.recipient().to_string();
        let mut entries = self.nodes.values();
        let Some(entry) = entries.find(|entry| entry.recipient == recipient) else {
            return Ok(None);
        };
        let key = entry.sealed.open(node_key, fleet)?;
        match key.id() == self.key {
            true => Ok(Some(key)),
            false => Err(SealingError::DecryptionFailed {
                what: "the fleet key",
            }),
        }
    }

    /// Decrypts the text. The plaintext is zeroed on drop.
    ///
    /// # Errors
    /// Fails if `key` is wrong or the ciphertext was modified.
    pub fn open(
        &self,
        key: &FleetKey,
        fleet: &FleetName,
    ) -> Result<Zeroizing<String>, SealingError> {
        let malformed = |reason| SealingError::Malformed {
            what: "the encrypted document",
            reason,
        };
        let decode = |encoded| STANDARD.decode(encoded);
        let nonce = decode(&self.nonce).map_err(|_| malformed("the nonce is not base64"))?;
        let nonce = nonce.try_into();
        let nonce = nonce.map_err(|_| malformed("the nonce is not 12 bytes long"))?;
        let ciphertext =
            decode(&self.text).map_err(|_| malformed("the ciphertext is not base64"))?;
        let plaintext = key.decrypt(nonce, ciphertext, &associated_data(fleet, &self.key))?;
        let plaintext =
            std::str::from_utf8(&plaintext).map_err(|_| malformed("the plaintext is not UTF-8"))?;
        Ok(Zeroizing::new(plaintext.to_owned()))
    }
}

/// Returns the associated data, which binds a ciphertext to this fleet, key and purpose.
fn associated_data(fleet: &FleetName, key: &KeyId) -> Vec<u8> {
    format!("hafleet sealed text 2\0{fleet}\0{key}").into_bytes()
}
