//! An HTTPS client for services outside the fleet, with a timeout, a response size limit and proxy support.

use std::error::Error;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use hafleet_kit::no_proxy::lists_host;
use http::header::{HeaderValue, USER_AGENT};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connect, HttpConnector};
use hyper_util::client::legacy::{Client, ResponseFuture};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioExecutor;

use crate::ExternalTrust;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest expected responses are certificate chains and OIDC key sets, which take tens of kilobytes.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;
/// Kept short, so that the pool does not reuse an idle connection that the server has already closed.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const USER_AGENT_VALUE: &str = concat!("hafleet/", env!("CARGO_PKG_VERSION"));

type Pool<Connector> = Client<HttpsConnector<Connector>, Full<Bytes>>;

/// A failure to obtain a complete response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{host}: {reason}")]
pub struct HttpsError {
    host: String,
    reason: String,
}

/// A client that rejects plain HTTP and follows no redirects. Clones share their connections.
#[derive(Clone)]
pub struct HttpsClient {
    trust: ExternalTrust,
    proxies: Arc<Matcher>,
    /// The value of `NO_PROXY`, for the entries that [`Matcher`] ignores, such as `*.example.com` and `host:8443`.
    no_proxy: Arc<str>,
    direct: Pool<HttpConnector>,
    /// The pool of connections through the proxy. One pool suffices, because `HTTPS_PROXY` names only one proxy.
    proxied: Arc<OnceLock<Pool<Tunnel<HttpConnector>>>>,
}

impl HttpsClient {
    /// Creates a client that verifies certificates with `trust`, and honours `HTTPS_PROXY` and `NO_PROXY`.
    pub fn new(trust: &ExternalTrust) -> Self {
        let no_proxy = std::env::var("NO_PROXY").or_else(|_| std::env::var("no_proxy"));
        Self {
            trust: trust.clone(),
            proxies: Arc::new(Matcher::from_env()),
            no_proxy: no_proxy.unwrap_or_default().into(),
            direct: pool(trust, tcp_connector()),
            proxied: Arc::default(),
        }
    }

    /// Sends `request`, and returns the response whatever its status.
    ///
    /// # Errors
    /// Fails if the server is unreachable or untrusted, or its response is too slow or too large.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpsError> {
        let host = request.uri().authority().map(ToString::to_string);
        let exchange = async {
            let response = self.start(request).await;
            let (parts, body) = response.map_err(|error| root_cause(&error))?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
            let body = body.map_err(|error| error.to_string())?;
            Ok(Response::from_parts(parts, body.to_bytes()))
        };
        let result = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
        let result = result.unwrap_or_else(|_| Err("request timed out".to_owned()));
        let host = host.unwrap_or_default();
        result.map_err(|reason| HttpsError { host, reason })
    }

    fn start(&self, request: Request<Bytes>) -> ResponseFuture {
        let mut request = request.map(Full::new);
        let headers = request.headers_mut();
        headers.insert(USER_AGENT, HeaderValue::from_static(USER_AGENT_VALUE));
        let uri = request.uri();
        let is_exempt = lists_host(
            &self.no_proxy,
            uri.host().unwrap_or_default(),
            uri.port_u16(),
        );
        let Some(proxy) = self.proxies.intercept(uri).filter(|_| !is_exempt) else {
            return self.direct.request(request);
        };
        let proxied = self.proxied.get_or_init(|| {
            let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp_connector());
            if let Some(credentials) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(credentials.clone());
            }
            pool(&self.trust, tunnel)
        });
        proxied.request(request)
    }
}

fn tcp_connector() -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_connect_timeout(Some(REQUEST_TIMEOUT / 3));
    connector
}

fn pool<Connector>(trust: &ExternalTrust, connector: Connector) -> Pool<Connector>
where
    HttpsConnector<Connector>: Connect + Clone,
{
    let tls = HttpsConnectorBuilder::new().with_tls_config(trust.config());
    Client::builder(TokioExecutor::new())
        .pool_idle_timeout(POOL_IDLE_TIMEOUT)
        .build(tls.https_only().enable_http1().wrap_connector(connector))
}

/// Returns the innermost error's message. hyper's top-level error names only the stage that failed.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.last().map(ToString::to_string).unwrap_or_default()
}
