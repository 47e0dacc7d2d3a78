//! Symlink-safe path resolution. A path is resolved once, to an open directory and a file name, and all later
//! operations are relative to that directory. An unprivileged user who controls part of the path therefore cannot
//! redirect a root process to another file.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, PROC_SUPER_MAGIC};
use rustix::io::Errno;

/// The maximum number of symlinks in a path, which is the same as the kernel's (path_resolution(7)).
const MAX_SYMLINKS: usize = 40;

/// An open directory and the name of an entry in it. The entry need not exist.
#[derive(Debug)]
pub(crate) struct Location {
    directory: OwnedFd,
    pub(crate) name: OsString,
}

impl Location {
    /// Resolves `path` without following a symlink in the last component.
    pub(crate) fn no_follow(path: &Path) -> io::Result<Self> {
        let follow_last = false;
        Self::resolve(path, follow_last)
    }

    pub(crate) fn follow(path: &Path) -> io::Result<Self> {
        let follow_last = true;
        Self::resolve(path, follow_last)
    }

    /// Returns another entry in this location's directory. Only the file name of `path` is used.
    pub(crate) fn sibling(&self, path: &Path) -> io::Result<Self> {
        Ok(Self {
            directory: self.directory.try_clone()?,
            name: path.file_name().unwrap_or_default().to_owned(),
        })
    }

    /// Returns the absolute path, without symlinks.
    pub(crate) fn path(&self) -> io::Result<PathBuf> {
        let fd_path = format!("/proc/self/fd/{}", self.directory.as_raw_fd());
        Ok(std::fs::read_link(fd_path)?.join(&self.name))
    }

    /// Resolves `path` one component at a time, like the kernel.
    ///
    /// If this process runs as root, a non-root user's symlink may lead only into a directory that the same user owns.
    /// The check applies to the final directory, which contains the resolved entry.
    fn resolve(path: &Path, follow_last: bool) -> io::Result<Self> {
        let is_root = rustix::process::geteuid().is_root();
        let mut directory = open_start_directory(path)?;
        let mut remaining = reversed_components(path);
        // The non-root users whose symlinks were followed. The list stays empty unless this process runs as root.
        let mut restricted_link_owners = Vec::new();
        let mut symlinks_followed = 0;
        let name = loop {
            let Some(name) = remaining.pop() else {
                // The path has no file name, as in `/`.
                return Err(Errno::ISDIR.into());
            };
            let is_last = remaining.is_empty();
            let flags = OFlags::PATH | OFlags::CLOEXEC | nofollow_flag(&directory)?;
            let entry = match rustix::fs::openat(&directory, &name, flags, Mode::empty()) {
                Err(Errno::NOENT) if is_last => break name,
                entry => entry?,
            };
            let stat = rustix::fs::fstat(&entry)?;
            let is_link = FileType::from_raw_mode(stat.st_mode) == FileType::Symlink;
            if is_last && !(is_link && follow_last) {
                break name;
            }
            if !is_link {
                directory = entry;
                continue;
            }
            // Replace the symlink with the components of its target.
            symlinks_followed += 1;
            if symlinks_followed > MAX_SYMLINKS {
                return Err(Errno::LOOP.into());
            }
            // With an empty path, `readlinkat` reads the symlink that `entry` itself refers to.
            let target = rustix::fs::readlinkat(&entry, "", Vec::new())?;
            let target = PathBuf::from(OsString::from_vec(target.into_bytes()));
            if target.is_absolute() {
                directory = open_start_directory(&target)?;
            }
            remaining.extend(reversed_components(&target));
            if is_root && stat.st_uid != 0 {
                restricted_link_owners.push(stat.st_uid);
            }
        };
        check_symlink_owners(&directory, &restricted_link_owners)?;
        Ok(Self { directory, name })
    }

    /// Creates a file that must not exist, and opens it for reading and writing.
    pub(crate) fn create_file(&self, mode: u32) -> io::Result<File> {
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::CREATE | OFlags::EXCL;
        let mode = Mode::from_raw_mode(mode);
        let created = rustix::fs::openat(&self.directory, &self.name, flags, mode)?;
        let created = File::from(created);
        self.inherit_directory_owner(&created)?;
        Ok(created)
    }

    /// Opens the existing entry. Rejects a hard link that could expose another user's file.
    pub(crate) fn open(&self, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::CLOEXEC | nofollow_flag(&self.directory)?;
        let file = rustix::fs::openat(&self.directory, &self.name, flags, Mode::empty())?;
        let file = File::from(file);
        self.reject_foreign_hard_link(&file)?;
        Ok(file)
    }

    pub(crate) fn create_directory(&self, mode: u32) -> io::Result<()> {
        rustix::fs::mkdirat(&self.directory, &self.name, Mode::from_raw_mode(mode))?;
        let created = self.open(OFlags::RDONLY | OFlags::DIRECTORY)?;
        // Between `mkdirat` and `open`, an attacker could swap in an existing directory, in order to be made its owner.
        // A newly created directory is empty, so change the owner only if the opened directory is empty.
        let mut entries = Dir::read_from(&created)?;
        let is_empty =
            entries.all(|entry| entry.is_ok_and(|entry| is_dot_entry(entry.file_name())));
        match is_empty {
            true => self.inherit_directory_owner(&created),
            false => Ok(()),
        }
    }

    pub(crate) fn change_owner(&self, user: u32, group: Option<u32>) -> io::Result<()> {
        let entry = self.open(OFlags::PATH)?;
        let user = Some(rustix::fs::Uid::from_raw(user));
        let group = group.map(rustix::fs::Gid::from_raw);
        // With an empty path, `chownat` changes the file that `entry` itself refers to.
        Ok(rustix::fs::chownat(
            &entry,
            "",
            user,
            group,
            AtFlags::EMPTY_PATH,
        )?)
    }

    /// Renames the entry to `other`, replacing any existing entry.
    pub(crate) fn rename(&self, other: &Self) -> io::Result<()> {
        let renamed =
            rustix::fs::renameat(&self.directory, &self.name, &other.directory, &other.name);
        Ok(renamed?)
    }

    /// Creates a hard link at `other`, which must not exist.
    pub(crate) fn hard_link(&self, other: &Self) -> io::Result<()> {
        let flags = AtFlags::empty();
        let (from, to) = (&self.directory, &other.directory);
        Ok(rustix::fs::linkat(
            from,
            &self.name,
            to,
            &other.name,
            flags,
        )?)
    }

    pub(crate) fn create_symlink(&self, target: &Path) -> io::Result<()> {
        Ok(rustix::fs::symlinkat(target, &self.directory, &self.name)?)
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        let flags = AtFlags::empty();
        Ok(rustix::fs::unlinkat(&self.directory, &self.name, flags)?)
    }

    pub(crate) fn remove_all(&self) -> io::Result<()> {
        match self.remove() {
            Err(error) if error.kind() == io::ErrorKind::IsADirectory => {}
            removed => return removed,
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let directory = rustix::fs::openat(&self.directory, &self.name, flags, Mode::empty())?;
        for entry in Dir::read_from(&directory)? {
            let entry = entry?;
            if !is_dot_entry(entry.file_name()) {
                let child = Self {
                    directory: directory.try_clone()?,
                    name: OsString::from_vec(entry.file_name().to_bytes().to_vec()),
                };
                child.remove_all()?;
            }
        }
        let flags = AtFlags::REMOVEDIR;
        Ok(rustix::fs::unlinkat(&self.directory, &self.name, flags)?)
    }

    /// Syncs the directory, which makes changes to its entries durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::openat(&self.directory, ".", flags, Mode::empty())?;
        File::from(directory).sync_all()
    }

    /// If root has created a file in a non-root user's directory, makes that user the file's owner. The user's
    /// unprivileged processes can then use the file.
    fn inherit_directory_owner(&self, created: &File) -> io::Result<()> {
        let directory_stat = rustix::fs::fstat(&self.directory)?;
        if created.metadata()?.uid() != 0 || directory_stat.st_uid == 0 {
            return Ok(());
        }
        match fchown(
            created,
            Some(directory_stat.st_uid),
            Some(directory_stat.st_gid),
        ) {
            // Root may lack `CAP_CHOWN`. The file then remains root's.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            result => result,
        }
    }

    /// Rejects a file with several hard links, unless its directory belongs to root or to the file's owner. Any other
    /// directory owner could have linked to a sensitive file, in order to make root modify that file.
    fn reject_foreign_hard_link(&self, file: &File) -> io::Result<()> {
        let (metadata, directory_owner) =
            (file.metadata()?, rustix::fs::fstat(&self.directory)?.st_uid);
        let is_hard_linked = metadata.is_file() && metadata.nlink() > 1;
        match is_hard_linked && directory_owner != 0 && metadata.uid() != directory_owner {
            true => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the file has multiple hard links and does not belong to the owner of its \
                 directory: replace it with a copy",
            )),
            false => Ok(()),
        }
    }
}

/// Checks that each of the `link_owners` also owns `directory`, which contains the resolved entry.
fn check_symlink_owners(directory: &OwnedFd, link_owners: &[u32]) -> io::Result<()> {
    let owner = rustix::fs::fstat(directory)?.st_uid;
    match link_owners.iter().find(|link_owner| **link_owner != owner) {
        Some(link_owner) => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!(
                "the path has a symlink of user {link_owner} that points to another user's files, \
                 which root does not follow: specify the target path directly"
            ),
        )),
        None => Ok(()),
    }
}

fn open_start_directory(path: &Path) -> io::Result<OwnedFd> {
    let start = if path.is_absolute() { "/" } else { "." };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::open(start, flags, Mode::empty())?)
}

/// Returns the components of `path` in reverse order, for use as a stack.
fn reversed_components(path: &Path) -> Vec<OsString> {
    let components = path.components().rev();
    let components = components
        .filter(|component| matches!(component, Component::Normal(_) | Component::ParentDir));
    components
        .map(|component| component.as_os_str().to_owned())
        .collect()
}

/// Returns `O_NOFOLLOW`, except in `/proc`, where only the kernel can resolve links such as `/proc/self/fd/3`.
fn nofollow_flag(directory: &OwnedFd) -> io::Result<OFlags> {
    let is_procfs = rustix::fs::fstatfs(directory)?.f_type == PROC_SUPER_MAGIC;
    Ok(match is_procfs {
        true => OFlags::empty(),
        false => OFlags::NOFOLLOW,
    })
}

fn is_dot_entry(name: &std::ffi::CStr) -> bool {
    [c".", c".."].contains(&name)
}
