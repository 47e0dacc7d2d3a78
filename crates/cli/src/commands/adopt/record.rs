//! `hafleet adopt` puts an existing HAProxy under hafleet's management. This module records what the command changed
//! and where it backed up the original files, so that `--undo` can revert the adoption.

use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use hafleet_kit::file;
use serde::{Deserialize, Serialize};

/// The file name suffix of backups. hafleet never deletes a backup.
const BACKUP_SUFFIX: &str = "before-hafleet";

/// The content of `adopted.json` in the agent's data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AdoptionRecord {
    /// The format version, currently 1.
    pub(super) version: u32,
    /// The time of the adoption, in Unix seconds.
    pub(super) at: i64,
    /// The display name of the HAProxy, such as `haproxy.service`.
    pub(super) name: String,
    /// A `(path, backup path)` pair for each configuration file. Adoption joins all files into the first, and hafleet
    /// then manages only that file.
    pub(super) files: Vec<(PathBuf, PathBuf)>,
    /// A `(path, link target)` pair for each configuration file that is a symlink.
    #[serde(rename = "links", default, skip_serializing_if = "Vec::is_empty")]
    pub(super) config_symlinks: Vec<(PathBuf, PathBuf)>,
    /// The adopted configuration: all files concatenated, plus the directives that hafleet added.
    pub(super) text: String,
    /// The path and original content of the agent configuration.
    pub(super) agent_file: (PathBuf, String),
    /// The drop-in file that was added to the agent's systemd unit.
    pub(super) drop_in: Option<PathBuf>,
    /// If HAProxy runs in a container, the symlink that makes the container's paths resolve on the host.
    #[serde(rename = "link", default, skip_serializing_if = "Option::is_none")]
    pub(super) container_symlink: Option<PathBuf>,
}

impl AdoptionRecord {
    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("adopted.json")
    }

    /// Returns `None` if nothing was adopted.
    pub(super) fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = Self::path(data_dir);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text.with_context(|| path.display().to_string())?,
        };
        let record = serde_json::from_str(&text).with_context(|| path.display().to_string())?;
        Ok(Some(record))
    }

    pub(super) fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        let path = Self::path(data_dir);
        let text = serde_json::to_vec_pretty(self)?;
        file::create_dir_all(data_dir).with_context(|| data_dir.display().to_string())?;
        file::write(&path, &text, file::PRIVATE).with_context(|| path.display().to_string())
    }

    pub(super) fn remove(data_dir: &Path) -> anyhow::Result<()> {
        let path = Self::path(data_dir);
        file::remove(&path).with_context(|| path.display().to_string())
    }

    pub(super) fn back_up(&mut self, path: &Path) -> anyhow::Result<()> {
        if let Ok(link_target) = fs::read_link(path) {
            self.config_symlinks.push((path.to_owned(), link_target));
        }
        self.files.push((path.to_owned(), create_backup(path)?));
        Ok(())
    }

    /// Returns the concatenated backups. Comments need not be UTF-8.
    pub(super) fn original_config(&self) -> anyhow::Result<String> {
        let mut text = String::new();
        for (_, backup) in &self.files {
            text.push_str(&String::from_utf8_lossy(&read_with_metadata(backup)?.0));
            text.push('\n');
        }
        Ok(text)
    }

    /// Restores the original files, and keeps the backups. If a file was a symlink, only the symlink is recreated,
    /// because its target was never modified.
    pub(super) fn restore_files(&self) -> anyhow::Result<()> {
        // The order matters. After `join_files`, `self.files[0]` also holds the content of the other files. Restore it
        // before the others, so that HAProxy can never load the same content twice.
        for (path, backup) in &self.files {
            let mut symlinks = self.config_symlinks.iter();
            if let Some((_, link_target)) = symlinks.find(|(symlink, _)| symlink == path) {
                if !path.is_symlink() {
                    file::create_symlink(link_target, path)
                        .with_context(|| path.display().to_string())?;
                }
                continue;
            }
            let (text, metadata) = read_with_metadata(backup)?;
            write_with_metadata(path, &text, &metadata)?;
        }
        Ok(())
    }

    pub(super) fn remove_container_symlink(&self) -> anyhow::Result<()> {
        match &self.container_symlink {
            Some(link) if link.is_symlink() => {
                file::remove(link).with_context(|| link.display().to_string())
            }
            _ => Ok(()),
        }
    }

    /// Writes the joined configuration `text` to the first file and removes the others. Does nothing if there is only
    /// one file.
    pub(super) fn join_files(&self, text: &str) -> anyhow::Result<()> {
        let [(first_path, backup), others @ ..] = self.files.as_slice() else {
            return Ok(());
        };
        if others.is_empty() {
            return Ok(());
        }
        let (_, metadata) = read_with_metadata(backup)?;
        write_with_metadata(first_path, text.as_bytes(), &metadata)?;
        for (path, _) in others.iter().filter(|(path, _)| path.exists()) {
            file::remove(path).with_context(|| path.display().to_string())?;
        }
        Ok(())
    }
}

/// Backs up `path` in the same directory, and returns the backup's path. An existing backup is never overwritten,
/// but is reused if it has the same content.
fn create_backup(path: &Path) -> anyhow::Result<PathBuf> {
    let (content, metadata) = read_with_metadata(path)?;
    let mut number = 1;
    loop {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{BACKUP_SUFFIX}"));
        if number > 1 {
            name.push(format!("-{number}"));
        }
        let backup = PathBuf::from(name);
        match fs::read(&backup) {
            Ok(existing) if existing == content => return Ok(backup),
            Ok(_) => number += 1,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                write_with_metadata(&backup, &content, &metadata)?;
                return Ok(backup);
            }
            Err(error) => return Err(error).with_context(|| backup.display().to_string()),
        }
    }
}

/// Returns the default file name of the backup of `path`.
pub(super) fn backup_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    format!("{name}.{BACKUP_SUFFIX}")
}

/// Reads a file's content and metadata through one handle, so that they match even if `path` is replaced meanwhile.
fn read_with_metadata(path: &Path) -> anyhow::Result<(Vec<u8>, Metadata)> {
    let read = || -> io::Result<(Vec<u8>, Metadata)> {
        let mut file = File::open(path)?;
        let mut content = Vec::new();
        file.read_to_end(&mut content)?;
        Ok((content, file.metadata()?))
    };
    read().with_context(|| path.display().to_string())
}

fn write_with_metadata(path: &Path, content: &[u8], metadata: &Metadata) -> anyhow::Result<()> {
    file::write_like(path, content, metadata).with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_restored_and_backups_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::write(path("haproxy.cfg"), "one\n").unwrap();
        fs::write(path("shop.cfg"), "two\n").unwrap();
        fs::write(path("elsewhere"), "three\n").unwrap();
        std::os::unix::fs::symlink("elsewhere", path("linked.cfg")).unwrap();
        // Adopt: back up the three files, then join them into the first.
        let mut record = AdoptionRecord {
            version: 1,
            ..AdoptionRecord::default()
        };
        for name in ["haproxy.cfg", "shop.cfg", "linked.cfg"] {
            record.back_up(&path(name)).unwrap();
        }
        let files = record.files.clone();
        assert_eq!(files[0].1, path("haproxy.cfg.before-hafleet"));
        record.write(dir.path()).unwrap();
        record.join_files("one\ntwo\n").unwrap();
        assert_eq!(
            fs::read_to_string(path("haproxy.cfg")).unwrap(),
            "one\ntwo\n"
        );
        assert!(!path("shop.cfg").exists() && !path("linked.cfg").is_symlink());
        // A second adoption with different content must not overwrite the first backup.
        assert_eq!(
            create_backup(&path("haproxy.cfg")).unwrap(),
            path("haproxy.cfg.before-hafleet-2")
        );
        // Undo, using the saved record.
        let record = AdoptionRecord::read(dir.path()).unwrap().unwrap();
        record.restore_files().unwrap();
        assert_eq!(fs::read_to_string(path("haproxy.cfg")).unwrap(), "one\n");
        assert_eq!(fs::read_to_string(path("shop.cfg")).unwrap(), "two\n");
        assert_eq!(
            fs::read_link(path("linked.cfg")).unwrap(),
            Path::new("elsewhere")
        );
        assert_eq!(fs::read_to_string(path("linked.cfg")).unwrap(), "three\n");
        // The backup still exists, and is reused for identical content.
        assert_eq!(create_backup(&path("shop.cfg")).unwrap(), files[1].1);
    }
}
