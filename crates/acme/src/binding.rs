//! What the fleet's key has to do with its accounts, as far as the client that does the rest cannot say it: that client binds
//! accounts only to keys that it makes itself, and the fleet has one key for all issuers.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hafleet_model::secrets::{AccountBinding, AcmeAccount, Confidential};
use http::header::LOCATION;
use serde_json::json;

use crate::error::{AcmeError, Kind};
use crate::issuer::Directory;
use crate::signed::{Signer, signed};
use crate::web::Web;

/// Makes the account of `account`'s key for the customer of `binding`, or finds it; its address. Some issuers have accounts for
/// their customers alone (external account binding, RFC 8555, section 7.3.4).
pub(crate) async fn register(
    web: &Web,
    directory: &Directory,
    account: &AcmeAccount,
    binding: &AccountBinding,
) -> Result<String, AcmeError> {
    let url = directory.new_account.as_str();
    let signer = Signer::of(&account.key)?;
    let hmac_key = URL_SAFE_NO_PAD.decode(binding.hmac_key.expose().trim_end_matches('='));
    let hmac_key = hmac_key
        .map_err(|_| AcmeError::new(Kind::Own, "the CA's HMAC key is not valid base64url"))?;
    let hmac_key = hmac::Key::new(hmac::HMAC_SHA256, &hmac_key);
    let bound = signed(
        &json!({"alg": "HS256", "kid": binding.key_id, "url": url}),
        &signer.jwk,
        |text| Ok(hmac::sign(&hmac_key, text).as_ref().to_vec()),
    )?;
    let payload = json!({"termsOfServiceAgreed": true, "externalAccountBinding": bound});
    let headers = signer.post((web, directory), None, (url, &payload)).await?;
    let location = headers.get(LOCATION);
    let location = location.and_then(|location| location.to_str().ok());
    let location =
        location.ok_or_else(|| AcmeError::new(Kind::Unreachable, "the CA returned no account URL"))?;
    Ok(location.to_owned())
}

/// Gives the account at the address `id`, which has the key `former`, that of `account` (RFC 8555, section 7.3.5).
pub(crate) async fn change_key(
    web: &Web,
    directory: &Directory,
    account: &AcmeAccount,
    (id, former): (&str, &Confidential),
) -> Result<(), AcmeError> {
    let url = directory.key_change.as_deref().ok_or_else(|| {
        AcmeError::new(
            Kind::Refused,
            "the CA does not support account key rollover",
        )
    })?;
    let (new, former) = (Signer::of(&account.key)?, Signer::of(former)?);
    let change = signed(
        &json!({"alg": "ES256", "jwk": new.jwk, "url": url}),
        &json!({"account": id, "oldKey": former.jwk}),
        |text| new.sign(text),
    )?;
    let changed = former.post((web, directory), Some(id), (url, &change));
    changed.await.map(drop)
}
