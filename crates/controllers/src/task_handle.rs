//! The channel between RPC handlers and a leader task.

use hafleet_api::Failure;
use hafleet_state::Fleet;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use crate::fitness::spec_error;

/// A leader task's queue of pending requests (`R`) and its latest status (`S`).
pub struct TaskHandle<R, S> {
    requests: Mutex<Vec<R>>,
    notify: Notify,
    /// `None` while this node is not the leader.
    status: watch::Sender<Option<S>>,
}

impl<R, S> Default for TaskHandle<R, S> {
    fn default() -> Self {
        Self {
            requests: Mutex::default(),
            notify: Notify::default(),
            status: watch::Sender::new(None),
        }
    }
}

impl<R, S> TaskHandle<R, S> {
    /// Queues a request for the task's next round.
    pub fn send(&self, request: R) {
        self.requests.lock().push(request);
        self.notify.notify_one();
    }

    /// Queues a request and waits for the reply. `build_request` must put the given reply channel into the request.
    /// Returns `None` if this node is not the leader or loses leadership.
    pub async fn call<T>(&self, build_request: impl FnOnce(oneshot::Sender<T>) -> R) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.send(build_request(reply));
        response.await.ok()
    }

    pub fn status(&self) -> Option<S>
    where
        S: Clone,
    {
        self.status.borrow().clone()
    }

    /// Drains the queue. If a request is dropped without a reply, its caller assumes that this node is not the leader.
    pub fn take_requests(&self) -> Vec<R> {
        std::mem::take(&mut *self.requests.lock())
    }

    /// Waits until a request is queued. Returns immediately if a request was queued since the last wait. Cancel-safe.
    pub(crate) async fn notified(&self) {
        self.notify.notified().await;
    }

    /// Clears the status and drops all queued requests, so that their callers learn that this node is not the leader.
    pub(crate) fn close(&self) {
        self.set_status(None);
        drop(self.take_requests());
    }

    pub(crate) fn set_status(&self, status: Option<S>) {
        self.status.send_replace(status);
    }
}

/// Returns the retryable error for a leader whose tasks have not started yet, or cannot start.
pub(crate) fn leader_not_ready(fleet: &Fleet) -> Failure {
    let reason = match fleet.view().local_member().and_then(spec_error) {
        Some(_) => "the leader cannot parse the spec (see `hafleet explain spec-unreadable`)",
        None => "the new leader is not ready yet",
    };
    Failure::NoLeader {
        reason: reason.to_owned(),
    }
}
