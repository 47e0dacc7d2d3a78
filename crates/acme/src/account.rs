//! The fleet's key at issuers.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use hafleet_model::secrets::{AcmeAccount, Confidential};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls_pki_types::PrivatePkcs8KeyDer;
use sha2::{Digest as _, Sha256};

use crate::error::{AcmeError, Kind};

/// A key for a fleet that has none yet, known to no issuer.
///
/// # Errors
/// When this machine cannot make one.
pub fn new_account() -> Result<AcmeAccount, AcmeError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256);
    account_on(&key.map_err(|error| AcmeError::new(Kind::Own, error.to_string()))?)
}

/// What stands on the private key in `pem` (PKCS #8), such as that of another fleet.
///
/// # Errors
/// When it is none with P-256.
pub fn account_of(pem: &Confidential) -> Result<AcmeAccount, AcmeError> {
    let key = KeyPair::from_pem(pem.expose());
    let key = key
        .ok()
        .filter(|key| key.is_compatible(&PKCS_ECDSA_P256_SHA256));
    let words = "the account key must be a P-256 private key in PEM format (PKCS #8)";
    account_on(&key.ok_or_else(|| AcmeError::new(Kind::Own, words))?)
}

fn account_on(key: &KeyPair) -> Result<AcmeAccount, AcmeError> {
    Ok(AcmeAccount {
        key: Confidential::new(STANDARD.encode(key.serialized_der())),
        thumbprint: URL_SAFE_NO_PAD.encode(Sha256::digest(jwk(key)?)),
        issuers: BTreeMap::new(),
        issued: BTreeMap::new(),
        to_revoke: BTreeMap::new(),
    })
}

/// The public part of `key` as a text whose digest is its thumbprint (RFC 7638, section 3): these members, in this order, without
/// spaces.
fn jwk(key: &KeyPair) -> Result<String, AcmeError> {
    // A point as X9.62 writes it: a byte that says so, then 32 bytes each for x and y.
    let Some(([4], point)) = key.public_key_raw().split_at_checked(1) else {
        return Err(AcmeError::new(
            Kind::Own,
            "the account key is not an uncompressed P-256 point",
        ));
    };
    let (x, y) = point.split_at(point.len() / 2);
    let [x, y] = [x, y].map(|half| URL_SAFE_NO_PAD.encode(half));
    Ok(format!(
        r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#
    ))
}

/// The public part of `key`, which is as in `AcmeAccount::key` (RFC 7517).
pub(crate) fn jwk_of(key: &Confidential) -> Result<serde_json::Value, AcmeError> {
    let wrong = |error: String| AcmeError::new(Kind::Own, error);
    let key = KeyPair::try_from(&key_of(key)?).map_err(|error| wrong(error.to_string()))?;
    serde_json::from_str(&jwk(&key)?).map_err(|error| wrong(error.to_string()))
}

/// `key`, which is as in `AcmeAccount::key`, as issuers' clients take it.
pub(crate) fn key_of(key: &Confidential) -> Result<PrivatePkcs8KeyDer<'static>, AcmeError> {
    let der = STANDARD.decode(key.expose());
    let der = der.map_err(|_| AcmeError::new(Kind::Own, "cannot decode the account key"))?;
    Ok(der.into())
}
