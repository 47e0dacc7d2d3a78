//! The audit log of changes and denied requests. Records are kept in memory for queries, written to the agent's log,
//! and appended to a file if one is configured.
//!
//! A failure to write a record does not fail the request. The failure is logged once.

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
use hafleet_identity::Source;
use hafleet_identity::tally::Tally;
use hafleet_kit::{Rates, file};
use hafleet_model::NodeId;
use parking_lot::Mutex;

use crate::config::AuditConfig;

/// The number of records of authenticated callers that are kept in memory.
const MAX_REMEMBERED: usize = 1_000;
/// The number of records of unauthenticated callers. They have a separate buffer, so they cannot evict other records.
const MAX_STRANGERS: usize = 200;
/// The rate limits for recording unauthenticated callers: per address, and in total.
const STRANGERS_PER_MINUTE: [NonZeroU32; 2] = [
    const { NonZeroU32::new(10).unwrap() },
    const { NonZeroU32::new(30).unwrap() },
];
/// The tracing target of audit records, for use in log filters.
const TARGET: &str = "hafleet::audit";
const MODE: u32 = 0o640;

/// The most recent records, with sequence numbers that order them across both buffers.
#[derive(Default)]
struct Remembered {
    count: u64,
    known: VecDeque<(u64, v1::AuditRecord)>,
    strangers: VecDeque<(u64, v1::AuditRecord)>,
}

impl Remembered {
    fn keep(&mut self, record: v1::AuditRecord, is_unauthenticated: bool) {
        self.count += 1;
        let (records, max) = match is_unauthenticated {
            true => (&mut self.strangers, MAX_STRANGERS),
            false => (&mut self.known, MAX_REMEMBERED),
        };
        if records.len() >= max {
            records.pop_front();
        }
        records.push_back((self.count, record));
    }
}

/// The rate limiter for records of unauthenticated callers.
struct Strangers {
    each: Rates<Source>,
    all: Rates<()>,
    unnoted: Mutex<Tally>,
}

impl Strangers {
    fn new() -> Self {
        let [per_address, total] = STRANGERS_PER_MINUTE;
        Self {
            each: Rates::per_minute(per_address),
            all: Rates::per_minute(total),
            unnoted: Mutex::default(),
        }
    }

    /// Returns whether to record another request from `remote`. Periodically logs the number of suppressed records.
    fn is_worth_noting(&self, remote: IpAddr) -> bool {
        let now = Instant::now();
        if self.each.allow(remote.into(), now) && self.all.allow((), now) {
            return true;
        }
        if let Some((count, since_last)) = self.unnoted.lock().one_more(now) {
            tracing::warn!(%remote, count, since_last, "rejecting unauthenticated callers; some are omitted from the audit log");
        }
        false
    }
}

/// A shared handle to this node's audit log.
#[derive(Clone)]
pub(crate) struct AuditLog {
    node: NodeId,
    remembered: Arc<Mutex<Remembered>>,
    strangers: Arc<Strangers>,
    denied: Arc<AtomicU64>,
    file: Option<Arc<Mutex<AuditFile>>>,
}

impl AuditLog {
    /// Creates the audit log of `node`, and opens its file if one is configured.
    ///
    /// # Errors
    /// Fails if the file cannot be opened for writing.
    pub(crate) fn open(node: NodeId, config: &AuditConfig) -> io::Result<Self> {
        let file = config.file.as_ref();
        let file = file.map(|path| AuditFile::open(path, config)).transpose()?;
        Ok(Self {
            node,
            remembered: Arc::default(),
            strangers: Arc::new(Strangers::new()),
            denied: Arc::default(),
            file: file.map(|file| Arc::new(Mutex::new(file))),
        })
    }

    /// Returns the number of requests denied since startup.
    pub(crate) fn denied(&self) -> u64 {
        self.denied.load(Ordering::Relaxed)
    }

    /// Returns up to `limit` records, newest first.
    pub(crate) fn newest(&self, limit: usize) -> Vec<v1::AuditRecord> {
        let recent = self.remembered.lock();
        let mut newest: Vec<_> = recent.known.iter().collect();
        newest.extend(&recent.strangers);
        newest.sort_unstable_by_key(|(number, _)| Reverse(*number));
        let newest = newest.into_iter().take(limit);
        newest.map(|(_, record)| record.clone()).collect()
    }

    fn note(&self, record: v1::AuditRecord, is_unauthenticated: bool) {
        let record = v1::AuditRecord {
            node_id: self.node.to_string(),
            ..record
        };
        tell(&record);
        if let Some(file) = &self.file {
            file.lock().write(&record);
        }
        self.remembered.lock().keep(record, is_unauthenticated);
    }
}

impl Recorder for AuditLog {
    fn record(&self, record: v1::AuditRecord) {
        if record.outcome() == Outcome::Denied {
            self.denied.fetch_add(1, Ordering::Relaxed);
        }
        self.note(record, false);
    }

    fn record_stranger(&self, remote: IpAddr, record: v1::AuditRecord) {
        self.denied.fetch_add(1, Ordering::Relaxed);
        if self.strangers.is_worth_noting(remote) {
            self.note(record, true);
        }
    }
}

fn tell(record: &v1::AuditRecord) {
    let v1::AuditRecord {
        caller,
        address,
        via,
        method,
        subject,
        message,
        revision,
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
            tracing::info!(target: TARGET, caller, user, address, via, method, subject, revision, serial, trace_id, "done");
        }
    }
}

/// An audit file with size-based rotation. It is recreated if it has been moved or removed, so logrotate does not need
/// to send a signal.
struct AuditFile {
    path: PathBuf,
    max_bytes: u64,
    keep: u32,
    open: File,
    in_trouble: bool,
}

impl AuditFile {
    fn open(path: &Path, config: &AuditConfig) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            max_bytes: config.max_bytes(),
            keep: config.keep(),
            open: file::append(path, MODE)?,
            in_trouble: false,
        })
    }

    fn write(&mut self, record: &v1::AuditRecord) {
        let written = serde_json::to_string(record)
            .map_err(io::Error::other)
            .and_then(|line| self.append(&format!("{line}\n")));
        match written {
            Ok(()) => self.in_trouble = false,
            Err(error) if !self.in_trouble => {
                let file = self.path.display();
                tracing::error!(%error, "{file}: failed to write the audit log; records appear only in this log");
                self.in_trouble = true;
            }
            Err(_) => {}
        }
    }

    fn append(&mut self, line: &str) -> io::Result<()> {
        let opened = self.open.metadata()?;
        let is_same_file = std::fs::metadata(&self.path)
            .is_ok_and(|on_disk| (on_disk.dev(), on_disk.ino()) == (opened.dev(), opened.ino()));
        if !is_same_file {
            self.open = file::append(&self.path, MODE)?;
        } else if opened.len() > 0 && opened.len() + line.len() as u64 > self.max_bytes {
            self.put_aside()?;
        }
        // A single write keeps the line intact.
        self.open.write_all(line.as_bytes())
    }

    fn put_aside(&mut self) -> io::Result<()> {
        for number in (1..self.keep).rev() {
            // Some of the rotated files may not exist yet.
            let _ = file::rename(&self.aside(number), &self.aside(number + 1));
        }
        if self.keep == 0 {
            file::remove(&self.path)?;
        } else {
            file::rename(&self.path, &self.aside(1))?;
        }
        self.open = file::append(&self.path, MODE)?;
        Ok(())
    }

    fn aside(&self, number: u32) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(format!(".{number}"));
        name.into()
    }
}

#[cfg(test)]
#[path = "audit_tests.rs"]
mod tests;
