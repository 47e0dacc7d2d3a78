//! The fleet's ACME account key, which is the same for all CAs.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use hafleet_model::secrets::{AcmeAccount, AcmeProgress, Confidential};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls_pki_types::PrivatePkcs8KeyDer;

use crate::error::{AcmeError, AcmeErrorKind};

/// Generates an account key that is not yet registered with any CA.
pub fn new_account() -> Result<AcmeAccount, AcmeError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256);
    account_from_key(&key.map_err(AcmeError::local)?)
}

/// Creates an account from an existing private key in PKCS #8 PEM format, such as the key of another fleet.
///
/// # Errors
/// Fails if `pem` is not a P-256 private key.
pub fn account_from_pem(pem: &Confidential) -> Result<AcmeAccount, AcmeError> {
    let key = KeyPair::from_pem(pem.expose());
    let key = key
        .ok()
        .filter(|key| key.is_compatible(&PKCS_ECDSA_P256_SHA256));
    let message = "the account key must be a P-256 private key in PEM format (PKCS #8)";
    account_from_key(&key.ok_or_else(|| AcmeError::new(AcmeErrorKind::Local, message))?)
}

fn account_from_key(key: &KeyPair) -> Result<AcmeAccount, AcmeError> {
    Ok(AcmeAccount {
        key: Confidential::new(STANDARD.encode(key.serialized_der())),
        thumbprint: URL_SAFE_NO_PAD.encode(digest(&SHA256, canonical_jwk(key)?.as_bytes())),
        registrations: BTreeMap::new(),
        issued: BTreeMap::new(),
        to_revoke: BTreeMap::new(),
        discarded: BTreeMap::new(),
        candidate_names: BTreeSet::new(),
        progress: AcmeProgress::default(),
    })
}

/// Serializes the public key as the canonical JWK whose digest is the thumbprint. RFC 7638, section 3, requires exactly
/// these members, in this order and without whitespace.
fn canonical_jwk(key: &KeyPair) -> Result<String, AcmeError> {
    // An uncompressed X9.62 point is the byte 0x04, followed by 32 bytes each for x and y.
    let Some(([4], point)) = key.public_key_raw().split_at_checked(1) else {
        return Err(AcmeError::new(
            AcmeErrorKind::Local,
            "the account key is not an uncompressed P-256 point",
        ));
    };
    let (x, y) = point.split_at(point.len() / 2);
    let [x, y] = [x, y].map(|coordinate| URL_SAFE_NO_PAD.encode(coordinate));
    Ok(format!(
        r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#
    ))
}

/// Returns the public JWK (RFC 7517) of the private `key`, given as base64-encoded PKCS #8 DER.
pub(crate) fn public_jwk(key: &Confidential) -> Result<serde_json::Value, AcmeError> {
    let key = KeyPair::try_from(&decode_key(key)?).map_err(AcmeError::local)?;
    serde_json::from_str(&canonical_jwk(&key)?).map_err(AcmeError::local)
}

/// Decodes a private key from its stored form, base64-encoded PKCS #8 DER.
pub(crate) fn decode_key(key: &Confidential) -> Result<PrivatePkcs8KeyDer<'static>, AcmeError> {
    let der = STANDARD.decode(key.expose());
    let der = der
        .map_err(|_| AcmeError::new(AcmeErrorKind::Local, "cannot decode a stored private key"))?;
    Ok(der.into())
}
