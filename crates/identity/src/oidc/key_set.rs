//! A provider's public signing keys.

use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header};
use serde::Deserialize;
use serde_json::Value;

/// The usable keys of a JSON Web Key Set (RFC 7517), each with its key ID. Never empty.
#[derive(Debug)]
pub struct KeySet(Vec<(Option<String>, DecodingKey)>);

#[derive(Debug, thiserror::Error)]
pub enum KeySetError {
    #[error("not a JSON Web Key Set: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("the key set has no RSA, ECDSA or Ed25519 signing key")]
    NoSigningKey,
}

impl KeySet {
    /// Parses a key set. Skips encryption keys, symmetric keys and keys of unknown types.
    ///
    /// # Errors
    /// Fails if `json` is not a key set, or no key remains.
    pub fn parse(json: &[u8]) -> Result<Self, KeySetError> {
        #[derive(Deserialize)]
        struct Document {
            keys: Vec<Value>,
        }
        let document: Document = serde_json::from_slice(json)?;
        let keys: Vec<_> = document.keys.into_iter().filter_map(signing_key).collect();
        match keys.is_empty() {
            true => Err(KeySetError::NoSigningKey),
            false => Ok(Self(keys)),
        }
    }

    /// Returns the keys that may have signed a token with `header`. A missing key ID, on either side, matches any ID.
    pub(super) fn candidates(&self, header: &Header) -> impl Iterator<Item = &DecodingKey> {
        let matching = self.0.iter().filter(|(id, key)| {
            let id_matches = id.is_none() || header.kid.is_none() || *id == header.kid;
            id_matches && key.family() == header.alg.family()
        });
        matching.map(|(_, key)| key)
    }
}

fn signing_key(json: Value) -> Option<(Option<String>, DecodingKey)> {
    let jwk: Jwk = serde_json::from_value(json).ok()?;
    let key = DecodingKey::from_jwk(&jwk).ok()?;
    let is_for_signing = matches!(
        jwk.common.public_key_use,
        None | Some(PublicKeyUse::Signature)
    );
    (is_for_signing && key.family() != AlgorithmFamily::Hmac).then_some((jwk.common.key_id, key))
}
