//! Fetches a provider's metadata (OpenID Connect Discovery 1.0) and its signing keys.

use bytes::Bytes;
use http::Request;
use http::header::ACCEPT;
use serde::Deserialize;

use super::{KeySet, excerpt};
use crate::https::{HttpsClient, HttpsError};
use crate::{ExternalTlsError, ExternalTrust};

/// The fields of the discovery document that hafleet uses. The endpoints are optional, because providers that issue
/// tokens only to CI jobs have no login endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ProviderMetadata {
    pub issuer: String,
    pub jwks_uri: String,
    pub authorization_endpoint: Option<String>,
    pub token_endpoint: Option<String>,
    pub device_authorization_endpoint: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error(transparent)]
    Unreachable(#[from] HttpsError),
    #[error("{}: {reason}", excerpt(url))]
    BadResponse { url: String, reason: String },
}

impl FetchError {
    fn bad_response(url: &str, reason: impl std::fmt::Display) -> Self {
        Self::BadResponse {
            url: url.to_owned(),
            reason: reason.to_string(),
        }
    }
}

/// Returns the CAs to trust for HTTPS to a provider: `ca_pem` if the spec provides it, and otherwise the system's CAs.
///
/// # Errors
/// Fails if no CA is found.
pub fn trust(ca_pem: Option<&str>) -> Result<ExternalTrust, ExternalTlsError> {
    match ca_pem {
        Some(pem) => ExternalTrust::from_pem(pem, "the provider's `ca`"),
        None => ExternalTrust::load(None),
    }
}

/// Fetches the metadata of `issuer`.
///
/// # Errors
/// Fails if the document is unavailable or malformed, or names another issuer.
pub async fn discover(client: &HttpsClient, issuer: &str) -> Result<ProviderMetadata, FetchError> {
    let base = issuer.trim_end_matches('/');
    let url = format!("{base}/.well-known/openid-configuration");
    let metadata: ProviderMetadata =
        serde_json::from_slice(&get(client, &url).await?).map_err(|error| {
            FetchError::bad_response(&url, format_args!("invalid metadata: {error}"))
        })?;
    if metadata.issuer != issuer {
        let found = excerpt(&metadata.issuer);
        let reason =
            format!("the provider's issuer is {found}; set `issuer` to exactly that value");
        return Err(FetchError::bad_response(&url, reason));
    }
    Ok(metadata)
}

pub(super) async fn fetch_keys(client: &HttpsClient, issuer: &str) -> Result<KeySet, FetchError> {
    let url = discover(client, issuer).await?.jwks_uri;
    KeySet::parse(&get(client, &url).await?).map_err(|error| FetchError::bad_response(&url, error))
}

async fn get(client: &HttpsClient, url: &str) -> Result<Bytes, FetchError> {
    // kube-apiserver serves its keys only as `jwk-set+json`, and otherwise responds with status 406.
    let request = Request::get(url).header(ACCEPT, "application/json, application/jwk-set+json");
    let request = request.body(Bytes::new());
    let request = request.map_err(|error| FetchError::bad_response(url, error))?;
    let response = client.send(request).await?;
    match response.status() {
        status if status.is_success() => Ok(response.into_body()),
        status => Err(FetchError::bad_response(
            url,
            format_args!("HTTP status {status}"),
        )),
    }
}
