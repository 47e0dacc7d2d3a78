//! The fleet on pages in a browser. They say what `hafleet status` says and do what its commands do, by the same calls, in the name
//! of whoever opened them.
//!
//! - `door`: who may come in: a browser that was let in, and no other site. `visit`: until when. `session`: in whose name it asks.
//! - `fleet`: what is asked of the agents. `change`: what forms have them do. `notice`: what came of it.
//! - `pages`: one for each subject. `fits`: what the spec may say at a place.
//!   `page`: what they have in common. `words`: figures and times.
//! - `live`: parts of a page, sent anew when they change.

mod change;
mod door;
mod fields;
mod fits;
mod fleet;
mod live;
mod notice;
mod page;
mod pages;
mod session;
mod visit;
mod words;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, Path, RawQuery};
use axum::middleware::from_fn_with_state;
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use http::{StatusCode, header};
use tower::Layer as _;

pub use door::{Door, Host, link, new_secret};
pub use fleet::Cache;
pub use session::{Connect, Connection, Person, Session, connection};

use fields::Fields;
use page::{Tab, frame};
use visit::Visit;

/// The pages behind `door`.
pub fn router(door: Arc<Door>) -> Router {
    let pages = Router::new()
        .route("/", get(|| async { Redirect::to("fleet") }))
        .route("/{tab}", get(show))
        .route("/live/{tab}", get(live::follow))
        .route("/spec", get(show_spec).post(pages::spec::write))
        .route("/spec/check", post(pages::spec::check))
        .route("/spec/fits", post(fits::list))
        .route("/do/{action}", post(change::carry_out))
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
    Router::new().fallback_service(from_fn_with_state(door, door::guard).layer(pages))
}

fn asset(kind: &'static str, text: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}

/// The same for the page that takes forms, too.
async fn show_spec(visit: Extension<Arc<Visit>>, query: RawQuery) -> Response {
    show(visit, Path("spec".to_owned()), query).await
}

async fn show(
    Extension(visit): Extension<Arc<Visit>>,
    Path(tab): Path<String>,
    RawQuery(query): RawQuery,
) -> Response {
    let Some(tab) = Tab::read(&tab) else {
        return (StatusCode::NOT_FOUND, "page not found").into_response();
    };
    let query = Fields::read(query.unwrap_or_default().as_bytes());
    if tab == Tab::Backends
        && let Ok(seen) = visit.session.fleet.seen().await
        && let Some(address) = pages::backends::lead_on(&seen, &query)
    {
        return Redirect::to(&address).into_response();
    }
    let page = visit.session.page(tab, &query).await;
    Html(frame(&visit, tab, page)).into_response()
}
