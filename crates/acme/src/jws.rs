//! JSON Web Signatures (RFC 7515), which authenticate every ACME request.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hafleet_model::secrets::Confidential;
use serde_json::{Value, json};

use crate::account::{decode_key, public_jwk};
use crate::error::AcmeError;

/// Signs requests with an account key.
pub(crate) struct Signer {
    key: EcdsaKeyPair,
    /// The public key.
    pub(crate) jwk: Value,
}

impl Signer {
    /// Creates a signer from the private `key`, given as base64-encoded PKCS #8 DER.
    pub(crate) fn new(key: &Confidential) -> Result<Self, AcmeError> {
        let der = decode_key(key)?;
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der.secret_pkcs8_der());
        Ok(Self {
            key: pair.map_err(|_| AcmeError::local("the account key is invalid"))?,
            jwk: public_jwk(key)?,
        })
    }

    pub(crate) fn sign(&self, signing_input: &[u8]) -> Result<Vec<u8>, AcmeError> {
        let signature = self.key.sign(&SystemRandom::new(), signing_input);
        let signature =
            signature.map_err(|_| AcmeError::local("cannot sign with the account key"))?;
        Ok(signature.as_ref().to_vec())
    }
}

/// Builds a JWS in JSON serialization. A missing `payload` is encoded as the empty string, which makes the request a
/// POST-as-GET (RFC 8555, section 6.3).
pub(crate) fn build_jws(
    protected: &Value,
    payload: Option<&Value>,
    sign: impl Fn(&[u8]) -> Result<Vec<u8>, AcmeError>,
) -> Result<Value, AcmeError> {
    let encode = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let (protected, payload) = (encode(protected), payload.map(encode).unwrap_or_default());
    let signature = sign(format!("{protected}.{payload}").as_bytes())?;
    Ok(json!({
        "protected": protected,
        "payload": payload,
        "signature": URL_SAFE_NO_PAD.encode(signature),
    }))
}
