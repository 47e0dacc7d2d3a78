//! Locks a demo's directory, so that another demo cannot empty it while it is in use.

use std::fs::{self, File, TryLockError};
use std::io::{Read as _, Seek as _, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use hafleet_kit::file;
use jiff::Timestamp;

use super::with_path;
use crate::failure::{Exit, Failure};

/// The file that identifies a demo directory. The running demo locks this file and writes its PID and addresses to it.
const MARKER_FILE: &str = ".hafleet-demo";

/// An exclusive lock on a demo directory, released on drop or when the process exits.
pub(super) struct DirectoryLock {
    directory: PathBuf,
    _marker: File,
}

impl DirectoryLock {
    /// Locks `directory` and records the load balancers' `addresses` in the marker file. Removes no files.
    ///
    /// # Errors
    /// Fails if another demo is running there, or if the directory contains unrelated files.
    pub(super) fn acquire(
        directory: &Path,
        addresses: impl Iterator<Item = IpAddr>,
    ) -> Result<Self, Failure> {
        with_path(directory, file::create_dir_all(directory))?;
        let directory = with_path(directory, fs::canonicalize(directory))?;
        let marker_path = directory.join(MARKER_FILE);
        let is_empty = with_path(&directory, fs::read_dir(&directory))?
            .next()
            .is_none();
        if !is_empty && !marker_path.is_file() {
            let message = format!(
                "{} contains files that do not belong to a demo; pass a new or empty directory to --dir",
                directory.display()
            );
            return Err(Failure::invalid(message));
        }
        let mut marker = with_path(
            &marker_path,
            file::open_or_create(&marker_path, file::PUBLIC),
        )?;
        match marker.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(in_use_error(&directory, &mut marker)),
            Err(TryLockError::Error(error)) => with_path(&marker_path, Err(error))?,
        }
        let addresses: Vec<_> = addresses.map(|address| address.to_string()).collect();
        let description = format!(
            "process {}, since {:.0}, with load balancers on {}",
            std::process::id(),
            Timestamp::now(),
            addresses.join(", ")
        );
        with_path(&marker_path, write_marker(&mut marker, &description))?;
        Ok(Self {
            directory,
            _marker: marker,
        })
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Removes the files of an earlier demo.
    pub(super) fn clear(&self) -> Result<(), Failure> {
        for entry in with_path(&self.directory, fs::read_dir(&self.directory))?.flatten() {
            if entry.file_name() != MARKER_FILE {
                let path = entry.path();
                with_path(&path, file::remove_all(&path))?;
            }
        }
        Ok(())
    }
}

/// Rewrites the marker file with `description` as its second line.
fn write_marker(marker: &mut File, description: &str) -> std::io::Result<()> {
    marker.set_len(0)?;
    marker.rewind()?;
    writeln!(
        marker,
        "Created by `hafleet demo`, which empties this directory when it starts again\n{description}"
    )
}

fn in_use_error(directory: &Path, marker: &mut File) -> Failure {
    let mut text = String::new();
    // The other demo may still be writing its description, but the lock proves that it is running.
    let _ = marker.read_to_string(&mut text);
    let description = text.lines().nth(1).unwrap_or("it is still starting");
    let message = format!(
        "a demo is already running in {}: {description}; stop it with Ctrl-C, or pass another directory to --dir",
        directory.display()
    );
    Failure::new(Exit::Failed, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(directory: &Path) -> Result<DirectoryLock, Failure> {
        DirectoryLock::acquire(directory, [IpAddr::from([127, 0, 0, 11])].into_iter())
    }

    #[test]
    fn directory_is_reusable_only_after_the_demo_exits() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("demo");
        let first = lock(&directory).unwrap();
        let file = directory.join("lb1");
        fs::write(&file, "node data").unwrap();

        let error = lock(&directory).err().unwrap().to_string();
        let process = format!("process {}", std::process::id());
        assert!(
            error.contains(&process) && error.contains("127.0.0.11"),
            "{error}"
        );
        assert!(file.is_file());

        drop(first);
        let next = lock(&directory).unwrap();
        assert!(file.is_file(), "locking must not remove files");
        next.clear().unwrap();
        assert!(!file.exists());
        drop(next);
        lock(&directory).unwrap();
    }

    #[test]
    fn directory_with_unrelated_files_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("thesis.tex");
        fs::write(&file, "").unwrap();
        assert!(lock(directory.path()).is_err());
        assert!(file.is_file());
    }
}
