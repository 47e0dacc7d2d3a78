//! Reads the ring of failed requests of every HAProxy process into the node's [`FailureLog`].
//!
//! A reader starts at the beginning of the ring. It thus misses nothing after a reload, and a restarted agent recovers
//! the latest failures of the active process.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::sleep;

use super::record::parse_lines;
use super::{BATCH_DELAY, CaptureState, FailureLog, RequestRecord};
use crate::proxy::Inspector;
use crate::proxy::adopt::ActiveProcess;
use crate::proxy::ring::{POLL_INTERVAL, RingReader};
use crate::render::{FAILURE_RING, frontends_without_failure_capture};

/// The requests of one period to which a node responded with a 5xx status.
#[derive(Debug)]
pub struct RecentFailures {
    pub records: Vec<Arc<RequestRecord>>,
    /// Set if records from the start of the period up to this time may be missing.
    pub incomplete_before: Option<SystemTime>,
    pub state: CaptureState,
    /// The HTTP frontends that lack the rules for failed requests.
    pub uncovered_frontends: Vec<String>,
}

impl Inspector {
    /// Records failed requests for [`Self::recent_failures`]. Never returns.
    pub async fn record_failures(self) {
        let readers = self.for_each_process(|current| follow(self.clone(), current));
        let expiry = async {
            loop {
                sleep(POLL_INTERVAL).await;
                self.discard_failures();
            }
        };
        futures_util::future::join(readers, expiry).await;
    }

    pub fn recent_failures(&self, max_age: Duration) -> RecentFailures {
        self.discard_failures();
        let config = self
            .files()
            .read_config()
            .ok()
            .flatten()
            .unwrap_or_default();
        let state = match config.contains(FAILURE_RING) {
            true => CaptureState::Active,
            false => self.state_without_capture_rules(),
        };
        let uncovered_frontends = frontends_without_failure_capture(&config);
        let (log, now) = (self.shared.failures.lock(), SystemTime::now());
        RecentFailures {
            records: log.records(max_age, now),
            incomplete_before: log.incomplete_before(max_age, now),
            state,
            uncovered_frontends,
        }
    }

    /// Discards the expired records, or all records if the spec disables capture.
    fn discard_failures(&self) {
        let is_disabled = self.is_capture_disabled();
        let (mut log, now) = (self.shared.failures.lock(), SystemTime::now());
        match is_disabled {
            true => *log = FailureLog::new(now),
            false => log.expire(now),
        }
    }
}

/// Reads the ring of `current`, and reconnects for as long as that process is the active one.
async fn follow(inspector: Inspector, current: ActiveProcess) {
    let is_active =
        || (inspector.live_process()).is_some_and(|live| live.process == current.process);
    let mut newest = None;
    let mut has_ring = true;
    loop {
        if has_ring {
            match read_ring(&inspector, &current, &mut newest).await {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::Unsupported => has_ring = false,
                Err(error) => tracing::debug!(%error, "cannot read HAProxy's failed requests"),
            }
        }
        if !has_ring {
            inspector
                .shared
                .failures
                .lock()
                .record_gap(SystemTime::now());
        }
        sleep(POLL_INTERVAL).await;
        if !is_active() {
            return;
        }
    }
}

/// Reads until the process stops. `newest` is the time of the newest record that was read, on any connection.
///
/// Fails with [`io::ErrorKind::Unsupported`] if the process has no such ring.
async fn read_ring(
    inspector: &Inspector,
    current: &ActiveProcess,
    newest: &mut Option<SystemTime>,
) -> io::Result<()> {
    let (arguments, active) = (format!("{FAILURE_RING} -w"), inspector.watch_active());
    let mut ring = RingReader::follow(&current.socket, &arguments, current.process, active).await?;
    // Each connection replays the ring, so skip the records of earlier connections.
    let mut known_until = *newest;
    while let Some(lines) = ring.next_lines().await? {
        if lines.trim_ascii_start().starts_with(b"No such event sink") {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let (records, lost) = parse_lines(&lines);
        {
            let mut log = inspector.shared.failures.lock();
            if lost > 0 {
                log.record_gap(SystemTime::now());
            }
            for record in records {
                known_until.take_if(|time| record.ended_at() > *time);
                if known_until.is_none() {
                    *newest = Some(record.ended_at()).max(*newest);
                    log.push(record);
                }
            }
        }
        sleep(BATCH_DELAY).await;
    }
    Ok(())
}
