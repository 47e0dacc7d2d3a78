//! A per-agent wall clock that tests can shift while the agent runs.
//!
//! libfaketime intercepts the libc clock functions that Rust and HAProxy call. As with a real clock step, the monotonic
//! clock does not change. A Linux time namespace would not work, because it cannot shift the wall clock.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Child;

use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::agent::AgentSettings;

/// The paths of libfaketime on Debian and Ubuntu, by architecture.
const LIBRARY_PATHS: [&str; 2] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
];
/// The file that holds the offset of an agent's clock from the host's clock. It is in the agent's home directory.
const OFFSET_FILE: &str = "clock";

/// Gives the agent and its HAProxy a fake clock, initially with no offset.
pub fn enable(settings: &mut AgentSettings) {
    let environment = env_with_offset(&offset_path(settings), 0);
    settings.environment.extend(environment);
}

/// Leaves HAProxy on the host's clock. A forward step can expire all timeouts in HAProxy 2.6, which fails any request in
/// flight. The soak test steps HAProxy's clock too, and allows for that.
pub fn exclude_haproxy(settings: &mut AgentSettings) {
    let (name, value) = ("FAKETIME_SKIP_CMDS".to_owned(), "haproxy".to_owned());
    settings.environment.insert(name, value);
}

/// Writes an offset of `seconds` to `file`. Returns the environment variables that make a process use that file.
pub fn env_with_offset(file: &Path, seconds: i64) -> BTreeMap<String, String> {
    write_offset(file, seconds);
    env_for_file(file)
}

/// Returns the environment variables that make a process read its clock offset from `file`. The path must be valid in
/// that process's mount namespace.
pub fn env_for_file(file: &Path) -> BTreeMap<String, String> {
    let library = LIBRARY_PATHS.iter().find(|path| Path::new(path).exists());
    let library = library.expect("libfaketime should be installed; run `make test-deps`");
    let variables = [
        ("LD_PRELOAD", (*library).to_owned()),
        ("FAKETIME_TIMESTAMP_FILE", file.display().to_string()),
        ("FAKETIME_NO_CACHE", "1".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ];
    variables
        .map(|(name, value)| (name.to_owned(), value))
        .into()
}

/// Sets the agent's clock to `seconds` ahead of the host's clock, or behind it if negative.
pub fn set_offset(settings: &AgentSettings, seconds: i64) {
    write_offset(&offset_path(settings), seconds);
}

/// Sets the clock offset of all processes that read `file`.
pub fn write_offset(file: &Path, seconds: i64) {
    let temporary = file.with_extension("new");
    // Replace the file atomically, because processes read it concurrently.
    fs::write(&temporary, format!("{seconds:+}\n")).expect("clock offset file should be writable");
    fs::rename(&temporary, file).expect("clock offset file should be writable");
}

/// If `agent` has a fake clock, keeps its HAProxy from creating the timer of HAProxy's own watchdog. The timer's signal
/// handler reads the clock, for which libfaketime allocates memory. That deadlocks if the signal interrupted `malloc`.
pub(crate) fn disable_haproxy_watchdog(agent: &Child, environment: &BTreeMap<String, String>) {
    if environment.contains_key("FAKETIME_NO_CACHE") {
        let no_timers = Rlimit {
            current: Some(0),
            maximum: Some(0),
        };
        prlimit(
            Some(Pid::from_child(agent)),
            Resource::Sigpending,
            no_timers,
        )
        .expect("the agent's limits should be writable");
    }
}

/// Removes the shared memory and the semaphore that libfaketime leaves behind if process `pid` is killed.
pub fn remove_shared_memory(pid: u32) {
    for name in ["faketime_shm", "sem.faketime_sem"] {
        // The files exist only for a killed process with a fake clock.
        let _ = fs::remove_file(format!("/dev/shm/{name}_{pid}"));
    }
}

fn offset_path(settings: &AgentSettings) -> PathBuf {
    settings.home.join(OFFSET_FILE)
}
