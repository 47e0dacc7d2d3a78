//! A wall clock of an agent's own, which can be set while the agent runs.
//!
//! libfaketime stands between the process and the C library's clock calls, through which Rust and HAProxy ask for the
//! time. The monotonic clock stays the machine's, as it does when somebody sets a real clock; a time namespace can do
//! only the opposite.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::agent::Settings;

/// Where Debian and Ubuntu have the library, by architecture.
const LIBRARIES: [&str; 2] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
];
/// The file in an agent's home that says how far its clock is from the machine's.
const FILE: &str = "clock";

/// Gives the agent of `settings` such a clock, which shows the machine's time as yet. Its HAProxy has it too.
pub fn give(settings: &mut Settings) {
    let environment = showing(&file(settings), 0);
    settings.environment.extend(environment);
}

/// The environment of a process with such a clock, which is so many seconds before or after the machine's as `file` says:
/// `seconds` at first.
pub fn showing(file: &Path, seconds: i64) -> BTreeMap<String, String> {
    write(file, seconds);
    following(file)
}

/// The environment of a process with such a clock, which knows the file by the name `file`.
pub fn following(file: &Path) -> BTreeMap<String, String> {
    let library = LIBRARIES.iter().find(|path| Path::new(path).exists());
    let library = library.expect("libfaketime should be installed; run `make test-deps`");
    let told = [
        ("LD_PRELOAD", (*library).to_owned()),
        ("FAKETIME_TIMESTAMP_FILE", file.display().to_string()),
        ("FAKETIME_NO_CACHE", "1".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ];
    told.map(|(name, value)| (name.to_owned(), value)).into()
}

/// Sets it so many seconds before or after the machine's.
pub fn set(settings: &Settings, seconds: i64) {
    write(&file(settings), seconds);
}

/// Sets all clocks that follow `file` so many seconds before or after the machine's.
pub fn write(file: &Path, seconds: i64) {
    let new = file.with_extension("new");
    // Whoever reads it meanwhile sees the old or the new one.
    fs::write(&new, format!("{seconds:+}\n")).expect("clock offset file should be writable");
    fs::rename(&new, file).expect("clock offset file should be writable");
}

fn file(settings: &Settings) -> PathBuf {
    settings.home.join(FILE)
}
