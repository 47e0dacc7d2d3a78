//! Keeps the timeline across restarts, as one file per period.
//!
//! All file operations run on a thread of their own and hold no lock, so a full or slow disk delays nothing else.
//! Files are never modified and not synced. A crash therefore loses the last minute, and damaged files are removed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use hafleet_kit::file;
use hafleet_state::{Activation, Outcome, Reconcile, Schedule};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::period::Period;
use super::timeline::Slot;
use super::{ActivityHistory, now};

pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(60_000);

/// How long a round waits for the disk. This also bounds the delay of the agent's exit.
const DISK_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct ActivityStore {
    activity: ActivityHistory,
    directory: PathBuf,
    /// The result of a synchronization that has outlasted its round.
    unfinished: Option<oneshot::Receiver<io::Result<()>>>,
}

impl ActivityStore {
    pub(crate) fn new(activity: ActivityHistory, data_dir: &Path) -> Self {
        Self {
            activity,
            directory: data_dir.join("traffic-history"),
            unfinished: None,
        }
    }

    /// Synchronizes the files, unless an earlier attempt is still waiting for the disk.
    async fn synchronize(&mut self) -> io::Result<()> {
        if let Some(unfinished) = &mut self.unfinished
            && matches!(
                unfinished.try_recv(),
                Err(oneshot::error::TryRecvError::Empty)
            )
        {
            return Ok(());
        }
        self.unfinished = None;
        let (activity, directory) = (self.activity.clone(), self.directory.clone());
        let (sender, mut result) = oneshot::channel();
        // The runtime would wait for one of its own threads when the agent exits.
        thread::Builder::new().spawn(move || {
            let _ = sender.send(synchronize(&activity, &directory, now()));
        })?;
        match timeout(DISK_TIMEOUT, &mut result).await {
            Ok(result) => result.map_err(io::Error::other)?,
            Err(_) => {
                self.unfinished = Some(result);
                Ok(())
            }
        }
    }
}

impl Reconcile for ActivityStore {
    const NAME: &'static str = "traffic history";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        match self.synchronize().await {
            Ok(()) => Outcome::Done,
            // The host monitor already reports a disk that is full or read-only.
            Err(error) => {
                tracing::debug!(%error, "cannot save the traffic history");
                Outcome::Idle("the disk is not writable; the history is kept in memory only")
            }
        }
    }

    async fn shutdown(&mut self) {
        self.reconcile(Activation::Timer).await;
    }
}

/// Loads the periods that only `directory` has, removes the obsolete files, and saves the new periods.
fn synchronize(activity: &ActivityHistory, directory: &Path, now: i64) -> io::Result<()> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let files: BTreeSet<_> = entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    let mut timeline = activity.timeline();
    for name in &files {
        if let Some((slot, recorded_ms)) = parse_file_name(name)
            && timeline.is_improved_by(slot, recorded_ms)
            && let Ok(bytes) = fs::read(directory.join(name))
            && let Some(period) = Period::from_bytes(recorded_ms, &bytes)
        {
            timeline.insert(slot, period);
        }
    }
    timeline.compact(now);
    for (slot, period) in timeline.periods() {
        activity.timeline.lock().insert(slot, period.clone());
    }

    let needed: BTreeSet<_> = timeline
        .periods()
        .map(|(slot, period)| file_name(slot, period))
        .collect();
    for obsolete in files.difference(&needed) {
        file::remove_all(&directory.join(obsolete))?;
    }
    for (slot, period) in timeline.periods() {
        let name = file_name(slot, period);
        if !files.contains(&name) {
            file::create_dir_all(directory)?;
            let _unsynced =
                file::write_unsynced(&directory.join(name), period.as_bytes(), file::PRIVATE)?;
        }
    }
    Ok(())
}

/// Returns `LENGTH-START-RECORDED`, in seconds, Unix seconds and milliseconds.
fn file_name(slot: Slot, period: &Period) -> String {
    format!("{}-{}-{}", slot.length, slot.start, period.recorded_ms)
}

fn parse_file_name(name: &str) -> Option<(Slot, u64)> {
    // The narrow type keeps all later arithmetic from overflowing.
    let mut numbers = name.splitn(3, '-').map(|number| number.parse::<u32>().ok());
    let (length, start) = (numbers.next()??.into(), numbers.next()??.into());
    Some((Slot { length, start }, numbers.next()??.into()))
}

#[cfg(test)]
mod tests {
    use super::super::period::tests::period;
    use super::*;

    /// Returns a history with one request per second during the first 90 s after 1970.
    fn recorded() -> ActivityHistory {
        let activity = ActivityHistory::default();
        for start in (0..90).step_by(10) {
            let slot = Slot::containing(start, 10);
            activity.timeline.lock().insert(slot, period(10_000, 10));
        }
        activity
    }

    fn requests(activity: &ActivityHistory, now: i64) -> Vec<u64> {
        let periods = activity.timeline().history("app", 3_600, now).periods;
        periods.iter().map(|period| period.requests).collect()
    }

    #[test]
    fn restart_keeps_all_but_damaged_and_expired_periods() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        synchronize(&recorded(), path, 90).unwrap();
        for name in ["10-80-10000", "0-0-0", "notes"] {
            file::write(&path.join(name), &[0; 40], file::PRIVATE).unwrap();
        }
        let restarted = ActivityHistory::default();
        synchronize(&restarted, path, 1_000).unwrap();
        assert_eq!(requests(&restarted, 1_000), [60, 20]);
        // Two minutes and one quarter of an hour remain.
        assert_eq!(fs::read_dir(path).unwrap().count(), 3);
        synchronize(&restarted, path, 100_000).unwrap();
        assert_eq!(fs::read_dir(path).unwrap().count(), 0);
    }

    #[test]
    fn unwritable_disk_leaves_the_history_in_memory() {
        let not_a_directory = tempfile::NamedTempFile::new().unwrap();
        let activity = recorded();
        assert!(synchronize(&activity, not_a_directory.path(), 90).is_err());
        assert_eq!(requests(&activity, 90), [60, 30]);
    }
}
