//! The files of one HAProxy: its configuration, the one before it, and what was applied; replaced whole or not at all.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use hafleet_kit::file::{self, Unsynced};
use parking_lot::Mutex;
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

/// The longest path of a runtime socket, in bytes. A UNIX address holds 107 and a NUL, and HAProxy binds to the path
/// with `.PID.tmp` behind it before it renames. HAProxy itself allows 97, which is right for ids of 5 digits; they have up to 7.
pub(crate) const MAX_SOCKET_PATH: usize = 107 - ".4194304.tmp".len();

/// Digits of a generation that a socket path must have room for.
const GENERATION_DIGITS: usize = 8;

/// What names of files and directories begin with that are there for a moment: candidates for a check, and files that are
/// being written ([`write`]).
const UNFINISHED: [&str; 2] = ["candidate-", ".tmp"];

/// A file that cannot be read or written, or a directory that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The system refused. Transient, as far as disks that fill up and empty again are.
    #[error("{action} {} failed", path.display())]
    Io {
        /// Such as `writing`.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// Runtime sockets would have a path that is too long for the system. Permanent until the setting changes.
    #[error("the path {} is {excess} bytes too long for runtime sockets; set runtime_dir to a shorter \
         path, such as /run/hafleet", path.display())]
    SocketPathTooLong {
        /// The directory.
        path: PathBuf,
        /// How much shorter it has to be, in bytes.
        excess: usize,
    },
    /// Another agent has the directory.
    #[error("{} is in use by another agent; each agent needs its own data directory", path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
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

/// Where the files of one HAProxy are. Held by one agent at a time.
#[derive(Debug)]
pub(crate) struct Files {
    dir: PathBuf,
    runtime_dir: PathBuf,
    config: PathBuf,
    /// Whether the configuration is a service's, whose file others may read too.
    is_shared: bool,
    /// Who is blocked, as the files have it; none before this agent has written them.
    pub(crate) blocks: Mutex<Option<String>>,
    _lock: File,
}

/// Refuses a directory in which runtime sockets would have too long a path.
pub(crate) fn check_runtime_dir(path: &Path) -> Result<(), FileError> {
    let longest = "/haproxy-.sock".len() + GENERATION_DIGITS;
    let length = path.as_os_str().len() + longest;
    if length > MAX_SOCKET_PATH {
        return Err(FileError::SocketPathTooLong {
            path: path.to_owned(),
            excess: length - MAX_SOCKET_PATH,
        });
    }
    Ok(())
}

/// Whether an agent that runs has the directory `dir`.
pub fn is_in_use(dir: &Path) -> bool {
    let lock = File::open(dir.join("lock"));
    lock.is_ok_and(|lock| rustix::fs::flock(&lock, FlockOperation::NonBlockingLockShared).is_err())
}

impl Files {
    /// Makes the directories and takes hold of them.
    pub(crate) fn open(dir: &Path, runtime_dir: &Path) -> Result<Self, FileError> {
        Self::hold(dir, runtime_dir, false)
    }

    /// The same. Where links are kept, the directories are called as they were named: an HAProxy in a container has them under
    /// these names, and not under those that links on this machine lead to.
    pub(crate) fn hold(
        dir: &Path,
        runtime_dir: &Path,
        keeps_links: bool,
    ) -> Result<Self, FileError> {
        for path in [dir, runtime_dir] {
            make_dir(path)?;
        }
        let absolute = |path: &Path| {
            let absolute = match keeps_links {
                true => std::path::absolute(path),
                false => path.canonicalize(),
            };
            absolute.map_err(FileError::io("resolving", path))
        };
        let (dir, runtime_dir) = (absolute(dir)?, absolute(runtime_dir)?);
        check_runtime_dir(&runtime_dir)?;
        let path = dir.join("lock");
        let lock = file::create(&path, file::PUBLIC).map_err(FileError::io("creating", &path))?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)
            .map_err(|_| FileError::InUse { path: dir.clone() })?;
        let files = Self {
            config: dir.join("haproxy.cfg"),
            dir,
            runtime_dir,
            is_shared: false,
            blocks: Mutex::default(),
            _lock: lock,
        };
        files.sweep_unfinished();
        files.clear_state()?;
        Ok(files)
    }

    /// The same with the configuration where a service reads it, if `path` is given.
    #[must_use]
    pub(crate) fn with_config(self, path: Option<&Path>) -> Self {
        Self {
            is_shared: path.is_some(),
            config: path.map_or(self.config, Path::to_owned),
            ..self
        }
    }

    /// The directory itself.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The configuration that HAProxy runs, or is about to.
    pub(crate) fn config(&self) -> PathBuf {
        self.config.clone()
    }

    /// What was applied.
    pub(crate) fn applied(&self) -> PathBuf {
        self.dir.join("applied.json")
    }

    /// Tells that firewall rules may exist, and in which firewalls.
    pub(crate) fn firewall_mark(&self) -> PathBuf {
        self.dir.join("drop-syn")
    }

    /// Where the process of `generation` writes its id.
    pub(crate) fn pid_file(&self, generation: u64) -> PathBuf {
        self.dir.join(format!("haproxy-{generation}.pid"))
    }

    /// The generation whose pid file is `path`, if it is one of ours.
    pub(crate) fn generation_of(&self, path: &Path) -> Option<u64> {
        if path.parent()? != self.dir {
            return None;
        }
        let name = path.file_name()?.to_str()?;
        name.strip_prefix("haproxy-")?
            .strip_suffix(".pid")?
            .parse()
            .ok()
    }

    /// The runtime socket of the process of `generation`.
    pub(crate) fn socket(&self, generation: u64) -> PathBuf {
        self.runtime_dir.join(format!("haproxy-{generation}.sock"))
    }

    fn previous(&self) -> PathBuf {
        self.dir.join("haproxy.cfg.previous")
    }

    /// The configuration on disk, if there is one.
    pub(crate) fn read_config(&self) -> Result<Option<String>, FileError> {
        read(&self.config())
    }

    /// The configuration before the last one, if there was one.
    pub(crate) fn read_previous(&self) -> Result<Option<String>, FileError> {
        read(&self.previous())
    }

    /// Puts `text` in the configuration's place and keeps what was there for [`Self::restore`].
    pub(crate) fn replace_config(&self, text: &str) -> Result<(), FileError> {
        keep(&self.config(), &self.previous())?;
        self.put_config(text)
    }

    /// The same for a process that goes on, which is told meanwhile: the disk has `text` when it has all that is `pending`. Where the
    /// machine crashes before, the agent finds a file that its notes do not speak of, and puts back what was there. What a service reads
    /// without the agent is synced at once.
    pub(crate) fn replace_config_soon(
        &self,
        text: &str,
        pending: &mut Pending,
    ) -> Result<(), FileError> {
        if self.is_shared {
            pending.sync()?;
            return self.replace_config(text);
        }
        let path = self.config();
        keep(&path, &self.previous())?;
        pending.write(path, text)
    }

    /// Puts `text` in the configuration's place and keeps nothing, for what stands there a moment.
    pub(crate) fn put_config(&self, text: &str) -> Result<(), FileError> {
        self.put(text.as_bytes())
    }

    fn put(&self, content: &[u8]) -> Result<(), FileError> {
        let path = self.config();
        let written = match fs::metadata(&path) {
            Ok(before) if self.is_shared => file::write_like(&path, content, &before),
            _ => file::write(&path, content, file::PRIVATE),
        };
        written.map_err(FileError::io("writing", &path))
    }

    /// Puts back what [`Self::replace_config`] replaced.
    pub(crate) fn restore_config(&self) -> Result<(), FileError> {
        // To the byte: it may be somebody else's, in whatever encoding.
        let previous = self.previous();
        match fs::read(&previous) {
            Ok(content) => self.put(&content),
            Err(error) if error.kind() == io::ErrorKind::NotFound => remove(&self.config()),
            Err(error) => Err(FileError::io("reading", &previous)(error)),
        }
    }

    /// Removes what agents have left that were killed in the middle of a check or of writing a file. For the start, when
    /// nobody is in the middle of anything: the directory has one agent.
    fn sweep_unfinished(&self) {
        let Ok(entries) = fs::read_dir(&self.dir) else {
            return;
        };
        for entry in entries.flatten() {
            let name = entry.file_name();
            let is_unfinished = name
                .to_str()
                .is_some_and(|name| UNFINISHED.iter().any(|lead| name.starts_with(lead)));
            if is_unfinished {
                let _ = file::remove_all(&entry.path());
            }
        }
    }

    /// Removes sockets and pid files of all generations but `kept`.
    pub(crate) fn sweep(&self, kept: &[u64]) {
        for dir in [&self.dir, &self.runtime_dir] {
            let Ok(entries) = fs::read_dir(dir) else {
                continue;
            };
            for entry in entries.flatten() {
                let name = entry.file_name();
                let generation = name
                    .to_str()
                    .and_then(|name| name.strip_prefix("haproxy-"))
                    .and_then(|name| name.split_once('.'))
                    .filter(|(_, end)| ["sock", "pid"].contains(end))
                    .and_then(|(generation, _)| generation.parse::<u64>().ok());
                if generation.is_some_and(|generation| !kept.contains(&generation)) {
                    let _ = file::remove(&entry.path());
                }
            }
        }
    }
}

/// Files that are in their places, and that the disk need not have yet.
#[derive(Debug, Default)]
#[must_use = "the files can be lost in a crash until they are synced"]
pub(crate) struct Pending(Vec<(PathBuf, Unsynced)>);

impl Pending {
    /// Replaces `path` with `text`.
    pub(crate) fn write(&mut self, path: PathBuf, text: &str) -> Result<(), FileError> {
        let written = file::write_unsynced(&path, text.as_bytes(), file::PRIVATE);
        let written = written.map_err(FileError::io("writing", &path))?;
        self.0.push((path, written));
        Ok(())
    }

    /// Has the disk keep all, in the order in which they were written.
    pub(crate) fn sync(&mut self) -> Result<(), FileError> {
        let mut files = self.0.drain(..);
        files.try_for_each(|(path, file)| file.sync().map_err(FileError::io("writing", &path)))
    }
}

impl Drop for Pending {
    /// The next attempt finds them as they should be, and does not write them again.
    fn drop(&mut self) {
        let _ = self.sync();
    }
}

/// What tells one content of a file from the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    /// Seconds and nanoseconds since 1970.
    modified: (i64, i64),
    bytes: u64,
    inode: u64,
}

impl Stamp {
    pub(crate) fn of(metadata: &fs::Metadata) -> Self {
        Self {
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            bytes: metadata.size(),
            inode: metadata.ino(),
        }
    }
}

/// The text of `path`; none when there is no such file. In the place of what is no UTF-8, as in comments of old, stands a sign for it.
pub(crate) fn read(path: &Path) -> Result<Option<String>, FileError> {
    match fs::read(path) {
        Ok(content) => Ok(Some(String::from_utf8(content).unwrap_or_else(|other| {
            String::from_utf8_lossy(other.as_bytes()).into_owned()
        }))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(FileError::io("reading", path)(error)),
    }
}

/// Replaces `path` with `text`, durably: after a crash at any point it holds the old text or the new.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), FileError> {
    file::write(path, text.as_bytes(), file::PRIVATE).map_err(FileError::io("writing", path))
}

/// Gives the file `path` the second name `other`, in the place of what has that name; if there is none, nothing has it then.
/// What [`write`] puts in its place later leaves `other` alone.
fn keep(path: &Path, other: &Path) -> Result<(), FileError> {
    let beside = other.with_extension("new");
    remove(&beside)?;
    match file::link(path, &beside) {
        Ok(()) => file::rename(&beside, other).map_err(FileError::io("writing", other)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => remove(other),
        // A file system without second names.
        Err(_) => match read(path)? {
            Some(text) => write(other, &text),
            None => remove(other),
        },
    }
}

/// Makes the directory `path`, and those above it.
pub(crate) fn make_dir(path: &Path) -> Result<(), FileError> {
    file::make_directory(path).map_err(FileError::io("creating the directory", path))
}

/// Removes `path` if it is there.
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
    fn what_was_replaced_can_be_put_back() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::open(dir.path(), dir.path()).unwrap();
        files.replace_config("one\n").unwrap();
        let mut pending = Pending::default();
        files.replace_config_soon("two\n", &mut pending).unwrap();
        assert_eq!(files.read_config().unwrap().as_deref(), Some("two\n"));
        pending.sync().unwrap();
        files.restore_config().unwrap();
        assert_eq!(files.read_config().unwrap().as_deref(), Some("one\n"));
    }

    #[test]
    fn a_services_file_stays_as_readable_as_it_was() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("theirs.cfg");
        fs::write(&config, "theirs\n").unwrap();
        fs::set_permissions(&config, fs::Permissions::from_mode(0o644)).unwrap();
        let files = Files::open(&dir.path().join("own"), dir.path()).unwrap();
        let files = files.with_config(Some(&config));
        let mode = || fs::metadata(&config).unwrap().permissions().mode() & 0o777;
        files.replace_config("ours\n").unwrap();
        assert_eq!(mode(), 0o644);
        files.restore_config().unwrap();
        assert_eq!(
            (mode(), &*fs::read_to_string(&config).unwrap()),
            (0o644, "theirs\n")
        );
    }

    #[test]
    fn a_first_configuration_that_failed_leaves_none() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::open(dir.path(), dir.path()).unwrap();
        files.replace_config("one\n").unwrap();
        files.restore_config().unwrap();
        assert_eq!(files.read_config().unwrap(), None);
    }

    #[test]
    fn what_killed_agents_left_is_removed_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir_all(at("candidate-aB3x")).unwrap();
        fs::write(at("candidate-aB3x/hosts.map"), "x").unwrap();
        for name in [
            "candidate-z.cfg",
            ".tmpQ1w2e3",
            "applied.json",
            "reloads.json",
        ] {
            fs::write(at(name), "x").unwrap();
        }
        let _files = Files::open(dir.path(), &at("run")).unwrap();
        let left = fs::read_dir(dir.path()).unwrap().flatten();
        let mut left: Vec<_> = left.map(|entry| entry.file_name()).collect();
        left.sort();
        assert_eq!(
            left,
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
    fn a_directory_has_one_agent() {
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
    fn a_long_runtime_directory_is_refused_by_its_setting() {
        let dir = tempfile::tempdir().unwrap();
        let long = dir.path().join("x".repeat(90));
        let error = Files::open(dir.path(), &long).unwrap_err().to_string();
        assert!(error.contains("runtime_dir"), "{error}");
    }
}
