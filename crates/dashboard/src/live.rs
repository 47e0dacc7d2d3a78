//! Keeps an open page up to date by sending its changed *fragments* (HTML elements with an ID) as server-sent events.
//!
//! `live.js` handles the three events below. Do not rename the events, because users' scripts may rely on them.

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
use tokio::time::{Instant, sleep};

use crate::browser_session::BrowserSession;
use crate::client::{RequestError, Snapshot};
use crate::fields::Fields;
use crate::page::{Tab, unavailable_message};
use crate::pages::traffic;
use crate::traffic_watch::TrafficWatch;

/// Carries the element ID and the new HTML of one fragment.
const FRAGMENT_EVENT: &str = "part";
/// Follows every successful poll, and confirms that the page is up to date.
const HEARTBEAT_EVENT: &str = "seen";
/// Carries the error message of a failed poll.
const UNAVAILABLE_EVENT: &str = "away";

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(1);

/// The state of one browser's event stream.
struct PageStream {
    browser: Arc<BrowserSession>,
    tab: Tab,
    query: Fields,
    /// The HTML last sent for each element ID.
    sent: BTreeMap<String, String>,
    pending: VecDeque<Event>,
    is_first_poll: bool,
    last_snapshot: Option<Arc<Snapshot>>,
    /// The `WatchTraffic` stream and the requests received from it. Only the Traffic page opens the stream.
    traffic_watch: TrafficWatch,
}

/// Streams the changed fragments of the page `tab`. A new stream first sends all fragments, because the browser may be
/// reconnecting with a stale page, for example after the computer wakes from sleep.
pub(crate) async fn stream_updates(
    Extension(browser): Extension<Arc<BrowserSession>>,
    Path(tab): Path<String>,
    RawQuery(query): RawQuery,
) -> Response {
    let Some(tab) = Tab::from_path(&tab) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let state = PageStream {
        browser,
        tab,
        query: Fields::parse(query.unwrap_or_default().as_bytes()),
        sent: BTreeMap::new(),
        pending: VecDeque::new(),
        is_first_poll: true,
        last_snapshot: None,
        traffic_watch: TrafficWatch::new(),
    };
    let events = stream::unfold(state, |mut state| async move {
        let event = state.next_event().await?;
        Some((Ok::<_, Infallible>(event), state))
    });
    Sse::new(events).into_response()
}

impl PageStream {
    async fn next_event(&mut self) -> Option<Event> {
        while self.pending.is_empty() {
            if !self.is_first_poll {
                self.wait_for_next_poll().await;
            }
            self.is_first_poll = false;
            if !self.browser.is_active() {
                // End the stream. The browser then reconnects, and authentication rejects that request.
                return None;
            }
            self.queue_updates().await;
        }
        self.pending.pop_front()
    }

    /// Waits until the next poll is due. For the Traffic page, reads live traffic from the agent in the meantime.
    async fn wait_for_next_poll(&mut self) {
        let session = &self.browser.session;
        let may_watch = |snapshot: &Arc<Snapshot>| traffic::is_available_to(session, snapshot);
        if self.tab == Tab::Traffic && self.last_snapshot.as_ref().is_some_and(may_watch) {
            let deadline = Instant::now() + TRAFFIC_INTERVAL;
            self.traffic_watch
                .receive_until(&session.fleet, &self.query, deadline)
                .await;
        } else {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn queue_error(&mut self, error: &RequestError) {
        // Force a new render once an agent responds again, because the displayed data is stale by then.
        self.last_snapshot = None;
        let message = serde_json::Value::from(unavailable_message(error)).to_string();
        self.pending
            .push_back(Event::default().event(UNAVAILABLE_EVENT).data(message));
    }

    /// Polls the fleet, and queues an event for each changed fragment, followed by a heartbeat.
    async fn queue_updates(&mut self) {
        let event = |name: &str, data: serde_json::Value| {
            Event::default().event(name).data(data.to_string())
        };
        let snapshot = match self.browser.session.fleet.snapshot().await {
            Ok(snapshot) => snapshot,
            Err(error) => return self.queue_error(&error),
        };
        let is_unchanged = self
            .last_snapshot
            .as_ref()
            .is_some_and(|last| Arc::ptr_eq(last, &snapshot));
        self.last_snapshot = Some(snapshot);

        // The Traffic page changes even if the snapshot does not. The Audit page is never refreshed, because reading
        // the audit log is itself audited.
        let has_new_data = !is_unchanged || self.tab == Tab::Traffic;
        if !has_new_data || self.tab == Tab::Audit {
            self.pending.push_back(event(HEARTBEAT_EVENT, json!(true)));
            return;
        }

        let session = &self.browser.session;
        let page = match session
            .page(self.tab, &self.query, &self.traffic_watch.traffic)
            .await
        {
            Ok(page) => page,
            Err(error) => return self.queue_error(&error),
        };
        for (id, html) in page.fragments.0 {
            if self.sent.get(&id) != Some(&html) {
                self.pending
                    .push_back(event(FRAGMENT_EVENT, json!([id, html])));
                self.sent.insert(id, html);
            }
        }
        self.pending.push_back(event(HEARTBEAT_EVENT, json!(true)));
    }
}
