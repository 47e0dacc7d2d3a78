//! Lets HAProxy start from shared memory if its configuration cannot be written to disk.
//!
//! A process's command line identifies its agent, so the copy's path ends with the path of the original file.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use hafleet_kit::file;
use tempfile::TempDir;

use crate::check::StartContext;

const SHARED_MEMORY: &str = "/dev/shm";
const DIR_PREFIX: &str = "hafleet-start-";

/// A private file that replaces the configuration file during one start. It is removed on drop.
pub(crate) struct ConfigCopy {
    pub(crate) path: PathBuf,
    _dir: TempDir,
}

impl ConfigCopy {
    pub(crate) fn write(original: &Path, text: &str) -> io::Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix(DIR_PREFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(SHARED_MEMORY)?;
        let relative = original.strip_prefix("/").map_err(io::Error::other)?;
        let path = dir.path().join(relative);
        file::create_dir_all(path.parent().unwrap_or(dir.path()))?;
        let context = StartContext {
            config_dir: original.parent().map(Path::to_owned),
            ..StartContext::default()
        };
        let text = context.pin_default_path(text.to_owned());
        file::write(&path, text.as_bytes(), file::PRIVATE)?;
        Ok(Self { path, _dir: dir })
    }

    /// Removes the copies of `original` that a killed agent left behind.
    pub(crate) fn remove_stale(original: &Path) {
        let relative = original.strip_prefix("/").unwrap_or(original);
        for entry in fs::read_dir(SHARED_MEMORY).into_iter().flatten().flatten() {
            let path = entry.path().join(relative);
            if Self::original(&path).is_some() && path.exists() {
                let _ = file::remove_all(&entry.path());
            }
        }
    }

    /// Returns the path of the original file, if `path` is that of a copy.
    pub(super) fn original(path: &Path) -> Option<PathBuf> {
        let mut names = path.strip_prefix(SHARED_MEMORY).ok()?.iter();
        let is_copy = names.next()?.to_str()?.starts_with(DIR_PREFIX);
        is_copy.then(|| Path::new("/").join(names))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_removes_only_its_own_stale_copies() {
        let dir = tempfile::tempdir().unwrap();
        let originals = ["lb1/haproxy.cfg", "lb2/haproxy.cfg"].map(|name| dir.path().join(name));
        let own = ConfigCopy::write(&originals[0], "global\n").unwrap();
        let other = ConfigCopy::write(&originals[1], "global\n").unwrap();
        assert_eq!(ConfigCopy::original(&own.path).unwrap(), originals[0]);

        ConfigCopy::remove_stale(&originals[0]);
        assert!(!own.path.exists());
        assert!(other.path.exists());
    }
}
