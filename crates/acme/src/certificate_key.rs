//! The private key of an ordered certificate, and its certificate signing request (CSR).

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use hafleet_kit::block_in_place;
use hafleet_model::secrets::Confidential;
use hafleet_model::spec::CertificateKey;
use rcgen::{
    CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_RSA_SHA256,
};

use crate::account::decode_key;
use crate::error::AcmeError;

/// Generates a private key, as base64-encoded PKCS #8 DER.
pub fn generate_key(algorithm: CertificateKey) -> Result<Confidential, AcmeError> {
    let algorithm = match algorithm {
        CertificateKey::Ecdsa => &PKCS_ECDSA_P256_SHA256,
        CertificateKey::Rsa => &PKCS_RSA_SHA256,
    };
    let key = block_in_place(|| KeyPair::generate_for(algorithm)).map_err(AcmeError::local)?;
    Ok(Confidential::new(STANDARD.encode(key.serialized_der())))
}

/// Returns the CSR for `names`, as base64url-encoded DER.
pub(crate) fn signing_request(
    key: &Confidential,
    names: &BTreeSet<String>,
) -> Result<String, AcmeError> {
    let names: Vec<_> = names.iter().cloned().collect();
    let mut params = CertificateParams::new(names).map_err(AcmeError::local)?;
    // Clear rcgen's placeholder subject. A common name is limited to 64 bytes, so the CSR uses only alternative names.
    params.distinguished_name = DistinguishedName::new();
    let request = params
        .serialize_request(&parse(key)?)
        .map_err(AcmeError::local)?;
    Ok(URL_SAFE_NO_PAD.encode(request.der()))
}

/// Appends `key` in PEM format to the certificate `chain`.
pub(crate) fn append_key(chain: &str, key: &Confidential) -> Result<Confidential, AcmeError> {
    let key = Confidential::new(parse(key)?.serialize_pem());
    Ok(Confidential::new(format!(
        "{}\n{}",
        chain.trim_end(),
        key.expose()
    )))
}

fn parse(key: &Confidential) -> Result<KeyPair, AcmeError> {
    KeyPair::try_from(&decode_key(key)?).map_err(AcmeError::local)
}
