//! JWS-signed requests (RFC 8555, section 6.2).
//!
//! This module signs the requests that `instant_acme` cannot make, and re-signs any request whose nonce the CA rejects.

use std::pin::Pin;
use std::sync::Arc;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use hafleet_model::secrets::Confidential;
use http::header::{CONTENT_TYPE, HeaderMap};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient, Problem};
use serde_json::{Value, json};

use crate::account::{decode_key, public_jwk};
use crate::ca_client::Directory;
use crate::error::{AcmeError, AcmeErrorKind};
use crate::transport::Transport;

const MAX_NONCE_RETRIES: usize = 20;
const BAD_NONCE: &str = "urn:ietf:params:acme:error:badNonce";

/// Signs requests with an account key.
pub(crate) struct Signer {
    key: EcdsaKeyPair,
    /// The public key.
    pub(crate) jwk: Value,
}

impl Signer {
    /// Creates a signer from `key`, which is encoded like `AcmeAccount::key`.
    pub(crate) fn new(key: &Confidential) -> Result<Self, AcmeError> {
        let der = decode_key(key)?;
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der.secret_pkcs8_der());
        Ok(Self {
            key: pair.map_err(|_| local_error("the account key is invalid"))?,
            jwk: public_jwk(key)?,
        })
    }

    pub(crate) fn sign(&self, signing_input: &[u8]) -> Result<Vec<u8>, AcmeError> {
        let signature = self.key.sign(&SystemRandom::new(), signing_input);
        let signature = signature.map_err(|_| local_error("cannot sign with the account key"))?;
        Ok(signature.as_ref().to_vec())
    }

    /// Signs `payload`, posts it to `url` and returns the response headers. `account_url` is `None` if the account does
    /// not exist yet.
    pub(crate) async fn post(
        &self,
        (transport, directory): (&Transport, &Directory),
        account_url: Option<&str>,
        (url, payload): (&str, &Value),
    ) -> Result<HeaderMap, AcmeError> {
        let (headers, _) = transport.get(&directory.new_nonce).await?;
        let mut protected = json!({"alg": "ES256", "nonce": replay_nonce(&headers), "url": url});
        match account_url {
            Some(account_url) => protected["kid"] = account_url.into(),
            None => protected["jwk"] = self.jwk.clone(),
        }
        let body = build_jws(&protected, payload, |signing_input| {
            self.sign(signing_input)
        })?;
        let request = Request::post(url)
            .header(CONTENT_TYPE, "application/jose+json")
            .body(body.to_string().into());
        let request = request.map_err(|error| local_error(&error.to_string()))?;
        let (response, body) = self.send(transport, request).await?.into_parts();
        if response.status.is_success() {
            return Ok(response.headers);
        }
        Err(match serde_json::from_slice::<Problem>(&body) {
            Ok(problem) => transport.convert_error(instant_acme::Error::Api(problem)),
            Err(_) => {
                let message = format!("the CA responded with {}", response.status);
                AcmeError::new(AcmeErrorKind::Unreachable, message)
            }
        })
    }

    /// Sends `request`. If the CA rejects the nonce, re-signs the request with the nonce in the response and retries
    /// (RFC 8555, section 6.5).
    async fn send(
        &self,
        transport: &Transport,
        mut request: Request<Bytes>,
    ) -> Result<Response<Bytes>, AcmeError> {
        for _ in 0..MAX_NONCE_RETRIES {
            let response = transport.send(request.clone()).await?;
            match replay_nonce(response.headers()).filter(|_| is_bad_nonce(&response)) {
                Some(nonce) => *request.body_mut() = self.with_nonce(request.body(), nonce)?,
                None => return Ok(response),
            }
        }
        transport.send(request).await
    }

    /// Replaces the nonce in a signed request `body`, and signs it again.
    fn with_nonce(&self, body: &[u8], nonce: &str) -> Result<Bytes, AcmeError> {
        let parts = || {
            let body: Value = serde_json::from_slice(body).ok()?;
            let protected = URL_SAFE_NO_PAD.decode(body["protected"].as_str()?).ok()?;
            let mut protected: Value = serde_json::from_slice(&protected).ok()?;
            *protected.get_mut("nonce")? = nonce.into();
            Some((protected, body["payload"].as_str()?.to_owned()))
        };
        let (protected, payload) = parts().ok_or_else(|| {
            let message = "the CA rejected the nonce of a request that has no nonce";
            AcmeError::new(AcmeErrorKind::Unreachable, message)
        })?;
        let body = build_jws_encoded(&protected, &payload, |signing_input| {
            self.sign(signing_input)
        })?;
        Ok(body.to_string().into())
    }
}

/// An HTTP client for `instant_acme` that keeps retrying rejected nonces. The library alone gives up after three.
#[derive(Clone)]
pub(crate) struct NonceRetryClient {
    pub(crate) transport: Transport,
    /// Must hold the key that signed the original requests.
    pub(crate) signer: Arc<Signer>,
}

impl HttpClient for NonceRetryClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        let Self { transport, signer } = self.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = Request::from_parts(parts, body.to_bytes());
            match signer.send(&transport, request).await {
                Ok(response) => Ok(response.map(Full::new).into()),
                Err(error) => Err(instant_acme::Error::Other(Box::new(error))),
            }
        })
    }
}

fn replay_nonce(headers: &HeaderMap) -> Option<&str> {
    headers.get("replay-nonce")?.to_str().ok()
}

fn is_bad_nonce(response: &Response<Bytes>) -> bool {
    response.status().is_client_error()
        && serde_json::from_slice::<Problem>(response.body())
            .is_ok_and(|problem| problem.r#type.as_deref() == Some(BAD_NONCE))
}

fn local_error(message: &str) -> AcmeError {
    AcmeError::new(AcmeErrorKind::Local, message)
}

/// Builds a JWS in JSON serialization (RFC 7515) from the `protected` header and `payload`.
pub(crate) fn build_jws(
    protected: &Value,
    payload: &Value,
    sign: impl Fn(&[u8]) -> Result<Vec<u8>, AcmeError>,
) -> Result<Value, AcmeError> {
    build_jws_encoded(
        protected,
        &URL_SAFE_NO_PAD.encode(payload.to_string()),
        sign,
    )
}

/// Like [`build_jws`], for a `payload` that is already base64url-encoded.
fn build_jws_encoded(
    protected: &Value,
    payload: &str,
    sign: impl Fn(&[u8]) -> Result<Vec<u8>, AcmeError>,
) -> Result<Value, AcmeError> {
    let protected = URL_SAFE_NO_PAD.encode(protected.to_string());
    let signature = sign(format!("{protected}.{payload}").as_bytes())?;
    Ok(json!({
        "protected": protected,
        "payload": payload,
        "signature": URL_SAFE_NO_PAD.encode(signature),
    }))
}
