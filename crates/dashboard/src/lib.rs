//! The web dashboard. Its server-rendered pages show and change the fleet. They make the same gRPC calls as the CLI,
//! with the signed-in user's permissions.
//!
//! Both `hafleet dashboard` and the agent's HTTP listener serve [`router`]. Each of these hosts implements two traits:
//! [`SessionProvider`] maps login links and client certificates to a [`Session`]. [`Connector`] connects to an agent.
//!
//! - `auth` and `browser_session` sign browsers in and reject cross-site requests.
//! - `client` calls the agents and caches the fleet's state.
//! - `pages` renders each tab, using the layout in `page` and the helpers in `formatting`.
//! - `change` handles forms, and `notice` shows their results.
//! - `live` streams page updates as server-sent events. `traffic_watch` collects live traffic for the Traffic page.
//! - `completion` suggests fields and values in the spec editor.

mod auth;
mod browser_session;
mod change;
mod client;
mod completion;
mod fields;
mod formatting;
mod live;
mod notice;
mod page;
mod pages;
mod session;
mod traffic_watch;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, Path, RawQuery};
use axum::middleware::from_fn_with_state;
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use http::{StatusCode, header};
use tower::Layer as _;

pub use auth::{Authenticator, SessionProvider, login_path, new_secret};
pub use client::Cache;
pub use session::{Connection, Connector, DashboardUser, Session, connection};

use browser_session::BrowserSession;
use fields::Fields;
use page::{Tab, layout};
use traffic_watch::LiveTraffic;

/// Returns the dashboard's routes, protected by `authenticator`.
pub fn router(authenticator: Arc<Authenticator>) -> Router {
    let pages = Router::new()
        .route("/", get(|| async { Redirect::to("fleet") }))
        .route("/{tab}", get(show))
        .route("/live/{tab}", get(live::stream_updates))
        .route("/spec", get(show_spec).post(pages::spec::submit))
        .route("/spec/check", post(pages::spec::check))
        .route("/spec/fits", post(completion::list))
        .route("/do/{action}", post(change::handle_action))
        .route(
            "/style.css",
            get(|| async { asset("text/css", include_str!("../assets/style.css")) }),
        )
        .route(
            "/live.js",
            get(|| async { asset("text/javascript", include_str!("../assets/live.js")) }),
        )
        .route(
            "/door.js",
            get(|| async { asset("text/javascript", include_str!("../assets/door.js")) }),
        );
    Router::new().fallback_service(from_fn_with_state(authenticator, auth::guard).layer(pages))
}

fn asset(content_type: &'static str, text: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}

/// Serves `GET /spec`, which needs its own route because that path also accepts `POST`.
async fn show_spec(browser: Extension<Arc<BrowserSession>>, query: RawQuery) -> Response {
    show(browser, Path("spec".to_owned()), query).await
}

async fn show(
    Extension(browser): Extension<Arc<BrowserSession>>,
    Path(tab): Path<String>,
    RawQuery(query): RawQuery,
) -> Response {
    let Some(tab) = Tab::from_path(&tab) else {
        return (StatusCode::NOT_FOUND, "page not found").into_response();
    };
    let query = Fields::parse(query.unwrap_or_default().as_bytes());
    if tab == Tab::Backends
        && let Ok(snapshot) = browser.session.fleet.snapshot().await
        && let Some(location) = pages::backends::redirect_target(&snapshot, &query)
    {
        return Redirect::to(&location).into_response();
    }
    let page = browser
        .session
        .page(tab, &query, &LiveTraffic::default())
        .await;
    Html(layout(&browser, tab, page)).into_response()
}
