//! The HTTP API of lb-agent, a sidecar that replaced the haproxy.cfg of one HAProxy and reported the server states of
//! one backend. This listener accepts the same requests and serves them for the whole fleet.
//!
//! - `auth` authenticates callers, and `users` lists the local users who may make changes.
//! - `backends` maps server states and merges them across nodes.
//! - `response` defines the JSON responses and the HTTP status of each error.
//!
//! Requests are authorized by the same table as gRPC calls ([`hafleet_api::access`]) and recorded in the same audit
//! log.

mod answer;
mod backends;
mod door;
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
use hafleet_identity::{Caller, Visitor, Visitors};
use hafleet_model::Revision;
use hafleet_model::spec::MAX_SPEC_BYTES;
use hafleet_query::Asked;
use http::{HeaderMap, Method, StatusCode, Uri, header};
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use answer::{Answer, Refusal};
use door::Door;
use hafleet_api::Failure;
use hafleet_api::access;
use hafleet_api::gate::{Gate, Note};

pub use backends::{StateWords, wanted};
pub use door::{Keys, Local, TokenFiles, read_token};
pub use settings::Settings;
pub use users::LocalUsers;

/// Maximum number of configurations being uploaded or applied concurrently.
const MAX_RELOADS: usize = 4;
/// The operations that the agent provides to the lb-agent listener.
#[async_trait]
pub trait LbAgent: Send + Sync + 'static {
    /// Applies a posted configuration to the fleet or to this node, and waits until the local HAProxy runs it. Returns
    /// the new spec revision, or `None` for a node-local configuration.
    ///
    /// # Errors
    /// Fails if the configuration is rejected or cannot be applied. Nothing was changed unless the message says
    /// otherwise.
    async fn configure(&self, posted: Sent) -> Result<Option<Revision>, Failure>;

    /// Gathers the statistics that [`stats_request`] selects for `backend` from the nodes in `scope`.
    async fn servers(&self, backend: &str, scope: Scope) -> Asked;
}

/// A configuration posted to `/reloadHaproxy`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sent {
    /// A complete haproxy.cfg.
    pub configuration: String,
    /// The authenticated caller.
    pub author: String,
    /// The comment for the spec history.
    pub comment: String,
}

/// The nodes to which a request applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub enum Scope {
    #[default]
    #[serde(rename = "fleet")]
    Fleet,
    /// Only the node that received the request.
    #[serde(rename = "node")]
    ThisNode,
}

/// The state shared by all connections.
struct Shared {
    agent: Arc<dyn LbAgent>,
    gate: Gate,
    door: Door,
    settings: Settings,
    body_deadline: Duration,
    reloads: Semaphore,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

/// Serves the lb-agent API until `stop` is cancelled. `body_timeout` limits the time to receive a request body.
pub async fn serve(
    incoming: Visitors,
    agent: Arc<dyn LbAgent>,
    gate: Gate,
    settings: Settings,
    body_timeout: Duration,
    stop: CancellationToken,
) {
    let router = router(agent, gate, settings.keys(), settings, body_timeout);
    hafleet_api::http::serve(incoming, router, stop).await;
}

fn router(
    agent: Arc<dyn LbAgent>,
    gate: Gate,
    auth_config: Keys,
    settings: Settings,
    body_timeout: Duration,
) -> Router {
    let shared = Arc::new(Shared {
        agent,
        door: Door::new(auth_config, gate.credentials()),
        gate,
        settings,
        body_deadline: body_timeout,
        reloads: Semaphore::new(MAX_RELOADS),
    });
    let reload = || post(reload).fallback(|method: Method| wrong_method(method, "POST"));
    Router::new()
        .route("/reloadHaproxy", reload())
        .route("/reload", reload())
        .route(
            "/getBackends",
            get(get_backends)
                .post(get_backends)
                .fallback(|method: Method| wrong_method(method, "GET, POST")),
        )
        .fallback(|uri: Uri| async move { Refusal::unknown_path(uri.path()).answer() })
        .with_state(shared)
}

async fn wrong_method(method: Method, allowed: &'static str) -> Answer {
    Refusal::wrong_method(&method, allowed).answer()
}

async fn reload(
    State(shared): State<Arc<Shared>>,
    Extension(peer): Extension<Visitor>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Answer {
    let result = shared.reload(&peer, &uri, &headers, body).await;
    result.map_or_else(Refusal::answer, |()| {
        Answer::success("Haproxy up to date".into())
    })
}

async fn get_backends(
    State(shared): State<Arc<Shared>>,
    Extension(peer): Extension<Visitor>,
    uri: Uri,
    headers: HeaderMap,
) -> Answer {
    match shared.backends(&peer, &uri, &headers).await {
        Ok(message) => Answer::success(message),
        Err(error) => error.answer(),
    }
}

impl Shared {
    async fn reload(
        &self,
        peer: &Visitor,
        uri: &Uri,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<(), Refusal> {
        let method = match self.settings.scope {
            Scope::Fleet => access::RELOAD_FLEET,
            Scope::ThisNode => access::RELOAD_NODE,
        };
        let caller = self.caller(peer, uri, headers)?;
        // Authorize first, so that a rejected caller does not upload megabytes.
        self.gate.admit_to(&caller, method)?;
        let user = self.door.changing_user(peer, headers);
        let user = self.noting(peer, uri, user)?;
        let Ok(_permit) = self.reloads.try_acquire() else {
            return Err(Refusal::busy(MAX_RELOADS));
        };
        let posted = Sent {
            configuration: self.text(headers, body).await?,
            author: caller.identity.principal.to_string(),
            comment: match user {
                Some(user) => format!("POST {} from {} by {user}", uri.path(), caller.remote),
                None => format!("POST {} from {}", uri.path(), caller.remote),
            },
        };
        let audit = Note::default();
        audit.asked_by(user.unwrap_or_default());
        audit.about(match self.settings.scope {
            Scope::Fleet => "the fleet",
            Scope::ThisNode => "this node",
        });
        let apply = async {
            let revision = self.agent.configure(posted).await?;
            audit.made(revision);
            Ok(())
        };
        Ok(self.gate.note(caller, method, &audit, apply).await?)
    }

    async fn backends(
        &self,
        peer: &Visitor,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<serde_json::Value, Refusal> {
        let caller = self.caller(peer, uri, headers)?;
        self.gate.admit_to(&caller, access::GET_BACKENDS)?;
        let scope = scope(uri)?;
        let backend = &self.settings.default_backend;
        let gathered = async { Ok(self.agent.servers(backend, scope).await) };
        let audit = Note::default();
        let gathered = self.gate.note(caller, access::GET_BACKENDS, &audit, gathered);
        let mut instances = backends::instances(backend, &gathered.await?, self.settings.states)?;
        instances.retain(|instance| instance.instance_id.starts_with(&self.settings.only_prefix));
        serde_json::to_value(instances)
            .map_err(|error| Refusal::from(Failure::Internal(error.to_string())))
    }

    fn caller(&self, peer: &Visitor, uri: &Uri, headers: &HeaderMap) -> Result<Caller, Refusal> {
        self.noting(peer, uri, self.door.caller(peer, headers))
    }

    /// Returns `result`, after recording it in the audit log if it is an error.
    fn noting<T>(
        &self,
        peer: &Visitor,
        uri: &Uri,
        result: Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        result.inspect_err(|error| {
            let message = error.words();
            self.gate.turned_away(peer.remote, uri.path(), message);
        })
    }

    /// Reads the posted configuration, enforcing the size limit and the timeout.
    async fn text(&self, headers: &HeaderMap, body: Body) -> Result<String, Refusal> {
        if let Some(encoding) = headers.get(header::CONTENT_ENCODING)
            && encoding != "identity"
        {
            return Err(Refusal::encoded(encoding));
        }
        let timeout = self.body_deadline;
        let bytes = tokio::time::timeout(timeout, whole(body)).await;
        let bytes = bytes.map_err(|_| Refusal::slow(timeout))??;
        let text = String::from_utf8(bytes).map_err(|error| {
            Refusal::bad_body(&format!("it is not UTF-8: {}", error.utf8_error()))
        })?;
        if text.trim().is_empty() {
            return Err(Refusal::bad_body("it is empty: send the whole haproxy.cfg"));
        }
        let form = "application/x-www-form-urlencoded";
        let is_form = headers.get(header::CONTENT_TYPE).is_some_and(|t| t == form);
        if is_form && !text.trim_end().contains('\n') {
            return Err(Refusal::bad_body(
                "it is one line: curl takes line ends out with --data and -d, and leaves them with --data-binary",
            ));
        }
        Ok(text)
    }
}

/// Reads a body of at most `MAX_SPEC_BYTES`.
async fn whole(body: Body) -> Result<Vec<u8>, Refusal> {
    let mut bytes = Vec::new();
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.next().await {
        let chunk: Bytes = chunk.map_err(|error| Refusal::bad_body(&error.to_string()))?;
        if bytes.len() + chunk.len() > MAX_SPEC_BYTES {
            return Err(Refusal::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("the body is too long: at most {MAX_SPEC_BYTES} bytes are taken"),
            ));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Parses the `scope` query parameter, which defaults to this node.
fn scope(uri: &Uri) -> Result<Scope, Refusal> {
    let mut scope = Scope::ThisNode;
    let query = uri.query().unwrap_or_default();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        scope = match pair {
            "scope=fleet" => Scope::Fleet,
            "scope=node" => Scope::ThisNode,
            other => {
                let other: String = other.chars().take(80).collect();
                return Err(Refusal::new(
                    StatusCode::BAD_REQUEST,
                    format!("{other:?} is not known: scope=node and scope=fleet are"),
                ));
            }
        };
    }
    Ok(scope)
}

#[cfg(test)]
mod tests;
