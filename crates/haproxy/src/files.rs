//! The on-disk files of an HAProxy instance: the current and previous configuration, and the *applied state*, which is
//! the agent's record of what HAProxy runs. Each file is replaced atomically.
//!
//! A *service* is an HAProxy that is started by a service manager, such as systemd, and not by the agent.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use hafleet_kit::file::{self, UnsyncedFile};
use hafleet_model::with_causes;
use parking_lot::Mutex;
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

use crate::aux_files::BlocklistFile;

/// The maximum length of a runtime socket path, in bytes.
///
/// A UNIX socket address holds 107 bytes and a NUL. HAProxy first binds to the path with a `.PID.tmp` suffix, and then
/// renames the socket. This constant leaves room for a 7-digit PID. HAProxy's own limit of 97 bytes assumes 5 digits.
pub(crate) const MAX_SOCKET_PATH: usize = 107 - ".4194304.tmp".len();

/// The number of digits that a socket path reserves for the *process number*, which is the sequence number of an
/// HAProxy process on this node.
const PROCESS_NUMBER_DIGITS: usize = 8;

/// The name prefixes of temporary files and directories: `candidate-` for configurations being validated, `dry-run-`
/// for routing tests, and `.tmp` for files that [`write`] has not yet renamed into place.
const TEMPORARY_PREFIXES: [&str; 3] = ["candidate-", "dry-run-", ".tmp"];

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// A file operation failed. This may be transient, for example if the disk is full.
    #[error("{action} {} failed", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// Runtime socket paths would exceed the system limit. The error persists until the setting is changed.
    #[error("the path {} is {excess} bytes too long for runtime sockets; set runtime_dir to a shorter \
         path, such as /run/hafleet", path.display())]
    SocketPathTooLong { path: PathBuf, excess: usize },
    #[error("{} is in use by another agent; each agent needs its own data directory", path.display())]
    InUse { path: PathBuf },
}

impl FileError {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }
}

/// The file layout of an HAProxy instance. It holds an exclusive lock on the directory.
#[derive(Debug)]
pub(crate) struct Files {
    dir: PathBuf,
    runtime_dir: PathBuf,
    config: PathBuf,
    /// Whether the configuration file belongs to a service. Other programs may read such a file.
    is_service_config: bool,
    /// Each blocklist map that this agent has tried to write, by file name.
    pub(crate) blocklist: Mutex<BTreeMap<&'static str, BlocklistFile>>,
    _lock: File,
}

pub(crate) fn check_runtime_dir(path: &Path) -> Result<(), FileError> {
    let longest_name_len = "/haproxy-.sock".len() + PROCESS_NUMBER_DIGITS;
    let length = path.as_os_str().len() + longest_name_len;
    if length > MAX_SOCKET_PATH {
        return Err(FileError::SocketPathTooLong {
            path: path.to_owned(),
            excess: length - MAX_SOCKET_PATH,
        });
    }
    Ok(())
}

/// Returns whether a running agent has locked `dir`.
pub fn is_in_use(dir: &Path) -> bool {
    let lock = File::open(dir.join("lock"));
    lock.is_ok_and(|lock| rustix::fs::flock(&lock, FlockOperation::NonBlockingLockShared).is_err())
}

/// Opens the file that [`is_in_use`] tests, creating it if necessary. On a read-only disk, opens the existing file for
/// reading, which suffices to lock it.
pub fn open_lock_file(dir: &Path) -> io::Result<File> {
    let path = dir.join("lock");
    file::create(&path, file::PUBLIC).or_else(|error| match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem if path.is_file() => File::open(&path),
        _ => Err(error),
    })
}

impl Files {
    /// Like [`Self::acquire`], but always resolves symbolic links.
    pub(crate) fn open(dir: &Path, runtime_dir: &Path) -> Result<Self, FileError> {
        let keep_symlinks = false;
        Self::acquire(dir, runtime_dir, keep_symlinks)
    }

    /// Creates both directories and locks `dir`. `keep_symlinks` leaves symbolic links in the paths unresolved. A
    /// containerized HAProxy needs this, because it sees only the configured paths and not the host's link targets.
    pub(crate) fn acquire(
        dir: &Path,
        runtime_dir: &Path,
        keep_symlinks: bool,
    ) -> Result<Self, FileError> {
        for path in [dir, runtime_dir] {
            make_dir(path)?;
        }
        let absolute = |path: &Path| {
            let absolute = match keep_symlinks {
                true => std::path::absolute(path),
                false => path.canonicalize(),
            };
            absolute.map_err(FileError::io("resolving", path))
        };
        let (dir, runtime_dir) = (absolute(dir)?, absolute(runtime_dir)?);
        check_runtime_dir(&runtime_dir)?;
        let lock = open_lock_file(&dir).map_err(FileError::io("creating", &dir.join("lock")))?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)
            .map_err(|_| FileError::InUse { path: dir.clone() })?;
        let files = Self {
            config: dir.join("haproxy.cfg"),
            dir,
            runtime_dir,
            is_service_config: false,
            blocklist: Mutex::default(),
            _lock: lock,
        };
        files.remove_temporary_files();
        if let Err(error) = files.clear_server_state() {
            tracing::warn!(error = %with_causes(&error), "failed to clear the server state file");
        }
        Ok(files)
    }

    /// Uses the service configuration file at `path`, if given, instead of the file in the agent's directory.
    #[must_use]
    pub(crate) fn with_config(self, path: Option<&Path>) -> Self {
        Self {
            is_service_config: path.is_some(),
            config: path.map_or(self.config, Path::to_owned),
            ..self
        }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the configuration that HAProxy is running or about to load.
    pub(crate) fn config(&self) -> PathBuf {
        self.config.clone()
    }

    pub(crate) fn applied_state_path(&self) -> PathBuf {
        self.dir.join("applied.json")
    }

    /// Returns the file that lists the servers that fail-open keeps in use.
    pub(crate) fn fail_open_path(&self) -> PathBuf {
        self.dir().join("fail-open.json")
    }

    /// Returns the path of the firewall marker. A reload can add temporary firewall rules that drop SYN packets. The
    /// marker lists the firewalls that may still contain such rules.
    pub(crate) fn firewall_marker(&self) -> PathBuf {
        self.dir.join("drop-syn")
    }

    /// Returns the PID file for a process that is about to start. HAProxy exits if it cannot create that file, so the
    /// path is in the runtime directory while the agent's directory rejects new files.
    pub(crate) fn pid_file(&self, process_number: u64) -> PathBuf {
        let dir = match tempfile::tempfile_in(&self.dir) {
            Ok(_) => &self.dir,
            Err(_) => &self.runtime_dir,
        };
        dir.join(format!("haproxy-{process_number}.pid"))
    }

    /// Returns the number of the process whose PID file is `path`, or `None` if the file is not one of this instance.
    pub(crate) fn process_number_of(&self, path: &Path) -> Option<u64> {
        let parent = path.parent()?;
        if parent != self.dir && parent != self.runtime_dir {
            return None;
        }
        let name = path.file_name()?.to_str()?;
        name.strip_prefix("haproxy-")?
            .strip_suffix(".pid")?
            .parse()
            .ok()
    }

    pub(crate) fn socket(&self, process_number: u64) -> PathBuf {
        self.runtime_dir
            .join(format!("haproxy-{process_number}.sock"))
    }

    pub(crate) fn peer_socket(&self) -> PathBuf {
        self.runtime_dir.join(crate::render::PEER_SOCKET)
    }

    pub(crate) fn backup_path(&self) -> PathBuf {
        self.dir.join("haproxy.cfg.previous")
    }

    pub(crate) fn read_config(&self) -> Result<Option<String>, FileError> {
        read(&self.config())
    }

    pub(crate) fn read_previous(&self) -> Result<Option<String>, FileError> {
        read(&self.backup_path())
    }

    /// Replaces the configuration with `text` and keeps a backup for [`Self::restore_config`].
    pub(crate) fn replace_config(&self, text: &str) -> Result<(), FileError> {
        back_up(&self.config(), &self.backup_path())?;
        self.overwrite_config(text)
    }

    /// Like [`Self::replace_config`], but defers the sync, so that Runtime API commands need not wait for the disk.
    ///
    /// If the machine crashes before the sync, the agent finds a file that does not match the applied state and
    /// restores the backup. A service's configuration is synced immediately, because the service reads it without the
    /// agent.
    pub(crate) fn replace_config_deferred(
        &self,
        text: &str,
        unsynced_files: &mut UnsyncedFiles,
    ) -> Result<(), FileError> {
        if self.is_service_config {
            unsynced_files.sync()?;
            return self.replace_config(text);
        }
        let path = self.config();
        back_up(&path, &self.backup_path())?;
        unsynced_files.write(path, text)
    }

    /// Overwrites the configuration without updating the backup. Use it for text that will soon be replaced again.
    pub(crate) fn overwrite_config(&self, text: &str) -> Result<(), FileError> {
        self.write_config_bytes(text.as_bytes())
    }

    /// Writes the configuration file. A service's file keeps its permissions. Any other file is private to its owner.
    fn write_config_bytes(&self, content: &[u8]) -> Result<(), FileError> {
        let path = self.config();
        let result = match fs::metadata(&path) {
            Ok(metadata) if self.is_service_config => file::write_like(&path, content, &metadata),
            _ => file::write(&path, content, file::PRIVATE),
        };
        result.map_err(FileError::io("writing", &path))
    }

    /// Restores the backup made by [`Self::replace_config`]. If there is no backup, removes the configuration file,
    /// because that file did not exist before the replacement. Works on a full disk too.
    pub(crate) fn restore_config(&self) -> Result<(), FileError> {
        // Copy the exact bytes. A user may have written the original file, in an encoding other than UTF-8.
        let previous = self.backup_path();
        match fs::read(&previous) {
            Ok(content) => self.write_config_bytes(&content).or_else(|error| {
                // A hard link needs no free space.
                let temporary = previous.with_extension("new");
                let linked = file::hard_link(&previous, &temporary)
                    .and_then(|()| file::rename(&temporary, &self.config));
                let _ = file::remove(&temporary);
                linked.map_err(|_| error)
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => remove(&self.config()),
            Err(error) => Err(FileError::io("reading", &previous)(error)),
        }
    }

    /// Removes temporary files left by an agent that was killed during a validation or a write. This is safe only at
    /// startup, when the lock guarantees that none of them is in use.
    fn remove_temporary_files(&self) {
        let Ok(entries) = fs::read_dir(&self.dir) else {
            return;
        };
        for entry in entries.flatten() {
            let name = entry.file_name();
            let is_temporary = name.to_str().is_some_and(|name| {
                TEMPORARY_PREFIXES
                    .iter()
                    .any(|prefix| name.starts_with(prefix))
            });
            if is_temporary {
                let _ = file::remove_all(&entry.path());
            }
        }
    }

    /// Removes the sockets and PID files of all processes whose numbers are not in `kept`.
    pub(crate) fn remove_stale_process_files(&self, kept: &[u64]) {
        for dir in [&self.dir, &self.runtime_dir] {
            let Ok(entries) = fs::read_dir(dir) else {
                continue;
            };
            for entry in entries.flatten() {
                let name = entry.file_name();
                let process_number = name
                    .to_str()
                    .and_then(|name| name.strip_prefix("haproxy-"))
                    .and_then(|name| name.split_once('.'))
                    .filter(|(_, extension)| ["sock", "pid"].contains(extension))
                    .and_then(|(process_number, _)| process_number.parse::<u64>().ok());
                if process_number.is_some_and(|process_number| !kept.contains(&process_number)) {
                    let _ = file::remove(&entry.path());
                }
            }
        }
    }
}

/// Files that are in place but not yet synced to disk.
#[derive(Debug, Default)]
#[must_use = "the files can be lost in a crash until they are synced"]
pub(crate) struct UnsyncedFiles(Vec<(PathBuf, UnsyncedFile)>);

impl UnsyncedFiles {
    pub(crate) fn write(&mut self, path: PathBuf, text: &str) -> Result<(), FileError> {
        let unsynced = file::write_unsynced(&path, text.as_bytes(), file::PRIVATE);
        let unsynced = unsynced.map_err(FileError::io("writing", &path))?;
        self.0.push((path, unsynced));
        Ok(())
    }

    /// Syncs all files in the order in which they were written.
    pub(crate) fn sync(&mut self) -> Result<(), FileError> {
        let mut files = self.0.drain(..);
        files.try_for_each(|(path, file)| file.sync().map_err(FileError::io("writing", &path)))
    }
}

impl Drop for UnsyncedFiles {
    /// Syncs the files even if applying the configuration failed. This is the last chance: a retry skips files that
    /// already have the right content, and so does not sync them.
    fn drop(&mut self) {
        let _ = self.sync();
    }
}

/// File metadata that changes whenever the file's content does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileFingerprint {
    /// Seconds and nanoseconds since the Unix epoch.
    modified: (i64, i64),
    bytes: u64,
    inode: u64,
}

impl FileFingerprint {
    pub(crate) fn from_metadata(metadata: &fs::Metadata) -> Self {
        Self {
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            bytes: metadata.size(),
            inode: metadata.ino(),
        }
    }
}

/// Reads `path`, or returns `None` if it does not exist. Invalid UTF-8, such as comments in a legacy encoding, is
/// replaced with U+FFFD.
pub(crate) fn read(path: &Path) -> Result<Option<String>, FileError> {
    match fs::read(path) {
        Ok(content) => Ok(Some(String::from_utf8(content).unwrap_or_else(|error| {
            String::from_utf8_lossy(error.as_bytes()).into_owned()
        }))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(FileError::io("reading", path)(error)),
    }
}

/// Replaces `path` with `text` atomically and durably: after a crash, the file has either the old or the new content.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), FileError> {
    file::write(path, text.as_bytes(), file::PRIVATE).map_err(FileError::io("writing", path))
}

/// Replaces `backup` with a hard link to `path`, or removes `backup` if `path` does not exist. A later [`write`] to
/// `path` does not affect the backup.
fn back_up(path: &Path, backup: &Path) -> Result<(), FileError> {
    let temporary = backup.with_extension("new");
    remove(&temporary)?;
    match file::hard_link(path, &temporary) {
        Ok(()) => file::rename(&temporary, backup).map_err(FileError::io("writing", backup)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => remove(backup),
        // The file system does not support hard links.
        Err(_) => match read(path)? {
            Some(text) => write(backup, &text),
            None => remove(backup),
        },
    }
}

pub(crate) fn make_dir(path: &Path) -> Result<(), FileError> {
    file::create_dir_all(path).map_err(FileError::io("creating the directory", path))
}

pub(crate) fn remove(path: &Path) -> Result<(), FileError> {
    match file::remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(FileError::io("removing", path)(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_config_can_be_restored() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::open(dir.path(), dir.path()).unwrap();
        files.replace_config("one\n").unwrap();
        let mut unsynced_files = UnsyncedFiles::default();
        files
            .replace_config_deferred("two\n", &mut unsynced_files)
            .unwrap();
        assert_eq!(files.read_config().unwrap().as_deref(), Some("two\n"));
        unsynced_files.sync().unwrap();
        files.restore_config().unwrap();
        assert_eq!(files.read_config().unwrap().as_deref(), Some("one\n"));
    }

    #[test]
    fn service_config_keeps_its_permissions() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("service.cfg");
        fs::write(&config, "original\n").unwrap();
        fs::set_permissions(&config, fs::Permissions::from_mode(0o644)).unwrap();
        let files = Files::open(&dir.path().join("agent"), dir.path()).unwrap();
        let files = files.with_config(Some(&config));
        let mode = || fs::metadata(&config).unwrap().permissions().mode() & 0o777;
        files.replace_config("replacement\n").unwrap();
        assert_eq!(mode(), 0o644);
        files.restore_config().unwrap();
        assert_eq!(
            (mode(), &*fs::read_to_string(&config).unwrap()),
            (0o644, "original\n")
        );
    }

    #[test]
    fn restoring_without_backup_removes_config() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::open(dir.path(), dir.path()).unwrap();
        files.replace_config("one\n").unwrap();
        files.restore_config().unwrap();
        assert_eq!(files.read_config().unwrap(), None);
    }

    #[test]
    fn open_removes_only_temporary_files() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name);
        fs::create_dir_all(path_of("dry-run-cD4y")).unwrap();
        fs::create_dir_all(path_of("candidate-aB3x")).unwrap();
        fs::write(path_of("candidate-aB3x/hosts.map"), "x").unwrap();
        for name in [
            "candidate-z.cfg",
            ".tmpQ1w2e3",
            "applied.json",
            "reloads.json",
        ] {
            fs::write(path_of(name), "x").unwrap();
        }
        let _files = Files::open(dir.path(), &path_of("run")).unwrap();
        let remaining = fs::read_dir(dir.path()).unwrap().flatten();
        let mut remaining: Vec<_> = remaining.map(|entry| entry.file_name()).collect();
        remaining.sort();
        assert_eq!(
            remaining,
            [
                "applied.json",
                "lock",
                "reloads.json",
                "run",
                "server-state"
            ]
        );
    }

    #[test]
    fn directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let first = Files::open(dir.path(), dir.path()).unwrap();
        assert!(matches!(
            Files::open(dir.path(), dir.path()),
            Err(FileError::InUse { .. })
        ));
        drop(first);
        assert!(Files::open(dir.path(), dir.path()).is_ok());
    }

    #[test]
    fn long_runtime_dir_error_names_the_setting() {
        let dir = tempfile::tempdir().unwrap();
        let long = dir.path().join("x".repeat(90));
        let error = Files::open(dir.path(), &long).unwrap_err().to_string();
        assert!(error.contains("runtime_dir"), "{error}");
    }
}
