//! Account requests that `instant_acme` cannot make: external account binding and key rollover with a given key.
//!
//! That library binds accounts only to keys that it generates, whereas the fleet uses one key for all CAs.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hafleet_model::secrets::{AccountBinding, AcmeAccount, Confidential};
use http::header::LOCATION;
use serde_json::json;

use crate::ca_client::Directory;
use crate::error::{AcmeError, AcmeErrorKind};
use crate::jws::{Signer, build_jws};
use crate::transport::Transport;

/// Registers or looks up the account with an external account binding, and returns the account URL.
///
/// Some CAs require the binding to link the account to a customer (RFC 8555, section 7.3.4).
pub(crate) async fn register_with_binding(
    transport: &Transport,
    directory: &Directory,
    account: &AcmeAccount,
    binding: &AccountBinding,
) -> Result<String, AcmeError> {
    let url = directory.new_account.as_str();
    let signer = Signer::new(&account.key)?;
    let hmac_key = URL_SAFE_NO_PAD.decode(binding.hmac_key.expose().trim_end_matches('='));
    let hmac_key = hmac_key.map_err(|_| {
        AcmeError::new(
            AcmeErrorKind::Local,
            "the CA's HMAC key is not valid base64url",
        )
    })?;
    let hmac_key = hmac::Key::new(hmac::HMAC_SHA256, &hmac_key);
    let binding_jws = build_jws(
        &json!({"alg": "HS256", "kid": binding.key_id, "url": url}),
        &signer.jwk,
        |signing_input| Ok(hmac::sign(&hmac_key, signing_input).as_ref().to_vec()),
    )?;
    let payload = json!({"termsOfServiceAgreed": true, "externalAccountBinding": binding_jws});
    let headers = signer
        .post((transport, directory), None, (url, &payload))
        .await?;
    let location = headers.get(LOCATION);
    let location = location.and_then(|location| location.to_str().ok());
    let location = location.ok_or_else(|| {
        AcmeError::new(AcmeErrorKind::Unreachable, "the CA returned no account URL")
    })?;
    Ok(location.to_owned())
}

/// Rolls the account at `account_url` over from `old_key` to the key of `account` (RFC 8555, section 7.3.5).
pub(crate) async fn change_key(
    transport: &Transport,
    directory: &Directory,
    account: &AcmeAccount,
    (account_url, old_key): (&str, &Confidential),
) -> Result<(), AcmeError> {
    let url = directory.key_change.as_deref().ok_or_else(|| {
        AcmeError::new(
            AcmeErrorKind::Rejected,
            "the CA does not support account key rollover",
        )
    })?;
    let (new_signer, old_signer) = (Signer::new(&account.key)?, Signer::new(old_key)?);
    let inner_jws = build_jws(
        &json!({"alg": "ES256", "jwk": new_signer.jwk, "url": url}),
        &json!({"account": account_url, "oldKey": old_signer.jwk}),
        |signing_input| new_signer.sign(signing_input),
    )?;
    let response = old_signer.post((transport, directory), Some(account_url), (url, &inner_jws));
    response.await.map(drop)
}
