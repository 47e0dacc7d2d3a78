//! The way from API calls to a loop that works while this node leads: requests to the loop, and its status.

use hafleet_api::Failure;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

/// Requests that wait for the loop, and what it last said of itself.
pub struct TaskHandle<R, S> {
    requests: Mutex<Vec<R>>,
    asked: Notify,
    /// None while this node does not lead.
    status: watch::Sender<Option<S>>,
}

impl<R, S> Default for TaskHandle<R, S> {
    fn default() -> Self {
        Self {
            requests: Mutex::default(),
            asked: Notify::default(),
            status: watch::Sender::new(None),
        }
    }
}

impl<R, S> TaskHandle<R, S> {
    /// Leaves a request for the loop's next round.
    pub fn ask(&self, request: R) {
        self.requests.lock().push(request);
        self.asked.notify_one();
    }

    /// Does the same, and waits for the answer; none where the loop does not lead, or no longer.
    pub async fn answer<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> R) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.ask(request(reply));
        answer.await.ok()
    }

    /// What the loop last said of itself; none while this node does not lead.
    pub fn status(&self) -> Option<S>
    where
        S: Clone,
    {
        self.status.borrow().clone()
    }

    /// Takes all requests. Whoever waits for one that is dropped is told that this node does not lead.
    pub fn take(&self) -> Vec<R> {
        std::mem::take(&mut *self.requests.lock())
    }

    /// Resolves when a request was left since the last time. Cancel-safe.
    pub(crate) async fn asked(&self) {
        self.asked.notified().await;
    }

    /// Clears the status, and tells all waiting callers that this node does not lead.
    pub(crate) fn close(&self) {
        self.show(None);
        drop(self.take());
    }

    pub(crate) fn show(&self, status: Option<S>) {
        self.status.send_replace(status);
    }
}

/// What a leader answers whose loops have not begun yet: the call is made again.
pub(crate) fn has_just_begun() -> Failure {
    Failure::NoLeader {
        reason: "the new leader is not ready yet".to_owned(),
    }
}
