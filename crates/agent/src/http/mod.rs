//! What machines ask over plain HTTP: whether this node should get traffic, whether its agent lives, the nodes of the fleet, and
//! figures for Prometheus.
//!
//! - [`exposition`]: Prometheus's text formats.
//! - [`statsd`]: the same, for receivers to which figures are pushed.
//! - [`dashboard`]: pages for people.
//! - [`fleet`]: what the agent knows, as figures. [`haproxy`]: HAProxy's statistics, under the [`names`] of its own exporter, as far as
//!   they are [`selection`].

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
use hafleet_changes::Outcomes;
use hafleet_controllers::blocklist::controller::Blocklist;
use hafleet_controllers::certificates::served::ServedCertificates;
use hafleet_controllers::discovery::requests::DiscoveryHandle;
use hafleet_controllers::dns::requests::DnsHandle;
use hafleet_dataplane::LocalNode;
use hafleet_gateways::lb_agent::read_token;
use hafleet_identity::{ConnectionLimits, Credentials, HandshakeCounts, Visitor, Visitors};
use hafleet_model::report::DataPlaneHealth;
use hafleet_model::{Digest, with_causes};
use hafleet_state::Fleet;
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
use selection::Wanted;

/// The handles from which metrics and pages are made.
pub(crate) struct Sources {
    pub(crate) fleet: Fleet,
    pub(crate) local: LocalNode,
    pub(crate) status: StatusSource,
    pub(crate) blocklist: Blocklist,
    pub(crate) served: ServedCertificates,
    pub(crate) discovery: DiscoveryHandle,
    pub(crate) dns: DnsHandle,
    pub(crate) outcomes: Outcomes,
    pub(crate) audit: AuditLog,
    pub(crate) handshakes: Arc<HandshakeCounts>,
    pub(crate) logins: Option<Logins>,
}

/// What the pages are made of.
struct Pages {
    handles: Sources,
    config: HttpConfig,
}

/// Serves the listener until `stop`.
pub(crate) async fn serve(
    listening: Option<(HttpConfig, Port)>,
    handles: Sources,
    credentials: Arc<Credentials>,
    services: Services,
    limits: ConnectionLimits,
    stop: CancellationToken,
) -> Result<(), String> {
    let Some((config, port)) = listening else {
        stop.cancelled().await;
        return Ok(());
    };
    let listener = port.listen().await;
    let tls = config.tls.then_some(&credentials);
    let visitors = Visitors::listen(listener, tls.map(Arc::as_ref), limits, None);
    let visitors = visitors.map_err(|error| with_causes(&error))?;
    tracing::info!(address = %config.listen, tls = config.tls, "listening for HTTP");
    let for_people = handles.logins.clone();
    let for_people = for_people
        .map(|logins| dashboard::router(&config, logins, Arc::clone(&credentials), services));
    let for_machines = router(Pages { handles, config });
    let router = for_machines.merge(for_people.unwrap_or_default());
    hafleet_api::http::serve(visitors, router, stop).await;
    Ok(())
}

fn router(pages: Pages) -> Router {
    let pages = Arc::new(pages);
    // The same names again and again become short however little is done for it.
    let short = CompressionLayer::new().quality(CompressionLevel::Fastest);
    Router::new()
        .route("/metrics", get(metrics).layer(short))
        .route("/sd", get(targets))
        .layer(from_fn_with_state(Arc::clone(&pages), admit))
        // Balancers that ask these can show neither a token nor a certificate, and are told next to nothing.
        .route("/live", get(async || "alive\n"))
        .route("/ready", get(ready))
        .with_state(pages)
}

/// Lets through who may read what the agent knows.
async fn admit(
    State(pages): State<Arc<Pages>>,
    Extension(visitor): Extension<Visitor>,
    request: Request,
    next: Next,
) -> Response {
    match pages.config.refuses(&visitor, request.headers()) {
        None => next.run(request).await,
        Some(why) => (StatusCode::UNAUTHORIZED, format!("{why}\n")).into_response(),
    }
}

impl HttpConfig {
    /// Why a caller is refused; none when they are not.
    fn refuses(&self, visitor: &Visitor, headers: &HeaderMap) -> Option<&'static str> {
        if visitor.caller.is_some() {
            return None;
        }
        if let Some(shown) = headers.get(header::AUTHORIZATION) {
            let shown = shown.to_str().unwrap_or_default();
            // Prometheus names no scheme where it asks `/sd` (2.42, as Debian 12 has it).
            let token = match shown.split_once(' ') {
                Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token,
                _ => shown,
            };
            return self.refuses_token(Digest::of(token.trim().as_bytes()));
        }
        let is_here = visitor.remote.ip().is_loopback() && self.listen.ip().is_loopback();
        let is_page = headers.contains_key(header::ORIGIN) || !is_for_loopback(headers);
        (!is_here || is_page || !self.tokens.is_empty()).then_some(
            "authentication required: send the header Authorization: Bearer TOKEN, or a client certificate of the fleet",
        )
    }

    /// The same of a token that is shown. Which file has a fault, and which fault, is no stranger's business.
    fn refuses_token(&self, shown: Digest) -> Option<&'static str> {
        let mut why = "unknown token";
        for file in &self.tokens {
            match read_token(file) {
                Ok(known) if known == shown => return None,
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(error, "cannot use a file in http.tokens");
                    why = "unknown token, and one of this agent's token files is unusable; see `hafleet status`";
                }
            }
        }
        Some(why)
    }
}

/// Whether this node should get traffic: its HAProxy serves what it was given, and nobody has drained it.
async fn ready(State(pages): State<Arc<Pages>>) -> Response {
    let handles = &pages.handles;
    let view = handles.fleet.view();
    let Some(own) = view.member(&handles.fleet.node) else {
        return unready("this node is still starting");
    };
    let report = &own.report;
    let is_drained = handles
        .fleet
        .overrides
        .holding()
        .nodes
        .contains_key(&handles.fleet.node);
    let has_configuration = report.apply.running().is_some() || report.own_configuration.is_some();
    match report.data_plane.health {
        _ if report.is_witness => unready("this node runs no HAProxy"),
        DataPlaneHealth::Up if is_drained => unready("this node is drained"),
        DataPlaneHealth::Up if has_configuration => "ready\n".into_response(),
        DataPlaneHealth::Up | DataPlaneHealth::Idle => unready("HAProxy has no spec yet"),
        DataPlaneHealth::Down => unready("HAProxy is not serving"),
    }
}

fn unready(why: &str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response()
}

/// The nodes of the fleet, as Prometheus's HTTP service discovery takes them. All have the port of this one.
async fn targets(State(pages): State<Arc<Pages>>) -> Response {
    let handles = &pages.handles;
    let status = handles.status.status(&handles.fleet.view());
    let port = pages.config.listen.port();
    let there = status.nodes.iter().filter(|node| !node.removed);
    let targets = there.filter_map(|node| {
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

/// What the agent knows and what is wanted of HAProxy, in the format that is asked for.
async fn metrics(State(pages): State<Arc<Pages>>, uri: Uri, headers: HeaderMap) -> Response {
    let wanted = match Wanted::read(uri.query().unwrap_or_default()) {
        Ok(wanted) => wanted,
        Err(why) => return (StatusCode::BAD_REQUEST, format!("{why}\n")).into_response(),
    };
    let handles = &pages.handles;
    let format = Format::accepted(&headers);
    let labels = [
        ("fleet", handles.fleet.name.to_string()),
        ("node", handles.fleet.node.to_string()),
    ];
    let mut exposition = Exposition::new(format, &labels);
    fleet::tell(handles, &mut exposition);
    fleet::clients(handles, &mut exposition).await;
    haproxy::tell(&handles.local.renderer.inspector, &wanted, &mut exposition).await;
    let kind = [(header::CONTENT_TYPE, format.content_type())];
    let parts = exposition.finish().into_iter().map(Ok::<_, Infallible>);
    (kind, Body::from_stream(stream::iter(parts))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn visitor(remote: &str) -> Visitor {
        Visitor {
            remote: remote.parse().unwrap(),
            caller: None,
            user: None,
        }
    }

    fn with(name: header::HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().unwrap())])
    }

    #[test]
    fn figures_are_for_this_machine_or_for_who_shows_a_token() {
        let open = HttpConfig {
            listen: "127.0.0.1:7443".parse().unwrap(),
            tls: false,
            tokens: Vec::new(),
            dashboard: false,
        };
        let here = visitor("127.0.0.1:40000");
        assert_eq!(open.refuses(&here, &HeaderMap::new()), None);
        let page = with(header::HOST, "rebound.example.com");
        assert!(open.refuses(&here, &page).is_some());
        let far = HttpConfig {
            listen: "192.0.2.1:7443".parse().unwrap(),
            tls: true,
            ..open.clone()
        };
        assert!(
            far.refuses(&visitor("192.0.2.9:40000"), &HeaderMap::new())
                .is_some()
        );

        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token");
        std::fs::write(&file, "0123456789abcdef0123456789abcdef\n").unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o640);
        std::fs::set_permissions(&file, mode).unwrap();
        let guarded = HttpConfig {
            tokens: vec![file],
            ..open
        };
        let shown = |token: &str| with(header::AUTHORIZATION, &format!("Bearer {token}"));
        let known = shown("0123456789abcdef0123456789abcdef");
        assert_eq!(guarded.refuses(&visitor("192.0.2.9:40000"), &known), None);
        let bare = with(header::AUTHORIZATION, "0123456789abcdef0123456789abcdef");
        assert_eq!(guarded.refuses(&here, &bare), None);
        assert!(
            guarded
                .refuses(&here, &shown("another token of the same length"))
                .is_some()
        );
        assert!(guarded.refuses(&here, &HeaderMap::new()).is_some());

        let for_all = std::os::unix::fs::PermissionsExt::from_mode(0o644);
        std::fs::set_permissions(&guarded.tokens[0], for_all).unwrap();
        let why = guarded.refuses(&here, &known).unwrap();
        assert!(why.contains("hafleet status"), "{why}");
    }
}
