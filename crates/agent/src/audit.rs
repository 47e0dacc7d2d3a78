//! The audit log: what was denied and what was changed, kept in memory for who asks, told to the log, and written to a file
//! if the agent's file names one.
//!
//! A record that cannot be written is no reason to refuse what it is about: the trouble is an error in the log, once.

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

/// How many records are remembered of callers who are known.
const MAX_REMEMBERED: usize = 1_000;
/// How many of others, who were turned away. They take no place of the former.
const MAX_STRANGERS: usize = 200;
/// How many of those are noted in a minute, of one address and of all.
const STRANGERS_PER_MINUTE: [NonZeroU32; 2] = [
    const { NonZeroU32::new(10).unwrap() },
    const { NonZeroU32::new(30).unwrap() },
];
/// The target under which records are in the agent's log, for its filter.
const TARGET: &str = "hafleet::audit";
/// The mode of the file.
const MODE: u32 = 0o640;

/// The newest records of each kind, with numbers that say in which order they came.
#[derive(Default)]
struct Remembered {
    count: u64,
    known: VecDeque<(u64, v1::AuditRecord)>,
    strangers: VecDeque<(u64, v1::AuditRecord)>,
}

impl Remembered {
    fn keep(&mut self, record: v1::AuditRecord, is_stranger: bool) {
        self.count += 1;
        let (records, max) = match is_stranger {
            true => (&mut self.strangers, MAX_STRANGERS),
            false => (&mut self.known, MAX_REMEMBERED),
        };
        if records.len() >= max {
            records.pop_front();
        }
        records.push_back((self.count, record));
    }
}

/// Which of those who are turned away are noted.
struct Strangers {
    each: Rates<Source>,
    all: Rates<()>,
    unnoted: Mutex<Tally>,
}

impl Strangers {
    fn new() -> Self {
        let [each, all] = STRANGERS_PER_MINUTE;
        Self {
            each: Rates::per_minute(each),
            all: Rates::per_minute(all),
            unnoted: Mutex::default(),
        }
    }

    /// Whether one more from `remote` is noted. If not, a line in the log tells now and then how many were not.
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

/// This node's audit log. Clones are the same one.
#[derive(Clone)]
pub(crate) struct AuditLog {
    node: NodeId,
    remembered: Arc<Mutex<Remembered>>,
    strangers: Arc<Strangers>,
    denied: Arc<AtomicU64>,
    file: Option<Arc<Mutex<AuditFile>>>,
}

impl AuditLog {
    /// The log of `node`, which is written to a file if one is named.
    ///
    /// # Errors
    /// When that file cannot be written.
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

    /// How many calls were denied since the start.
    pub(crate) fn denied(&self) -> u64 {
        self.denied.load(Ordering::Relaxed)
    }

    /// The newest `limit` records, newest first.
    pub(crate) fn newest(&self, limit: usize) -> Vec<v1::AuditRecord> {
        let remembered = self.remembered.lock();
        let mut newest: Vec<_> = remembered.known.iter().collect();
        newest.extend(&remembered.strangers);
        newest.sort_unstable_by_key(|(number, _)| Reverse(*number));
        let newest = newest.into_iter().take(limit);
        newest.map(|(_, record)| record.clone()).collect()
    }

    fn note(&self, record: v1::AuditRecord, is_stranger: bool) {
        let record = v1::AuditRecord {
            node_id: self.node.to_string(),
            ..record
        };
        tell(&record);
        if let Some(file) = &self.file {
            file.lock().write(&record);
        }
        self.remembered.lock().keep(record, is_stranger);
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

/// A file of records that does not grow without end. A file that somebody has moved away or removed is begun anew, so
/// that logrotate needs no signal.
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
        let held = self.open.metadata()?;
        let is_there = std::fs::metadata(&self.path)
            .is_ok_and(|named| (named.dev(), named.ino()) == (held.dev(), held.ino()));
        if !is_there {
            self.open = file::append(&self.path, MODE)?;
        } else if held.len() > 0 && held.len() + line.len() as u64 > self.max_bytes {
            self.put_aside()?;
        }
        // In one call, so that a line is whole.
        self.open.write_all(line.as_bytes())
    }

    fn put_aside(&mut self) -> io::Result<()> {
        for number in (1..self.keep).rev() {
            // Not all of them are there yet.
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
