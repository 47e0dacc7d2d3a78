//! Envelope encryption (*sealing*) of data that only the fleet's nodes may read, at rest or in transit.
//!
//! The data is encrypted with a symmetric [`FleetKey`] (AES-256-GCM). The resulting [`SealedText`] also contains one
//! copy of the fleet key per node, encrypted with the public half of that node's [`NodeKey`] (HPKE, RFC 9180, with
//! X25519, HKDF-SHA256 and AES-256-GCM). A node that joins later has no such copy, so another node sends it the fleet
//! key as a [`SealedKey`]. Each node stores its fleet keys in a [`Keyring`].

pub mod fleet_key;
pub mod keyring;
pub mod node_key;
pub mod sealed_text;

pub use fleet_key::{FleetKey, KeyId, SealedKey};
pub use keyring::Keyring;
pub use node_key::{NodeKey, Recipient};
pub use sealed_text::{Recipients, SealedText};

use std::io;
use std::path::PathBuf;

/// A failure to encrypt or decrypt. Messages never contain keys or plaintext.
#[derive(Debug, thiserror::Error)]
pub enum SealingError {
    #[error("{path}: {source}; give the agent's user read and write access")]
    File { path: PathBuf, source: io::Error },
    #[error(
        "{path} is not a node key ({reason}); restore the original file, or move it away so that \
         the agent generates a new key and fetches the fleet key from other nodes"
    )]
    NoKey { path: PathBuf, reason: &'static str },
    #[error("{path} is accessible to other users (mode {mode:03o}); run chmod 600 on it")]
    Exposed { path: PathBuf, mode: u32 },
    #[error("cannot parse {what}: {reason}")]
    Malformed {
        what: &'static str,
        reason: &'static str,
    },
    #[error("cannot decrypt {what}: it was encrypted for another key, or has been modified")]
    DecryptionFailed { what: &'static str },
    #[error("the data is encrypted with fleet key {id}, which this node does not have yet")]
    UnknownKey { id: KeyId },
    /// The cryptography library failed. This happens only if it runs out of memory or cannot get random numbers.
    #[error("cryptographic operation failed: {0}")]
    Failed(&'static str),
}

#[cfg(test)]
#[path = "sealing_tests.rs"]
mod tests;
