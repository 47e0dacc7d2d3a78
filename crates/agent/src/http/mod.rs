//! The HTTP listener: readiness and liveness probes, Prometheus metrics and service discovery, and the dashboard.
//!
//! - [`fleet`] exports the agent's metrics, and [`haproxy`] exports HAProxy's statistics.
//! - [`names`] gives those statistics the metric names of HAProxy's built-in exporter, and [`selection`] filters them.
//! - [`exposition`] encodes metrics for Prometheus, and [`statsd`] pushes metrics to StatsD.
//! - [`dashboard`] handles user sessions.

mod catalog;
pub(crate) mod dashboard;
pub(crate) mod exposition;
mod fleet;
mod haproxy;
mod names;
mod selection;
pub(crate) mod statsd;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::IntoResponse as _;
use axum::response::Response;
use axum::routing::get;
use axum::{Json, Router};
use futures_util::stream;
use hafleet_api::http::is_for_loopback;
use hafleet_api::v1::node_status::Liveness;
use hafleet_changes::RolloutOutcomes;
use hafleet_controllers::blocklist::controller::BlocklistHandle;
use hafleet_controllers::certificates::served::LoadedCertificatesSender;
use hafleet_controllers::discovery::requests::DiscoveryHandle;
use hafleet_controllers::dns::requests::DnsHandle;
use hafleet_dataplane::LocalNode;
use hafleet_gateways::lb_agent::read_token;
use hafleet_identity::{ConnectionLimits, Credentials, HandshakeCounts, HttpIncoming, HttpPeer};
use hafleet_model::report::{ApplyState, DataPlaneHealth, ServingFault};
use hafleet_model::{Digest, with_causes};
use hafleet_query::RowKind;
use hafleet_state::{Fleet, Substitutes};
use http::{HeaderMap, StatusCode, Uri, header};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tower_http::CompressionLevel;
use tower_http::compression::CompressionLayer;

use crate::audit::AuditLog;
use crate::config::HttpConfig;
use crate::health::status::StatusSource;
use crate::ports::Port;
use dashboard::{Logins, Services};
use exposition::{Exposition, Format};
use selection::{Scope, ScrapeFilter};

/// The agent components that the HTTP handlers read.
pub(crate) struct HttpHandles {
    pub(crate) fleet: Fleet,
    pub(crate) local: LocalNode,
    pub(crate) status: StatusSource,
    pub(crate) blocklist: BlocklistHandle,
    /// The certificates that the local HAProxy has loaded.
    pub(crate) served: LoadedCertificatesSender,
    pub(crate) discovery: DiscoveryHandle,
    pub(crate) dns: DnsHandle,
    pub(crate) outcomes: RolloutOutcomes,
    pub(crate) audit: AuditLog,
    pub(crate) handshakes: Arc<HandshakeCounts>,
    pub(crate) logins: Option<Logins>,
}

struct HttpState {
    handles: HttpHandles,
    config: HttpConfig,
}

/// Serves HTTP until `stop` is cancelled. If no listener is configured, only waits for `stop`.
pub(crate) async fn serve(
    configured_listener: Option<(HttpConfig, Port)>,
    handles: HttpHandles,
    credentials: Arc<Credentials>,
    services: Services,
    limits: ConnectionLimits,
    stop: CancellationToken,
) -> Result<(), String> {
    let Some((config, port)) = configured_listener else {
        stop.cancelled().await;
        return Ok(());
    };
    let listener = port.listen().await;
    let tls = config.tls.then_some(&credentials);
    // This listener does not authorize local clients by their Unix user, so it needs no UID lookup.
    let uid_lookup = None;
    let acceptor = HttpIncoming::listen(listener, tls.map(Arc::as_ref), limits, uid_lookup);
    let acceptor = acceptor.map_err(|error| with_causes(&error))?;
    tracing::info!(address = %config.listen, tls = config.tls, "listening for HTTP");
    let dashboard_router = handles
        .logins
        .clone()
        .map(|logins| dashboard::router(&config, logins, Arc::clone(&credentials), services));
    let monitoring_router = router(HttpState { handles, config });
    let router = monitoring_router.merge(dashboard_router.unwrap_or_default());
    hafleet_api::http::serve(acceptor, router, stop).await;
    Ok(())
}

fn router(state: HttpState) -> Router {
    let state = Arc::new(state);
    // Metric names are very repetitive, so even the fastest compression level works well.
    let compression = CompressionLayer::new().quality(CompressionLevel::Fastest);
    Router::new()
        .route("/metrics", get(metrics).layer(compression))
        .route("/sd", get(scrape_targets))
        .layer(from_fn_with_state(Arc::clone(&state), authenticate))
        // The routes below need no authentication. Health probes cannot present credentials, and the responses reveal
        // almost nothing.
        .route("/live", get(async || "alive\n"))
        .route("/ready", get(ready))
        .with_state(state)
}

async fn authenticate(
    State(state): State<Arc<HttpState>>,
    Extension(client): Extension<HttpPeer>,
    request: Request,
    next: Next,
) -> Response {
    match state.config.rejection_reason(&client, request.headers()) {
        None => next.run(request).await,
        Some(reason) => (StatusCode::UNAUTHORIZED, format!("{reason}\n")).into_response(),
    }
}

/// Authentication of `/metrics` and `/sd` (service discovery). The methods return `None` if the client may proceed.
impl HttpConfig {
    fn rejection_reason(&self, client: &HttpPeer, headers: &HeaderMap) -> Option<&'static str> {
        let has_client_certificate = client.caller.is_some();
        if has_client_certificate {
            return None;
        }
        if let Some(authorization) = headers.get(header::AUTHORIZATION) {
            let authorization = authorization.to_str().unwrap_or_default();
            // Prometheus 2.42 (Debian 12) omits the scheme in requests to `/sd`.
            let token = match authorization.split_once(' ') {
                Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token,
                _ => authorization,
            };
            return self.token_rejection_reason(Digest::of(token.trim().as_bytes()));
        }
        // A client may omit credentials if both it and the listener are on loopback, and no tokens are configured.
        // A request that a web page may have triggered still needs credentials: an `Origin` header suggests CSRF, and a
        // non-loopback `Host` header suggests DNS rebinding.
        let is_local = client.remote.ip().is_loopback() && self.listen.ip().is_loopback();
        let is_browser = headers.contains_key(header::ORIGIN) || !is_for_loopback(headers);
        let may_omit_credentials = is_local && !is_browser && self.tokens.is_empty();
        (!may_omit_credentials).then_some(
            "authentication required: send the header Authorization: Bearer TOKEN, or a client certificate of the fleet",
        )
    }

    /// Returns the reason to reject a token. Errors in token files are logged, not disclosed to the client.
    fn token_rejection_reason(&self, presented: Digest) -> Option<&'static str> {
        let mut reason = "unknown token";
        for file in &self.tokens {
            match read_token(file) {
                Ok(known) if known == presented => return None,
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(error, "cannot use a file in http.tokens");
                    reason = "unknown token, and one of this agent's token files is unusable; see `hafleet status`";
                }
            }
        }
        Some(reason)
    }
}

/// Responds with 200 if HAProxy is serving a configuration and the node is not drained.
///
/// With `?servers`, responds with 200 if the node should get clients. Plain `/ready` ignores the servers, because Auto
/// Scaling groups terminate the machines on which it fails.
async fn ready(State(state): State<Arc<HttpState>>, uri: Uri) -> Response {
    let handles = &state.handles;
    let view = handles.fleet.view();
    let Some(local_member) = view.member(&handles.fleet.node) else {
        return unready("this node is still starting");
    };
    let report = &local_member.report;
    let is_drained = handles
        .fleet
        .overrides
        .unexpired()
        .nodes
        .contains_key(&handles.fleet.node);
    let mut parameters = uri.query().unwrap_or_default().split('&');
    if parameters.any(|parameter| parameter.split('=').next() == Some("servers")) {
        let is_needed = || {
            matches!(
                handles.fleet.substitutes_for(&report.id),
                Substitutes::Failing(_)
            )
        };
        // A suspicion alone moves no clients.
        return match report.serving_fault().filter(|fault| {
            !matches!(
                fault,
                ServingFault::Suspect | ServingFault::LacksDescriptors
            )
        }) {
            Some(fault) => unready(&fault.to_string()),
            None if is_drained && !is_needed() => unready("this node is drained"),
            None => "ready\n".into_response(),
        };
    }
    // While a spec is being applied, HAProxy keeps serving the previous one.
    let has_configuration = report.apply.running().is_some()
        || matches!(report.apply, ApplyState::Applying { .. })
        || report.local_config.is_some();
    match report.data_plane.health {
        _ if report.is_witness => unready("this node runs no HAProxy"),
        DataPlaneHealth::Up if is_drained => unready("this node is drained"),
        DataPlaneHealth::Up if has_configuration => "ready\n".into_response(),
        DataPlaneHealth::Up | DataPlaneHealth::Idle => unready("HAProxy has no spec yet"),
        DataPlaneHealth::Down => unready("HAProxy is not serving"),
    }
}

fn unready(reason: &str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response()
}

/// Lists the nodes for Prometheus HTTP service discovery. Assumes that all nodes use this node's HTTP port.
async fn scrape_targets(State(state): State<Arc<HttpState>>) -> Response {
    let handles = &state.handles;
    let status = handles.status.status(&handles.fleet.view());
    let port = state.config.listen.port();
    let members = status.nodes.iter().filter(|node| !node.removed);
    let targets = members.filter_map(|node| {
        let address: SocketAddr = node.address.parse().ok()?;
        Some(json!({
            "targets": [SocketAddr::new(address.ip(), port).to_string()],
            "labels": {
                "__meta_hafleet_fleet": status.fleet,
                "__meta_hafleet_node": node.id,
                "__meta_hafleet_zone": node.zone,
                "__meta_hafleet_live": (node.liveness() == Liveness::Live).to_string(),
            },
        }))
    });
    Json(targets.collect::<Vec<_>>()).into_response()
}

async fn metrics(State(state): State<Arc<HttpState>>, uri: Uri, headers: HeaderMap) -> Response {
    let filter = match ScrapeFilter::parse(uri.query().unwrap_or_default()) {
        Ok(filter) => filter,
        Err(reason) => return (StatusCode::BAD_REQUEST, format!("{reason}\n")).into_response(),
    };
    let handles = &state.handles;
    let format = Format::negotiate(&headers);
    let labels = [
        ("fleet", handles.fleet.name.to_string()),
        ("node", handles.fleet.node.to_string()),
    ];
    let mut exposition = Exposition::new(format, &labels);
    fleet::write_metrics(handles, &mut exposition);
    fleet::write_client_metrics(handles, &mut exposition).await;
    haproxy::write_metrics(&handles.local.renderer.inspector, &filter, &mut exposition).await;
    // This metric grows with the number of backends, so the filters for HAProxy's metrics also apply to it.
    if filter.has_scope(Scope::Rows(RowKind::Backend)) {
        fleet::write_response_times(handles, &mut exposition);
    }
    let content_type = [(header::CONTENT_TYPE, format.content_type())];
    let chunks = exposition.finish().into_iter().map(Ok::<_, Infallible>);
    (content_type, Body::from_stream(stream::iter(chunks))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(remote: &str) -> HttpPeer {
        HttpPeer {
            remote: remote.parse().unwrap(),
            caller: None,
            uid: None,
        }
    }

    fn single_header(name: header::HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().unwrap())])
    }

    #[test]
    fn metrics_require_loopback_or_token() {
        let loopback = HttpConfig {
            listen: "127.0.0.1:7443".parse().unwrap(),
            tls: false,
            tokens: Vec::new(),
            dashboard: false,
        };
        let local = client("127.0.0.1:40000");
        // Without tokens, only a local scraper on a loopback listener is accepted.
        assert_eq!(loopback.rejection_reason(&local, &HeaderMap::new()), None);
        let dns_rebinding = single_header(header::HOST, "rebound.example.com");
        assert!(loopback.rejection_reason(&local, &dns_rebinding).is_some());
        let public = HttpConfig {
            listen: "192.0.2.1:7443".parse().unwrap(),
            tls: true,
            ..loopback.clone()
        };
        assert!(
            public
                .rejection_reason(&client("192.0.2.9:40000"), &HeaderMap::new())
                .is_some()
        );

        // With a token file, even a local client must authenticate.
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token");
        std::fs::write(&file, "0123456789abcdef0123456789abcdef\n").unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o640);
        std::fs::set_permissions(&file, mode).unwrap();
        let with_token = HttpConfig {
            tokens: vec![file],
            ..loopback
        };
        let bearer = |token: &str| single_header(header::AUTHORIZATION, &format!("Bearer {token}"));
        let valid_token = bearer("0123456789abcdef0123456789abcdef");
        assert_eq!(
            with_token.rejection_reason(&client("192.0.2.9:40000"), &valid_token),
            None
        );
        let without_scheme =
            single_header(header::AUTHORIZATION, "0123456789abcdef0123456789abcdef");
        assert_eq!(with_token.rejection_reason(&local, &without_scheme), None);
        assert!(
            with_token
                .rejection_reason(&local, &bearer("another token of the same length"))
                .is_some()
        );
        assert!(
            with_token
                .rejection_reason(&local, &HeaderMap::new())
                .is_some()
        );

        // A token file that other users can read is not used.
        let world_readable = std::os::unix::fs::PermissionsExt::from_mode(0o644);
        std::fs::set_permissions(&with_token.tokens[0], world_readable).unwrap();
        let reason = with_token.rejection_reason(&local, &valid_token).unwrap();
        assert!(reason.contains("hafleet status"), "{reason}");
    }
}
