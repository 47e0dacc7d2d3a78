//! Atomic, symlink-safe file operations. After a crash, a replaced file has either its old or its new content.
//!
//! All file modifications must use this module, because hafleet may run as root in a directory that another user owns.
//! That user can replace any entry with a symlink at any time. Each function therefore works relative to an open
//! directory, and changes ownership through file descriptors rather than paths.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::occupy;
use crate::place::Place;

/// The mode of world-readable files.
pub const PUBLIC: u32 = 0o644;
/// The mode of files that only their owner may read.
pub const PRIVATE: u32 = 0o600;

/// A temporary file that has been written but not yet moved to its destination. Dropping it deletes the file.
#[derive(Debug)]
pub struct Staged {
    file: File,
    place: Place,
    path: PathBuf,
}

impl Staged {
    /// Writes `content` to a temporary file in `directory` and syncs it. The umask applies to `mode`.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn in_directory(directory: &Path, content: &[u8], mode: u32) -> io::Result<Self> {
        occupy(|| {
            let staged = Self::unsynced(directory, content, mode)?;
            staged.file.sync_all()?;
            Ok(staged)
        })
    }

    fn unsynced(directory: &Path, content: &[u8], mode: u32) -> io::Result<Self> {
        let mut location = Place::of(&directory.join("new"))?;
        let created = tempfile::Builder::new().make_in(directory, |path| {
            location.name = path.file_name().unwrap_or_default().to_owned();
            location.make_file(mode)
        });
        let (file, path) = created?.keep().map_err(|error| error.error)?;
        let mut staged = Self { file, place: location, path };
        staged.file.write_all(content)?;
        Ok(staged)
    }

    /// Returns the temporary path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the file, which is open for reading and writing.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Copies the owner, group and permissions from `other`.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn make_like(&self, other: &Metadata) -> io::Result<()> {
        let current = self.file.metadata()?;
        if (current.uid(), current.gid()) != (other.uid(), other.gid()) {
            fchown(&self.file, Some(other.uid()), Some(other.gid()))?;
        }
        self.file.set_permissions(other.permissions())
    }

    /// Atomically replaces `path`, which must be in the same directory.
    ///
    /// # Errors
    /// Returns any I/O error. If the rename fails, `path` is unchanged.
    pub fn replace(self, path: &Path) -> io::Result<()> {
        occupy(|| {
            self.place.rename(&self.place.beside(path)?)?;
            self.place.sync()
        })
    }

    /// Moves the file to `path`, which must be in the same directory and must not exist.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::AlreadyExists`] without changing an existing file, or any other I/O error.
    pub fn name(self, path: &Path) -> io::Result<()> {
        occupy(|| {
            self.place.link(&self.place.beside(path)?)?;
            self.place.sync()
        })
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // Either the file has its final name by now, or it is being discarded.
        let _ = occupy(|| self.place.remove());
    }
}

/// A file that is at its destination but may not be durable yet.
#[derive(Debug)]
#[must_use = "the file can be lost in a system crash until it is synced"]
pub struct Unsynced {
    file: File,
    place: Place,
}

impl Unsynced {
    /// Syncs the file and its directory.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn sync(self) -> io::Result<()> {
        occupy(|| {
            self.file.sync_all()?;
            self.place.sync()
        })
    }
}

/// Atomically and durably creates or replaces the file at `path`.
///
/// # Errors
/// Returns any I/O error. An existing file is never partially overwritten.
pub fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    occupy(|| Staged::in_directory(directory_of(path), content, mode)?.replace(path))
}

/// Like [`write()`], but without syncing. Until [`UnsyncedFile::sync`], a system crash can leave arbitrary content at
/// `path`.
///
/// # Errors
/// See [`write()`].
pub fn write_unsynced(path: &Path, content: &[u8], mode: u32) -> io::Result<Unsynced> {
    occupy(|| {
        let staged = Staged::unsynced(directory_of(path), content, mode)?;
        let location = staged.place.beside(path)?;
        staged.place.rename(&location)?;
        let file = staged.file.try_clone()?;
        Ok(Unsynced { file, place: location })
    })
}

/// Like [`write()`], but copies the owner, group and permissions from `like`.
///
/// # Errors
/// See [`write()`].
pub fn write_like(path: &Path, content: &[u8], like: &Metadata) -> io::Result<()> {
    occupy(|| {
        let staged = Staged::in_directory(directory_of(path), content, PRIVATE)?;
        staged.make_like(like)?;
        staged.replace(path)
    })
}

/// Atomically creates a file that must not exist yet.
///
/// # Errors
/// Returns [`io::ErrorKind::AlreadyExists`] without changing an existing file, or any other I/O error.
pub fn write_new(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    occupy(|| Staged::in_directory(directory_of(path), content, mode)?.name(path))
}

/// Resolves all symlinks in `path`. The last component need not exist.
///
/// # Errors
/// Fails if the parent directory does not exist, or on any other I/O error.
pub fn resolve(path: &Path) -> io::Result<PathBuf> {
    occupy(|| Place::behind(path)?.path())
}

/// Opens an existing file for reading and writing.
///
/// # Errors
/// Fails if the file does not exist, or on any other I/O error.
pub fn open(path: &Path) -> io::Result<File> {
    occupy(|| Place::behind(path)?.open(OFlags::RDWR))
}

/// Opens a file for reading and writing, creating it if necessary.
///
/// # Errors
/// Returns any I/O error.
pub fn open_or_make(path: &Path, mode: u32) -> io::Result<File> {
    occupy(|| made(path, OFlags::RDWR, mode))
}

/// Creates or truncates a file. This is not atomic, so use it only for files that have no concurrent readers and need
/// not survive a crash.
///
/// # Errors
/// Returns any I/O error.
pub fn create(path: &Path, mode: u32) -> io::Result<File> {
    occupy(|| {
        let file = open_or_make(path, mode)?;
        file.set_len(0)?;
        Ok(file)
    })
}

/// Opens a file for appending, creating it if necessary.
///
/// # Errors
/// Returns any I/O error.
pub fn append(path: &Path, mode: u32) -> io::Result<File> {
    occupy(|| made(path, OFlags::WRONLY | OFlags::APPEND, mode))
}

fn made(path: &Path, flags: OFlags, mode: u32) -> io::Result<File> {
    let location = Place::behind(path)?;
    match location.make_file(mode) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => location.open(flags),
    }
}

/// Creates a directory and its missing parents. A directory that root creates inside another user's directory belongs
/// to that user.
///
/// # Errors
/// Returns any I/O error.
pub fn make_directory(path: &Path) -> io::Result<()> {
    make_directory_with(path, 0o777)
}

/// Like [`create_dir_all`], with the given `mode` for new directories. The umask applies.
///
/// # Errors
/// Returns any I/O error.
pub fn make_directory_with(path: &Path, mode: u32) -> io::Result<()> {
    occupy(|| {
        if path.is_dir() {
            return Ok(());
        }
        make_directory_with(directory_of(path), mode)?;
        match Place::of(path)?.make_directory(mode) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    })
}

/// Like [`create_dir_all`], but restricts the directory to its owner, even if it already exists.
///
/// # Errors
/// Returns any I/O error.
pub fn make_private_directory(path: &Path) -> io::Result<()> {
    occupy(|| {
        make_directory_with(path, 0o700)?;
        let directory = Place::behind(path)?.open(OFlags::RDONLY | OFlags::DIRECTORY)?;
        directory.set_permissions(Permissions::from_mode(0o700))
    })
}

/// Changes the owner of `path`, and optionally its group. Does not follow a symlink at `path`.
///
/// # Errors
/// Returns any I/O error.
pub fn give(path: &Path, user: u32, group: Option<u32>) -> io::Result<()> {
    occupy(|| Place::of(path)?.give(user, group))
}

/// Creates a symlink to `target` at `path`, which must not exist.
///
/// # Errors
/// Returns any I/O error.
pub fn point_to(target: &Path, path: &Path) -> io::Result<()> {
    occupy(|| Place::of(path)?.point_to(target))
}

/// Creates a hard link to `path` at `destination`, which must not exist.
///
/// # Errors
/// Returns any I/O error.
pub fn link(path: &Path, destination: &Path) -> io::Result<()> {
    occupy(|| Place::of(path)?.link(&Place::of(destination)?))
}

/// Renames `path` to `destination`, replacing any existing file.
///
/// # Errors
/// Returns any I/O error.
pub fn rename(path: &Path, destination: &Path) -> io::Result<()> {
    occupy(|| Place::of(path)?.rename(&Place::of(destination)?))
}

/// Removes the file at `path`.
///
/// # Errors
/// Fails if the file does not exist, or on any other I/O error.
pub fn remove(path: &Path) -> io::Result<()> {
    occupy(|| Place::of(path)?.remove())
}

/// Removes a file, or a directory and its contents.
///
/// # Errors
/// Fails if `path` does not exist, or on any other I/O error. Some entries may already have been removed.
pub fn remove_all(path: &Path) -> io::Result<()> {
    occupy(|| Place::of(path)?.remove_all())
}

/// Returns `path` or its closest ancestor that a non-root user can modify, and could thus use to replace the file.
/// `path` must be absolute and free of symlinks.
pub fn open_to_others(path: &Path) -> Option<&Path> {
    let is_protected = |part: &Path| std::fs::metadata(part).is_ok_and(|metadata| is_roots(&metadata));
    path.ancestors().find(|part| !is_protected(part))
}

/// Returns whether only root can modify a file with this `metadata`.
pub fn is_roots(metadata: &Metadata) -> bool {
    let (other_write, group_write) = (0o002, 0o020);
    let is_shared = metadata.mode() & other_write != 0 || metadata.mode() & group_write != 0 && metadata.gid() != 0;
    metadata.uid() == 0 && !is_shared
}

/// Returns the parent directory of `path`, or `.` if it has none.
pub fn directory_of(path: &Path) -> &Path {
    let parent = path.parent();
    let parent = parent.filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

#[cfg(test)]
#[path = "file_tests.rs"]
mod tests;
