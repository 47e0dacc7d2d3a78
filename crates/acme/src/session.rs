//! Sends signed requests to a CA, and manages their nonces (RFC 8555, section 6).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hafleet_model::secrets::Confidential;
use http::Request;
use http::header::CONTENT_TYPE;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::error::{AcmeError, AcmeErrorKind};
use crate::jws::{Signer, build_jws};
use crate::transport::{CaResponse, Transport};

/// This limit is high, because a CA behind a load balancer can reject many nonces in a row.
const MAX_NONCE_RETRIES: u32 = 20;
/// Some CAs limit the requests per second. A throttled request is retried, so that the whole order does not fail.
const MAX_THROTTLE_RETRIES: u32 = 3;
const DEFAULT_THROTTLE_DELAY: Duration = Duration::from_secs(2);
const MAX_THROTTLE_DELAY: Duration = Duration::from_secs(5);

/// Signs requests to one CA with one key. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) transport: Transport,
    pub(crate) signer: Arc<Signer>,
    new_nonce_url: String,
    /// The URL that identifies the signer. If `None`, requests carry the public key, as `newAccount` requires.
    pub(crate) account_url: Option<String>,
    /// The unused nonce from the latest response.
    nonce: Arc<Mutex<Option<String>>>,
}

impl Session {
    pub(crate) fn new(
        transport: Transport,
        new_nonce_url: &str,
        key: &Confidential,
    ) -> Result<Self, AcmeError> {
        Ok(Self {
            transport,
            signer: Arc::new(Signer::new(key)?),
            new_nonce_url: new_nonce_url.to_owned(),
            account_url: None,
            nonce: Arc::default(),
        })
    }

    /// Reads the resource at `url` with a POST-as-GET request.
    pub(crate) async fn fetch(&self, url: &str) -> Result<CaResponse, AcmeError> {
        self.send_with_retries(url, None).await
    }

    pub(crate) async fn post(&self, url: &str, payload: &Value) -> Result<CaResponse, AcmeError> {
        self.send_with_retries(url, Some(payload)).await
    }

    async fn send_with_retries(
        &self,
        url: &str,
        payload: Option<&Value>,
    ) -> Result<CaResponse, AcmeError> {
        let (mut bad_nonces, mut throttles) = (0, 0);
        loop {
            let error = match self.send(url, payload).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if error.problem_type == "badNonce" && bad_nonces < MAX_NONCE_RETRIES {
                bad_nonces += 1;
                continue;
            }
            match throttle_delay(&error).filter(|_| throttles < MAX_THROTTLE_RETRIES) {
                Some(delay) => tokio::time::sleep(delay).await,
                None => return Err(error),
            }
            throttles += 1;
        }
    }

    async fn send(&self, url: &str, payload: Option<&Value>) -> Result<CaResponse, AcmeError> {
        let mut protected = json!({"alg": "ES256", "nonce": self.take_nonce().await?, "url": url});
        match &self.account_url {
            Some(account_url) => protected["kid"] = account_url.as_str().into(),
            None => protected["jwk"] = self.signer.jwk.clone(),
        }
        let body = build_jws(&protected, payload, |input| self.signer.sign(input))?;
        let request = Request::post(url)
            .header(CONTENT_TYPE, "application/jose+json")
            .body(body.to_string().into());
        let response = self
            .transport
            .send(request.map_err(AcmeError::invalid_response)?)
            .await?;
        *self.nonce.lock() = replay_nonce(&response);
        response.error_for_status()
    }

    /// Returns the nonce from the latest response. Requests a new nonce if there is none, for example because the CA
    /// omitted it from an error response.
    async fn take_nonce(&self) -> Result<String, AcmeError> {
        if let Some(nonce) = self.nonce.lock().take() {
            return Ok(nonce);
        }
        let request = Request::head(&self.new_nonce_url).body(Bytes::new());
        let response = self
            .transport
            .send(request.map_err(AcmeError::invalid_response)?)
            .await?;
        replay_nonce(&response.error_for_status()?)
            .ok_or_else(|| AcmeError::invalid_response("the Replay-Nonce header is missing"))
    }
}

fn replay_nonce(response: &CaResponse) -> Option<String> {
    response.header("replay-nonce").map(str::to_owned)
}

/// Returns the delay before retrying a throttled request. Returns `None` for other errors and for long rate limits.
fn throttle_delay(error: &AcmeError) -> Option<Duration> {
    if error.kind != AcmeErrorKind::AccountRateLimited {
        return None;
    }
    match error.retry_after {
        Some(at) => {
            let delay = Duration::try_from(at.duration_since(Timestamp::now())).unwrap_or_default();
            (delay <= MAX_THROTTLE_DELAY).then_some(delay)
        }
        // A 429 without an ACME problem document comes from a proxy that limits the requests per second.
        None => error
            .problem_type
            .is_empty()
            .then_some(DEFAULT_THROTTLE_DELAY),
    }
}
