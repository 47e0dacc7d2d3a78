//! The auxiliary files of a configuration: route maps, certificate lists, files attached to the spec, and the server
//! state file.
//!
//! Maps are stored in a content-addressed directory that the configuration refers to. The rename that replaces
//! `haproxy.cfg` therefore switches the maps atomically too, and restoring the previous configuration restores its
//! maps.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use hafleet_kit::file;
use hafleet_model::Digest;

use crate::files::{self, FileError, Files, Pending};
use crate::render::{BLOCKS, CertificateList, GIVEN_DIR, GivenFile, Rendered};
use crate::state;

impl Files {
    /// Returns the parent of all per-configuration map directories.
    pub(crate) fn maps_root(&self) -> PathBuf {
        self.dir().join("maps")
    }

    /// Returns the directory for the maps and certificate lists of `rendered`.
    pub(crate) fn maps_dir(&self, rendered: &Rendered) -> PathBuf {
        let files = rendered.files_beside();
        if files.is_empty() && rendered.given().is_empty() {
            return self.maps_root();
        }
        let parts = files.iter().map(|(name, text)| {
            let name = name.strip_suffix(".map").unwrap_or(name);
            format!("{name}\0{text}\0")
        });
        let attached = rendered.given().iter();
        let parts = parts.chain(attached.map(|file| format!("{}\0{}\0", file.name(), file.digest())));
        let digest = Digest::of(parts.collect::<String>().as_bytes()).to_string();
        self.maps_root().join(&digest[..16])
    }

    /// Writes the missing or outdated maps of `rendered` and the files attached to its spec. Attached files that are
    /// unchanged are hard-linked from the `previous` directory.
    pub(crate) fn write_maps(
        &self,
        rendered: &Rendered,
        previous: Option<&(PathBuf, Vec<GivenFile>)>,
    ) -> Result<Pending, FileError> {
        let dir = self.maps_dir(rendered);
        files::make_dir(&dir)?;
        let mut pending = Pending::default();
        for (name, text) in rendered.files_beside() {
            write_if_other(&mut pending, dir.join(name), &text)?;
        }
        self.lay_out_blocks(&dir, &mut pending)?;
        if rendered.given().is_empty() {
            return Ok(pending);
        }
        let dir = dir.join(GIVEN_DIR);
        files::make_dir(&dir)?;
        for file in rendered.given() {
            let path = dir.join(file.name());
            // The directory is content-addressed, and files are written atomically.
            if has_length(&path, file.text().len()) {
                continue;
            }
            let existing = previous.filter(|(_, attached)| attached.contains(file));
            let existing = existing.map(|(dir, _)| dir.join(GIVEN_DIR).join(file.name()));
            let existing = existing.filter(|existing| has_length(existing, file.text().len()));
            if existing.is_none_or(|existing| file::link(&existing, &path).is_err()) {
                files::write(&path, file.text())?;
            }
        }
        Ok(pending)
    }

    /// Returns the path of the master copy of the blocklist map, which is copied into each map directory.
    fn blocks(&self) -> PathBuf {
        self.dir().join(BLOCKS)
    }

    /// Copies the blocklist map into `dir`, from which a process may soon read it.
    fn lay_out_blocks(&self, dir: &Path, pending: &mut Pending) -> Result<(), FileError> {
        // Holding the lock ensures that a concurrent blocklist update reaches `dir` too.
        let blocks = self.blocks.lock();
        let text = match &*blocks {
            Some(text) => text.clone(),
            None => files::read(&self.blocks())?.unwrap_or_default(),
        };
        write_if_other(pending, dir.join(BLOCKS), &text)
    }

    /// Writes `text` to every copy of the blocklist map, so that all future processes load it.
    pub(crate) fn write_blocks(&self, text: &str) -> Result<(), FileError> {
        let mut blocks = self.blocks.lock();
        if blocks.as_deref() == Some(text) {
            return Ok(());
        }
        replace_if_other(&self.blocks(), text)?;
        let root = self.maps_root();
        let entries = fs::read_dir(&root).into_iter().flatten().flatten();
        let dirs = entries.map(|entry| entry.path()).chain([root]);
        for path in dirs
            .map(|dir| dir.join(BLOCKS))
            .filter(|path| path.exists())
        {
            replace_if_other(&path, text)?;
        }
        *blocks = Some(text.to_owned());
        Ok(())
    }

    /// Returns the path of the `server-state-file`.
    pub(crate) fn state(&self) -> PathBuf {
        self.dir().join("server-state")
    }

    /// Empties the server state file. It has content only during a reload.
    pub(crate) fn clear_state(&self) -> Result<(), FileError> {
        replace_if_other(&self.state(), state::EMPTY)
    }

    /// Removes map directories that neither the current configuration (`rendered`) nor the previous one refers to.
    pub(crate) fn sweep_maps(&self, rendered: &Rendered) {
        let Ok(entries) = fs::read_dir(self.maps_root()) else {
            return;
        };
        let entries = entries.flatten();
        let entries: Vec<_> = entries
            .filter(|entry| entry.file_name() != BLOCKS)
            .collect();
        // Fast path: the current directory is usually the only one.
        let current_dir = self.maps_dir(rendered);
        if entries.iter().all(|entry| entry.path() == current_dir) {
            return;
        }
        let configs = [self.read_config(), self.read_previous()];
        for entry in entries {
            let name = entry.file_name();
            let is_referenced = configs.iter().any(|text| match text {
                Ok(Some(text)) => text
                    .lines()
                    .take(crate::render::Prelude::LINES)
                    .any(|line| line.contains(name.to_string_lossy().as_ref())),
                Ok(None) => false,
                Err(_) => true,
            });
            if !is_referenced {
                let _ = file::remove_all(&entry.path());
            }
        }
    }
}

/// Writes a short-lived file without syncing it.
pub(crate) fn put(path: &Path, text: &str) -> std::io::Result<()> {
    file::create(path, file::PRIVATE)?.write_all(text.as_bytes())
}

/// Writes the maps and attached files of `rendered` into `dir` without syncing them.
pub(crate) fn lay_out(dir: &Path, rendered: &Rendered) -> std::io::Result<()> {
    let mut files = rendered.files_beside().into_iter();
    files.try_for_each(|(name, text)| put(&dir.join(name), &text))?;
    put(&dir.join(BLOCKS), "")?;
    if rendered.given().is_empty() {
        return Ok(());
    }
    let dir = dir.join(GIVEN_DIR);
    file::make_directory(&dir)?;
    let mut attached = rendered.given().iter();
    attached.try_for_each(|file| put(&dir.join(file.name()), file.text()))
}

fn has_length(path: &Path, length: usize) -> bool {
    fs::metadata(path).is_ok_and(|metadata| usize::try_from(metadata.len()) == Ok(length))
}

fn holds(path: &Path, text: &str) -> Result<bool, FileError> {
    Ok(files::read(path)?.as_deref() == Some(text))
}

/// Writes `text` to `path` if the content differs. The sync is deferred, because no active configuration uses the file
/// yet.
fn write_if_other(pending: &mut Pending, path: PathBuf, text: &str) -> Result<(), FileError> {
    match holds(&path, text)? {
        true => Ok(()),
        false => pending.write(path, text),
    }
}

/// Durably replaces `path` if the content differs. This is for files that a starting HAProxy may read at any time.
fn replace_if_other(path: &Path, text: &str) -> Result<(), FileError> {
    match holds(path, text)? {
        true => Ok(()),
        false => files::write(path, text),
    }
}

/// Replaces `old_path` with `new_path` in all certificate lists in `dir`.
pub(crate) fn rename_in_lists(dir: &Path, old_path: &str, new_path: &str) -> Result<(), FileError> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let lists = entries.map(|entry| entry.path());
    for path in lists.filter(|path| CertificateList::is_one(path)) {
        let text = files::read(&path)?.unwrap_or_default();
        let lines = text.lines().map(|line| match line == old_path {
            true => format!("{new_path}\n"),
            false => format!("{line}\n"),
        });
        let renamed: String = lines.collect();
        if renamed != text {
            files::write(&path, &renamed)?;
        }
    }
    Ok(())
}
