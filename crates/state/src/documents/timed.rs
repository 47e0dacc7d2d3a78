//! Documents whose entries expire: the overrides and the blocklist. Entries expire by a [`WriterClock`], which follows
//! the clock of the leader that wrote the revision. Clock skew between nodes therefore does not affect expiry.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hafleet_cluster::Cluster;
use hafleet_kit::file;
use hafleet_model::{BodyError, Document, DocumentKind, Revision};

use super::writer_clock::{ClockCheckpoint, WriterClock};
use crate::replicated::{Content, Replicated};
use crate::time::now_ms;

/// The body of a document whose entries expire.
pub trait Expiring: Clone + Default {
    /// See [`Content::KIND`].
    const KIND: DocumentKind;
    /// See [`Content::CONTENTION_MESSAGE`].
    const CONTENTION_MESSAGE: &'static str;

    fn parse(body: &str) -> Result<Self, BodyError>;

    /// Returns the Unix time in milliseconds at which the next entry expires.
    fn next_expiry(&self) -> Option<i64>;

    fn without_expired(self, now_ms: i64) -> Self;
}

/// One revision of a document with expiring entries.
#[derive(Debug, Clone, Default)]
pub struct Timed<T> {
    /// `None` before the first revision.
    pub revision: Option<Revision>,
    /// All entries, including expired ones.
    pub value: Arc<T>,
    /// The clock against which the entries expire.
    pub clock: WriterClock,
    /// The clock reading that the agent's previous run saved. It is cleared when the first revision is loaded.
    checkpoint: Option<ClockCheckpoint>,
}

impl<T: Expiring> Timed<T> {
    pub fn unexpired(&self) -> T {
        T::clone(&self.value).without_expired(self.clock.now_ms())
    }
}

impl<T: Expiring> Content for Timed<T> {
    const KIND: DocumentKind = T::KIND;
    const CONTENTION_MESSAGE: &'static str = T::CONTENTION_MESSAGE;

    fn load(&mut self, document: &Document, _: &Cluster) {
        let kind = T::KIND.as_str();
        let revision = document.revision();
        let clock = WriterClock::for_document(document, self.checkpoint.as_ref(), now_ms());
        match T::parse(document.body()) {
            Ok(value) => {
                self.revision = Some(revision);
                self.value = Arc::new(value);
                self.clock = clock;
                self.checkpoint = None;
            }
            Err(error) => {
                tracing::error!(%revision, %error, "ignoring an unreadable {kind} document");
            }
        }
    }
}

impl<T: Expiring> Replicated<Timed<T>> {
    /// Creates the cache, and restores the expiry clock that the agent's previous run saved in `data_dir`.
    pub(crate) fn open(cluster: Cluster, data_dir: &Path) -> Self {
        let checkpoint = read_checkpoint(&clock_file(data_dir, T::KIND));
        Self::new(
            cluster,
            Timed {
                checkpoint,
                ..Timed::default()
            },
        )
    }

    pub fn unexpired(&self) -> T {
        self.newest().unexpired()
    }

    /// Advances the expiry clock, because the revision may have reached this node late. `fleet_ms` is the leader's
    /// time, or a second node's if that is earlier.
    pub fn sync_clock(&self, fleet_ms: i64) {
        self.cached().clock.sync(fleet_ms);
    }

    /// Saves the clock for the agent's next run, if any entry has an expiry time.
    pub(crate) fn save_clock(&self, data_dir: &Path) -> io::Result<()> {
        let newest = self.newest();
        let path = clock_file(data_dir, T::KIND);
        let has_expiring_entry = newest.value.next_expiry().is_some();
        match newest.clock.checkpoint(now_ms()) {
            Some(checkpoint) if has_expiring_entry => {
                file::write(&path, &checkpoint.to_json(), file::PRIVATE)
            }
            _ => Ok(()),
        }
    }
}

fn clock_file(data_dir: &Path, kind: DocumentKind) -> PathBuf {
    data_dir.join(format!("{}-clock.json", kind.as_str()))
}

fn read_checkpoint(path: &Path) -> Option<ClockCheckpoint> {
    let result = std::fs::read(path).and_then(|bytes| Ok(ClockCheckpoint::from_json(&bytes)?));
    match result {
        Ok(checkpoint) => checkpoint,
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(%error, file = %path.display(), "cannot read the saved expiry clock; relying on the leader's clock");
            None
        }
    }
}
