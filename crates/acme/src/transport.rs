//! Sends HTTPS requests to ACME CAs, and converts error responses into [`AcmeError`]s.

use bytes::Bytes;
use hafleet_identity::ExternalTrust;
use hafleet_identity::https::HttpsClient;
use http::header::{HeaderMap, RETRY_AFTER};
use http::{Request, StatusCode};
use jiff::{SignedDuration, Timestamp};
use serde::de::DeserializeOwned;

use crate::error::{AcmeError, AcmeErrorKind};
use crate::problem::Problem;

/// The longest `Retry-After` that is honoured. The longest rate limits of Let's Encrypt last a week.
const MAX_RETRY_AFTER: SignedDuration = SignedDuration::from_hours(7 * 24);

/// An HTTPS client for one CA. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Transport {
    client: HttpsClient,
}

impl Transport {
    pub(crate) fn new(trust: &ExternalTrust) -> Self {
        let client = HttpsClient::new(trust);
        Self { client }
    }

    /// Fetches `url` without authentication, and fails unless the response is successful.
    pub(crate) async fn get(&self, url: &str) -> Result<CaResponse, AcmeError> {
        let request = Request::get(url).body(Bytes::new());
        let request = request.map_err(AcmeError::invalid_response)?;
        self.send(request).await?.error_for_status()
    }

    /// Sends `request`, and returns the response whatever its status.
    pub(crate) async fn send(&self, request: Request<Bytes>) -> Result<CaResponse, AcmeError> {
        let response = self.client.send(request).await;
        let response =
            response.map_err(|error| AcmeError::new(AcmeErrorKind::Unreachable, error.to_string()));
        let (parts, body) = response?.into_parts();
        Ok(CaResponse {
            status: parts.status,
            headers: parts.headers,
            body,
        })
    }
}

pub(crate) struct CaResponse {
    pub(crate) status: StatusCode,
    headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl CaResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(crate) fn retry_after(&self) -> Option<Timestamp> {
        parse_retry_after(&self.headers, Timestamp::now())
    }

    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, AcmeError> {
        serde_json::from_slice(&self.body).map_err(AcmeError::invalid_response)
    }

    pub(crate) fn error_for_status(self) -> Result<Self, AcmeError> {
        if self.status.is_success() {
            return Ok(self);
        }
        let retry_after = self.retry_after();
        let problem = self.json::<Problem>().ok();
        let mut error = match problem.filter(|problem| !problem.short_type().is_empty()) {
            Some(problem) => problem.to_error(),
            // The body is not an ACME problem document, so it comes from a reverse proxy in front of the CA. Only the
            // HTTP status is meaningful.
            None => {
                let kind = match self.status {
                    StatusCode::TOO_MANY_REQUESTS => AcmeErrorKind::AccountRateLimited,
                    StatusCode::NOT_FOUND => AcmeErrorKind::Rejected,
                    _ => AcmeErrorKind::Unreachable,
                };
                AcmeError::new(kind, format!("the CA responded with {}", self.status))
            }
        };
        // A 503 with `Retry-After` asks the client to stop all requests for a while (RFC 9110, section 15.6.4).
        if self.status == StatusCode::SERVICE_UNAVAILABLE && retry_after.is_some() {
            error.kind = AcmeErrorKind::AccountRateLimited;
        }
        error.retry_after = error.retry_after.max(retry_after);
        Err(error)
    }
}

/// Parses the `Retry-After` header (RFC 9110, section 10.2.3).
fn parse_retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Timestamp> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let at = match text.parse() {
        Ok(seconds) => now.checked_add(SignedDuration::from_secs(seconds)).ok()?,
        Err(_) => jiff::fmt::rfc2822::parse(text).ok()?.timestamp(),
    };
    Some(at.min(now + MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn retry_after_accepts_seconds_and_dates() {
        let now = Timestamp::UNIX_EPOCH;
        let parse = |text: &'static str| {
            let headers = [(RETRY_AFTER, HeaderValue::from_static(text))];
            let at = parse_retry_after(&headers.into_iter().collect(), now);
            at.map(Timestamp::as_second)
        };
        assert_eq!(parse("120"), Some(120));
        assert_eq!(parse("Thu, 01 Jan 1970 00:10:00 GMT"), Some(600));
        assert_eq!(parse("999999999"), Some(MAX_RETRY_AFTER.as_secs()));
        assert_eq!((parse("soon"), parse("-9223372036854775808")), (None, None));
    }
}
