//! The *fleet key*: the symmetric key that a fleet's nodes share. For transfer or storage, the fleet key is *sealed*,
//! that is, encrypted to one node's public key with Hybrid Public Key Encryption (HPKE, RFC 9180).

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use hafleet_model::FleetName;
use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256 as SUITE;
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke as _, HpkePrivateKey, HpkePublicKey};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{NodeKey, Recipient, SealingError};

hafleet_model::serde_as_text!(KeyId);

const KEY_BYTES: usize = 32;
const ID_HEX_DIGITS: usize = 16;
/// Sealing uses no associated data, because [`hpke_info`] already binds the sealed key to its fleet.
const NO_ASSOCIATED_DATA: &[u8] = b"";

/// The ID of a fleet key: a digest prefix that reveals nothing about the key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(String);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl FromStr for KeyId {
    type Err = SealingError;

    fn from_str(text: &str) -> Result<Self, SealingError> {
        let is_hexadecimal = |c: char| matches!(c, '0'..='9' | 'a'..='f');
        if text.len() != ID_HEX_DIGITS || !text.chars().all(is_hexadecimal) {
            return Err(SealingError::Malformed {
                what: "the fleet key ID",
                reason: "expected 16 hexadecimal digits",
            });
        }
        Ok(Self(text.to_owned()))
    }
}

/// An AES-256-GCM key that the nodes of a fleet share. It is zeroed on drop.
#[derive(Clone)]
pub struct FleetKey(Zeroizing<[u8; KEY_BYTES]>);

impl fmt::Debug for FleetKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FleetKey").field(&self.id()).finish()
    }
}

impl FleetKey {
    /// Generates a random key.
    ///
    /// # Errors
    /// Fails if the system random number generator fails.
    pub fn generate() -> Result<Self, SealingError> {
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        rand::fill(key.as_mut_slice())
            .map_err(|_| SealingError::Failed("the system random number generator failed"))?;
        Ok(Self(key))
    }

    pub fn id(&self) -> KeyId {
        let input = [b"hafleet fleet key\0".as_slice(), self.0.as_slice()].concat();
        let hashed = digest(&SHA256, &Zeroizing::new(input));
        let digits = HEXLOWER.encode(hashed.as_ref());
        KeyId(digits.chars().take(ID_HEX_DIGITS).collect())
    }

    /// Encrypts this key so that only `recipient` can decrypt it.
    ///
    /// # Errors
    /// Fails if `recipient` is not a usable public key.
    pub fn seal_to(
        &self,
        recipient: &Recipient,
        fleet: &FleetName,
    ) -> Result<SealedKey, SealingError> {
        let public_key = HpkePublicKey(recipient.as_bytes().to_vec());
        let sealed = SUITE.seal(
            &hpke_info(fleet),
            NO_ASSOCIATED_DATA,
            self.0.as_slice(),
            &public_key,
        );
        let (encapsulated_secret, ciphertext) = sealed.map_err(|_| SealingError::Malformed {
            what: "the node's public key",
            reason: "not usable for encryption",
        })?;
        Ok(SealedKey {
            share: STANDARD.encode(encapsulated_secret.0),
            key: STANDARD.encode(ciphertext),
        })
    }

    /// Encrypts `plaintext` and returns the nonce and the ciphertext. `context` is authenticated as associated data.
    pub(super) fn encrypt(
        &self,
        plaintext: &[u8],
        context: &[u8],
    ) -> Result<([u8; NONCE_LEN], Vec<u8>), SealingError> {
        let failed = |_| SealingError::Failed("cannot encrypt the data");
        let mut nonce = [0; NONCE_LEN];
        rand::fill(&mut nonce).map_err(failed)?;
        // Reserve room for the authentication tag, so that appending it needs no reallocation.
        let mut bytes = Vec::with_capacity(plaintext.len() + AES_256_GCM.tag_len());
        bytes.extend_from_slice(plaintext);
        let unique_nonce = Nonce::assume_unique_for_key(nonce);
        self.cipher()?
            .seal_in_place_append_tag(unique_nonce, Aad::from(context), &mut bytes)
            .map_err(failed)?;
        Ok((nonce, bytes))
    }

    /// Reverses [`Self::encrypt`], in place. Fails if the key, nonce or `context` differs, or the data was modified.
    pub(super) fn decrypt(
        &self,
        nonce: [u8; NONCE_LEN],
        bytes: Vec<u8>,
        context: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, SealingError> {
        let undecryptable = |_| SealingError::DecryptionFailed { what: "the data" };
        let mut bytes = Zeroizing::new(bytes);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let len = self
            .cipher()?
            .open_in_place(nonce, Aad::from(context), bytes.as_mut_slice())
            .map_err(undecryptable)?
            .len();
        // Remove the authentication tag, which follows the plaintext.
        bytes.truncate(len);
        Ok(bytes)
    }

    /// Returns the AES-GCM cipher. The library calls it "less safe" only because the caller must supply unique nonces.
    fn cipher(&self) -> Result<LessSafeKey, SealingError> {
        let key = UnboundKey::new(&AES_256_GCM, self.0.as_slice());
        let key = key.map_err(|_| SealingError::Failed("cannot initialise the cipher"))?;
        Ok(LessSafeKey::new(key))
    }
}

/// A [`FleetKey`] encrypted for one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedKey {
    /// The HPKE encapsulated secret, in base64, from which the recipient derives the decryption key.
    share: String,
    /// The encrypted key, in base64.
    key: String,
}

impl fmt::Display for SealedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.share, self.key)
    }
}

impl FromStr for SealedKey {
    type Err = SealingError;

    fn from_str(text: &str) -> Result<Self, SealingError> {
        let (share, key) = text.split_once(' ').ok_or(SealingError::Malformed {
            what: "the encrypted fleet key",
            reason: "expected two parts",
        })?;
        let (share, key) = (share.to_owned(), key.to_owned());
        Ok(Self { share, key })
    }
}

impl SealedKey {
    /// Decrypts the fleet key with the recipient's private key.
    ///
    /// # Errors
    /// Fails if the fleet key was sealed for another node or fleet, or was modified.
    pub fn open(&self, node_key: &NodeKey, fleet: &FleetName) -> Result<FleetKey, SealingError> {
        let malformed = |_| SealingError::Malformed {
            what: "the encrypted fleet key",
            reason: "invalid base64",
        };
        let undecryptable = SealingError::DecryptionFailed {
            what: "the fleet key",
        };
        let encapsulated_secret =
            EncapsulatedSecret(STANDARD.decode(&self.share).map_err(malformed)?);
        let ciphertext = STANDARD.decode(&self.key).map_err(malformed)?;
        let private_key = HpkePrivateKey::from(node_key.secret().to_vec());
        let opened = SUITE.open(
            &encapsulated_secret,
            &hpke_info(fleet),
            NO_ASSOCIATED_DATA,
            &ciphertext,
            &private_key,
        );
        let Ok(opened) = opened.map(Zeroizing::new) else {
            return Err(undecryptable);
        };
        if opened.len() != KEY_BYTES {
            return Err(undecryptable);
        }
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        key.copy_from_slice(&opened);
        Ok(FleetKey(key))
    }
}

/// Returns the HPKE `info`, which binds an encrypted key to this fleet and purpose.
fn hpke_info(fleet: &FleetName) -> Vec<u8> {
    format!("hafleet fleet key 1\0{fleet}").into_bytes()
}
