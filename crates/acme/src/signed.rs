//! Signed requests (RFC 8555, section 6.2): those that `instant_acme` cannot make, and all whose nonce was refused.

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

use crate::account::{jwk_of, key_of};
use crate::error::{AcmeError, Kind};
use crate::issuer::Directory;
use crate::web::Web;

/// How often a request is signed anew whose nonce was refused.
const NEW_NONCES: usize = 20;
const BAD_NONCE: &str = "urn:ietf:params:acme:error:badNonce";

/// A private key of an account.
pub(crate) struct Signer {
    key: EcdsaKeyPair,
    /// Its public part.
    pub(crate) jwk: Value,
}

impl Signer {
    /// The one with `key`, which is as in `AcmeAccount::key`.
    pub(crate) fn of(key: &Confidential) -> Result<Self, AcmeError> {
        let der = key_of(key)?;
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der.secret_pkcs8_der());
        Ok(Self {
            key: pair.map_err(|_| own("the account key is invalid"))?,
            jwk: jwk_of(key)?,
        })
    }

    pub(crate) fn sign(&self, text: &[u8]) -> Result<Vec<u8>, AcmeError> {
        let signature = self.key.sign(&SystemRandom::new(), text);
        let signature = signature.map_err(|_| own("cannot sign with the account key"))?;
        Ok(signature.as_ref().to_vec())
    }

    /// Has the issuer of `directory` do at `url` what `payload` says; the headers of its answer. `account` is the address of the
    /// account, if there is one already.
    pub(crate) async fn post(
        &self,
        (web, directory): (&Web, &Directory),
        account: Option<&str>,
        (url, payload): (&str, &Value),
    ) -> Result<HeaderMap, AcmeError> {
        let (headers, _) = web.get(&directory.new_nonce).await?;
        let mut protected = json!({"alg": "ES256", "nonce": nonce_in(&headers), "url": url});
        match account {
            Some(account) => protected["kid"] = account.into(),
            None => protected["jwk"] = self.jwk.clone(),
        }
        let body = signed(&protected, payload, |text| self.sign(text))?;
        let request = Request::post(url)
            .header(CONTENT_TYPE, "application/jose+json")
            .body(body.to_string().into());
        let request = request.map_err(|error| own(&error.to_string()))?;
        let (answer, body) = self.send(web, request).await?.into_parts();
        if answer.status.is_success() {
            return Ok(answer.headers);
        }
        Err(match serde_json::from_slice::<Problem>(&body) {
            Ok(problem) => web.explained(instant_acme::Error::Api(problem)),
            Err(_) => {
                let words = format!("the CA responded with {}", answer.status);
                AcmeError::new(Kind::Unreachable, words)
            }
        })
    }

    /// Has `request` answered. An issuer that refuses its nonce tells another one, with which it is signed anew (section 6.5).
    async fn send(
        &self,
        web: &Web,
        mut request: Request<Bytes>,
    ) -> Result<Response<Bytes>, AcmeError> {
        for _ in 0..NEW_NONCES {
            let answer = web.send(request.clone()).await?;
            match nonce_in(answer.headers()).filter(|_| refuses_nonce(&answer)) {
                Some(nonce) => *request.body_mut() = self.with_nonce(request.body(), nonce)?,
                None => return Ok(answer),
            }
        }
        web.send(request).await
    }

    /// The signed `body` of a request, with `nonce` in place of its own.
    fn with_nonce(&self, body: &[u8], nonce: &str) -> Result<Bytes, AcmeError> {
        let parts = || {
            let body: Value = serde_json::from_slice(body).ok()?;
            let protected = URL_SAFE_NO_PAD.decode(body["protected"].as_str()?).ok()?;
            let mut protected: Value = serde_json::from_slice(&protected).ok()?;
            *protected.get_mut("nonce")? = nonce.into();
            Some((protected, body["payload"].as_str()?.to_owned()))
        };
        let (protected, payload) = parts().ok_or_else(|| {
            let words = "the CA rejected the nonce of a request that has no nonce";
            AcmeError::new(Kind::Unreachable, words)
        })?;
        let body = with_signature(&protected, &payload, |text| self.sign(text))?;
        Ok(body.to_string().into())
    }
}

/// The way to an issuer for `instant_acme`, which by itself gives a request up at its third nonce.
#[derive(Clone)]
pub(crate) struct Persistent {
    pub(crate) web: Web,
    /// Has the key with which the requests are signed.
    pub(crate) signer: Arc<Signer>,
}

impl HttpClient for Persistent {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        let Self { web, signer } = self.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = Request::from_parts(parts, body.to_bytes());
            match signer.send(&web, request).await {
                Ok(answer) => Ok(answer.map(Full::new).into()),
                Err(error) => Err(instant_acme::Error::Other(Box::new(error))),
            }
        })
    }
}

fn nonce_in(headers: &HeaderMap) -> Option<&str> {
    headers.get("replay-nonce")?.to_str().ok()
}

fn refuses_nonce(answer: &Response<Bytes>) -> bool {
    answer.status().is_client_error()
        && serde_json::from_slice::<Problem>(answer.body())
            .is_ok_and(|problem| problem.r#type.as_deref() == Some(BAD_NONCE))
}

fn own(words: &str) -> AcmeError {
    AcmeError::new(Kind::Own, words)
}

/// `payload` under `protected`, as JSON that is signed (RFC 7515).
pub(crate) fn signed(
    protected: &Value,
    payload: &Value,
    sign: impl Fn(&[u8]) -> Result<Vec<u8>, AcmeError>,
) -> Result<Value, AcmeError> {
    with_signature(
        protected,
        &URL_SAFE_NO_PAD.encode(payload.to_string()),
        sign,
    )
}

/// As [`signed`], of a `payload` that is in base64url already.
fn with_signature(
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
