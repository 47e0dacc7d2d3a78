//! What stands beside the configuration and belongs to it: the maps of its routes, lists of certificates, files that came with the
//! spec, and the state that servers begin with.
//!
//! Maps are in a directory that is named after what is in them, and the configuration names the directory. So the one
//! rename that replaces `haproxy.cfg` replaces the maps too, and going back to the one before goes back with its maps.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use hafleet_kit::file;
use hafleet_model::Digest;

use crate::files::{self, FileError, Files, Pending};
use crate::render::{BLOCKS, CertificateList, GIVEN_DIR, GivenFile, Rendered};
use crate::state;

impl Files {
    /// Where the maps of all configurations are, each in a directory of its own.
    pub(crate) fn maps_root(&self) -> PathBuf {
        self.dir().join("maps")
    }

    /// Where the maps of `rendered` are, and its lists of certificates.
    pub(crate) fn maps_dir(&self, rendered: &Rendered) -> PathBuf {
        let files = rendered.files_beside();
        if files.is_empty() && rendered.given().is_empty() {
            return self.maps_root();
        }
        let all = files.iter().map(|(name, text)| {
            let name = name.strip_suffix(".map").unwrap_or(name);
            format!("{name}\0{text}\0")
        });
        let given = rendered.given().iter();
        let all = all.chain(given.map(|file| format!("{}\0{}\0", file.name(), file.digest())));
        let digest = Digest::of(all.collect::<String>().as_bytes()).to_string();
        self.maps_root().join(&digest[..16])
    }

    /// Writes the maps of `rendered`, those that are not there as they should be, and the files that came with its spec. Of these, some
    /// may be in the `former` directory already.
    pub(crate) fn write_maps(
        &self,
        rendered: &Rendered,
        former: Option<&(PathBuf, Vec<GivenFile>)>,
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
            // Its directory is named after what is in it, and it was written whole.
            if has_length(&path, file.text().len()) {
                continue;
            }
            let same = former.filter(|(_, given)| given.contains(file));
            let same = same.map(|(dir, _)| dir.join(GIVEN_DIR).join(file.name()));
            let same = same.filter(|same| has_length(same, file.text().len()));
            if same.is_none_or(|same| file::link(&same, &path).is_err()) {
                files::write(&path, file.text())?;
            }
        }
        Ok(pending)
    }

    /// Where those are who are blocked, for the directories of all configurations.
    fn blocks(&self) -> PathBuf {
        self.dir().join(BLOCKS)
    }

    /// Puts the map of those who are blocked into `dir`, which a process may soon read.
    fn lay_out_blocks(&self, dir: &Path, pending: &mut Pending) -> Result<(), FileError> {
        // Whoever is blocked meanwhile is written there too.
        let blocks = self.blocks.lock();
        let text = match &*blocks {
            Some(text) => text.clone(),
            None => files::read(&self.blocks())?.unwrap_or_default(),
        };
        write_if_other(pending, dir.join(BLOCKS), &text)
    }

    /// Has each process that starts from now on read `text` as the map of those who are blocked.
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

    /// The state that servers begin with.
    pub(crate) fn state(&self) -> PathBuf {
        self.dir().join("server-state")
    }

    /// Has servers begin afresh, as they do unless a process is replaced.
    pub(crate) fn clear_state(&self) -> Result<(), FileError> {
        replace_if_other(&self.state(), state::EMPTY)
    }

    /// Removes maps that neither the configuration, which is `rendered`, nor the one before it names.
    pub(crate) fn sweep_maps(&self, rendered: &Rendered) {
        let Ok(entries) = fs::read_dir(self.maps_root()) else {
            return;
        };
        let entries = entries.flatten();
        let entries: Vec<_> = entries
            .filter(|entry| entry.file_name() != BLOCKS)
            .collect();
        // Its own are nearly always alone.
        let own = self.maps_dir(rendered);
        if entries.iter().all(|entry| entry.path() == own) {
            return;
        }
        let texts = [self.read_config(), self.read_previous()];
        for entry in entries {
            let name = entry.file_name();
            let is_named = texts.iter().any(|text| match text {
                Ok(Some(text)) => text
                    .lines()
                    .take(crate::render::Prelude::LINES)
                    .any(|line| line.contains(name.to_string_lossy().as_ref())),
                Ok(None) => false,
                Err(_) => true,
            });
            if !is_named {
                let _ = file::remove_all(&entry.path());
            }
        }
    }
}

/// Writes `text` to `path` for a short time: nothing is synced.
pub(crate) fn put(path: &Path, text: &str) -> std::io::Result<()> {
    file::create(path, file::PRIVATE)?.write_all(text.as_bytes())
}

/// Writes the maps of `rendered` and the files that came with its spec into the directory `dir`, likewise.
pub(crate) fn lay_out(dir: &Path, rendered: &Rendered) -> std::io::Result<()> {
    let mut files = rendered.files_beside().into_iter();
    files.try_for_each(|(name, text)| put(&dir.join(name), &text))?;
    put(&dir.join(BLOCKS), "")?;
    if rendered.given().is_empty() {
        return Ok(());
    }
    let dir = dir.join(GIVEN_DIR);
    file::make_directory(&dir)?;
    let mut given = rendered.given().iter();
    given.try_for_each(|file| put(&dir.join(file.name()), file.text()))
}

fn has_length(path: &Path, length: usize) -> bool {
    fs::metadata(path).is_ok_and(|found| usize::try_from(found.len()) == Ok(length))
}

fn holds(path: &Path, text: &str) -> Result<bool, FileError> {
    Ok(files::read(path)?.as_deref() == Some(text))
}

/// Writes `text` to `path` unless it is there, for a configuration that is yet to come.
fn write_if_other(pending: &mut Pending, path: PathBuf, text: &str) -> Result<(), FileError> {
    match holds(&path, text)? {
        true => Ok(()),
        false => pending.write(path, text),
    }
}

/// The same of a file that a start may need at any moment.
fn replace_if_other(path: &Path, text: &str) -> Result<(), FileError> {
    match holds(path, text)? {
        true => Ok(()),
        false => files::write(path, text),
    }
}

/// Has the lists of certificates in the directory `dir` name the file `now` where they named `before`.
pub(crate) fn rename_in_lists(dir: &Path, before: &str, now: &str) -> Result<(), FileError> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let lists = entries.map(|entry| entry.path());
    for path in lists.filter(|path| CertificateList::is_one(path)) {
        let text = files::read(&path)?.unwrap_or_default();
        let lines = text.lines().map(|line| match line == before {
            true => format!("{now}\n"),
            false => format!("{line}\n"),
        });
        let renamed: String = lines.collect();
        if renamed != text {
            files::write(&path, &renamed)?;
        }
    }
    Ok(())
}
