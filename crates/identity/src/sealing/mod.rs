//! Sealing: what only the nodes of a fleet can read, wherever it lies.
//!
//! A text is encrypted under a [`FleetKey`] (AES-256-GCM). The fleet key travels with the text, sealed to the [`NodeKey`]
//! of each node (HPKE, RFC 9180, with X25519, HKDF-SHA256 and AES-256-GCM), so that whoever has the text and is meant by
//! it needs nothing else. A node that was not there when a text was sealed is given the fleet key by one that was, sealed
//! to it.
//!
//! - [`node_key`]: [`NodeKey`] and [`Recipient`], its public half.
//! - [`fleet_key`]: [`FleetKey`], [`KeyId`], and [`SealedKey`], a fleet key for one node.
//! - [`sealed_text`]: [`SealedText`], the written form.
//! - [`keyring`]: [`Keyring`], the fleet keys that a node has, kept in a file that only the node's key opens.

pub mod fleet_key;
pub mod keyring;
pub mod node_key;
pub mod sealed_text;

pub use fleet_key::{FleetKey, KeyId, SealedKey};
pub use keyring::Keyring;
pub use node_key::{NodeKey, Recipient};
pub use sealed_text::{Addressees, SealedText};

use std::io;
use std::path::PathBuf;

/// An error of sealing or opening. No error has a part of a key or of a text in it.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "messages say what their fields are")]
pub enum SealingError {
    /// A file cannot be used.
    #[error("{path}: {source}; give the agent's user read and write access")]
    File { path: PathBuf, source: io::Error },
    /// The file holds no key.
    #[error(
        "{path} is not a node key ({reason}); restore the original file, or move it away so that \
         the agent generates a new key and fetches the fleet key from other nodes"
    )]
    NoKey { path: PathBuf, reason: &'static str },
    /// Others than its owner can read the file.
    #[error("{path} is accessible to other users (mode {mode:03o}); run chmod 600 on it")]
    Exposed { path: PathBuf, mode: u32 },
    /// A text that is of another form.
    #[error("cannot parse {what}: {reason}")]
    Malformed {
        what: &'static str,
        reason: &'static str,
    },
    /// It was sealed to another key, or changed since.
    #[error("cannot decrypt {what}: it was encrypted for another key, or has been modified")]
    Refused { what: &'static str },
    /// The key is not here.
    #[error("the data is encrypted with fleet key {id}, which this node does not have yet")]
    UnknownKey { id: KeyId },
    /// The cryptography failed, which it does for want of memory or random numbers only.
    #[error("cryptographic operation failed: {0}")]
    Failed(&'static str),
}

#[cfg(test)]
#[path = "sealing_tests.rs"]
mod tests;
