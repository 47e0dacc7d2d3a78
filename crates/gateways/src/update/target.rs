//! Writes the *target*, which is the HAProxy configuration file that `hafleet compat update` generates. Also maintains
//! two state files in the same directory.
//!
//! The marker `haproxy.cfg.not-loaded` is created before the target is replaced, and removed after the reload.
//! After a crash or a failed reload, the marker tells the next update that a reload is still pending.
//!
//! `haproxy.cfg.regions` lists the AWS regions of the servers in the target. This file is created by an update that
//! queries all regions.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use hafleet_kit::file::{self, StagedFile};
use rustix::fs::FlockOperation;
use tokio::process::Command;

use super::{UpdateError, UpdateErrorKind};

/// Timeout for `haproxy -c`, which may have to resolve hostnames.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The configuration file, locked against other updates while this value exists.
#[derive(Debug)]
pub(super) struct Target {
    path: PathBuf,
    dir: PathBuf,
    _lock: File,
}

/// A new configuration in a temporary file.
#[derive(Debug)]
pub(super) struct StagedConfig {
    staged: StagedFile,
    text: String,
    has_same_owner: bool,
}

/// Returns an error mapper that adds context to an I/O error, such as `reading /etc/haproxy/haproxy.cfg`.
fn io_error(action: &str, path: &Path) -> impl FnOnce(io::Error) -> UpdateError {
    let context = format!("{action} {}", path.display());
    move |error| UpdateError::new(UpdateErrorKind::Failed, format!("{context}: {error}"))
}

impl Target {
    /// Locks the file at `output`, following symlinks. The file need not exist, but its directory must.
    pub(super) fn lock(output: &Path) -> Result<Self, UpdateError> {
        let path = file::resolve(output).map_err(io_error("finding", output))?;
        let dir = path.parent().unwrap_or(Path::new("/")).to_owned();
        // Lock the directory itself, which leaves no lock file behind and affects no other program.
        let lock = File::open(&dir).map_err(io_error("opening", &dir))?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|_| {
            let message = format!("another update is in progress in {}", dir.display());
            UpdateError::new(UpdateErrorKind::Rejected, message)
        })?;
        Ok(Self {
            path,
            dir,
            _lock: lock,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn read_text(&self) -> Result<Option<String>, UpdateError> {
        match fs::read(&self.path) {
            // A lossy conversion is enough, because the text is only compared with the rendered configuration.
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error("reading", &self.path)(error)),
        }
    }

    /// Writes `text` to a temporary file. The file is in the target's directory, so that `haproxy -c` sees the same
    /// relative paths and directory permissions as for the target.
    pub(super) fn stage(&self, text: &str) -> Result<StagedConfig, UpdateError> {
        let existing = fs::metadata(&self.path).ok();
        let write = || -> io::Result<StagedConfig> {
            let staged = StagedFile::in_directory(&self.dir, text.as_bytes(), file::PRIVATE)?;
            let has_same_owner = match &existing {
                // Copying the owner may fail. `replace` then keeps the target's owner by overwriting it in place.
                Some(existing) => staged.copy_owner_and_mode(existing).is_ok(),
                None => {
                    let public = Permissions::from_mode(file::PUBLIC);
                    staged.file().set_permissions(public)?;
                    true
                }
            };
            Ok(StagedConfig {
                staged,
                text: text.to_owned(),
                has_same_owner,
            })
        };
        write().map_err(io_error("writing in", &self.dir))
    }

    /// Marks a reload as pending, then replaces the target with an atomic, durable rename. Falls back to overwriting in
    /// place if the target is a mount point, or if a rename would change its owner.
    pub(super) fn replace(&self, config: StagedConfig) -> Result<(), UpdateError> {
        let marker = self.marker_path();
        let StagedConfig {
            staged,
            text,
            has_same_owner,
        } = config;
        let replace = || -> io::Result<()> {
            let note =
                "hafleet compat update: HAProxy has not loaded the file beside this one yet\n";
            file::write(&marker, note.as_bytes(), file::PUBLIC)?;
            if !has_same_owner {
                return overwrite(&self.path, &text);
            }
            match staged.replace(&self.path) {
                // The target is a mount point.
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                    overwrite(&self.path, &text)
                }
                replaced => replaced,
            }
        };
        replace().map_err(io_error("writing", &self.path))
    }

    pub(super) fn is_reload_pending(&self) -> bool {
        self.marker_path().exists()
    }

    pub(super) fn mark_loaded(&self) -> Result<(), UpdateError> {
        let marker = self.marker_path();
        file::remove(&marker).map_err(io_error("removing", &marker))
    }

    /// Returns the AWS regions of the target's servers, or `None` if no regions were recorded.
    pub(super) fn read_regions(&self) -> Result<Option<BTreeSet<String>>, UpdateError> {
        let path = self.sibling(".regions");
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Some(text.split_whitespace().map(str::to_owned).collect())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error("reading", &path)(error)),
        }
    }

    pub(super) fn record_regions(&self, regions: &BTreeSet<&str>) -> Result<(), UpdateError> {
        let path = self.sibling(".regions");
        let text: String = regions.iter().flat_map(|region| [region, "\n"]).collect();
        file::write(&path, text.as_bytes(), file::PUBLIC).map_err(io_error("writing", &path))
    }

    fn marker_path(&self) -> PathBuf {
        self.sibling(".not-loaded")
    }

    fn sibling(&self, suffix: &str) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(suffix);
        name.into()
    }
}

/// Overwrites the file in place. After a crash during the write, the next update sees different contents and retries.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let mut file = file::open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    file.sync_all()
}

impl StagedConfig {
    /// Validates the staged file with `haproxy -c`. Errors show the target's `path` instead of the temporary path.
    pub(super) async fn check(&self, binary: &Path, path: &Path) -> Result<(), UpdateError> {
        let output = Command::new(binary)
            .arg("-c")
            .arg("-f")
            .arg(self.staged.path())
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(CHECK_TIMEOUT, output).await;
        let output = output.map_err(|_| {
            let message = format!("{} -c timed out after {CHECK_TIMEOUT:?}", binary.display());
            UpdateError::new(UpdateErrorKind::Failed, message)
        })?;
        let output = output.map_err(io_error("running", binary))?;
        if output.status.success() {
            return Ok(());
        }
        Err(UpdateError::invalid(format_args!(
            "HAProxy rejected the generated configuration; nothing was changed:\n{}",
            self.annotate_errors(&combined_output(&output), path)
        )))
    }

    /// Replaces the temporary path with `path` in HAProxy's `output`, and appends the configuration lines that `output`
    /// refers to. Users need that copy of the lines, because the file at `path` still has the old configuration.
    fn annotate_errors(&self, output: &str, path: &Path) -> String {
        let staged_path = self.staged.path().display().to_string();
        // HAProxy refers to a line as `PATH:NUMBER`.
        let mut line_numbers: Vec<usize> = output
            .split(&format!("{staged_path}:"))
            .skip(1)
            .filter_map(|rest| {
                rest.split(|c: char| !c.is_ascii_digit())
                    .next()?
                    .parse()
                    .ok()
            })
            .collect();
        line_numbers.sort_unstable();
        line_numbers.dedup();
        let lines = line_numbers.into_iter().filter_map(|number| {
            let line = self.text.lines().nth(number.checked_sub(1)?)?.trim();
            Some(format!("\ngenerated line {number}: {line}"))
        });
        let lines: String = lines.collect();
        output.replace(&staged_path, &path.display().to_string()) + &lines
    }
}

/// Returns a command's standard error and standard output. HAProxy prints some errors to standard output.
pub(super) fn combined_output(output: &Output) -> String {
    let streams = [&output.stderr, &output.stdout].map(|stream| String::from_utf8_lossy(stream));
    let texts: Vec<_> = streams.iter().map(|text| text.trim()).collect();
    match texts.concat().is_empty() {
        true => format!("it failed without output ({})", output.status),
        false => texts.join("\n").trim().to_owned(),
    }
}

#[cfg(test)]
#[path = "target_tests.rs"]
mod tests;
