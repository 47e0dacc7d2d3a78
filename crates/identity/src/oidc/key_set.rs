//! A provider's public signing keys.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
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

fn signing_key(mut json: Value) -> Option<(Option<String>, DecodingKey)> {
    let coordinate_len = match json["crv"].as_str() {
        Some("P-256" | "Ed25519") => 32,
        Some("P-384") => 48,
        _ => 0,
    };
    for (name, len) in [
        ("n", 0),
        ("e", 0),
        ("x", coordinate_len),
        ("y", coordinate_len),
    ] {
        if let Some(Value::String(text)) = json.get_mut(name) {
            *text = canonical_number(text, len)?;
        }
    }
    let jwk: Jwk = serde_json::from_value(json).ok()?;
    let key = DecodingKey::from_jwk(&jwk).ok()?;
    let is_for_signing = matches!(
        jwk.common.public_key_use,
        None | Some(PublicKeyUse::Signature)
    );
    (is_for_signing && key.family() != AlgorithmFamily::Hmac).then_some((jwk.common.key_id, key))
}

/// Encodes a key parameter as RFC 7518 requires: in unpadded base64url, with leading zeros only to fill `min_len`
/// bytes. Some providers use padding, standard base64, or a sign byte. None of these changes the key.
fn canonical_number(text: &str, min_len: usize) -> Option<String> {
    let text = text
        .trim_end_matches('=')
        .replace('+', "-")
        .replace('/', "_");
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let digits: Vec<_> = bytes.into_iter().skip_while(|byte| *byte == 0).collect();
    let zeros = vec![0; min_len.saturating_sub(digits.len())];
    Some(URL_SAFE_NO_PAD.encode([zeros, digits].concat()))
}
