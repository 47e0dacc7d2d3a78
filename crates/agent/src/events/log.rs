//! This node's recorded events. They are served from memory, and [`LogWriter`] copies them to a file in the background,
//! so a full or slow disk delays nothing else.
//!
//! The file has one JSON object per line. It is appended to without syncing, and replaced whenever events are discarded.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hafleet_api::events::thin_out;
use hafleet_api::v1::Event;
use hafleet_kit::{block_in_place, file};
use hafleet_state::{Activation, Outcome, Reconcile, Schedule};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::Notify;

use super::RETENTION_MS;

pub(crate) const WRITER_SCHEDULE: Schedule =
    Schedule::every_ms(3_600_000).backoff_ms(10_000, 60_000);
const FILE_NAME: &str = "events.jsonl";
const MAX_EVENTS: usize = 5_000;
/// The number of events that a full log keeps. The gap to [`MAX_EVENTS`] makes rewrites of the file rare.
const EVENTS_AFTER_TRIM: usize = 4_500;

/// A handle to the events. Clones share them.
#[derive(Clone)]
pub(crate) struct EventLog {
    path: PathBuf,
    state: Arc<Mutex<State>>,
    appended: Arc<Notify>,
}

struct State {
    /// The events in the order of their recording.
    events: Vec<Event>,
    /// How many of `events` the file contains. `None` if the file must be replaced.
    saved: Option<usize>,
}

impl State {
    fn trim(&mut self, now_ms: i64) {
        let before = self.events.len();
        (self.events).retain(|event| now_ms.saturating_sub(event.at_ms()) <= RETENTION_MS);
        if self.events.len() > MAX_EVENTS {
            thin_out(&mut self.events, EVENTS_AFTER_TRIM);
        }
        self.saved.take_if(|_| self.events.len() < before);
    }
}

impl EventLog {
    /// Loads the events in `data_dir`. Skips unreadable lines, such as one that a power failure has cut short.
    pub(crate) fn open(data_dir: &Path, now_ms: i64) -> Self {
        let path = data_dir.join(FILE_NAME);
        let content = std::fs::read(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, file = %path.display(), "cannot read the earlier events");
            }
            Vec::new()
        });
        let lines = || content.split_inclusive(|byte| *byte == b'\n');
        let complete = lines().filter(|line| line.ends_with(b"\n"));
        let events: Vec<Event> = complete
            .filter_map(|line| serde_json::from_slice(line).ok())
            .collect();
        let saved = (events.len() == lines().count()).then_some(events.len());
        let mut state = State { events, saved };
        state.trim(now_ms);
        Self {
            path,
            state: Arc::new(Mutex::new(state)),
            appended: Arc::default(),
        }
    }

    /// Locks the events, which are in the order of their recording. Some may have just expired.
    pub(super) fn events(&self) -> MappedMutexGuard<'_, [Event]> {
        MutexGuard::map(self.state.lock(), |state| &mut state.events[..])
    }

    pub(super) fn append(&self, events: Vec<Event>, now_ms: i64) {
        if events.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        state.events.extend(events);
        if state.events.len() > MAX_EVENTS {
            state.trim(now_ms);
        }
        self.appended.notify_one();
    }

    /// Brings the file up to date, without holding the lock while it writes.
    fn save(&self) -> io::Result<()> {
        let (is_append, unsaved) = {
            let mut state = self.state.lock();
            let count = state.events.len();
            let saved = state.saved.replace(count);
            (saved.is_some(), state.events[saved.unwrap_or(0)..].to_vec())
        };
        // An event with a time that JSON cannot express is omitted.
        let lines = unsaved.iter().flat_map(serde_json::to_string);
        let text: String = lines.map(|line| line + "\n").collect();
        let result = match is_append {
            true if text.is_empty() => Ok(()),
            true => file::append(&self.path, file::PRIVATE)
                .and_then(|mut file| file.write_all(text.as_bytes())),
            false => file::write(&self.path, text.as_bytes(), file::PRIVATE),
        };
        result.inspect_err(|_| self.state.lock().saved = None)
    }
}

/// The control loop that saves new events, and discards expired ones.
pub(crate) struct LogWriter {
    log: EventLog,
    is_failing: bool,
}

impl LogWriter {
    pub(crate) fn new(log: EventLog) -> Self {
        let is_failing = false;
        Self { log, is_failing }
    }
}

impl Reconcile for LogWriter {
    const NAME: &'static str = "event log";

    async fn changed(&mut self) {
        // A retry writes the whole file, so new events must not cut the backoff short.
        if self.is_failing {
            std::future::pending::<()>().await;
        }
        self.log.appended.notified().await;
    }

    async fn reconcile(&mut self, activation: Activation) -> Outcome {
        if activation == Activation::Timer {
            self.log.state.lock().trim(hafleet_state::now_ms());
        }
        let result = block_in_place(|| self.log.save());
        self.is_failing = result.is_err();
        match result {
            Ok(()) => Outcome::Done,
            Err(error) => Outcome::Failed(format!(
                "cannot write {}: {}; new events stay in memory until the disk is writable",
                self.log.path.display(),
                error.kind()
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use hafleet_api::convert::timestamp;

    use super::*;

    fn event(subject: &str, at_ms: i64) -> Event {
        Event {
            at: Some(timestamp(at_ms)),
            subject: subject.to_owned(),
            ..Event::default()
        }
    }

    fn reopened(directory: &Path, now_ms: i64) -> Vec<Event> {
        EventLog::open(directory, now_ms).events().to_vec()
    }

    #[test]
    fn events_survive_a_restart_for_seven_days() {
        let directory = tempfile::tempdir().unwrap();
        let log = EventLog::open(directory.path(), 0);
        let events = [event("a\nb", 1), event("c", 2)];
        for event in &events {
            log.append(vec![event.clone()], 2);
            log.save().unwrap();
        }
        assert_eq!(reopened(directory.path(), RETENTION_MS + 1), events);
        assert_eq!(reopened(directory.path(), RETENTION_MS + 2), events[1..]);
    }

    #[test]
    fn damaged_lines_do_not_affect_others() {
        let directory = tempfile::tempdir().unwrap();
        let line = serde_json::to_string(&event("a", 1)).unwrap();
        let content = format!("\0\0\n{line}\n{}", &line[..20]);
        std::fs::write(directory.path().join(FILE_NAME), content).unwrap();
        let log = EventLog::open(directory.path(), 2);
        log.append(vec![event("b", 2)], 2);
        log.save().unwrap();
        let expected = [event("a", 1), event("b", 2)];
        assert_eq!(reopened(directory.path(), 2), expected);
    }

    #[test]
    fn events_are_served_while_writes_fail_and_saved_afterwards() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("unmounted");
        let log = EventLog::open(&directory, 0);
        log.append(vec![event("a", 1)], 1);
        log.save().unwrap_err();
        assert_eq!(log.events().len(), 1);
        std::fs::create_dir(&directory).unwrap();
        log.save().unwrap();
        assert_eq!(reopened(&directory, 1), [event("a", 1)]);
    }

    #[test]
    fn flapping_server_neither_grows_the_file_nor_evicts_other_events() {
        let directory = tempfile::tempdir().unwrap();
        let log = EventLog::open(directory.path(), 0);
        log.append(vec![event("steady", 0)], 0);
        for at_ms in 1..60 {
            log.append(vec![event("flapping", at_ms); 200], at_ms);
            log.save().unwrap();
        }
        let text = std::fs::read_to_string(directory.path().join(FILE_NAME)).unwrap();
        assert!(text.lines().count() <= MAX_EVENTS);
        let events = reopened(directory.path(), 60);
        assert_eq!(events[0], event("steady", 0));
        assert_eq!(events.last(), Some(&event("flapping", 59)));
    }
}
