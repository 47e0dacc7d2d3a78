//! Captures live requests from HAProxy for any number of subscribers.
//!
//! While there is a subscriber, a `collector` task runs one `tap` task per HAProxy process. HAProxy writes a *record*
//! for each captured request to a ring buffer. The tap reads that ring, and renews the lease that enables capturing.
//! The collector sends the records to the subscribers in *batches*.
//!
//! A slow or dead agent cannot slow HAProxy down: a full ring drops records, and an expired lease stops the capture.
//!
//! Failed requests have a ring of their own, which `failures` always reads into a bounded `failure_log`.

mod collector;
mod failure_log;
mod failures;
mod record;
mod sampler;
mod tap;

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};

use super::Inspector;
use crate::render::CaptureLevel;

pub(super) use failure_log::FailureLog;
pub use failure_log::MAX_FAILURES;
pub use failures::RecentFailures;
pub use record::RequestRecord;
pub use sampler::MAX_RECORDS_PER_SECOND;

/// The number of batches that a subscriber may fall behind before it loses records.
const QUEUED_BATCHES: usize = 32;

/// The delay after a read that returned little data. Records accumulate during the delay, so that the agent does not
/// wake up for each record.
const BATCH_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sampling {
    /// Samples the requests if there are more than [`MAX_RECORDS_PER_SECOND`].
    Adaptive,
    /// Captures every request. This also turns sampling off for the node's other subscribers.
    All,
}

/// The requests and losses since a subscriber's previous batch.
#[derive(Debug, Clone)]
pub struct CaptureBatch {
    pub records: Arc<[RequestRecord]>,
    /// The number of records that were malformed, or that overflowed the ring or this subscriber's queue.
    pub lost: u64,
    /// How long HAProxy may have served requests without capturing them, for example right after a reload.
    pub gap: Duration,
    pub status: Arc<CaptureStatus>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaptureStatus {
    pub state: CaptureState,
    /// The current sampling rate: one request in this many is captured.
    pub one_in: u32,
    /// The HTTP frontends that lack the capture rules.
    pub uncovered_frontends: Vec<String>,
}

/// Whether HAProxy is capturing, or why it is not. No state is final: capturing resumes when the cause is removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CaptureState {
    Active,
    Disabled,
    Unsupported,
    NoRules,
    NotRunning,
    Failed(String),
}

impl fmt::Display for CaptureState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "capturing",
            Self::Disabled => "capture is disabled; remove `traffic_capture: false` from the spec",
            Self::Unsupported => "capture requires HAProxy 2.6; upgrade HAProxy",
            Self::NoRules => {
                "no HTTP frontend has the capture rules; see \"Traffic capture\" in the spec reference"
            }
            Self::NotRunning => "HAProxy is not running; see `hafleet status`",
            Self::Failed(error) => return write!(f, "capture failed, retrying: {error}"),
        })
    }
}

/// The message that the collector broadcasts to the subscribers.
#[derive(Debug, Clone)]
struct Update {
    batch: CaptureBatch,
    /// The totals of all earlier batches. A subscriber detects missed batches by comparing these totals with its own.
    before: Totals,
}

#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    /// The number of records, including lost ones.
    records: u64,
    gap: Duration,
}

impl Update {
    /// Returns the totals including this batch.
    fn after(&self) -> Totals {
        Totals {
            records: self.before.records + self.batch.records.len() as u64 + self.batch.lost,
            gap: self.before.gap + self.batch.gap,
        }
    }
}

/// The channels of a running capture. All subscriptions share this value, and the collector exits when it is dropped.
#[derive(Debug)]
struct Channels {
    updates: broadcast::Sender<Update>,
    /// The number of subscribers with [`Sampling::All`].
    unsampled: watch::Sender<usize>,
}

/// The node's running capture, if any.
#[derive(Debug, Default)]
pub(super) struct SharedCapture(Mutex<Weak<Channels>>);

/// One subscriber's view of the node's requests. Capture stops when the last subscription is dropped.
#[derive(Debug)]
pub struct CaptureSubscription {
    channels: Arc<Channels>,
    updates: broadcast::Receiver<Update>,
    sampling: Sampling,
    /// The totals up to and including the last batch that this subscriber received.
    received: Option<Totals>,
}

impl Inspector {
    /// Starts capturing requests, or joins the running capture.
    pub fn capture(&self, sampling: Sampling) -> CaptureSubscription {
        let mut running = self.shared.capture.0.lock();
        let joined = running.upgrade();
        let is_new = joined.is_none();
        let channels = joined.unwrap_or_else(|| {
            Arc::new(Channels {
                updates: broadcast::Sender::new(QUEUED_BATCHES),
                unsampled: watch::Sender::new(0),
            })
        });
        let updates = channels.updates.subscribe();
        // `send_modify` wakes the collector even if `added` is 0, so that the new subscriber receives the status.
        let added = usize::from(sampling == Sampling::All);
        channels.unsampled.send_modify(|count| *count += added);
        if is_new {
            *running = Arc::downgrade(&channels);
            let sender = channels.updates.clone();
            let unsampled = channels.unsampled.subscribe();
            tokio::spawn(collector::run(self.clone(), sender, unsampled));
        }
        CaptureSubscription {
            channels,
            updates,
            sampling,
            received: None,
        }
    }

    fn is_capture_disabled(&self) -> bool {
        let applied = self.shared.last_applied.lock();
        (applied.as_ref()).is_some_and(|(_, rendered)| !rendered.captures_traffic())
    }

    /// Returns the reason why the active process has no capture rules.
    fn state_without_capture_rules(&self) -> CaptureState {
        match self.platform().capture {
            _ if self.is_capture_disabled() => CaptureState::Disabled,
            CaptureLevel::Off => CaptureState::Unsupported,
            _ => CaptureState::NoRules,
        }
    }
}

impl CaptureSubscription {
    /// Waits for the next batch. A batch arrives as soon as there are records, and at least once per second. This
    /// method is cancel-safe.
    ///
    /// When a batch reports [`CaptureState::Active`], HAProxy is already capturing. A request that is sent after such a
    /// batch is therefore subject to capture.
    pub async fn next(&mut self) -> CaptureBatch {
        loop {
            // `self.channels` keeps the channel open, so an error can only mean that this subscriber missed batches.
            let Ok(update) = self.updates.recv().await else {
                continue;
            };
            let received = self.received.replace(update.after());
            let received = received.unwrap_or(update.before);
            let mut batch = update.batch;
            // Report any missed batches as losses.
            batch.lost += update.before.records.saturating_sub(received.records);
            batch.gap += update.before.gap.saturating_sub(received.gap);
            return batch;
        }
    }
}

impl Drop for CaptureSubscription {
    fn drop(&mut self) {
        if self.sampling == Sampling::All {
            self.channels.unsampled.send_modify(|count| *count -= 1);
        }
    }
}
