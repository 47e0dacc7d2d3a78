//! What earlier releases offered and stored, as `tests/released` keeps it: a folder for each.
//!
//! - [`fleet`]: the fleet that a release left behind, with agents of the program under test.
//! - [`answers`]: what a fleet answers, and what is missing in one answer that was in another.
//! - [`command_line`]: the command lines that a program takes.
//! - [`protocol`]: messages, fields and calls, and what has become of them.
//! - [`schema`]: the properties of a spec, likewise.

pub mod answers;
pub mod command_line;
pub mod fleet;
pub mod protocol;
pub mod schema;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::machine::repository;

/// One release.
#[derive(Debug, Clone)]
pub struct Release {
    directory: PathBuf,
}

impl Release {
    /// All that are kept.
    ///
    /// # Panics
    /// When there is none.
    pub fn all() -> Vec<Self> {
        let kept = fs::read_dir(Self::folder()).expect("tests/released should be readable");
        let directories = kept.flatten().map(|entry| entry.path());
        let mut directories: Vec<_> = directories.filter(|path| path.is_dir()).collect();
        directories.sort();
        assert!(!directories.is_empty(), "tests/released contains no releases");
        directories
            .into_iter()
            .map(|directory| Self { directory })
            .collect()
    }

    /// The one called `name`, which may have to be made yet.
    pub fn named(name: &str) -> Self {
        Self {
            directory: Self::folder().join(name),
        }
    }

    /// Returns the release's second fleet, which has files, blocks, a VIP, ACME state and a paused rollout. Releases before 0.3.0 have none.
    pub fn extended(&self) -> Self {
        Self {
            directory: self.path("extended"),
        }
    }

    fn folder() -> PathBuf {
        repository().join("tests/released")
    }

    /// Its name.
    pub fn name(&self) -> String {
        let name = self.directory.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    /// The path of one of its files.
    pub fn path(&self, file: &str) -> PathBuf {
        self.directory.join(file)
    }

    /// One of its files.
    pub fn text(&self, file: &str) -> String {
        read(&self.path(file))
    }

    /// One of its files, of JSON.
    pub fn json<T: DeserializeOwned>(&self, file: &str) -> T {
        let path = self.path(file);
        serde_json::from_str(&read(&path))
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }

    /// The lines of one of its files.
    pub fn lines(&self, file: &str) -> BTreeSet<String> {
        self.text(file).lines().map(str::to_owned).collect()
    }

    /// When somebody last wrote to its fleet.
    pub fn last_write(&self) -> Timestamp {
        let stored: Value = self.json("stored.json");
        let mut written = Vec::new();
        find_times(&stored, &mut written);
        written.into_iter().max().expect("stored.json should contain a write time")
    }

    /// Writes one of its files, a line for each of `lines`.
    pub fn keep_lines(&self, file: &str, lines: &BTreeSet<String>) {
        let lines: Vec<_> = lines.iter().map(String::as_str).collect();
        fs::write(self.path(file), lines.join("\n") + "\n").expect("release file should be writable");
    }

    /// Writes one of its files as JSON that people can read.
    pub fn keep(&self, file: &str, value: &impl Serialize) {
        let text = serde_json::to_string_pretty(value).expect("value should serialize to JSON");
        fs::write(self.path(file), text + "\n").expect("release file should be writable");
    }
}

/// All times in `value` at which a revision was written.
fn find_times(value: &Value, times: &mut Vec<Timestamp>) {
    match value {
        Value::Object(parts) => {
            let time = parts.get("written_at").and_then(Value::as_str);
            times.extend(time.map(|time| time.parse::<Timestamp>().expect("timestamp should be valid")));
            parts.values().for_each(|part| find_times(part, times));
        }
        Value::Array(parts) => parts.iter().for_each(|part| find_times(part, times)),
        _ => {}
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
