//! Encryption of the secrets document, which only the fleet's nodes can read.
//!
//! To *seal* the document is to encrypt it with a shared *fleet key*. The fleet key is in turn encrypted for each
//! *recipient* (a node's public key). Sealing precedes replication, so plaintext is never stored or transmitted.
//!
//! Plaintext documents in old stores remain readable. [`crate::SealingLoop`] seals them and erases the plaintext.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_cluster::{KeyProvider, LinkState, View};
use hafleet_identity::sealing::{
    FleetKey, KeyId, Keyring, NodeKey, Recipient, Recipients, SealedText, SealingError,
};
use hafleet_model::secrets::SecretsError;
use hafleet_model::{Document, FleetName, NodeId, Secrets, with_causes};
use parking_lot::Mutex;
use tokio::sync::watch;
use zeroize::Zeroizing;

#[derive(Debug, thiserror::Error)]
pub enum VaultError {
    #[error(transparent)]
    Sealing(#[from] SealingError),
    #[error(transparent)]
    Secrets(#[from] SecretsError),
}

impl From<VaultError> for Failure {
    fn from(error: VaultError) -> Self {
        Self::Internal(with_causes(&error))
    }
}

impl VaultError {
    /// Returns whether the only problem is a missing key, which peers can provide.
    pub fn is_missing_key(&self) -> bool {
        matches!(self, Self::Sealing(SealingError::UnknownKey { .. }))
    }
}

/// The fleet key with which to seal a new revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyChoice {
    /// The key of the current revision, or a new key if that revision is not sealed.
    Current,
    /// A newly generated key, for key rotation.
    New,
}

pub struct SealedBody {
    pub text: Zeroizing<String>,
    pub key: KeyId,
    /// The nodes that can decrypt the fleet key.
    pub recipients: Vec<NodeId>,
}

/// This node's keyring, which encrypts and decrypts the secrets. Clones share their state.
#[derive(Clone)]
pub struct Vault {
    shared: Arc<Shared>,
}

struct Shared {
    node: NodeId,
    fleet: FleetName,
    keyring: Mutex<Keyring>,
    /// A count of the fleet keys received from peers. Incrementing it notifies the callers of [`Vault::watch_keys`].
    keys_received: watch::Sender<u64>,
}

impl fmt::Debug for Vault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Vault").finish_non_exhaustive()
    }
}

impl Vault {
    /// Loads this node's private key from `key_file`, and the fleet keys from `keyring_file`. Creates `key_file` if it
    /// does not exist.
    ///
    /// # Errors
    /// Fails if a file is inaccessible or invalid.
    pub fn open(
        node: NodeId,
        fleet: FleetName,
        key_file: &std::path::Path,
        keyring_file: PathBuf,
    ) -> Result<Self, SealingError> {
        let node_key = NodeKey::load_or_create(key_file)?;
        let keyring = Keyring::open(node_key, fleet.clone(), keyring_file)?;
        let shared = Shared {
            node,
            fleet,
            keyring: Mutex::new(keyring),
            keys_received: watch::Sender::default(),
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Returns the public key with which peers encrypt for this node.
    pub fn recipient(&self) -> Recipient {
        self.shared.keyring.lock().recipient()
    }

    /// Returns a receiver that is notified whenever a peer provides a key.
    pub fn watch_keys(&self) -> watch::Receiver<u64> {
        self.shared.keys_received.subscribe()
    }

    /// Parses `document`, decrypting it if it is sealed. Returns empty secrets if there is no document.
    ///
    /// # Errors
    /// Fails if the key is missing or the document is invalid.
    pub fn read(&self, document: Option<&Document>) -> Result<Secrets, VaultError> {
        let Some(document) = document else {
            return Ok(Secrets::default());
        };
        if !SealedText::is_sealed(document.body()) {
            return Ok(Secrets::parse(document.body())?);
        }
        let sealed = SealedText::parse(document.body())?;
        let text = self.shared.keyring.lock().decrypt(&sealed)?;
        Ok(Secrets::parse(&text)?)
    }

    /// Encodes `secrets` as the revision that follows `current`, sealed for the connected nodes in `view`.
    ///
    /// # Errors
    /// Fails if the key of `current` is missing or encryption fails.
    pub fn seal(
        &self,
        secrets: &Secrets,
        current: Option<&Document>,
        choice: KeyChoice,
        view: &View,
    ) -> Result<SealedBody, VaultError> {
        let current_sealed = current
            .map(Document::body)
            .filter(|body| SealedText::is_sealed(body))
            .map(SealedText::parse)
            .transpose()?;
        let key = match (&current_sealed, choice) {
            (Some(sealed), KeyChoice::Current) => self.shared.keyring.lock().resolve_key(sealed)?,
            (None, _) | (Some(_), KeyChoice::New) => FleetKey::generate()?,
        };
        let recipients = self.recipients(view);
        let fleet = &self.shared.fleet;
        let body = SealedText::seal(&secrets.body(), &key, &recipients, fleet)?;
        Ok(SealedBody {
            text: Zeroizing::new(body.to_json()),
            key: key.id(),
            recipients: recipients.into_keys().collect(),
        })
    }

    /// Returns the public keys of this node and its connected peers.
    ///
    /// Disconnected peers are left out, because only an established connection proves that a peer has not been
    /// revoked. A peer that reconnects later requests the fleet key.
    fn recipients(&self, view: &View) -> Recipients {
        let members = view.members.iter();
        let connected = members.filter(|member| member.link == Some(LinkState::Connected));
        let peer_keys = connected.filter_map(|member| {
            let key = member.report.sealing_key.as_ref()?;
            match key.parse() {
                Ok(recipient) => Some((member.report.id.clone(), recipient)),
                Err(error) => {
                    tracing::warn!(node = %member.report.id, %error, "invalid sealing key; cannot encrypt secrets for this node");
                    None
                }
            }
        });
        let mut recipients: Recipients = peer_keys.collect();
        recipients.insert(self.shared.node.clone(), self.recipient());
        recipients
    }

    /// Adds the fleet key `id` to the keyring. `sealed_key` is that key, which a peer has encrypted for this node.
    /// Returns `false` if `sealed_key` is invalid or contains a different key.
    pub fn import_key(&self, id: &KeyId, sealed_key: &str) -> bool {
        let imported = sealed_key
            .parse()
            .and_then(|parsed| self.shared.keyring.lock().insert_sealed(&parsed, id));
        match imported {
            Ok(true) => {
                self.shared.keys_received.send_modify(|count| *count += 1);
                true
            }
            Ok(false) => false,
            Err(error) => {
                tracing::warn!(key = %id, %error, "cannot import a fleet key");
                false
            }
        }
    }
}

impl KeyProvider for Vault {
    /// Returns the fleet key `id`, encrypted for `recipient`.
    fn share(&self, id: &str, recipient: &str) -> Option<String> {
        let (id, recipient) = (id.parse().ok()?, recipient.parse().ok()?);
        let sealed_key = self.shared.keyring.lock().share(&id, &recipient);
        Some(sealed_key.ok()?.to_string())
    }
}

#[cfg(test)]
#[path = "vault_tests.rs"]
mod tests;
