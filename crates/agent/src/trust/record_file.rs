//! A record that is kept in memory and saved in a JSON file.
//!
//! No worker thread waits for a lock while the file is written. A hung disk would otherwise block all worker threads,
//! and the agent would stop responding instead of reporting its disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hafleet_kit::{block_in_place, file};
use hafleet_model::Digest;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(super) struct RecordFile<T> {
    path: PathBuf,
    /// Never locked during a write.
    state: Mutex<State<T>>,
    /// Held by the one caller that writes the file.
    writer: Mutex<()>,
}

struct State<T> {
    record: Arc<T>,
    is_saved: bool,
    file_digest: Option<Digest>,
}

impl<T: Serialize + DeserializeOwned + PartialEq> RecordFile<T> {
    /// Loads the record from `path`. Uses `fallback` if the file is missing or damaged, and logs the damage.
    pub(super) fn open(path: PathBuf, fallback: impl FnOnce() -> T) -> Self {
        let stored = std::fs::read(&path)
            .and_then(|bytes| Ok((serde_json::from_slice(&bytes)?, Some(Digest::of(&bytes)))));
        let (record, file_digest) = stored.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "{}: cannot read the record", path.display());
            }
            (fallback(), None)
        });
        let state = State {
            record: Arc::new(record),
            is_saved: file_digest.is_some(),
            file_digest,
        };
        Self {
            path,
            state: Mutex::new(state),
            writer: Mutex::default(),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn get(&self) -> Arc<T> {
        Arc::clone(&self.state.lock().record)
    }

    /// Returns the digest of the file, or `None` if the file is missing or damaged.
    pub(super) fn file_digest(&self) -> Option<Digest> {
        self.state.lock().file_digest
    }

    /// Applies `change` in memory only. Returns whether the record has changed.
    pub(super) fn update(&self, change: impl FnOnce(&T) -> T) -> bool {
        let mut state = self.state.lock();
        let record = change(&state.record);
        let has_changed = record != *state.record;
        state.record = Arc::new(record);
        state.is_saved &= !has_changed;
        has_changed
    }

    /// Writes the record if it has changed. If another caller is writing, leaves the change to that caller.
    pub(super) fn save(&self) -> io::Result<()> {
        match self.writer.try_lock() {
            Some(writer) => self.write_changes(writer),
            None => Ok(()),
        }
    }

    /// Applies `change` only once it is on disk, and waits for other writers to achieve that.
    pub(super) fn commit(&self, change: impl Fn(&T) -> T) -> io::Result<()> {
        let writer = block_in_place(|| self.writer.lock());
        let written = change(&self.get());
        let digest = self.write(&written)?;

        // Apply the change again, because other callers may have updated the record during the write.
        let mut state = self.state.lock();
        let record = change(&state.record);
        *state = State {
            is_saved: record == written,
            record: Arc::new(record),
            file_digest: Some(digest),
        };
        drop(state);
        // A failure affects only those other updates, which the next `save` retries.
        let _ = self.write_changes(writer);
        Ok(())
    }

    /// Writes the record until the file is up to date.
    fn write_changes(&self, writer: MutexGuard<'_, ()>) -> io::Result<()> {
        let mut state = self.state.lock();
        while !state.is_saved {
            state.is_saved = true;
            let record = Arc::clone(&state.record);
            let digest = MutexGuard::unlocked(&mut state, || self.write(&record));
            state.is_saved &= digest.is_ok();
            state.file_digest = Some(digest?);
        }
        // Release `writer` before `state`, or a caller could leave its change to a writer that has already finished.
        drop(writer);
        Ok(())
    }

    fn write(&self, record: &T) -> io::Result<Digest> {
        block_in_place(|| {
            let bytes = serde_json::to_vec(record)?;
            file::write(&self.path, &bytes, file::PRIVATE)?;
            Ok(Digest::of(&bytes))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::mpsc;
    use std::time::Duration;

    use serde::{Deserialize, Serializer};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Simulates a hung disk. The next write reports that it has started, and then waits until the test resumes it.
    static HANG: Mutex<Option<(mpsc::Sender<()>, mpsc::Receiver<()>)>> = Mutex::new(None);

    #[derive(Default, PartialEq, Serialize, Deserialize)]
    struct Numbers(#[serde(serialize_with = "hang_once")] BTreeSet<u8>);

    fn hang_once<S: Serializer>(numbers: &BTreeSet<u8>, serializer: S) -> Result<S::Ok, S::Error> {
        let hang = HANG.lock().take();
        if let Some((started, resume)) = hang {
            started.send(()).unwrap();
            let _ = resume.recv();
        }
        numbers.serialize(serializer)
    }

    #[test]
    fn hung_write_blocks_no_worker_thread_and_loses_no_change() {
        let add = |number: u8| move |old: &Numbers| Numbers(&old.0 | &BTreeSet::from([number]));
        let directory = tempfile::tempdir().unwrap();
        let open = || RecordFile::open(directory.path().join("record"), Numbers::default);
        let record = Arc::new(open());
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).build().unwrap();
        let ((started, events), (resume, resumed)) = (mpsc::channel(), mpsc::channel());
        *HANG.lock() = Some((started.clone(), resumed));

        // The first write hangs. Two commits queue behind it, and the only worker thread still runs a later task.
        let shared = Arc::clone(&record);
        let mut writes = vec![runtime.spawn(async move { shared.save() })];
        events.recv_timeout(TIMEOUT).unwrap();
        for number in [1, 2] {
            let (shared, started) = (Arc::clone(&record), started.clone());
            writes.push(runtime.spawn(async move {
                started.send(()).unwrap();
                shared.commit(add(number))
            }));
            events.recv_timeout(TIMEOUT).unwrap();
        }
        let (shared, (sender, result)) = (Arc::clone(&record), mpsc::channel());
        runtime.spawn(async move {
            shared.update(add(3));
            shared.save().unwrap();
            sender.send(shared.get().0.clone())
        });
        assert_eq!(result.recv_timeout(TIMEOUT).unwrap(), [3].into());
        assert!(writes.iter().all(|write| !write.is_finished()));

        drop(resume);
        for write in writes {
            runtime.block_on(write).unwrap().unwrap();
        }
        assert_eq!(open().get().0, [1, 2, 3].into());
    }

    #[test]
    fn failed_commit_is_discarded_and_failed_save_is_retried() {
        let add = |number: u8| move |old: &Vec<u8>| [old.as_slice(), &[number]].concat();
        let directory = tempfile::tempdir().unwrap();
        let parent = directory.path().join("missing");
        let open = || RecordFile::open(parent.join("record"), Vec::new);
        let record = open();
        record.commit(add(1)).unwrap_err();
        assert!(record.update(add(2)));
        record.save().unwrap_err();

        file::create_dir_all(&parent).unwrap();
        record.save().unwrap();
        assert_eq!(*open().get(), [2]);
        assert_eq!(open().file_digest(), record.file_digest());
    }
}
