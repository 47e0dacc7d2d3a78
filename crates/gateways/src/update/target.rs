//! The file that is written, and whether HAProxy has loaded what is in it.
//!
//! Beside `haproxy.cfg`, `haproxy.cfg.not-loaded` is there from before a new text takes its place until HAProxy runs it. Whatever
//! happens between, the next update sees that the reload is still to come.
//!
//! `haproxy.cfg.regions` lists the regions that supplied the servers, once an update has queried all regions.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use hafleet_kit::file::{self, Staged};
use rustix::fs::FlockOperation;
use tokio::process::Command;

use super::{Kind, UpdateError};

/// How long `haproxy -c` may take. It resolves host names.
const CHECK_DEADLINE: Duration = Duration::from_secs(60);

/// The configuration file. While this is held no other update changes it.
#[derive(Debug)]
pub(super) struct Target {
    path: PathBuf,
    dir: PathBuf,
    _lock: File,
}

/// A text that may take the file's place.
#[derive(Debug)]
pub(super) struct Candidate {
    staged: Staged,
    text: String,
    /// Whether it has the owner and the group that the file has.
    has_owner: bool,
}

fn failed(action: &str, path: &Path) -> impl FnOnce(io::Error) -> UpdateError {
    let words = format!("{action} {}", path.display());
    move |error| UpdateError::new(Kind::Failed, format!("{words}: {error}"))
}

impl Target {
    /// Takes hold of the file at `output`, or where that link leads to; it need not be there, its directory must.
    pub(super) fn lock(output: &Path) -> Result<Self, UpdateError> {
        let path = file::resolve(output).map_err(failed("finding", output))?;
        let dir = path.parent().unwrap_or(Path::new("/")).to_owned();
        // The directory itself is the lock: nothing is left behind, and nobody else has a use for its being locked.
        let lock = File::open(&dir).map_err(failed("opening", &dir))?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|_| {
            let words = format!("another update of a file in {} is at work", dir.display());
            UpdateError::new(Kind::Refused, words)
        })?;
        Ok(Self {
            path,
            dir,
            _lock: lock,
        })
    }

    /// Where it is.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// What is in it; none if there is none.
    pub(super) fn text(&self) -> Result<Option<String>, UpdateError> {
        match fs::read(&self.path) {
            // Bytes that are no text are another text than any.
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("reading", &self.path)(error)),
        }
    }

    /// Writes `text` beside the file, where relative paths and permissions are the same.
    pub(super) fn candidate(&self, text: &str) -> Result<Candidate, UpdateError> {
        let before = fs::metadata(&self.path).ok();
        let write = || -> io::Result<Candidate> {
            let staged = Staged::in_directory(&self.dir, text.as_bytes(), file::PRIVATE)?;
            let has_owner = match &before {
                Some(before) => staged.make_like(before).is_ok(),
                None => {
                    let public = Permissions::from_mode(file::PUBLIC);
                    staged.file().set_permissions(public)?;
                    true
                }
            };
            Ok(Candidate {
                staged,
                text: text.to_owned(),
                has_owner,
            })
        };
        write().map_err(failed("writing in", &self.dir))
    }

    /// Puts the candidate in the file's place, durably and in one step, and notes that it is not loaded. Where the file
    /// itself has to stay, since it is mounted or would get another owner, its content is replaced.
    pub(super) fn replace(&self, candidate: Candidate) -> Result<(), UpdateError> {
        let mark = self.mark();
        let Candidate {
            staged,
            text,
            has_owner,
        } = candidate;
        let replace = || -> io::Result<()> {
            let note = "hafleet update: HAProxy has not loaded the file beside this one yet\n";
            file::write(&mark, note.as_bytes(), file::PUBLIC)?;
            if !has_owner {
                return overwrite(&self.path, &text);
            }
            match staged.replace(&self.path) {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                    overwrite(&self.path, &text)
                }
                replaced => replaced,
            }
        };
        replace().map_err(failed("writing", &self.path))
    }

    /// Whether no reload is left to be done.
    pub(super) fn is_loaded(&self) -> bool {
        !self.mark().exists()
    }

    /// Notes that HAProxy runs it.
    pub(super) fn loaded(&self) -> Result<(), UpdateError> {
        let mark = self.mark();
        file::remove(&mark).map_err(failed("removing", &mark))
    }

    /// Returns the regions that supplied the servers in the file, if they were recorded.
    pub(super) fn regions(&self) -> Result<Option<BTreeSet<String>>, UpdateError> {
        let path = self.sibling(".regions");
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Some(text.split_whitespace().map(str::to_owned).collect())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("reading", &path)(error)),
        }
    }

    /// Records the regions that supplied the servers in the file.
    pub(super) fn record_regions(&self, regions: &BTreeSet<&str>) -> Result<(), UpdateError> {
        let path = self.sibling(".regions");
        let text: String = regions.iter().flat_map(|region| [region, "\n"]).collect();
        file::write(&path, text.as_bytes(), file::PUBLIC).map_err(failed("writing", &path))
    }

    fn mark(&self) -> PathBuf {
        self.sibling(".not-loaded")
    }

    fn sibling(&self, suffix: &str) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(suffix);
        name.into()
    }
}

/// Writes `text` into the file that is there. After a crash in the middle the next update finds another text, and writes it
/// anew.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let mut file = file::open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    file.sync_all()
}

impl Candidate {
    /// Asks HAProxy whether it would take it in place of the file at `path`.
    pub(super) async fn check(&self, binary: &Path, path: &Path) -> Result<(), UpdateError> {
        let output = Command::new(binary)
            .arg("-c")
            .arg("-f")
            .arg(self.staged.path())
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(CHECK_DEADLINE, output).await;
        let output = output.map_err(|_| {
            let words = format!(
                "{} -c did not end within {CHECK_DEADLINE:?}",
                binary.display()
            );
            UpdateError::new(Kind::Failed, words)
        })?;
        let output = output.map_err(failed("running", binary))?;
        if output.status.success() {
            return Ok(());
        }
        Err(UpdateError::invalid(format_args!(
            "HAProxy refuses what the template makes; nothing was changed:\n{}",
            self.named(&said(&output), path)
        )))
    }

    /// `words` about this text, as words about the file at `path`, which it would become. That has other lines now, so those that
    /// are named are told.
    fn named(&self, words: &str, path: &Path) -> String {
        let own = self.staged.path().display().to_string();
        let mut numbers: Vec<usize> = words
            .split(&format!("{own}:"))
            .skip(1)
            .filter_map(|rest| {
                rest.split(|c: char| !c.is_ascii_digit())
                    .next()?
                    .parse()
                    .ok()
            })
            .collect();
        numbers.sort_unstable();
        numbers.dedup();
        let lines = numbers.into_iter().filter_map(|number| {
            let line = self.text.lines().nth(number.checked_sub(1)?)?.trim();
            Some(format!("\nline {number} would be: {line}"))
        });
        let lines: String = lines.collect();
        words.replace(&own, &path.display().to_string()) + &lines
    }
}

/// All that a program said. HAProxy tells some reasons on its standard output.
pub(super) fn said(output: &Output) -> String {
    let streams = [&output.stderr, &output.stdout].map(|stream| String::from_utf8_lossy(stream));
    let words: Vec<_> = streams.iter().map(|words| words.trim()).collect();
    match words.concat().is_empty() {
        true => format!("it said nothing, and ended with {}", output.status),
        false => words.join("\n").trim().to_owned(),
    }
}

#[cfg(test)]
#[path = "target_tests.rs"]
mod tests;
