//! Persists the progress of a *roll*, which runs a command for each server of a backend while that server is out of
//! service. The journal allows an interrupted roll to be resumed. The file is `rolls/FLEET/BACKEND/roll.json`
//! in `$XDG_STATE_HOME/hafleet`, or in `~/.local/state/hafleet`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use hafleet_kit::file;
use jiff::Timestamp;
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

use super::plan::Plan;
use crate::failure::{Exit, Failure};
use crate::identity::home_dir;

const VERSION: u32 = 1;
const JOURNAL_FILE: &str = "roll.json";

/// The content of the journal file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    version: u32,
    #[serde(rename = "begun")]
    pub(super) started_at: String,
    pub(super) plan: Plan,
    /// The servers to roll. The list is fixed when the roll starts, so the roll ignores any new servers that the user's
    /// command creates. Journals from earlier versions lack this field.
    #[serde(default)]
    pub(super) servers: Vec<String>,
    /// The servers that have been rolled.
    pub(super) done: Vec<String>,
    /// The servers that this roll has taken out of service and not yet restored.
    #[serde(rename = "out")]
    pub(super) out_of_service: Vec<String>,
}

/// The journal of one backend's roll. It holds an exclusive lock while it is open.
#[derive(Debug)]
pub(super) struct Journal {
    directory: PathBuf,
    _lock: File,
    pub(super) record: Record,
}

/// How the command treats an earlier, incomplete roll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResumeMode {
    /// Start a roll, and fail if an incomplete roll exists.
    New,
    /// Continue the incomplete roll, and fail if there is none.
    Resume,
    /// Start over, keeping only the list of servers that are still out of service.
    Restart,
}

impl Journal {
    /// Opens and locks the journal, but writes nothing until [`Self::update`].
    ///
    /// `build_plan` returns the roll's settings. It receives the plan of the resumed roll, or `None` for a new roll.
    pub(super) fn open(
        fleet: &str,
        backend: &str,
        mode: ResumeMode,
        build_plan: impl FnOnce(Option<&Plan>) -> Result<Plan, Failure>,
    ) -> Result<Self, Failure> {
        let directory = state_home()?
            .join("rolls")
            .join(encode_path_component(fleet))
            .join(encode_path_component(backend));
        Self::open_in(directory, backend, mode, build_plan)
    }

    fn open_in(
        directory: PathBuf,
        backend: &str,
        mode: ResumeMode,
        build_plan: impl FnOnce(Option<&Plan>) -> Result<Plan, Failure>,
    ) -> Result<Self, Failure> {
        let result = file::create_private_dir(&directory);
        result.map_err(io_failure(&directory))?;
        let lock = File::open(&directory).map_err(io_failure(&directory))?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|_| {
            let message = format!("another roll of {backend} is running on this machine");
            Failure::new(Exit::Refused, message)
        })?;
        let previous = read(&directory.join(JOURNAL_FILE))?;
        let record = match (previous, mode) {
            (Some(previous), ResumeMode::New) => {
                return Err(incomplete_roll_error(backend, &previous));
            }
            (None, ResumeMode::Resume) => {
                let message = format!(
                    "no roll of {backend} to resume: this user has no incomplete roll on this machine"
                );
                return Err(Failure::invalid(message));
            }
            (Some(previous), ResumeMode::Resume) => Record {
                plan: build_plan(Some(&previous.plan))?,
                ..previous
            },
            (previous, ResumeMode::New | ResumeMode::Restart) => Record {
                version: VERSION,
                started_at: format!("{:.0}", Timestamp::now()),
                plan: build_plan(None)?,
                // The roll fills in this list once it has queried the backend.
                servers: Vec::new(),
                done: Vec::new(),
                // Inherit the servers that the previous roll left out of service, so that this roll restores them.
                out_of_service: previous
                    .map(|previous| previous.out_of_service)
                    .unwrap_or_default(),
            },
        };
        Ok(Self {
            directory,
            _lock: lock,
            record,
        })
    }

    /// Applies `change` to the record, and writes it to disk before returning.
    pub(super) fn update(&mut self, change: impl FnOnce(&mut Record)) -> Result<(), Failure> {
        change(&mut self.record);
        let text = serde_json::to_vec_pretty(&self.record).map_err(anyhow::Error::from)?;
        let path = self.directory.join(JOURNAL_FILE);
        file::write(&path, &text, file::PRIVATE).map_err(io_failure(&path))
    }

    pub(super) fn remove(self) -> Result<(), Failure> {
        file::remove_all(&self.directory).map_err(io_failure(&self.directory))
    }
}

fn incomplete_roll_error(backend: &str, previous: &Record) -> Failure {
    let out = match previous.out_of_service.as_slice() {
        [] => String::new(),
        out => format!("; it left {} out of service", out.join(", ")),
    };
    let message = format!(
        "the roll of {backend} that started at {} is incomplete: {} done{out}. Continue it with \
         --resume, or pass --start-over",
        previous.started_at,
        previous.done.len()
    );
    Failure::new(Exit::Refused, message)
}

fn read(path: &Path) -> Result<Option<Record>, Failure> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_failure(path)(error)),
    };
    let invalid = |problem: String| {
        let path = path.display();
        Failure::invalid(format!(
            "{path}: {problem}; the roll cannot be resumed, so remove this file"
        ))
    };
    let record: Record =
        serde_json::from_slice(&text).map_err(|error| invalid(error.to_string()))?;
    if record.version != VERSION {
        return Err(invalid(format!("unknown version {}", record.version)));
    }
    Ok(Some(record))
}

fn io_failure(path: &Path) -> impl Fn(io::Error) -> Failure {
    let path = path.display().to_string();
    move |error| Failure::new(Exit::Failed, format!("{path}: {error}"))
}

fn state_home() -> Result<PathBuf, Failure> {
    let env_path = |name| std::env::var_os(name).map(PathBuf::from);
    let is_absolute = |path: &PathBuf| path.is_absolute();
    let state = env_path("XDG_STATE_HOME").filter(is_absolute);
    let state = state.or_else(|| Some(home_dir()?.join(".local/state")));
    let state = state.ok_or_else(|| {
        Failure::invalid("no directory for the roll's journal; set XDG_STATE_HOME or HOME")
    })?;
    Ok(state.join("hafleet"))
}

/// Escapes `name` so that it is a single, harmless path component. The result is never decoded.
fn encode_path_component(name: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let encode = |c: char| match is_plain(c) {
        true => c.to_string(),
        false => format!("%{:x}", u32::from(c)),
    };
    name.chars().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(home: &Path, mode: ResumeMode) -> Result<Journal, Failure> {
        Journal::open_in(home.join("app"), "app", mode, |previous| {
            Ok(previous.cloned().unwrap_or_default())
        })
    }

    #[test]
    fn journal_is_locked_while_open_and_persists_until_removed() {
        let home = tempfile::tempdir().unwrap();
        let message = open(home.path(), ResumeMode::Resume)
            .unwrap_err()
            .to_string();
        assert!(message.contains("no roll of app to resume"), "{message}");
        let mut journal = open(home.path(), ResumeMode::New).unwrap();
        journal
            .update(|record| record.done.push("s1".into()))
            .unwrap();
        journal
            .update(|record| record.out_of_service.push("s2".into()))
            .unwrap();
        let message = open(home.path(), ResumeMode::Resume)
            .unwrap_err()
            .to_string();
        assert!(message.contains("another roll of app"), "{message}");
        drop(journal);
        // After the journal is closed, the incomplete roll can only be restarted or resumed.
        let message = open(home.path(), ResumeMode::New).unwrap_err().to_string();
        assert!(
            message.contains("1 done; it left s2 out of service"),
            "{message}"
        );
        let restarted = open(home.path(), ResumeMode::Restart).unwrap();
        assert!(restarted.record.done.is_empty());
        assert_eq!(restarted.record.out_of_service, ["s2"]);
        drop(restarted);
        // The restart wrote nothing, so the earlier progress is still on disk.
        let journal = open(home.path(), ResumeMode::Resume).unwrap();
        assert_eq!(journal.record.done, ["s1"]);
        // Once the journal is removed, a new roll starts from scratch.
        journal.remove().unwrap();
        let journal = open(home.path(), ResumeMode::New).unwrap();
        assert!(journal.record.done.is_empty());
        journal.remove().unwrap();
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 0);
    }

    #[test]
    fn corrupt_journal_error_names_the_file() {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join("app")).unwrap();
        for text in ["", "{}", "[1"] {
            fs::write(home.path().join("app").join(JOURNAL_FILE), text).unwrap();
            let message = open(home.path(), ResumeMode::Resume)
                .unwrap_err()
                .to_string();
            assert!(message.contains("app/roll.json"), "{message}");
        }
    }

    #[test]
    fn names_are_encoded_as_path_components() {
        assert_eq!(encode_path_component("app-1_b"), "app-1_b");
        assert_eq!(encode_path_component("../x"), "%2e%2e%2fx");
    }
}
