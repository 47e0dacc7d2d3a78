//! Chooses the directory for the maps and certificates that hafleet writes. The default is the agent's data directory.
//! An adopted HAProxy needs another directory if it is unprivileged, is confined by SELinux or runs in a container.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use hafleet_haproxy::instances::HaproxyInstance;
use hafleet_kit::file;

use super::inspection::HAPROXY_HOME;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FilesDir {
    /// The directory as HAProxy sees it, or `None` to use the agent's data directory.
    pub(super) path: Option<PathBuf>,
    /// The `(link, target)` of a symlink to create on the host, so that the container's paths also resolve there.
    pub(super) link: Option<(PathBuf, PathBuf)>,
    /// The UID that owns the directory.
    owner: u32,
}

impl FilesDir {
    /// Chooses the directory for `instance`. Adds a message to `blockers` if container mounts prevent the adoption.
    pub(super) fn choose(instance: &HaproxyInstance, blockers: &mut Vec<String>) -> Self {
        let owner = instance.user;
        let Some(container) = &instance.container else {
            // New files in `HAPROXY_HOME` inherit that directory's SELinux label, which HAProxy is allowed to read.
            let has_selinux = Path::new("/sys/fs/selinux/enforce").exists();
            let is_unprivileged = owner != 0;
            let path =
                (is_unprivileged || has_selinux).then(|| Path::new(HAPROXY_HOME).join("hafleet"));
            return Self {
                path,
                link: None,
                owner,
            };
        };

        // In a container, the files go into HAProxy's configuration directory. It must be mounted from the host.
        let directory = container.directory.display();
        let Some(host_dir) = &container.mounted_from else {
            blockers.push(format!(
                "HAProxy's configuration is part of the container image or is mounted as a single \
                 file, so it cannot be replaced.\n    Start the container with a directory mounted \
                 at {directory}"
            ));
            return Self::default();
        };

        // The agent runs on the host but uses the container's paths. On the host, they must reach the same directory.
        let same_path_on_host = fs::canonicalize(&container.directory);
        let link = match same_path_on_host {
            Ok(existing)
                if fs::canonicalize(host_dir).is_ok_and(|host_dir| host_dir == existing) =>
            {
                None
            }
            Ok(_) => {
                blockers.push(format!(
                    "{directory} on the host differs from the container's, which is mounted from \
                     {}.\n    Move the host directory away, so that paths refer to the same files on \
                     the host and in the container",
                    host_dir.display()
                ));
                None
            }
            // The container's path does not exist on the host. Plan a symlink from that path to the mounted directory.
            Err(_) => Some((container.directory.clone(), host_dir.clone())),
        };
        Self {
            path: Some(container.directory.join("hafleet")),
            link,
            owner,
        }
    }

    pub(super) fn create(&self) -> anyhow::Result<()> {
        if let Some((link, link_target)) = &self.link {
            let parent = link.parent().unwrap_or(Path::new("/"));
            file::create_dir_all(parent).with_context(|| parent.display().to_string())?;
            file::create_symlink(link_target, link).with_context(|| link.display().to_string())?;
        }
        if let Some(files) = &self.path {
            let created = file::create_dir_all_with_mode(files, 0o750);
            let result = created.and_then(|()| file::change_owner(files, self.owner, None));
            result.with_context(|| files.display().to_string())?;
        }
        Ok(())
    }
}
