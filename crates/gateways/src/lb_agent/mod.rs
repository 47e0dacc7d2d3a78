//! Emulates the HTTP API of lb-agent. That tool was a sidecar for a single HAProxy: clients used it to upload a new
//! haproxy.cfg and to read the server states of one backend. This listener serves the same requests for a whole fleet.
//!
//! - `auth` authenticates callers, and `users` lists the Unix users who may make changes without credentials.
//! - `backends` converts HAProxy's server states to lb-agent's format, and merges them across nodes.
//! - `response` defines the JSON responses and the HTTP status of each error.
//!
//! Requests are authorized by the same table as gRPC calls ([`hafleet_api::access`]) and recorded in the same audit
//! log.

mod auth;
mod backends;
mod response;
mod settings;
mod users;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, State};
use axum::routing::{get, post};
use futures_util::StreamExt as _;
use hafleet_identity::{Caller, HttpIncoming, HttpPeer};
use hafleet_model::spec::MAX_SPEC_BYTES;
use hafleet_model::{DocumentKind, Revision};
use hafleet_query::GatheredResults;
use http::{HeaderMap, Method, StatusCode, Uri, header};
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use auth::Authenticator;
use hafleet_api::Failure;
use hafleet_api::access;
use hafleet_api::gate::{AuditContext, Gate};
use response::{JsonResponse, RequestError};

pub use auth::{AuthConfig, LoopbackIdentity, TokenFiles, read_token};
pub use backends::{StateFormat, stats_request};
pub use settings::Settings;
pub use users::LocalUsers;

/// Maximum number of configurations being uploaded or applied concurrently.
const MAX_CONCURRENT_RELOADS: usize = 4;
/// Length at which error messages truncate a query parameter.
const MAX_QUOTED_CHARS: usize = 80;

/// The operations that the hafleet agent provides to this listener.
#[async_trait]
pub trait LbAgent: Send + Sync + 'static {
    /// Applies a posted configuration to the fleet or to this node, and waits until the local HAProxy runs it. Returns
    /// the new spec revision, or `None` for a node-local configuration.
    ///
    /// # Errors
    /// Fails if the configuration is rejected or cannot be applied. A failed call may already have made a change, and
    /// the error message then reports that change.
    async fn configure(&self, posted: PostedConfig) -> Result<Option<Revision>, Failure>;

    /// Queries the nodes in `scope` for the server statistics of `backend`. [`stats_request`] builds the query.
    async fn server_stats(&self, backend: &str, scope: Scope) -> GatheredResults;
}

/// A configuration posted to `/reloadHaproxy`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostedConfig {
    /// A complete haproxy.cfg.
    pub configuration: String,
    pub author: String,
    pub comment: String,
}

/// The nodes to which a request applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub enum Scope {
    #[default]
    #[serde(rename = "fleet")]
    Fleet,
    #[serde(rename = "node")]
    ThisNode,
}

struct ListenerState {
    agent: Arc<dyn LbAgent>,
    gate: Gate,
    authenticator: Authenticator,
    settings: Settings,
    body_timeout: Duration,
    reload_permits: Semaphore,
}

impl fmt::Debug for ListenerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ListenerState")
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

/// Serves the lb-agent API until `stop` is cancelled. `body_timeout` limits the time to receive a request body.
pub async fn serve(
    incoming: HttpIncoming,
    agent: Arc<dyn LbAgent>,
    gate: Gate,
    settings: Settings,
    body_timeout: Duration,
    stop: CancellationToken,
) {
    let router = router(agent, gate, settings.auth_config(), settings, body_timeout);
    hafleet_api::http::serve(incoming, router, stop).await;
}

/// Builds the routes. `auth_config` normally derives from `settings`, but is a parameter so that tests can override it.
fn router(
    agent: Arc<dyn LbAgent>,
    gate: Gate,
    auth_config: AuthConfig,
    settings: Settings,
    body_timeout: Duration,
) -> Router {
    let state = Arc::new(ListenerState {
        agent,
        authenticator: Authenticator::new(auth_config, gate.credentials()),
        gate,
        settings,
        body_timeout,
        reload_permits: Semaphore::new(MAX_CONCURRENT_RELOADS),
    });
    let reload_route = || post(reload).fallback(|method: Method| wrong_method(method, "POST"));
    Router::new()
        .route("/reloadHaproxy", reload_route())
        .route("/reload", reload_route())
        .route(
            "/getBackends",
            get(get_backends)
                .post(get_backends)
                .fallback(|method: Method| wrong_method(method, "GET, POST")),
        )
        .fallback(|uri: Uri| async move { RequestError::unknown_path(uri.path()).into_json() })
        .with_state(state)
}

async fn wrong_method(method: Method, allowed: &'static str) -> JsonResponse {
    RequestError::wrong_method(&method, allowed).into_json()
}

async fn reload(
    State(state): State<Arc<ListenerState>>,
    Extension(peer): Extension<HttpPeer>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> JsonResponse {
    let result = state.reload(&peer, &uri, &headers, body).await;
    result.map_or_else(RequestError::into_json, |()| {
        JsonResponse::success("Haproxy up to date".into())
    })
}

async fn get_backends(
    State(state): State<Arc<ListenerState>>,
    Extension(peer): Extension<HttpPeer>,
    uri: Uri,
    headers: HeaderMap,
) -> JsonResponse {
    match state.list_servers(&peer, &uri, &headers).await {
        Ok(message) => JsonResponse::success(message),
        Err(error) => error.into_json(),
    }
}

impl ListenerState {
    /// Handles `/reloadHaproxy`: applies the posted configuration to the fleet or to this node.
    async fn reload(
        &self,
        peer: &HttpPeer,
        uri: &Uri,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<(), RequestError> {
        let access_method = match self.settings.scope {
            Scope::Fleet => access::RELOAD_FLEET,
            Scope::ThisNode => access::RELOAD_NODE,
        };
        let caller = self.authenticate(peer, uri, headers)?;
        // Authorize first, so that a rejected caller does not upload megabytes.
        self.gate.authorize(&caller, access_method)?;
        let authorization = self.authenticator.authorize_local_user(peer, headers);
        let local_user = self.audit_rejection(peer, uri, authorization)?;
        let Ok(_permit) = self.reload_permits.try_acquire() else {
            return Err(RequestError::busy(MAX_CONCURRENT_RELOADS));
        };
        let posted = PostedConfig {
            configuration: self.read_config(headers, body).await?,
            author: caller.identity.principal.to_string(),
            comment: match local_user {
                Some(local_user) => {
                    format!("POST {} from {} by {local_user}", uri.path(), caller.remote)
                }
                None => format!("POST {} from {}", uri.path(), caller.remote),
            },
        };
        let audit = AuditContext::default();
        audit.set_user(local_user.unwrap_or_default());
        audit.set_subject(match self.settings.scope {
            Scope::Fleet => "the fleet",
            Scope::ThisNode => "this node",
        });
        let apply = async {
            let revision = self.agent.configure(posted).await?;
            audit.set_revision(DocumentKind::Spec, revision);
            Ok::<_, Failure>(())
        };
        Ok(self
            .gate
            .run_audited(caller, access_method, &audit, apply)
            .await?)
    }

    /// Handles `/getBackends`. Despite its name, that path lists the servers of `lb_agent.default_backend`.
    async fn list_servers(
        &self,
        peer: &HttpPeer,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<serde_json::Value, RequestError> {
        let caller = self.authenticate(peer, uri, headers)?;
        self.gate.authorize(&caller, access::GET_BACKENDS)?;
        let scope = parse_scope(uri)?;
        let backend = &self.settings.default_backend;
        let gather = async { Ok::<_, Failure>(self.agent.server_stats(backend, scope).await) };
        let audit = AuditContext::default();
        let gathered = self
            .gate
            .run_audited(caller, access::GET_BACKENDS, &audit, gather)
            .await?;
        let mut servers = backends::instances(backend, &gathered, self.settings.states)?;
        servers.retain(|instance| instance.instance_id.starts_with(&self.settings.only_prefix));
        serde_json::to_value(servers)
            .map_err(|error| RequestError::from(Failure::Internal(error.to_string())))
    }

    fn authenticate(
        &self,
        peer: &HttpPeer,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<Caller, RequestError> {
        self.audit_rejection(peer, uri, self.authenticator.authenticate(peer, headers))
    }

    /// Records any error in the audit log, and returns `result` unchanged.
    fn audit_rejection<T>(
        &self,
        peer: &HttpPeer,
        uri: &Uri,
        result: Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        result.inspect_err(|error| {
            let message = error.message();
            self.gate.record_rejection(peer.remote, uri.path(), message);
        })
    }

    async fn read_config(&self, headers: &HeaderMap, body: Body) -> Result<String, RequestError> {
        if let Some(encoding) = headers.get(header::CONTENT_ENCODING)
            && encoding != "identity"
        {
            return Err(RequestError::unsupported_encoding(encoding));
        }
        let timeout = self.body_timeout;
        let bytes = tokio::time::timeout(timeout, read_body(body)).await;
        let bytes = bytes.map_err(|_| RequestError::body_timeout(timeout))??;
        let text = String::from_utf8(bytes).map_err(|error| {
            RequestError::bad_body(&format!("it is not UTF-8: {}", error.utf8_error()))
        })?;
        if text.trim().is_empty() {
            return Err(RequestError::bad_body(
                "it is empty; send the whole haproxy.cfg",
            ));
        }
        // Reject uploads made with `curl --data`, because that option strips newlines and corrupts the configuration.
        // Such an upload is a single line with the content type of a form.
        let form_content_type = "application/x-www-form-urlencoded";
        let is_form = headers
            .get(header::CONTENT_TYPE)
            .is_some_and(|value| value == form_content_type);
        if is_form && !text.trim_end().contains('\n') {
            return Err(RequestError::bad_body(
                "it is a single line; use curl's --data-binary, because --data and -d remove line breaks",
            ));
        }
        Ok(text)
    }
}

async fn read_body(body: Body) -> Result<Vec<u8>, RequestError> {
    let mut bytes = Vec::new();
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.next().await {
        let chunk: Bytes = chunk.map_err(|error| RequestError::bad_body(&error.to_string()))?;
        if bytes.len() + chunk.len() > MAX_SPEC_BYTES {
            return Err(RequestError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("the request body exceeds the limit of {MAX_SPEC_BYTES} bytes"),
            ));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Parses the `scope` query parameter of `/getBackends`, which defaults to this node. The `lb_agent.scope` setting
/// applies only to reloads.
fn parse_scope(uri: &Uri) -> Result<Scope, RequestError> {
    let mut scope = Scope::ThisNode;
    let query = uri.query().unwrap_or_default();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        scope = match pair {
            "scope=fleet" => Scope::Fleet,
            "scope=node" => Scope::ThisNode,
            other => {
                let other: String = other.chars().take(MAX_QUOTED_CHARS).collect();
                return Err(RequestError::new(
                    StatusCode::BAD_REQUEST,
                    format!("unknown parameter {other:?}: use scope=node or scope=fleet"),
                ));
            }
        };
    }
    Ok(scope)
}

#[cfg(test)]
mod tests;
