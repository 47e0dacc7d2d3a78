//! HTTP to issuers: TLS alone, with a deadline, a limit to what is read, and the way through a proxy where the machine has one.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hafleet_identity::WebTrust;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue, RETRY_AFTER, USER_AGENT};
use http::{Request, Response, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioExecutor;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;

use crate::error::{AcmeError, Kind};

/// An answer comes within this time, or not at all.
const DEADLINE: Duration = Duration::from_secs(30);
/// The largest answer that is read: a certificate with its chain has some 8,000 bytes.
const MAX_BYTES: usize = 1024 * 1024;
/// Connections that rested longer may have been given up by the issuer.
const MAX_REST: Duration = Duration::from_secs(10);
const AGENT: &str = concat!("hafleet/", env!("CARGO_PKG_VERSION"));

/// The body of a request.
type Body = Full<Bytes>;

/// The way to issuers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Web {
    way: Way,
    /// What an answer that refused has said of when to come again.
    retry_after: Arc<Mutex<Option<Timestamp>>>,
}

#[derive(Clone)]
enum Way {
    Straight(Client<HttpsConnector<HttpConnector>, Body>),
    Through(Client<HttpsConnector<Tunnel<HttpConnector>>, Body>),
}

impl Web {
    /// The way to `directory`, whose TLS `trust` has to vouch for.
    pub(crate) fn new(directory: &Uri, trust: &WebTrust) -> Self {
        let mut plain = HttpConnector::new();
        plain.enforce_http(false);
        plain.set_connect_timeout(Some(DEADLINE / 3));
        let secure = || {
            let builder = HttpsConnectorBuilder::new().with_tls_config(trust.config());
            builder.https_only().enable_http1()
        };
        let mut client = Client::builder(TokioExecutor::new());
        client.pool_idle_timeout(MAX_REST);
        let way = match Matcher::from_env().intercept(directory) {
            None => Way::Straight(client.build(secure().wrap_connector(plain))),
            Some(proxy) => {
                let mut tunnel = Tunnel::new(proxy.uri().clone(), plain);
                if let Some(login) = proxy.basic_auth() {
                    tunnel = tunnel.with_auth(login.clone());
                }
                Way::Through(client.build(secure().wrap_connector(tunnel)))
            }
        };
        Self {
            way,
            retry_after: Arc::default(),
        }
    }

    /// When the issuer wants to be asked again, if it has refused something since this was asked for last.
    pub(crate) fn take_retry_after(&self) -> Option<Timestamp> {
        self.retry_after.lock().take()
    }

    /// The headers and the text that `uri` has.
    pub(crate) async fn get(&self, uri: &str) -> Result<(HeaderMap, Bytes), AcmeError> {
        let wrong = |error: http::Error| AcmeError::new(Kind::Own, format!("{uri:?}: {error}"));
        let request = Request::get(uri).body(Bytes::new()).map_err(wrong)?;
        let (parts, body) = self.send(request).await?.into_parts();
        match parts.status.is_success() {
            true => Ok((parts.headers, body)),
            false => {
                let words = format!("the CA responded with {}", parts.status);
                Err(AcmeError::new(Kind::Unreachable, words))
            }
        }
    }

    /// Has `request` answered, whatever the answer is.
    pub(crate) async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, AcmeError> {
        let mut request = request.map(Full::new);
        let headers = request.headers_mut();
        headers.insert(USER_AGENT, HeaderValue::from_static(AGENT));
        let host = request.uri().authority().map_or("", |host| host.as_str());
        let host = host.to_owned();
        let unreachable =
            |words: &str| AcmeError::new(Kind::Unreachable, format!("{host}: {words}"));
        let answered = async {
            let response = match &self.way {
                Way::Straight(client) => client.request(request),
                Way::Through(client) => client.request(request),
            };
            let response = response.await;
            let response = response.map_err(|error| unreachable(&cause_of(&error)))?;
            let (parts, body) = response.into_parts();
            let body = Limited::new(body, MAX_BYTES).collect().await;
            let body = body.map_err(|error| unreachable(&error.to_string()))?;
            Ok::<_, AcmeError>((parts, body.to_bytes()))
        };
        let answered = tokio::time::timeout(DEADLINE, answered).await;
        let (parts, body) = answered.map_err(|_| unreachable("request timed out"))??;
        if !parts.status.is_success() {
            let retry_after = retry_after(&parts.headers, Timestamp::now());
            *self.retry_after.lock() = retry_after;
            // A problem is JSON. What stands before the issuer answers with pages.
            let kind = parts.headers.get(CONTENT_TYPE);
            let kind = kind.and_then(|kind| kind.to_str().ok()).unwrap_or_default();
            let is_json = kind.contains("json");
            if !is_json {
                return Err(AcmeError {
                    retry_after,
                    ..unreachable(&format!("responded with {}", parts.status))
                });
            }
        }
        Ok(Response::from_parts(parts, body))
    }
}

/// What is behind `error`, whose own words only say in which part of the client it came up.
fn cause_of(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.last().map(ToString::to_string).unwrap_or_default()
}

/// The time in a `Retry-After` (RFC 9110, section 10.2.3).
pub(crate) fn retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Timestamp> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    match text.parse() {
        Ok(seconds) => now.checked_add(SignedDuration::from_secs(seconds)).ok(),
        Err(_) => jiff::fmt::rfc2822::parse(text)
            .ok()
            .map(|at| at.timestamp()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_says_when_to_come_again_in_two_ways() {
        let now = Timestamp::UNIX_EPOCH;
        let after = |text: &'static str| {
            let headers = [(RETRY_AFTER, HeaderValue::from_static(text))];
            let at = retry_after(&headers.into_iter().collect(), now);
            at.map(Timestamp::as_second)
        };
        assert_eq!(after("120"), Some(120));
        assert_eq!(after("Thu, 01 Jan 1970 00:10:00 GMT"), Some(600));
        assert_eq!((after("soon"), after("-9223372036854775808")), (None, None));
    }
}
