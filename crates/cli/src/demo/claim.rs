//! A directory that a demo keeps its files in, and that no other demo empties meanwhile.

use std::fs::{self, File, TryLockError};
use std::io::{Read as _, Seek as _, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use hafleet_kit::file;
use jiff::Timestamp;

use super::at;
use crate::failure::{Exit, Failure};

/// Marks a directory as a demo's, so that it may be used again. It is locked as long as the demo runs, and says which
/// that is.
const MARK: &str = ".hafleet-demo";

/// A directory that is this demo's until this is dropped, or the process ends in any way.
pub(super) struct Claim {
    directory: PathBuf,
    _mark: File,
}

impl Claim {
    /// Claims `directory`, which has to be new, empty or an earlier demo's, for load balancers on `addresses`. What is in
    /// it stays.
    ///
    /// # Errors
    /// When a demo runs there, or somebody else's files are there.
    pub(super) fn of(
        directory: &Path,
        addresses: impl Iterator<Item = IpAddr>,
    ) -> Result<Self, Failure> {
        at(directory, file::make_directory(directory))?;
        let directory = at(directory, fs::canonicalize(directory))?;
        let path = directory.join(MARK);
        let is_empty = at(&directory, fs::read_dir(&directory))?.next().is_none();
        if !is_empty && !path.is_file() {
            let message = format!(
                "{} contains files that do not belong to a demo; pass a new or empty directory to --dir",
                directory.display()
            );
            return Err(Failure::invalid(message));
        }
        let mut mark = at(&path, file::open_or_make(&path, file::PUBLIC))?;
        match mark.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(taken(&directory, &mut mark)),
            Err(TryLockError::Error(error)) => at(&path, Err(error))?,
        }
        let addresses: Vec<_> = addresses.map(|address| address.to_string()).collect();
        let running = format!(
            "process {}, since {:.0}, with load balancers on {}",
            std::process::id(),
            Timestamp::now(),
            addresses.join(", ")
        );
        at(&path, describe(&mut mark, &running))?;
        Ok(Self {
            directory,
            _mark: mark,
        })
    }

    /// Where it is, as an absolute path.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Removes all that an earlier demo left.
    pub(super) fn empty(&self) -> Result<(), Failure> {
        for entry in at(&self.directory, fs::read_dir(&self.directory))?.flatten() {
            if entry.file_name() != MARK {
                let path = entry.path();
                at(&path, file::remove_all(&path))?;
            }
        }
        Ok(())
    }
}

/// Says in the mark which demo it is: `running` is its last line.
fn describe(mark: &mut File, running: &str) -> std::io::Result<()> {
    mark.set_len(0)?;
    mark.rewind()?;
    writeln!(
        mark,
        "Created by `hafleet demo`, which empties this directory when it starts again\n{running}"
    )
}

/// That another demo runs in `directory`, and which.
fn taken(directory: &Path, mark: &mut File) -> Failure {
    let mut text = String::new();
    // Which one it is may be written at this very moment; that there is one is certain.
    let _ = mark.read_to_string(&mut text);
    let running = text.lines().nth(1).unwrap_or("it is still starting");
    let message = format!(
        "a demo is already running in {}: {running}; stop it with Ctrl-C, or pass another directory to --dir",
        directory.display()
    );
    Failure::new(Exit::Failed, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(directory: &Path) -> Result<Claim, Failure> {
        Claim::of(directory, [IpAddr::from([127, 0, 0, 11])].into_iter())
    }

    #[test]
    fn a_directory_is_emptied_for_its_next_demo_and_not_under_a_running_one() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("demo");
        let first = claim(&directory).unwrap();
        let file = directory.join("lb1");
        fs::write(&file, "what the demo knows").unwrap();

        let refused = claim(&directory).err().unwrap().to_string();
        let process = format!("process {}", std::process::id());
        assert!(
            refused.contains(&process) && refused.contains("127.0.0.11"),
            "{refused}"
        );
        assert!(file.is_file());

        drop(first);
        let next = claim(&directory).unwrap();
        assert!(file.is_file(), "locking must not remove files");
        next.empty().unwrap();
        assert!(!file.exists());
        drop(next);
        claim(&directory).unwrap();
    }

    #[test]
    fn a_directory_with_other_files_is_nobodys() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("thesis.tex");
        fs::write(&file, "").unwrap();
        assert!(claim(directory.path()).is_err());
        assert!(file.is_file());
    }
}
