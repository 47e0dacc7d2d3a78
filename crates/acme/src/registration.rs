//! Finds or creates the fleet's account at a CA, and keeps its key and contacts up to date (RFC 8555, section 7.3).
//!
//! Some CAs require an *external account binding*: credentials that link the ACME account to a customer account.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hafleet_model::secrets::{AccountBinding, Confidential};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::ca_client::Directory;
use crate::error::{AcmeError, AcmeErrorKind};
use crate::jws::build_jws;
use crate::problem::deactivated_error;
use crate::session::Session;
use crate::transport::CaResponse;

#[derive(Default, Deserialize)]
struct Account {
    status: Option<String>,
    contact: Option<Vec<String>>,
}

/// Finds or creates the account for the key of `session`, and makes `session` use that account.
pub(crate) async fn register(
    session: &mut Session,
    directory: &Directory,
    contacts: &[String],
    binding: Option<&AccountBinding>,
) -> Result<(), AcmeError> {
    let response = find_or_create(session, &directory.new_account, contacts, binding).await?;
    let account: Account = response.json().unwrap_or_default();
    if let Some(status @ ("deactivated" | "revoked")) = account.status.as_deref() {
        return Err(deactivated_error(&format!("its status is {status}")));
    }
    let url = response.header("location");
    let url = url.ok_or_else(|| AcmeError::invalid_response("the account URL is missing"))?;
    session.account_url = Some(url.to_owned());

    // With an external account binding (RFC 8555, section 7.3.4), the CA may have copied contacts from the customer
    // account. Keep those contacts unless the spec lists its own.
    let keeps_contacts = contacts.is_empty() && binding.is_some();
    if !keeps_contacts && account.contact.unwrap_or_default() != contacts {
        // Only log a failure, because outdated contacts must not stop renewals.
        if let Err(error) = session.post(url, &json!({"contact": contacts})).await {
            tracing::warn!(account = url, %error, "cannot update the contact of the ACME account");
        }
    }
    Ok(())
}

/// Sends `newAccount`, which returns the existing account if the CA already knows the key.
async fn find_or_create(
    session: &Session,
    url: &str,
    contacts: &[String],
    binding: Option<&AccountBinding>,
) -> Result<CaResponse, AcmeError> {
    let mut payload = json!({"termsOfServiceAgreed": true});
    if !contacts.is_empty() {
        payload["contact"] = json!(contacts);
    }
    if let Some(binding) = binding {
        // Some CAs accept a binding only once, so first check whether the account already exists.
        match session
            .post(url, &json!({"onlyReturnExisting": true}))
            .await
        {
            // Treat any permanent error except deactivation as "no such account", and create the account below.
            Err(error)
                if !is_transient(&error) && error.kind != AcmeErrorKind::AccountDeactivated => {}
            result => return result,
        }
        payload["externalAccountBinding"] = sign_binding(binding, &session.signer.jwk, url)?;
    }
    session.post(url, &payload).await
}

/// Signs the ACME account's public key `jwk` with the customer account's credentials (RFC 8555, section 7.3.4).
fn sign_binding(binding: &AccountBinding, jwk: &Value, url: &str) -> Result<Value, AcmeError> {
    let hmac_key = URL_SAFE_NO_PAD.decode(binding.hmac_key.expose().trim_end_matches('='));
    let hmac_key =
        hmac_key.map_err(|_| AcmeError::local("the CA's HMAC key is not valid base64url"))?;
    let hmac_key = hmac::Key::new(hmac::HMAC_SHA256, &hmac_key);
    build_jws(
        &json!({"alg": "HS256", "kid": binding.key_id, "url": url}),
        Some(jwk),
        |input| Ok(hmac::sign(&hmac_key, input).as_ref().to_vec()),
    )
}

/// Changes the key of the account at `account_url` from `former_key` to the key of `session` (RFC 8555, section 7.3.5).
///
/// Fails on transient errors, so that the caller retries the rollover instead of registering a new account.
pub(crate) async fn roll_over_key(
    session: &Session,
    directory: &Directory,
    account_url: &str,
    former_key: &Confidential,
) -> Result<(), AcmeError> {
    let Some(url) = &directory.key_change else {
        tracing::info!(
            account = account_url,
            "the CA does not support key rollover; registering a new account"
        );
        return Ok(());
    };
    let mut former_key_session =
        Session::new(session.transport.clone(), &directory.new_nonce, former_key)?;
    former_key_session.account_url = Some(account_url.to_owned());
    // Prove possession of both keys: the new key signs the payload, and the former key signs the enclosing request.
    let signed_by_new_key = build_jws(
        &json!({"alg": "ES256", "jwk": session.signer.jwk, "url": url}),
        Some(&json!({"account": account_url, "oldKey": former_key_session.signer.jwk})),
        |input| session.signer.sign(input),
    )?;
    match former_key_session.post(url, &signed_by_new_key).await {
        Ok(_) => Ok(()),
        Err(error) if is_transient(&error) => Err(error),
        // Either the rollover has already happened, or the account is gone and a new one is needed.
        Err(error) => {
            tracing::info!(account = account_url, %error, "skipping the account key rollover");
            Ok(())
        }
    }
}

fn is_transient(error: &AcmeError) -> bool {
    use AcmeErrorKind::{AccountRateLimited, RateLimited, Unreachable};
    matches!(error.kind, Unreachable | AccountRateLimited | RateLimited)
}
