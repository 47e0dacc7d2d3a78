//! Rate limiting and history of HAProxy reloads.
//!
//! Changes that need a new process are coalesced: each reload waits for the minimum interval and then applies the
//! latest spec. Jitter keeps the nodes from reloading simultaneously. The *reload log* stores the last 100 reloads on
//! disk, so that the history survives agent restarts.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hafleet_api::convert::{duration, timestamp};
use hafleet_api::v1;
use hafleet_haproxy::RestoreOutcome;
use hafleet_kit::file;
use hafleet_model::Revision;
use hafleet_state::now_ms;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

const MAX_LOG_ENTRIES: usize = 100;
const FORMAT_VERSION: u32 = 1;
/// A placeholder for the ID of a reload, which [`ReloadLog::add`] replaces.
pub(crate) const UNASSIGNED_RELOAD_ID: u64 = 0;
/// The maximum jitter, as a fraction of the interval.
const MAX_JITTER_FRACTION: f64 = 0.2;

/// A record of one HAProxy reload or start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reload {
    /// A per-node sequence number, starting at 1. [`ReloadLog::add`] assigns it.
    pub id: u64,
    /// The start time in Unix milliseconds, by this node's clock.
    pub at_ms: i64,
    pub revision: Revision,
    pub reason: String,
    /// How the listening sockets were handed over to the new process, and why that method was chosen. `None` if there
    /// was no old process.
    pub handover: Option<String>,
    pub(crate) took_ms: u64,
    /// The PID of the new process, or the error. After an error, the old process keeps serving.
    pub(crate) outcome: Result<u32, String>,
}

impl From<Reload> for v1::Reload {
    fn from(reload: Reload) -> Self {
        let (pid, error) = match reload.outcome {
            Ok(pid) => (pid, String::new()),
            Err(error) => (0, error),
        };
        Self {
            id: reload.id,
            at: Some(timestamp(reload.at_ms)),
            revision: reload.revision.to_string(),
            reason: reload.reason,
            handover: reload.handover.unwrap_or_default(),
            took: Some(duration(Duration::from_millis(reload.took_ms))),
            pid,
            error,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct ReloadLogFile {
    version: u32,
    reloads: VecDeque<Reload>,
}

/// The log of recent reloads, and the channel through which the API requests a reload from the control loop.
#[derive(Debug, Clone)]
pub struct ReloadLog {
    file: PathBuf,
    reloads: watch::Sender<VecDeque<Reload>>,
    /// The total number of reload requests. The control loop watches it, and reloads when it increases.
    requests: watch::Sender<u64>,
}

impl ReloadLog {
    /// The reasons for [`Self::add_restart`].
    pub const NOT_RUNNING: &str = "HAProxy was not running";
    pub const RESOURCES_AVAILABLE: &str =
        "resources that were missing at startup are available again";

    pub fn in_data_dir(data_dir: &Path) -> Self {
        Self::open(data_dir.join("haproxy").join("reloads.json"))
    }

    /// Opens the log at `file`. An unreadable log is discarded, because it is only informational.
    pub fn open(file: PathBuf) -> Self {
        let reloads = read(&file).unwrap_or_else(|error| {
            tracing::warn!(%error, file = %file.display(), "cannot read the reload log; starting a new one");
            VecDeque::new()
        });
        Self {
            reloads: watch::Sender::new(reloads),
            file,
            requests: watch::Sender::default(),
        }
    }

    /// Forces a reload, waits until the next reload is logged, and returns its record.
    pub async fn request_and_wait(&self) -> Reload {
        let mut reloads = self.reloads.subscribe();
        self.request();
        let changed = reloads.changed().await;
        let reload = reloads.borrow().back().cloned().filter(|_| changed.is_ok());
        match reload {
            Some(reload) => reload,
            // Unreachable: `self` owns the sender, and each change adds an entry.
            None => std::future::pending().await,
        }
    }

    /// Forces a reload without waiting for it.
    pub fn request(&self) {
        self.requests.send_modify(|count| *count += 1);
    }

    pub fn watch_requests(&self) -> watch::Receiver<u64> {
        self.requests.subscribe()
    }

    pub fn add(&self, reload: Reload) {
        self.reloads.send_modify(|reloads| {
            let id = reloads.back().map_or(1, |last| last.id.saturating_add(1));
            reloads.push_back(Reload { id, ..reload });
            while reloads.len() > MAX_LOG_ENTRIES {
                reloads.pop_front();
            }
        });
        let contents = ReloadLogFile {
            version: FORMAT_VERSION,
            reloads: self.reloads.borrow().clone(),
        };
        if let Err(error) = write(&self.file, &contents) {
            tracing::warn!(%error, file = %self.file.display(), "cannot write the reload log");
        }
    }

    /// Logs and records that HAProxy has just been started with its last configuration.
    pub fn add_restart(&self, restart: &RestoreOutcome, reason: &str) {
        tracing::info!(
            revision = restart.revision.map(|revision| revision.to_string()),
            pid = restart.pid,
            took = ?restart.duration,
            "restarted HAProxy with its last configuration"
        );
        for missing in &restart.omitted {
            tracing::error!(
                missing,
                "HAProxy is running without this resource until it becomes available"
            );
        }
        if let Some(revision) = restart.revision {
            let took_ms = u64::try_from(restart.duration.as_millis()).unwrap_or(u64::MAX);
            self.add(Reload {
                id: UNASSIGNED_RELOAD_ID,
                at_ms: now_ms().saturating_sub_unsigned(took_ms),
                revision,
                reason: reason.to_owned(),
                handover: None,
                took_ms,
                outcome: Ok(restart.pid),
            });
        }
    }

    /// Returns the reloads whose ID is greater than `id`, oldest first.
    pub fn after(&self, id: u64) -> Vec<Reload> {
        let reloads = self.reloads.borrow();
        let newer = reloads.iter().filter(|reload| reload.id > id);
        newer.cloned().collect()
    }

    pub fn newest_first(&self) -> Vec<Reload> {
        self.reloads.borrow().iter().rev().cloned().collect()
    }
}

fn read(file: &Path) -> std::io::Result<VecDeque<Reload>> {
    let contents: ReloadLogFile = match std::fs::read(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(VecDeque::new()),
        result => serde_json::from_slice(&result?)?,
    };
    match contents.version {
        FORMAT_VERSION => Ok(contents.reloads),
        version => Err(std::io::Error::other(format!(
            "unsupported format version {version}"
        ))),
    }
}

fn write(path: &Path, contents: &ReloadLogFile) -> std::io::Result<()> {
    file::write(path, &serde_json::to_vec(contents)?, file::PRIVATE)
}

/// Enforces the minimum interval between reloads.
#[derive(Debug)]
pub struct ReloadLimiter {
    interval: Duration,
    /// The earliest time for the next reload, or `None` before the first reload.
    not_before: Option<Instant>,
    /// The deadline for the last reload's transfer of stick tables from the old process to the new process.
    table_sync_deadline: Option<Instant>,
}

impl ReloadLimiter {
    pub fn new(interval: Duration) -> Self {
        Self {
            interval,
            not_before: None,
            table_sync_deadline: None,
        }
    }

    /// Returns the earliest time for the next reload, or `None` if it may start at `now`.
    pub fn deferred_until(&self, now: Instant) -> Option<Instant> {
        self.not_before.filter(|not_before| *not_before > now)
    }

    /// Like [`Self::deferred_until`], but for the rollback of a canary. A rollback ignores the minimum interval, and
    /// waits only for the stick table transfer.
    pub(crate) fn rollback_deferred_until(&self, now: Instant) -> Option<Instant> {
        self.table_sync_deadline.filter(|deadline| *deadline > now)
    }

    /// Records a reload that started at `now`. `table_sync_timeout` is the time allowed for its stick table transfer.
    ///
    /// The next reload waits for the minimum interval or `table_sync_timeout`, whichever is longer, plus jitter.
    /// `random` is between 0 and 1, and scales the jitter.
    pub(crate) fn record_reload(
        &mut self,
        now: Instant,
        table_sync_timeout: Duration,
        random: f64,
    ) {
        let interval = self.interval.max(table_sync_timeout);
        let jitter = interval.mul_f64(MAX_JITTER_FRACTION * random.clamp(0.0, 1.0));
        self.not_before = Some(now + interval + jitter);
        self.table_sync_deadline = Some(now + table_sync_timeout);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hafleet_model::Term;

    /// Returns a reload of the revision `1.{sequence}`. The reload is successful if `sequence` is even.
    fn reload(sequence: u64) -> Reload {
        Reload {
            id: 0,
            at_ms: 5,
            revision: Revision::new(Term(1), sequence),
            reason: "frontend web changed".into(),
            handover: None,
            took_ms: 90,
            outcome: if sequence.is_multiple_of(2) {
                Ok(7)
            } else {
                Err("port already in use".into())
            },
        }
    }

    #[test]
    fn last_hundred_reloads_survive_restart() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("reloads.json");
        let log = ReloadLog::open(file.clone());
        for sequence in 1..=103 {
            log.add(reload(sequence));
        }
        let entries = ReloadLog::open(file).newest_first();
        assert_eq!(
            (entries.len(), entries[0].id, entries[99].id),
            (100, 103, 4)
        );
        assert_eq!(
            entries[0],
            Reload {
                id: 103,
                ..reload(103)
            }
        );
    }

    #[test]
    fn corrupt_log_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("reloads.json");
        for text in ["", "{", "{\"version\":9,\"reloads\":[]}", "\u{0}"] {
            std::fs::write(&file, text).unwrap();
            assert!(ReloadLog::open(file.clone()).newest_first().is_empty());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reloads_respect_minimum_interval() {
        let mut limiter = ReloadLimiter::new(Duration::from_secs(2));
        let now = Instant::now();
        assert_eq!(limiter.deferred_until(now), None);
        // Half of the maximum jitter adds 10% to the interval.
        limiter.record_reload(now, Duration::ZERO, 0.5);
        assert_eq!(
            limiter.deferred_until(now),
            Some(now + Duration::from_millis(2_200))
        );
        // A rollback does not wait for the interval.
        assert_eq!(limiter.rollback_deferred_until(now), None);
        assert_eq!(
            limiter.deferred_until(now + Duration::from_millis(2_200)),
            None
        );
        // A stick table transfer that takes longer than the interval delays all reloads, including rollbacks.
        let table_sync_timeout = Duration::from_secs(6);
        limiter.record_reload(now, table_sync_timeout, 0.0);
        assert_eq!(limiter.deferred_until(now), Some(now + table_sync_timeout));
        assert_eq!(
            limiter.rollback_deferred_until(now),
            Some(now + table_sync_timeout)
        );
    }
}
