//! Translates paths between hafleet's mount namespace and that of another process, such as a containerized HAProxy.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{StatVfsMountFlags, statvfs};

use super::HaproxyInstance;
use crate::process::ProcessId;

/// The location of a containerized HAProxy's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerConfig {
    /// The directory of the first configuration file, as seen in the container.
    pub directory: PathBuf,
    /// The same directory on the host. `None` if it is part of the image, or if only the file is mounted.
    pub mounted_from: Option<PathBuf>,
}

/// The reason why an HAProxy cannot create sockets in a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketDirProblem {
    /// The directory does not exist in HAProxy's mount namespace.
    Missing,
    /// HAProxy sees the directory as read-only, or sees a different directory at that path.
    NotShared,
    /// The directory belongs to this UID, and HAProxy runs as another user.
    OwnedBy(u32),
}

impl ContainerConfig {
    /// Translates a `path` inside the container into a path that hafleet can open.
    pub(super) fn host_path(&self, process: ProcessId, path: &Path) -> PathBuf {
        if let Some(host_dir) = &self.mounted_from
            && let Ok(relative) = path.strip_prefix(&self.directory)
        {
            return host_dir.join(relative);
        }
        process.host_path(path)
    }
}

impl HaproxyInstance {
    pub fn socket_dir_problem(&self, path: &Path) -> Option<SocketDirProblem> {
        let host_path = self.process.host_path(path);
        let (Ok(metadata), Ok(filesystem)) = (fs::metadata(&host_path), statvfs(&host_path)) else {
            return Some(SocketDirProblem::Missing);
        };
        let is_readonly = filesystem.f_flag.contains(StatVfsMountFlags::RDONLY);
        // Unless HAProxy is in a container, hafleet opens the sockets at `path`, so both must see the same directory.
        if is_readonly || (self.container.is_none() && !is_same_file(&host_path, path)) {
            return Some(SocketDirProblem::NotShared);
        }
        let is_root = self.user == 0;
        let has_access = is_root || metadata.uid() == self.user;
        (!has_access).then(|| SocketDirProblem::OwnedBy(metadata.uid()))
    }
}

/// A line of `/proc/PID/mountinfo` (proc(5)): the directory `root` of `device` is mounted at `mount_point`.
struct Mount {
    device: String,
    root: PathBuf,
    mount_point: PathBuf,
}

fn mounts(pid_or_self: &str) -> Vec<Mount> {
    let text = fs::read_to_string(format!("/proc/{pid_or_self}/mountinfo")).unwrap_or_default();
    let mounts = text.lines().filter_map(|line| {
        // Skip the IDs of the mount and its parent. In paths, the kernel writes a space as `\040`.
        let mut fields = line.split(' ').skip(2);
        let device = fields.next()?.to_owned();
        let mut path = || Some(PathBuf::from(fields.next()?.replace("\\040", " ")));
        Some(Mount {
            device,
            root: path()?,
            mount_point: path()?,
        })
    });
    mounts.collect()
}

pub(super) fn is_same_file(first: &Path, second: &Path) -> bool {
    let identity = |path: &Path| {
        let metadata = fs::metadata(path).ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    identity(first).is_some() && identity(first) == identity(second)
}

impl ProcessId {
    /// Returns whether the process shares a namespace with hafleet. `kind` is a type from namespaces(7), such as `mnt`.
    /// A namespace that cannot be inspected counts as shared.
    pub(crate) fn shares(self, kind: &str) -> bool {
        let own_namespace = fs::read_link(format!("/proc/self/ns/{kind}"));
        let other_namespace = fs::read_link(format!("/proc/{}/ns/{kind}", self.pid));
        match (own_namespace, other_namespace) {
            (Ok(own), Ok(other)) => own == other,
            _ => true,
        }
    }

    /// Returns the host directory that is mounted at `path` in the process's container, if any. The search finds the
    /// device that holds `path`, and then a host mount of that device that exposes the same directory.
    pub(super) fn mounted_from(self, path: &Path) -> Option<PathBuf> {
        let container_mounts = mounts(&self.pid.to_string());
        let container_mounts = container_mounts
            .iter()
            .filter(|mount| path.starts_with(&mount.mount_point));
        let mount = container_mounts.max_by_key(|mount| mount.mount_point.as_os_str().len())?;
        let path_on_device = mount.root.join(path.strip_prefix(&mount.mount_point).ok()?);
        let host_mounts = mounts("self");
        let host_mounts = host_mounts
            .iter()
            .filter(|host_mount| host_mount.device == mount.device);
        let mut candidates = host_mounts.filter_map(|host_mount| {
            let relative = path_on_device.strip_prefix(&host_mount.root).ok()?;
            Some(host_mount.mount_point.join(relative))
        });
        let target = self.host_path(path);
        candidates.find(|candidate| is_same_file(candidate, &target))
    }

    /// Translates an absolute `path` that the process saw at startup into a path that hafleet can open. It avoids
    /// `/proc/PID/root` where possible, because that link changes if the process calls `chroot`.
    pub(crate) fn host_path(self, path: &Path) -> PathBuf {
        if self.shares("mnt") {
            return path.to_owned();
        }
        let relative = path.strip_prefix("/").unwrap_or(path);
        PathBuf::from(format!("/proc/{}/root", self.pid)).join(relative)
    }

    /// Resolves a command-line `path` against the process's working directory.
    pub(crate) fn absolute_path(self, path: &Path) -> PathBuf {
        if path.is_absolute() {
            return path.to_owned();
        }
        let cwd = fs::read_link(format!("/proc/{}/cwd", self.pid));
        cwd.unwrap_or_else(|_| PathBuf::from("/")).join(path)
    }
}
