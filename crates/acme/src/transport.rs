//! The HTTPS transport to ACME CAs, with a timeout, a response size limit and proxy support.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use hafleet_identity::ExternalTrust;
use http::header::{HeaderMap, HeaderValue, RETRY_AFTER, USER_AGENT};
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioExecutor;
use jiff::{SignedDuration, Timestamp};
use serde::de::DeserializeOwned;

use crate::error::{AcmeError, AcmeErrorKind};
use crate::problem::Problem;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A certificate with its chain, the largest expected response, is about 8,000 bytes.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;
/// The CA may already have closed connections that have been idle for longer.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest `Retry-After` that is honoured. The longest rate limits of Let's Encrypt last a week.
const MAX_RETRY_AFTER: SignedDuration = SignedDuration::from_hours(7 * 24);
const USER_AGENT_VALUE: &str = concat!("hafleet/", env!("CARGO_PKG_VERSION"));

type Body = Full<Bytes>;

/// An HTTPS client for one CA. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Transport {
    client: HttpsClient,
}

#[derive(Clone)]
enum HttpsClient {
    Direct(Client<HttpsConnector<HttpConnector>, Body>),
    Proxied(Client<HttpsConnector<Tunnel<HttpConnector>>, Body>),
}

impl Transport {
    /// Creates a client for `directory` that verifies certificates with `trust` and uses the environment's proxy, if
    /// any.
    pub(crate) fn new(directory: &Uri, trust: &ExternalTrust) -> Self {
        let mut tcp_connector = HttpConnector::new();
        tcp_connector.enforce_http(false);
        tcp_connector.set_connect_timeout(Some(REQUEST_TIMEOUT / 3));
        let tls_builder = || {
            let builder = HttpsConnectorBuilder::new().with_tls_config(trust.config());
            builder.https_only().enable_http1()
        };
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_idle_timeout(POOL_IDLE_TIMEOUT);
        let https_client = match Matcher::from_env().intercept(directory) {
            None => HttpsClient::Direct(builder.build(tls_builder().wrap_connector(tcp_connector))),
            Some(proxy) => {
                let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp_connector);
                if let Some(credentials) = proxy.basic_auth() {
                    tunnel = tunnel.with_auth(credentials.clone());
                }
                HttpsClient::Proxied(builder.build(tls_builder().wrap_connector(tunnel)))
            }
        };
        Self {
            client: https_client,
        }
    }

    /// Fetches `url` without authentication, and fails unless the response is successful.
    pub(crate) async fn get(&self, url: &str) -> Result<CaResponse, AcmeError> {
        let request = Request::get(url).body(Bytes::new());
        let request = request.map_err(AcmeError::invalid_response)?;
        self.send(request).await?.error_for_status()
    }

    /// Sends `request`, and returns the response whatever its status.
    pub(crate) async fn send(&self, request: Request<Bytes>) -> Result<CaResponse, AcmeError> {
        let mut request = request.map(Full::new);
        let headers = request.headers_mut();
        headers.insert(USER_AGENT, HeaderValue::from_static(USER_AGENT_VALUE));
        let host = request.uri().authority().map_or("", |host| host.as_str());
        let host = host.to_owned();
        let unreachable = |message: &str| {
            AcmeError::new(AcmeErrorKind::Unreachable, format!("{host}: {message}"))
        };
        let exchange = async {
            let response = match &self.client {
                HttpsClient::Direct(client) => client.request(request),
                HttpsClient::Proxied(client) => client.request(request),
            };
            let response = response.await;
            let response = response.map_err(|error| unreachable(&root_cause(&error)))?;
            let (parts, body) = response.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
            let body = body.map_err(|error| unreachable(&error.to_string()))?;
            Ok::<_, AcmeError>((parts, body.to_bytes()))
        };
        let exchange = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
        let (parts, body) = exchange.map_err(|_| unreachable("request timed out"))??;
        Ok(CaResponse {
            status: parts.status,
            headers: parts.headers,
            body,
        })
    }
}

/// A complete response from a CA.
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

    /// Converts an unsuccessful response into an error.
    pub(crate) fn error_for_status(self) -> Result<Self, AcmeError> {
        if self.status.is_success() {
            return Ok(self);
        }
        let retry_after = self.retry_after();
        let problem = self.json::<Problem>().ok();
        let mut error = match problem.filter(|problem| !problem.short_type().is_empty()) {
            Some(problem) => problem.to_error(),
            // Other error pages come from a proxy in front of the CA, which knows nothing about the order.
            None => {
                let kind = match self.status {
                    StatusCode::TOO_MANY_REQUESTS => AcmeErrorKind::AccountRateLimited,
                    StatusCode::NOT_FOUND => AcmeErrorKind::Rejected,
                    _ => AcmeErrorKind::Unreachable,
                };
                AcmeError::new(kind, format!("the CA responded with {}", self.status))
            }
        };
        // This combination asks the client to stop all requests for a while (RFC 9110, section 15.6.4).
        if self.status == StatusCode::SERVICE_UNAVAILABLE && retry_after.is_some() {
            error.kind = AcmeErrorKind::AccountRateLimited;
        }
        error.retry_after = error.retry_after.max(retry_after);
        Err(error)
    }
}

/// Returns the message of the root cause. The client's own message only names the stage that failed.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.last().map(ToString::to_string).unwrap_or_default()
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
