//! The audit log of changes and denied requests. Records are kept in memory for queries, written to the agent's log,
//! and appended to a file if one is configured.
//!
//! A failure to write a record to the file does not fail the request. Only the first of consecutive failures is logged.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use hafleet_api::audit::Recorder;
use hafleet_api::v1;
use hafleet_api::v1::audit_record::Outcome;
use hafleet_identity::SourceKey;
use hafleet_identity::event_counter::EventCounter;
use hafleet_kit::{KeyedRateLimiter, file};
use hafleet_model::NodeId;
use parking_lot::Mutex;

use crate::config::AuditConfig;

/// The number of in-memory records for authenticated callers.
const MAX_RECORDS: usize = 1_000;
/// The number of in-memory records for unauthenticated callers. They have a separate buffer, so that a flood of their
/// requests cannot evict the records of authenticated callers.
const MAX_UNAUTHENTICATED_RECORDS: usize = 200;
/// The rate limits for recording the requests of unauthenticated callers.
const PER_ADDRESS_PER_MINUTE: NonZeroU32 = const { NonZeroU32::new(10).unwrap() };
const TOTAL_PER_MINUTE: NonZeroU32 = const { NonZeroU32::new(30).unwrap() };
/// The tracing target of audit records, for use in log filters.
const TARGET: &str = "hafleet::audit";
const FILE_MODE: u32 = 0o640;

/// The most recent records. Each is paired with a sequence number, which orders the records across both buffers.
#[derive(Default)]
struct RecentRecords {
    last_sequence: u64,
    authenticated: VecDeque<(u64, v1::AuditRecord)>,
    unauthenticated: VecDeque<(u64, v1::AuditRecord)>,
}

impl RecentRecords {
    fn push(&mut self, record: v1::AuditRecord, is_unauthenticated: bool) {
        self.last_sequence += 1;
        let (records, max) = match is_unauthenticated {
            true => (&mut self.unauthenticated, MAX_UNAUTHENTICATED_RECORDS),
            false => (&mut self.authenticated, MAX_RECORDS),
        };
        if records.len() >= max {
            records.pop_front();
        }
        records.push_back((self.last_sequence, record));
    }
}

/// The rate limits that keep unauthenticated callers from flooding the audit log.
struct UnauthenticatedLimiter {
    per_address: KeyedRateLimiter<SourceKey>,
    total: KeyedRateLimiter<()>,
    suppressed: Mutex<EventCounter>,
}

impl UnauthenticatedLimiter {
    fn new() -> Self {
        Self {
            per_address: KeyedRateLimiter::per_minute(PER_ADDRESS_PER_MINUTE),
            total: KeyedRateLimiter::per_minute(TOTAL_PER_MINUTE),
            suppressed: Mutex::default(),
        }
    }

    /// Returns whether to record another request from `remote`. Periodically logs the number of suppressed records.
    fn should_record(&self, remote: IpAddr) -> bool {
        let now = Instant::now();
        if self.per_address.allow(remote.into(), now) && self.total.allow((), now) {
            return true;
        }
        if let Some((count, since_last)) = self.suppressed.lock().record(now) {
            tracing::warn!(%remote, count, since_last, "rejecting unauthenticated callers; some are omitted from the audit log");
        }
        false
    }
}

/// A handle to the node's audit log. Clones share the records and the file.
#[derive(Clone)]
pub(crate) struct AuditLog {
    node: NodeId,
    recent: Arc<Mutex<RecentRecords>>,
    limiter: Arc<UnauthenticatedLimiter>,
    denied_count: Arc<AtomicU64>,
    file: Option<Arc<Mutex<AuditFile>>>,
}

impl AuditLog {
    /// # Errors
    /// Fails if an audit file is configured and cannot be opened for writing.
    pub(crate) fn open(node: NodeId, config: &AuditConfig) -> io::Result<Self> {
        let file = config.file.as_ref();
        let file = file.map(|path| AuditFile::open(path, config)).transpose()?;
        Ok(Self {
            node,
            recent: Arc::default(),
            limiter: Arc::new(UnauthenticatedLimiter::new()),
            denied_count: Arc::default(),
            file: file.map(|file| Arc::new(Mutex::new(file))),
        })
    }

    pub(crate) fn denied_count(&self) -> u64 {
        self.denied_count.load(Ordering::Relaxed)
    }

    /// Returns up to `limit` records, newest first.
    pub(crate) fn newest(&self, limit: usize) -> Vec<v1::AuditRecord> {
        let recent = self.recent.lock();
        let mut newest: Vec<_> = recent.authenticated.iter().collect();
        newest.extend(&recent.unauthenticated);
        newest.sort_unstable_by_key(|(sequence, _)| Reverse(*sequence));
        let newest = newest.into_iter().take(limit);
        newest.map(|(_, record)| record.clone()).collect()
    }

    fn append(&self, record: v1::AuditRecord, is_unauthenticated: bool) {
        let record = v1::AuditRecord {
            node_id: self.node.to_string(),
            ..record
        };
        log_record(&record);
        if let Some(file) = &self.file {
            file.lock().write(&record);
        }
        self.recent.lock().push(record, is_unauthenticated);
    }
}

impl Recorder for AuditLog {
    fn record(&self, record: v1::AuditRecord) {
        if record.outcome() == Outcome::Denied {
            self.denied_count.fetch_add(1, Ordering::Relaxed);
        }
        let is_unauthenticated = false;
        self.append(record, is_unauthenticated);
    }

    fn record_unauthenticated(&self, remote: IpAddr, record: v1::AuditRecord) {
        self.denied_count.fetch_add(1, Ordering::Relaxed);
        if self.limiter.should_record(remote) {
            let is_unauthenticated = true;
            self.append(record, is_unauthenticated);
        }
    }
}

fn log_record(record: &v1::AuditRecord) {
    let v1::AuditRecord {
        caller,
        address,
        via,
        method,
        subject,
        message,
        revision,
        document,
        serial,
        trace_id,
        user,
        ..
    } = record;
    match record.outcome() {
        Outcome::Denied => {
            tracing::warn!(target: TARGET, caller, user, address, via, method, subject, message, "denied");
        }
        Outcome::Failed => {
            tracing::info!(target: TARGET, caller, user, address, via, method, subject, message, "failed");
        }
        Outcome::Done | Outcome::Unspecified => {
            tracing::info!(target: TARGET, caller, user, address, via, method, subject, document, revision, serial, trace_id, "done");
        }
    }
}

/// An audit file with size-based rotation. It is recreated if it has been moved or removed, so logrotate does not need
/// to send a signal.
struct AuditFile {
    path: PathBuf,
    max_bytes: u64,
    max_rotated_files: u32,
    file: File,
    /// Whether the last write failed. Only the first of consecutive failures is logged.
    is_failing: bool,
}

impl AuditFile {
    fn open(path: &Path, config: &AuditConfig) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            max_bytes: config.max_bytes(),
            max_rotated_files: config.keep(),
            file: file::append(path, FILE_MODE)?,
            is_failing: false,
        })
    }

    fn write(&mut self, record: &v1::AuditRecord) {
        let written = serde_json::to_string(record)
            .map_err(io::Error::other)
            .and_then(|line| self.append_line(&format!("{line}\n")));
        match written {
            Ok(()) => self.is_failing = false,
            Err(error) if !self.is_failing => {
                let file = self.path.display();
                tracing::error!(%error, "{file}: failed to write the audit log; records appear only in this log");
                self.is_failing = true;
            }
            Err(_) => {}
        }
    }

    fn append_line(&mut self, line: &str) -> io::Result<()> {
        let opened = self.file.metadata()?;
        let is_same_file = std::fs::metadata(&self.path)
            .is_ok_and(|on_disk| (on_disk.dev(), on_disk.ino()) == (opened.dev(), opened.ino()));
        if !is_same_file {
            self.file = file::append(&self.path, FILE_MODE)?;
        } else if opened.len() > 0 && opened.len() + line.len() as u64 > self.max_bytes {
            self.rotate()?;
        }
        // A single write keeps the line intact.
        self.file.write_all(line.as_bytes())
    }

    /// Renames each `FILE.n` to `FILE.n+1`, and then `FILE` to `FILE.1`. The oldest file is overwritten.
    fn rotate(&mut self) -> io::Result<()> {
        for number in (1..self.max_rotated_files).rev() {
            // Some of the rotated files may not exist yet.
            let _ = file::rename(&self.rotated_path(number), &self.rotated_path(number + 1));
        }
        if self.max_rotated_files == 0 {
            file::remove(&self.path)?;
        } else {
            file::rename(&self.path, &self.rotated_path(1))?;
        }
        self.file = file::append(&self.path, FILE_MODE)?;
        Ok(())
    }

    fn rotated_path(&self, number: u32) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(format!(".{number}"));
        name.into()
    }
}

#[cfg(test)]
#[path = "audit_tests.rs"]
mod tests;
