//! The directory from which keepalived runs. It is in memory, so failover works while the disk is full, read-only or
//! unmounted.
//!
//! The directory holds keepalived's configuration, track files and PID files. The supervisor copies the configuration
//! and the ranks there from the data directory, which is all that agents up to 0.4.0 write to. Later agents also write
//! their ranks there directly.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use hafleet_kit::file;

use super::files::VrrpFiles;

/// A tmpfs that the agent and the supervisor share, even in their systemd sandboxes.
const SHARED_MEMORY: &str = "/dev/shm";

/// The in-memory counterpart of a node's VRRP directory.
#[derive(Debug, Clone)]
pub(super) struct RuntimeDir {
    path: PathBuf,
    on_disk: VrrpFiles,
}

impl RuntimeDir {
    pub(super) fn new(on_disk: &VrrpFiles) -> Self {
        Self::under(Path::new(SHARED_MEMORY), on_disk)
    }

    fn under(parent: &Path, on_disk: &VrrpFiles) -> Self {
        // Nodes in different containers may use the same data directory path, but not the same network namespace.
        let namespace = fs::metadata("/proc/self/ns/net").map_or(0, |namespace| namespace.ino());
        let source = on_disk.directory().display().to_string().replace('/', "+");
        Self {
            path: parent.join(format!("hafleet-{namespace}{source}")),
            on_disk: on_disk.clone(),
        }
    }

    /// Returns the directory's files, if the directory exists and is private to this node's user. Any local user can
    /// create a directory with the same name.
    pub(super) fn existing(&self) -> Option<VrrpFiles> {
        let metadata = fs::symlink_metadata(&self.path).ok()?;
        let is_trusted = metadata.uid() == rustix::process::geteuid().as_raw()
            || Some(metadata.uid()) == self.data_owner();
        let is_private = metadata.is_dir() && metadata.mode() & 0o077 == 0;
        (is_trusted && is_private).then(|| VrrpFiles::in_directory(self.path.clone()))
    }

    /// Creates the directory if necessary. Returns the files on disk instead if the directory is unusable.
    pub(super) fn create(&self) -> VrrpFiles {
        self.try_create().unwrap_or_else(|error| {
            let directory = self.path.display();
            tracing::warn!(%directory, %error, "cannot use the runtime directory; keepalived now depends on the disk");
            self.on_disk.clone()
        })
    }

    fn try_create(&self) -> io::Result<VrrpFiles> {
        if !self.path.exists() {
            file::create_dir_all_with_mode(&self.path, 0o700)?;
            // A supervisor that runs as root must let the agent write its ranks. Root may lack `CAP_CHOWN`.
            if let Some(owner) = self.data_owner().filter(|_| self.existing().is_some()) {
                let _ = file::change_owner(&self.path, owner, None);
            }
        }
        let files = self.existing();
        let files = files.ok_or_else(|| io::Error::other("another user has access to it"))?;
        // Detect a tmpfs without free space.
        file::StagedFile::in_directory(&self.path, b"0", file::PRIVATE)?;
        Ok(files)
    }

    /// Waits until the directory is removed, for example by systemd-logind's `RemoveIPC`. Never returns if the directory
    /// is unusable to begin with.
    pub(super) async fn wait_until_removed(&self, poll_interval: Duration) {
        if self.existing().is_none() {
            return std::future::pending().await;
        }
        while self.existing().is_some() {
            tokio::time::sleep(poll_interval).await;
        }
    }

    pub(super) fn remove(&self) {
        if self.existing().is_some() {
            // A leftover directory is reused by the next supervisor.
            let _ = file::remove_all(&self.path);
        }
    }

    fn data_owner(&self) -> Option<u32> {
        Some(fs::metadata(self.on_disk.directory()).ok()?.uid())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn directory_that_others_control_is_not_used() {
        let parent = tempfile::tempdir().unwrap();
        let on_disk = VrrpFiles::new(Path::new("/var/lib/hafleet"));
        let runtime = RuntimeDir::under(parent.path(), &on_disk);
        assert!(runtime.existing().is_none());
        assert_eq!(runtime.create().directory(), runtime.path);

        fs::set_permissions(&runtime.path, fs::Permissions::from_mode(0o777)).unwrap();
        assert_eq!(runtime.create().directory(), on_disk.directory());

        let target = parent.path().join("target");
        fs::rename(&runtime.path, &target).unwrap();
        fs::set_permissions(&target, fs::Permissions::from_mode(0o700)).unwrap();
        std::os::unix::fs::symlink(&target, &runtime.path).unwrap();
        assert_eq!(runtime.create().directory(), on_disk.directory());
    }
}
