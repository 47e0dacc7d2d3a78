//! Files that are written whole or not at all: after a crash at any point there is the old content or the new.
//!
//! All that changes files goes through here, since it may be root who runs it, in the directory of somebody else. That one can put
//! links in the place of anything there at any moment. So each function holds the directory open that it works in, and gives what
//! it has made to others by what it has open, never by a name.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::occupy;
use crate::place::Place;

/// The mode of files that everyone may read.
pub const PUBLIC: u32 = 0o644;
/// The mode of files that only their owner may read.
pub const PRIVATE: u32 = 0o600;

/// A content that is on the disk and has no place yet. It is gone when this is dropped.
#[derive(Debug)]
pub struct Staged {
    file: File,
    place: Place,
    path: PathBuf,
}

impl Staged {
    /// Writes `content` into `directory`, synced. `mode` is less what the process's umask takes away.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn in_directory(directory: &Path, content: &[u8], mode: u32) -> io::Result<Self> {
        occupy(|| {
            let staged = Self::unsynced(directory, content, mode)?;
            staged.file.sync_all()?;
            Ok(staged)
        })
    }

    fn unsynced(directory: &Path, content: &[u8], mode: u32) -> io::Result<Self> {
        let mut place = Place::of(&directory.join("new"))?;
        let made = tempfile::Builder::new().make_in(directory, |path| {
            place.name = path.file_name().unwrap_or_default().to_owned();
            place.make_file(mode)
        });
        let (file, path) = made?.keep().map_err(|error| error.error)?;
        let mut staged = Self { file, place, path };
        staged.file.write_all(content)?;
        Ok(staged)
    }

    /// Where it is for now.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The file, open for reading and writing.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Gives it to whom the file with the metadata `other` belongs, for the same to read.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn make_like(&self, other: &Metadata) -> io::Result<()> {
        let own = self.file.metadata()?;
        if (own.uid(), own.gid()) != (other.uid(), other.gid()) {
            fchown(&self.file, Some(other.uid()), Some(other.gid()))?;
        }
        self.file.set_permissions(other.permissions())
    }

    /// Puts it in the place of `path`, which has to be in the same directory.
    ///
    /// # Errors
    /// When the system refuses; what was at `path` is there still.
    pub fn replace(self, path: &Path) -> io::Result<()> {
        occupy(|| {
            self.place.rename(&self.place.beside(path)?)?;
            self.place.sync()
        })
    }

    /// Gives it the name `path`, in the same directory, which nothing has yet.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] when something has, which is left alone; or when the system refuses.
    pub fn name(self, path: &Path) -> io::Result<()> {
        occupy(|| {
            self.place.link(&self.place.beside(path)?)?;
            self.place.sync()
        })
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // It has another name by now, or nobody wants it.
        let _ = occupy(|| self.place.remove());
    }
}

/// A content that is in its place, and perhaps not on the disk.
#[derive(Debug)]
#[must_use = "the file can be lost in a system crash until it is synced"]
pub struct Unsynced {
    file: File,
    place: Place,
}

impl Unsynced {
    /// Has the disk keep it.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn sync(self) -> io::Result<()> {
        occupy(|| {
            self.file.sync_all()?;
            self.place.sync()
        })
    }
}

/// Writes `content` in the place of what is at `path`, if anything is.
///
/// # Errors
/// When the system refuses; what was at `path` is there still.
pub fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    occupy(|| Staged::in_directory(directory_of(path), content, mode)?.replace(path))
}

/// The same, but the disk need not have it yet: until [`Unsynced::sync`], a crash of the machine can leave anything at `path`.
///
/// # Errors
/// When the system refuses; what was at `path` is there still.
pub fn write_unsynced(path: &Path, content: &[u8], mode: u32) -> io::Result<Unsynced> {
    occupy(|| {
        let staged = Staged::unsynced(directory_of(path), content, mode)?;
        let place = staged.place.beside(path)?;
        staged.place.rename(&place)?;
        let file = staged.file.try_clone()?;
        Ok(Unsynced { file, place })
    })
}

/// The same, for whom the file with the metadata `like` belongs to, and for the same to read.
///
/// # Errors
/// When the system refuses; what was at `path` is there still.
pub fn write_like(path: &Path, content: &[u8], like: &Metadata) -> io::Result<()> {
    occupy(|| {
        let staged = Staged::in_directory(directory_of(path), content, PRIVATE)?;
        staged.make_like(like)?;
        staged.replace(path)
    })
}

/// Writes a file that is not there yet.
///
/// # Errors
/// [`io::ErrorKind::AlreadyExists`] when there is one, which is left alone; or when the system refuses.
pub fn write_new(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    occupy(|| Staged::in_directory(directory_of(path), content, mode)?.name(path))
}

/// Where `path` leads to, without links. There need be nothing yet.
///
/// # Errors
/// When its directory is not there, or the system refuses.
pub fn resolve(path: &Path) -> io::Result<PathBuf> {
    occupy(|| Place::behind(path)?.path())
}

/// Opens the file at `path` for reading and writing.
///
/// # Errors
/// When there is none, or the system refuses.
pub fn open(path: &Path) -> io::Result<File> {
    occupy(|| Place::behind(path)?.open(OFlags::RDWR))
}

/// The same; an empty one is made if there is none.
///
/// # Errors
/// When the system refuses.
pub fn open_or_make(path: &Path, mode: u32) -> io::Result<File> {
    occupy(|| made(path, OFlags::RDWR, mode))
}

/// The same; nothing is in it then. For what nobody reads meanwhile, and need not outlast a crash.
///
/// # Errors
/// When the system refuses.
pub fn create(path: &Path, mode: u32) -> io::Result<File> {
    occupy(|| {
        let file = open_or_make(path, mode)?;
        file.set_len(0)?;
        Ok(file)
    })
}

/// Opens the file at `path` to write at its end, and makes it if there is none.
///
/// # Errors
/// When the system refuses.
pub fn append(path: &Path, mode: u32) -> io::Result<File> {
    occupy(|| made(path, OFlags::WRONLY | OFlags::APPEND, mode))
}

fn made(path: &Path, flags: OFlags, mode: u32) -> io::Result<File> {
    let place = Place::behind(path)?;
    match place.make_file(mode) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => place.open(flags),
    }
}

/// Makes the directory `path` and those above it. What root makes in a directory of another user is that user's.
///
/// # Errors
/// When the system refuses.
pub fn make_directory(path: &Path) -> io::Result<()> {
    make_directory_with(path, 0o777)
}

/// The same; those that are made have this mode, less what the process's umask takes away.
///
/// # Errors
/// When the system refuses.
pub fn make_directory_with(path: &Path, mode: u32) -> io::Result<()> {
    occupy(|| {
        if path.is_dir() {
            return Ok(());
        }
        make_directory_with(directory_of(path), mode)?;
        match Place::of(path)?.make_directory(mode) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            made => made,
        }
    })
}

/// The same; nobody but its owner may enter it from now on, also where it was there.
///
/// # Errors
/// When the system refuses.
pub fn make_private_directory(path: &Path) -> io::Result<()> {
    occupy(|| {
        make_directory_with(path, 0o700)?;
        let directory = Place::behind(path)?.open(OFlags::RDONLY | OFlags::DIRECTORY)?;
        directory.set_permissions(Permissions::from_mode(0o700))
    })
}

/// Gives the file or directory `path` to another user, and to another group if one is named. A link itself is given, not what it
/// leads to.
///
/// # Errors
/// When the system refuses.
pub fn give(path: &Path, user: u32, group: Option<u32>) -> io::Result<()> {
    occupy(|| Place::of(path)?.give(user, group))
}

/// Makes a symbolic link at `path`, where nothing is yet, that leads to `target`.
///
/// # Errors
/// When the system refuses.
pub fn point_to(target: &Path, path: &Path) -> io::Result<()> {
    occupy(|| Place::of(path)?.point_to(target))
}

/// Gives the file at `path` the second name `other`, which nothing has yet.
///
/// # Errors
/// When the system refuses.
pub fn link(path: &Path, other: &Path) -> io::Result<()> {
    occupy(|| Place::of(path)?.link(&Place::of(other)?))
}

/// Gives what is at `path` the name `other`, in the place of what has that.
///
/// # Errors
/// When the system refuses.
pub fn rename(path: &Path, other: &Path) -> io::Result<()> {
    occupy(|| Place::of(path)?.rename(&Place::of(other)?))
}

/// Removes the file at `path`.
///
/// # Errors
/// When there is none, or the system refuses.
pub fn remove(path: &Path) -> io::Result<()> {
    occupy(|| Place::of(path)?.remove())
}

/// Removes the file or directory at `path`, with all that is in it.
///
/// # Errors
/// When there is nothing, or the system refuses; some of it may be gone then.
pub fn remove_all(path: &Path) -> io::Result<()> {
    occupy(|| Place::of(path)?.remove_all())
}

/// What somebody other than root can change of the program `path`, a whole path without links: the file itself, or a directory above
/// it, where another file could take its place.
pub fn open_to_others(path: &Path) -> Option<&Path> {
    let is_roots = |part: &Path| std::fs::metadata(part).is_ok_and(|found| is_roots(&found));
    path.ancestors().find(|part| !is_roots(part))
}

/// Whether root alone can change what has this metadata.
pub fn is_roots(found: &Metadata) -> bool {
    let (others, group) = (0o002, 0o020);
    let is_open = found.mode() & others != 0 || found.mode() & group != 0 && found.gid() != 0;
    found.uid() == 0 && !is_open
}

/// Where a file is, or is to be.
pub fn directory_of(path: &Path) -> &Path {
    let parent = path.parent();
    let parent = parent.filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

#[cfg(test)]
#[path = "file_tests.rs"]
mod tests;
