//! The interface that every discovery source implements. `tests/contract` tests each implementation against it.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::response::{SourceError, SourceResponse};

/// A task that discovers servers by polling or watching an external system.
///
/// Every implementation meets this contract:
///
/// - It sends complete responses or errors, never a partial response. An error does not invalidate the previous
///   response.
/// - It sends an update at startup and after every change. If nothing changes, it still sends an update once per
///   [`SourceSettings::interval`], at most 10% late. A throttled source may take longer.
/// - It retries after an error, with exponential backoff and jitter.
/// - It runs until it is stopped, and then exits promptly without leaking tasks or connections.
#[async_trait]
pub trait Source: Send + Sync + 'static {
    /// Sends responses and errors to `sender` indefinitely. Dropping the future releases all of its resources.
    async fn discover(&self, sender: &ResponseSender);

    /// Runs [`discover`](Self::discover) until `sender` is [stopped](ResponseSender::stopped).
    async fn run(self: Box<Self>, sender: ResponseSender) {
        tokio::select! {
            () = sender.stopped() => {}
            () = self.discover(&sender) => {}
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourceSettings {
    /// The time between polls. A source that watches instead of polling repeats its response at this interval.
    pub interval: Duration,
    /// The time limit of one query.
    pub timeout: Duration,
}

impl Default for SourceSettings {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(10),
            timeout: Duration::from_secs(30),
        }
    }
}

/// The latest response or error of a source.
#[derive(Debug, Clone)]
pub struct SourceUpdate {
    /// The sequence number, starting at 1. It lets a receiver detect a new update even if the response is unchanged.
    pub count: u64,
    pub at: Instant,
    pub result: Result<SourceResponse, SourceError>,
}

/// The channel on which a source sends its updates. Receivers see only the latest update.
#[derive(Debug, Clone)]
pub struct ResponseSender {
    latest: watch::Sender<Option<SourceUpdate>>,
    stop: CancellationToken,
    /// Notified after each update. All sources share this `Notify`, so that one task can wait for all of them.
    notify: Option<Arc<Notify>>,
}

impl ResponseSender {
    /// Creates a sender and its receiver. Cancelling `stop` stops the source.
    pub fn new(stop: CancellationToken) -> (Self, watch::Receiver<Option<SourceUpdate>>) {
        let (latest, receiver) = watch::channel(None);
        (
            Self {
                latest,
                stop,
                notify: None,
            },
            receiver,
        )
    }

    pub(crate) fn with_notify(self, notify: Arc<Notify>) -> Self {
        Self {
            notify: Some(notify),
            ..self
        }
    }

    pub fn send(&self, result: Result<SourceResponse, SourceError>) {
        self.latest.send_modify(|update| {
            let count = update.as_ref().map_or(0, |update| update.count) + 1;
            *update = Some(SourceUpdate {
                count,
                at: Instant::now(),
                result,
            });
        });
        if let Some(notify) = &self.notify {
            notify.notify_one();
        }
    }

    /// Completes when the source is cancelled or all receivers are dropped.
    pub async fn stopped(&self) {
        tokio::select! {
            () = self.stop.cancelled() => {}
            () = self.latest.closed() => {}
        }
    }
}
