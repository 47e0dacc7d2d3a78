//! Temporary directories for tests. Also removes the directories left behind by killed test processes.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering};

use tempfile::TempDir;

use crate::disk::unmount_below;

/// The name prefix of all directories, namespaces and cgroups that tests create. The test's PID follows it.
pub const NAME_PREFIX: &str = "haft";

/// A temporary directory, which is removed on drop. Its path is short enough for Unix sockets.
#[derive(Debug)]
pub struct ScratchDir {
    directory: TempDir,
    next_file_id: AtomicU32,
}

impl ScratchDir {
    pub fn new() -> Self {
        static CLEANUP: Once = Once::new();
        CLEANUP.call_once(remove_leftovers);
        let prefix = format!("{}-", process_prefix());
        let directory = tempfile::Builder::new()
            .prefix(&prefix)
            .tempdir()
            .expect("temporary directory should be created");
        Self {
            directory,
            next_file_id: AtomicU32::new(0),
        }
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Creates the subdirectory `name` if necessary, and returns its path.
    pub fn directory(&self, name: &str) -> PathBuf {
        let path = self.path().join(name);
        fs::create_dir_all(&path).expect("scratch subdirectory should be created");
        path
    }

    /// Writes `content` to a new file whose name ends with `suffix`, and returns its path.
    pub fn file(&self, suffix: &str, content: &str) -> PathBuf {
        let path = self.new_path(suffix);
        fs::write(&path, content).expect("scratch file should be writable");
        path
    }

    /// Returns an unused path whose name ends with `suffix`.
    pub fn new_path(&self, suffix: &str) -> PathBuf {
        self.path().join(format!(
            "{}-{suffix}",
            self.next_file_id.fetch_add(1, Ordering::Relaxed)
        ))
    }
}

impl Drop for ScratchDir {
    /// Removes the runtime directories of killed VRRP supervisors, which are named after their data directories.
    fn drop(&mut self) {
        let name = self.path().file_name().unwrap_or_default();
        for entry in fs::read_dir("/dev/shm").into_iter().flatten().flatten() {
            let entry_name = entry.file_name();
            if entry_name
                .to_string_lossy()
                .contains(&*name.to_string_lossy())
            {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }
}

impl Default for ScratchDir {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns the name prefix of all resources that this process creates.
pub(crate) fn process_prefix() -> String {
    format!("{NAME_PREFIX}{}", std::process::id())
}

/// Returns whether `name` belongs to a resource of a test process that no longer exists.
pub(crate) fn is_leftover(name: &str) -> bool {
    let owner = name
        .strip_prefix(NAME_PREFIX)
        .and_then(|rest| rest.split('-').next());
    let owner = owner.and_then(|pid| pid.parse::<u32>().ok());
    owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists())
}

fn remove_leftovers() {
    let Ok(entries) = fs::read_dir(std::env::temp_dir()) else {
        return;
    };
    for entry in entries.flatten() {
        if entry.file_name().to_str().is_some_and(is_leftover) {
            unmount_below(&entry.path());
            // Ignore errors, because another test may be removing the directory concurrently.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}
