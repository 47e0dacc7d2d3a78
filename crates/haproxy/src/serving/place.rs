//! Translates paths between this process's mount namespace and that of another process.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{StatVfsMountFlags, statvfs};

use super::Serving;
use crate::process::ProcessId;

/// The location of a containerized HAProxy's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inside {
    /// The directory of the first configuration file, as seen in the container.
    pub directory: PathBuf,
    /// The same directory on the host. `None` if it is part of the image, or if only the file is mounted.
    pub mounted_from: Option<PathBuf>,
}

/// The reason why an HAProxy cannot create sockets in a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hindrance {
    /// The directory does not exist in HAProxy's mount namespace.
    Missing,
    /// HAProxy sees the directory as read-only, or sees a different directory at that path.
    Apart,
    /// The directory belongs to this UID, and HAProxy runs as another user.
    OfAnother(u32),
}

impl Inside {
    /// Translates `path` in the container of `process` into a path that this process can open.
    pub(super) fn found(&self, process: ProcessId, path: &Path) -> PathBuf {
        let relative = path.strip_prefix(&self.directory).ok();
        let mounted = self.mounted_from.as_ref().zip(relative);
        mounted.map_or_else(|| process.sees(path), |(host_dir, relative)| host_dir.join(relative))
    }
}

impl Serving {
    /// Returns the reason why the instance cannot create sockets in the directory `path`, if any.
    pub fn hindrance_at(&self, path: &Path) -> Option<Hindrance> {
        let host_path = self.process.sees(path);
        let (Ok(metadata), Ok(filesystem)) = (fs::metadata(&host_path), statvfs(&host_path)) else {
            return Some(Hindrance::Missing);
        };
        let is_readonly = filesystem.f_flag.contains(StatVfsMountFlags::RDONLY);
        // Unless HAProxy is in a container, hafleet looks for the sockets at the same path.
        if is_readonly || (self.inside.is_none() && !is_same(&host_path, path)) {
            return Some(Hindrance::Apart);
        }
        let has_access = self.user == 0 || metadata.uid() == self.user;
        (!has_access).then(|| Hindrance::OfAnother(metadata.uid()))
    }
}

/// A line of `/proc/PID/mountinfo` (proc(5)).
struct Mount {
    system: String,
    root: PathBuf,
    point: PathBuf,
}

fn mounts(process: &str) -> Vec<Mount> {
    let text = fs::read_to_string(format!("/proc/{process}/mountinfo")).unwrap_or_default();
    let mounts = text.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(2);
        let device = fields.next()?.to_owned();
        let mut path = || Some(PathBuf::from(fields.next()?.replace("\\040", " ")));
        Some(Mount {
            system: device,
            root: path()?,
            point: path()?,
        })
    });
    mounts.collect()
}

/// Returns whether both paths refer to the same file or directory.
pub(super) fn is_same(first: &Path, second: &Path) -> bool {
    let identity = |path: &Path| {
        let metadata = fs::metadata(path).ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    identity(first).is_some() && identity(first) == identity(second)
}

impl ProcessId {
    /// Returns whether the process shares this process's namespace of `kind`, such as `mnt` (namespaces(7)). A
    /// namespace that cannot be inspected counts as shared.
    pub(crate) fn shares(self, kind: &str) -> bool {
        let own_namespace = fs::read_link(format!("/proc/self/ns/{kind}"));
        let other_namespace = fs::read_link(format!("/proc/{}/ns/{kind}", self.pid));
        own_namespace.ok().zip(other_namespace.ok()).is_none_or(|(own_namespace, other_namespace)| own_namespace == other_namespace)
    }

    /// Returns the host directory that is mounted at `path` in the process's container, if any.
    pub(super) fn mounted_from(self, path: &Path) -> Option<PathBuf> {
        let container_mounts = mounts(&self.pid.to_string());
        let container_mounts = container_mounts.iter().filter(|mount| path.starts_with(&mount.point));
        let mount = container_mounts.max_by_key(|mount| mount.point.as_os_str().len())?;
        let path_on_device = mount.root.join(path.strip_prefix(&mount.point).ok()?);
        let host_mounts = mounts("self");
        let host_mounts = host_mounts.iter().filter(|host_mount| host_mount.system == mount.system);
        let mut candidates = host_mounts.filter_map(|host_mount| {
            let relative = path_on_device.strip_prefix(&host_mount.root).ok()?;
            Some(host_mount.point.join(relative))
        });
        let target = self.sees(path);
        candidates.find(|candidate| is_same(candidate, &target))
    }

    /// Translates the absolute `path`, as the process saw it at startup, into a path that this process can open. A
    /// process that has dropped privileges may have changed its root since (`chroot`).
    pub(crate) fn sees(self, path: &Path) -> PathBuf {
        if self.shares("mnt") {
            return path.to_owned();
        }
        let relative = path.strip_prefix("/").unwrap_or(path);
        PathBuf::from(format!("/proc/{}/root", self.pid)).join(relative)
    }

    /// Resolves a command-line `path` against the process's working directory.
    pub(crate) fn resolves(self, path: &Path) -> PathBuf {
        if path.is_absolute() {
            return path.to_owned();
        }
        let cwd = fs::read_link(format!("/proc/{}/cwd", self.pid));
        cwd.unwrap_or_else(|_| PathBuf::from("/")).join(path)
    }
}
