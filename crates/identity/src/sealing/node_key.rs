//! A node's X25519 key pair. Peers use the public key, the [`Recipient`], to encrypt the fleet key for this node.
//! The fleet key is the symmetric key that encrypts the fleet's secrets.

use hafleet_kit::file;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::str::FromStr;

use aws_lc_rs::agreement::{PrivateKey, X25519};
use aws_lc_rs::encoding::{AsBigEndian as _, Curve25519SeedBin};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

use super::SealingError;

const FILE_PREFIX: &str = "hafleet-node-key-1 ";
const KEY_BYTES: usize = 32;

/// The public key of a [`NodeKey`], displayed as base64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Recipient([u8; KEY_BYTES]);

impl Recipient {
    /// Returns the 32 bytes of the X25519 public key, in the encoding of RFC 7748.
    pub fn as_bytes(&self) -> &[u8; KEY_BYTES] {
        &self.0
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&STANDARD.encode(self.0))
    }
}

impl FromStr for Recipient {
    type Err = SealingError;

    fn from_str(text: &str) -> Result<Self, SealingError> {
        let malformed = |reason| SealingError::Malformed {
            what: "the node's public key",
            reason,
        };
        let bytes = STANDARD
            .decode(text)
            .map_err(|_| malformed("invalid base64"))?;
        let bytes = bytes.try_into();
        Ok(Self(bytes.map_err(|_| malformed("expected 32 bytes"))?))
    }
}

/// A node's key pair. The private key never leaves the machine, and only the agent's user can read its file.
pub struct NodeKey {
    secret: Zeroizing<[u8; KEY_BYTES]>,
    recipient: Recipient,
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeKey")
            .field("recipient", &self.recipient)
            .finish_non_exhaustive()
    }
}

impl NodeKey {
    /// Generates a random X25519 key pair.
    ///
    /// # Errors
    /// Fails if the system random number generator fails.
    pub fn generate() -> Result<Self, SealingError> {
        let failed = |_| SealingError::Failed("cannot generate a key pair");
        let key = PrivateKey::generate(&X25519).map_err(failed)?;
        let seed: Curve25519SeedBin<'_> = key.as_be_bytes().map_err(failed)?;
        let mut secret = Zeroizing::new([0; KEY_BYTES]);
        secret.copy_from_slice(seed.as_ref());
        Self::from_secret(secret).ok_or(SealingError::Failed("cannot generate a key pair"))
    }

    /// Loads the key from `path`, or generates and saves one if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read or created, is accessible to other users, or is not a node key.
    pub fn load_or_create(path: &Path) -> Result<Self, SealingError> {
        let failed = |source| SealingError::File {
            path: path.to_owned(),
            source,
        };
        match fs::read_to_string(path) {
            Ok(text) => Self::check_permissions_and_parse(path, &Zeroizing::new(text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let key = Self::generate()?;
                let text = format!("{FILE_PREFIX}{}\n", STANDARD.encode(key.secret.as_slice()));
                file::write_new(path, Zeroizing::new(text).as_bytes(), file::PRIVATE)
                    .map_err(failed)?;
                Ok(key)
            }
            Err(error) => Err(failed(error)),
        }
    }

    fn check_permissions_and_parse(path: &Path, text: &str) -> Result<Self, SealingError> {
        let path = || path.to_owned();
        let metadata = fs::metadata(path()).map_err(|source| SealingError::File {
            path: path(),
            source,
        })?;
        let mode = metadata.permissions().mode() & 0o777;
        let group_and_other_bits = mode & 0o077;
        if group_and_other_bits != 0 {
            return Err(SealingError::Exposed { path: path(), mode });
        }
        let invalid_key = |reason| SealingError::NoKey {
            path: path(),
            reason,
        };
        let encoded = text
            .trim_end()
            .strip_prefix(FILE_PREFIX)
            .ok_or_else(|| invalid_key("missing prefix"))?;
        let bytes = STANDARD.decode(encoded).map(Zeroizing::new);
        let bytes = bytes.map_err(|_| invalid_key("invalid base64"))?;
        let mut secret = Zeroizing::new([0; KEY_BYTES]);
        if bytes.len() != KEY_BYTES {
            return Err(invalid_key("expected 32 bytes"));
        }
        secret.copy_from_slice(&bytes);
        Self::from_secret(secret).ok_or_else(|| invalid_key("not an X25519 key"))
    }

    fn from_secret(secret: Zeroizing<[u8; KEY_BYTES]>) -> Option<Self> {
        let private = PrivateKey::from_private_key(&X25519, secret.as_slice()).ok()?;
        let public = private.compute_public_key().ok()?;
        let recipient = Recipient(public.as_ref().try_into().ok()?);
        Some(Self { secret, recipient })
    }

    pub fn recipient(&self) -> Recipient {
        self.recipient
    }

    pub(super) fn secret(&self) -> &[u8] {
        self.secret.as_slice()
    }
}
