//! Live updates, which send the changed parts of an open page as server-sent events.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Path, RawQuery};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use http::StatusCode;
use serde_json::json;
use tokio::time::sleep;

use crate::fields::Fields;
use crate::fleet::{Refused, Seen};
use crate::page::{Tab, unanswered};
use crate::visit::Visit;

const PAUSE: Duration = Duration::from_secs(2);

/// The state of one browser's event stream.
struct Follower {
    visit: Arc<Visit>,
    tab: Tab,
    query: Fields,
    /// The HTML last sent for each element ID.
    sent: BTreeMap<String, String>,
    ready: VecDeque<Event>,
    is_first: bool,
    /// The snapshot from which the parts were last rendered.
    of: Option<Arc<Seen>>,
}

/// Streams the live parts of the page `tab`. All parts are sent first, because a browser that was suspended may have
/// stale ones. After that, only changed parts are sent.
pub(crate) async fn follow(
    Extension(browser): Extension<Arc<Visit>>,
    Path(tab): Path<String>,
    RawQuery(query): RawQuery,
) -> Response {
    let Some(tab) = Tab::read(&tab) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let state = Follower {
        visit: browser,
        tab,
        query: Fields::read(query.unwrap_or_default().as_bytes()),
        sent: BTreeMap::new(),
        ready: VecDeque::new(),
        is_first: true,
        of: None,
    };
    let events = stream::unfold(state, |mut state| async move {
        while state.ready.is_empty() {
            if !std::mem::take(&mut state.is_first) {
                sleep(PAUSE).await;
            }
            if !state.visit.goes_on() {
                // The browser reconnects once and is then rejected.
                return None;
            }
            state.look().await;
        }
        let event = state.ready.pop_front()?;
        Some((Ok::<_, Infallible>(event), state))
    });
    Sse::new(events).into_response()
}

impl Follower {
    fn away(&mut self, error: &Refused) {
        // Render the page again once an agent responds, because the displayed data is stale by then.
        self.of = None;
        let message = serde_json::Value::from(unanswered(error)).to_string();
        self.ready
            .push_back(Event::default().event("away").data(message));
    }

    async fn look(&mut self) {
        let event = |name: &str, data: serde_json::Value| {
            Event::default().event(name).data(data.to_string())
        };
        let snapshot = match self.visit.session.fleet.seen().await {
            Ok(snapshot) => snapshot,
            Err(error) => return self.away(&error),
        };
        let is_unchanged = self.of.as_ref().is_some_and(|last| Arc::ptr_eq(last, &snapshot));
        self.of = Some(snapshot);
        // The audit page is not refreshed, because each read of the audit log adds an entry to it.
        if is_unchanged || self.tab == Tab::Audit {
            self.ready.push_back(event("seen", json!(true)));
            return;
        }
        let page = match self.visit.session.page(self.tab, &self.query).await {
            Ok(page) => page,
            Err(error) => return self.away(&error),
        };
        for (id, html) in page.parts.0 {
            if self.sent.get(&id) != Some(&html) {
                self.ready.push_back(event("part", json!([id, html])));
                self.sent.insert(id, html);
            }
        }
        self.ready.push_back(event("seen", json!(true)));
    }
}
