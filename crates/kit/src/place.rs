//! Where a file is: an open directory, and a name in it. Whoever may change the way there cannot lead root elsewhere.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, PROC_SUPER_MAGIC};
use rustix::io::Errno;

/// How many links a way may have; the kernel's own bound (path_resolution(7)).
const MAX_LINKS: usize = 40;

/// An open directory, and the name of what is there, or is to be.
#[derive(Debug)]
pub(crate) struct Place {
    directory: OwnedFd,
    pub(crate) name: OsString,
}

impl Place {
    /// The place `path` itself, also where that is a link.
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        Self::find(path, false)
    }

    /// The place that `path` leads to.
    pub(crate) fn behind(path: &Path) -> io::Result<Self> {
        Self::find(path, true)
    }

    /// What `path` names in the same directory.
    pub(crate) fn beside(&self, path: &Path) -> io::Result<Self> {
        Ok(Self {
            directory: self.directory.try_clone()?,
            name: path.file_name().unwrap_or_default().to_owned(),
        })
    }

    /// Its whole path, without links.
    pub(crate) fn path(&self) -> io::Result<PathBuf> {
        let held = format!("/proc/self/fd/{}", self.directory.as_raw_fd());
        Ok(std::fs::read_link(held)?.join(&self.name))
    }

    /// Goes from directory to directory as the kernel does, with one difference: a link that is not root's leads root to files of
    /// that link's owner alone.
    fn find(path: &Path, is_followed: bool) -> io::Result<Self> {
        let is_root = rustix::process::geteuid().is_root();
        let mut directory = start(path)?;
        let mut left = names(path);
        let mut leaders = Vec::new();
        let mut links = 0;
        let name = loop {
            let Some(name) = left.pop() else {
                return Err(Errno::ISDIR.into());
            };
            let is_last = left.is_empty();
            let flags = OFlags::PATH | OFlags::CLOEXEC | without_links(&directory)?;
            let there = match rustix::fs::openat(&directory, &name, flags, Mode::empty()) {
                Err(Errno::NOENT) if is_last => break name,
                there => there?,
            };
            let found = rustix::fs::fstat(&there)?;
            let is_link = FileType::from_raw_mode(found.st_mode) == FileType::Symlink;
            if is_last && !(is_link && is_followed) {
                break name;
            }
            if !is_link {
                directory = there;
                continue;
            }
            links += 1;
            if links > MAX_LINKS {
                return Err(Errno::LOOP.into());
            }
            let target = rustix::fs::readlinkat(&there, "", Vec::new())?;
            let target = PathBuf::from(OsString::from_vec(target.into_bytes()));
            if target.is_absolute() {
                directory = start(&target)?;
            }
            left.extend(names(&target));
            if is_root && found.st_uid != 0 {
                leaders.push(found.st_uid);
            }
        };
        let owner = rustix::fs::fstat(&directory)?.st_uid;
        match leaders.into_iter().find(|leader| *leader != owner) {
            Some(leader) => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!(
                    "the path has a symlink of user {leader} that points to another user's files, \
                     which root does not follow: specify the target path directly"
                ),
            )),
            None => Ok(Self { directory, name }),
        }
    }

    /// Makes a file that is not there yet, to be read and written.
    pub(crate) fn make_file(&self, mode: u32) -> io::Result<File> {
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::CREATE | OFlags::EXCL;
        let mode = Mode::from_raw_mode(mode);
        let made = rustix::fs::openat(&self.directory, &self.name, flags, mode)?;
        let made = File::from(made);
        self.give_to_owner(&made)?;
        Ok(made)
    }

    /// Opens the file that is there.
    pub(crate) fn open(&self, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::CLOEXEC | without_links(&self.directory)?;
        let opened = rustix::fs::openat(&self.directory, &self.name, flags, Mode::empty())?;
        let opened = File::from(opened);
        self.refuse_second_name(&opened)?;
        Ok(opened)
    }

    /// Makes a directory that is not there yet.
    pub(crate) fn make_directory(&self, mode: u32) -> io::Result<()> {
        rustix::fs::mkdirat(&self.directory, &self.name, Mode::from_raw_mode(mode))?;
        let made = self.open(OFlags::RDONLY | OFlags::DIRECTORY)?;
        // Its name may be another one's by now, which then has something in it.
        let mut inside = Dir::read_from(&made)?;
        let is_new = inside.all(|entry| entry.is_ok_and(|entry| is_dots(entry.file_name())));
        match is_new {
            true => self.give_to_owner(&made),
            false => Ok(()),
        }
    }

    /// Gives what is there to another user, and to another group if one is named.
    pub(crate) fn give(&self, user: u32, group: Option<u32>) -> io::Result<()> {
        let there = self.open(OFlags::PATH)?;
        let user = Some(rustix::fs::Uid::from_raw(user));
        let group = group.map(rustix::fs::Gid::from_raw);
        Ok(rustix::fs::chownat(
            &there,
            "",
            user,
            group,
            AtFlags::EMPTY_PATH,
        )?)
    }

    /// Gives it the name of `other`, in the place of what has that.
    pub(crate) fn rename(&self, other: &Self) -> io::Result<()> {
        let renamed =
            rustix::fs::renameat(&self.directory, &self.name, &other.directory, &other.name);
        Ok(renamed?)
    }

    /// Gives it the name of `other`, too, which nothing has yet.
    pub(crate) fn link(&self, other: &Self) -> io::Result<()> {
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

    /// Makes a symbolic link to `target`.
    pub(crate) fn point_to(&self, target: &Path) -> io::Result<()> {
        Ok(rustix::fs::symlinkat(target, &self.directory, &self.name)?)
    }

    /// Removes the file.
    pub(crate) fn remove(&self) -> io::Result<()> {
        let flags = AtFlags::empty();
        Ok(rustix::fs::unlinkat(&self.directory, &self.name, flags)?)
    }

    /// Removes what is there, with all that is in it.
    pub(crate) fn remove_all(&self) -> io::Result<()> {
        match self.remove() {
            Err(error) if error.kind() == io::ErrorKind::IsADirectory => {}
            removed => return removed,
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let inside = rustix::fs::openat(&self.directory, &self.name, flags, Mode::empty())?;
        for entry in Dir::read_from(&inside)? {
            let entry = entry?;
            if !is_dots(entry.file_name()) {
                let below = Self {
                    directory: inside.try_clone()?,
                    name: OsString::from_vec(entry.file_name().to_bytes().to_vec()),
                };
                below.remove_all()?;
            }
        }
        let flags = AtFlags::REMOVEDIR;
        Ok(rustix::fs::unlinkat(&self.directory, &self.name, flags)?)
    }

    /// Has the disk keep which names are in the directory.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::openat(&self.directory, ".", flags, Mode::empty())?;
        File::from(directory).sync_all()
    }

    /// Gives `made`, which is new, to whom the directory belongs, if root has made it: a program that does not run as root finds its
    /// files where it has a directory of its own.
    fn give_to_owner(&self, made: &File) -> io::Result<()> {
        let owner = rustix::fs::fstat(&self.directory)?;
        if made.metadata()?.uid() != 0 || owner.st_uid == 0 {
            return Ok(());
        }
        match fchown(made, Some(owner.st_uid), Some(owner.st_gid)) {
            // Root within bounds, who has no right to.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            given => given,
        }
    }

    /// In another user's directory a file of root's may be one that has another name elsewhere, by which it matters.
    fn refuse_second_name(&self, file: &File) -> io::Result<()> {
        let (found, owner) = (file.metadata()?, rustix::fs::fstat(&self.directory)?.st_uid);
        let has_others = found.is_file() && found.nlink() > 1;
        match has_others && owner != 0 && found.uid() != owner {
            true => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the file has multiple hard links and does not belong to the owner of its \
                 directory: replace it with a copy",
            )),
            false => Ok(()),
        }
    }
}

/// Where the way of `path` begins.
fn start(path: &Path) -> io::Result<OwnedFd> {
    let start = if path.is_absolute() { "/" } else { "." };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::open(start, flags, Mode::empty())?)
}

/// The names on the way of `path`, the last one first.
fn names(path: &Path) -> Vec<OsString> {
    let steps = path.components().rev();
    let steps = steps.filter(|step| matches!(step, Component::Normal(_) | Component::ParentDir));
    steps.map(|step| step.as_os_str().to_owned()).collect()
}

/// Has a link in `directory` not be followed. Where those of `/proc` lead, the kernel alone knows.
fn without_links(directory: &OwnedFd) -> io::Result<OFlags> {
    let is_of_kernel = rustix::fs::fstatfs(directory)?.f_type == PROC_SUPER_MAGIC;
    Ok(match is_of_kernel {
        true => OFlags::empty(),
        false => OFlags::NOFOLLOW,
    })
}

fn is_dots(name: &std::ffi::CStr) -> bool {
    [c".", c".."].contains(&name)
}
