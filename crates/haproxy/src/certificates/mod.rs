//! Stores the fleet's certificates on this node as files that HAProxy reads.
//!
//! A bind refers to a certificate by name. If the fleet has a certificate with that name, the name resolves to a file
//! in the *managed directory*, which this module writes. Otherwise the name resolves to a file in the node's own
//! certificate directory, which this module does not modify.
//!
//! HAProxy reads the files only at startup; [`crate::plan`] replaces certificates in a running process. A *placeholder*
//! stands in for an ACME certificate that is ordered but not yet issued.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use hafleet_kit::file;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::spec::AcmeCertificate;
use hafleet_model::{Digest, Spec, with_causes};
use parking_lot::{Mutex, RwLock};

use crate::files::{self, FileError, FileFingerprint};
use crate::render::RenderedConfig;

pub use hafleet_haproxy_config::certificates::{
    ChallengeResponder, Coverage, FleetCertificate, InstalledCertificate, InstalledCertificates,
    SelectedCertificate,
};

/// How long a placeholder file is kept after its last use. HAProxy may still be validating a configuration that refers
/// to the file.
const PLACEHOLDER_TTL: Duration = Duration::from_secs(60);

/// The fleet certificates stored on a node. Clones are cheap and share their state.
#[derive(Debug, Clone)]
pub struct Certificates {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// The managed directory.
    dir: PathBuf,
    /// The managed directory of an earlier agent run, if that directory differs from `dir` and existed at startup.
    previous_dir: Option<PathBuf>,
    /// The stored certificates, without placeholders.
    installed: RwLock<Arc<InstalledCertificates>>,
    /// The placeholder's PEM text and its SHA-1 certificate fingerprint.
    placeholder: OnceLock<(Confidential, String)>,
    /// Serializes changes to the files.
    file_state: Mutex<FileState>,
}

#[derive(Debug)]
struct FileState {
    /// The content digest and the metadata of each file, by path. Files with unchanged metadata are not read again.
    files: BTreeMap<String, (Digest, FileFingerprint)>,
    /// Whether the managed directory may contain files that belong to no stored certificate. If this is `false`,
    /// `sweep` does not scan the directory.
    may_have_stale_files: bool,
    /// When each placeholder file was last needed, by path.
    placeholders_needed_at: BTreeMap<String, Instant>,
}

impl FileState {
    /// Returns the state at startup, when an earlier run may have left files behind.
    fn initial() -> Self {
        Self {
            files: BTreeMap::new(),
            may_have_stale_files: true,
            placeholders_needed_at: BTreeMap::new(),
        }
    }

    fn ensure_written(&mut self, certificate: &InstalledCertificate) -> Result<(), FileError> {
        let path = Path::new(certificate.path());
        let read_metadata = || {
            fs::metadata(path)
                .ok()
                .map(|metadata| FileFingerprint::from_metadata(&metadata))
        };
        let cached = self.files.get(certificate.path());
        let is_unchanged = read_metadata()
            .is_some_and(|metadata| cached == Some(&(certificate.digest(), metadata)));
        if is_unchanged {
            return Ok(());
        }
        let text = files::read(path).ok().flatten();
        if text.is_none_or(|text| text != certificate.pem().expose()) {
            files::write(path, certificate.pem().expose())?;
        }
        if let Some(metadata) = read_metadata() {
            let entry = (certificate.digest(), metadata);
            self.files.insert(certificate.path().to_owned(), entry);
        }
        Ok(())
    }
}

impl Certificates {
    /// Opens the managed directory `dir`, creating it if necessary, and makes it accessible only to the agent's user.
    /// Existing files are not loaded.
    pub(crate) fn open(dir: &Path) -> Result<Self, FileError> {
        let dir = dir.to_owned();
        let result = file::create_private_dir(&dir).or_else(|error| match error.kind() {
            // An earlier agent has restricted the directory.
            io::ErrorKind::ReadOnlyFilesystem if dir.is_dir() => Ok(()),
            _ => Err(error),
        });
        result.map_err(FileError::io("restricting access to", &dir))?;
        remove_candidates(&dir);
        let shared = Shared {
            installed: RwLock::new(Arc::new(InstalledCertificates::empty_in(&dir))),
            placeholder: OnceLock::new(),
            file_state: Mutex::new(FileState::initial()),
            previous_dir: None,
            dir,
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Like [`Self::open`], for a managed directory that has moved from `previous_dir` to `dir`. [`Self::sweep`]
    /// removes `previous_dir` once HAProxy no longer needs it.
    pub(crate) fn open_replacing(previous_dir: PathBuf, dir: &Path) -> Result<Self, FileError> {
        let opened = Self::open(dir)?;
        if previous_dir == dir || !previous_dir.is_dir() {
            return Ok(opened);
        }
        let shared = Shared {
            dir: opened.shared.dir.clone(),
            previous_dir: Some(previous_dir),
            installed: RwLock::new(opened.installed()),
            placeholder: OnceLock::new(),
            file_state: Mutex::new(FileState::initial()),
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Replaces the stored certificates and returns whether anything changed.
    ///
    /// New files are readable only by the agent's user. The file of a removed certificate stays as long as the running
    /// configuration uses it, because a restarted HAProxy would need it.
    ///
    /// # Errors
    /// Fails if a file cannot be written. Binds then still resolve to the previous certificates.
    pub fn store(&self, certificates: Vec<FleetCertificate>) -> Result<bool, FileError> {
        let mut file_state = self.shared.file_state.lock();
        let before = self.installed();
        let installed = before.replaced_with(certificates);
        let is_new = |certificate: &&InstalledCertificate| !before.contains(certificate);
        if installed == *before {
            // Nothing has changed, but restore files that were modified or removed externally.
            installed
                .iter()
                .try_for_each(|certificate| file_state.ensure_written(certificate))?;
            return Ok(false);
        }
        installed
            .iter()
            .filter(is_new)
            .try_for_each(|certificate| file_state.ensure_written(certificate))?;
        let has_obsolete_file = before
            .iter()
            .any(|previous| !installed.has_file(previous.path()));
        if has_obsolete_file {
            file_state.files.retain(|path, _| installed.has_file(path));
            file_state.may_have_stale_files = true;
        }
        *self.shared.installed.write() = Arc::new(installed);
        Ok(true)
    }

    /// Sets the data with which HAProxy responds to HTTP-01 challenges. It takes effect with the next configuration.
    pub fn set_responder(&self, responder: Option<&ChallengeResponder>) {
        // The lock keeps a concurrent `store` from overwriting this change.
        let _guard = self.shared.file_state.lock();
        let installed = self.installed();
        if installed.responder() != responder {
            let installed =
                InstalledCertificates::clone(&installed).with_responder(responder.cloned());
            *self.shared.installed.write() = Arc::new(installed);
        }
    }

    /// Sets the placeholder certificate, unless one is already set. `sha1` is the certificate fingerprint of `pem`.
    pub fn set_placeholder(&self, pem: Confidential, sha1: String) {
        // Placeholders are interchangeable, so it is harmless to keep the first one.
        let _ = self.shared.placeholder.set((pem, sha1));
    }

    /// Returns the stored certificates with the placeholders and stand-ins that `spec` needs now.
    ///
    /// An ordered certificate gets a placeholder unless it exists in the fleet or in `node_dir`, the node's own
    /// certificate directory. The placeholder is written to the path that the issued certificate will have. HAProxy can
    /// then load the configuration now, and receive the issued certificate later without a reload.
    pub(crate) fn selected_for(&self, spec: &Spec, node_dir: &str) -> Arc<InstalledCertificates> {
        let now = SystemTime::now();
        // Only writing a placeholder needs the lock, which a slow disk can keep locked for long.
        let installed = self.installed();
        if self
            .placeholders(&installed, &spec.certificates, node_dir)
            .is_empty()
        {
            return installed.selected_for(spec, now);
        }
        // The lock keeps a placeholder from overwriting a certificate that a concurrent `store` is writing.
        let mut file_state = self.shared.file_state.lock();
        let installed = self.installed();
        let placeholders = self.placeholders(&installed, &spec.certificates, node_dir);
        if placeholders.is_empty() {
            drop(file_state);
            return installed.selected_for(spec, now);
        }
        let selected =
            Arc::new(installed.extended_with(placeholders.clone())).selected_for(spec, now);
        file_state.may_have_stale_files = true;
        let names = placeholders.iter().map(|placeholder| &placeholder.name);
        for certificate in names.filter_map(|name| selected.get(name)) {
            let path = certificate.path().to_owned();
            // The running configuration may need the previous certificate until the reload that selects the stand-in.
            if selected.is_replaced_by_stand_in(certificate.name()) && Path::new(&path).exists() {
                continue;
            }
            file_state
                .placeholders_needed_at
                .insert(path, Instant::now());
            if let Err(error) = file_state.ensure_written(certificate) {
                tracing::error!(certificate = %certificate.name(), error = %with_causes(&error), "failed to write the placeholder for an ordered certificate");
            }
        }
        selected
    }

    /// Returns a placeholder for each of the ACME `entries` that has no certificate.
    fn placeholders(
        &self,
        installed: &InstalledCertificates,
        entries: &[AcmeCertificate],
        node_dir: &str,
    ) -> Vec<FleetCertificate> {
        let Some((pem, sha1)) = self.shared.placeholder.get() else {
            return Vec::new();
        };
        let ordered_names = entries
            .iter()
            .filter_map(|entry| CertificateName::new(entry.name()).ok());
        let missing = ordered_names.filter(|name| {
            installed.get(name).is_none() && !Path::new(node_dir).join(name.as_str()).exists()
        });
        missing
            .map(|name| FleetCertificate {
                name,
                pem: pem.clone(),
                sha1: sha1.clone(),
                coverage: None,
            })
            .collect()
    }

    /// Writes `pem` to a temporary *candidate* file, so that HAProxy can validate the certificate before it is stored.
    pub(crate) fn write_candidate(
        &self,
        pem: &Confidential,
    ) -> io::Result<tempfile::NamedTempFile> {
        let mut file = tempfile::Builder::new()
            .prefix(CANDIDATE_PREFIX)
            .suffix(".pem")
            .tempfile_in(&self.shared.dir)?;
        file.write_all(pem.expose().as_ref())?;
        Ok(file)
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Returns the path in the current managed directory for a file that was at `path` in an earlier managed directory.
    pub(crate) fn relocated_path(&self, path: &Path) -> Option<PathBuf> {
        Some(self.shared.dir.join(path.file_name()?))
    }

    pub(crate) fn installed(&self) -> Arc<InstalledCertificates> {
        Arc::clone(&self.shared.installed.read())
    }

    /// Removes unused certificate files. A file is kept for a stored certificate, for a recently used placeholder, or
    /// for the running configuration, `applied`. A failed removal is only logged, because nothing reads an unused file.
    pub(crate) fn sweep(&self, applied: &RenderedConfig) {
        let mut file_state = self.shared.file_state.lock();
        if let Some(previous_dir) = &self.shared.previous_dir {
            remove_previous_dir(previous_dir, applied);
        }
        if !file_state.may_have_stale_files {
            return;
        }
        let installed = self.installed();
        file_state
            .placeholders_needed_at
            .retain(|_, needed_at| needed_at.elapsed() < PLACEHOLDER_TTL);
        // Some files are kept only temporarily: placeholders, and removed certificates that the running configuration
        // still uses. While such files exist, the next sweep must scan the directory again.
        let uses_removed_certificate = applied
            .certificates()
            .iter()
            .any(|used| !installed.has_file(used.path()));
        file_state.may_have_stale_files =
            !file_state.placeholders_needed_at.is_empty() || uses_removed_certificate;
        let used = applied.certificates().iter();
        let kept_paths: BTreeSet<_> = installed
            .iter()
            .chain(used)
            .map(InstalledCertificate::path)
            .collect();
        let Ok(entries) = fs::read_dir(&self.shared.dir) else {
            return;
        };
        for path in entries.flatten().map(|entry| entry.path()) {
            let is_kept = path.to_str().is_some_and(|path| {
                kept_paths.contains(path) || file_state.placeholders_needed_at.contains_key(path)
            });
            // HAProxy may be validating a file from `write_candidate`. That file is removed when the validation ends.
            if is_kept || is_candidate(&path) {
                continue;
            }
            match file::remove(&path) {
                Ok(()) => tracing::info!(path = %path.display(), "removed unused certificate"),
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "failed to remove unused certificate");
                }
            }
        }
    }
}

/// Removes `previous_dir` with all its certificates, unless the running configuration still refers to the directory.
fn remove_previous_dir(previous_dir: &Path, applied: &RenderedConfig) {
    let is_referenced = applied.body().contains(&*previous_dir.to_string_lossy());
    if is_referenced || !previous_dir.is_dir() {
        return;
    }
    match file::remove_all(previous_dir) {
        Ok(()) => {
            tracing::info!(path = %previous_dir.display(), "removed the previous certificate directory");
        }
        Err(error) => {
            tracing::warn!(path = %previous_dir.display(), %error, "failed to remove the previous certificate directory");
        }
    }
}

/// Removes the temporary files of [`Certificates::write_candidate`] that a killed agent left behind.
fn remove_candidates(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if is_candidate(&entry.path()) {
            let _ = file::remove(&entry.path());
        }
    }
}

fn is_candidate(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with(CANDIDATE_PREFIX))
}

/// The name prefix of the temporary files from [`Certificates::write_candidate`]. It cannot match a stored certificate,
/// because certificate names never start with a dot.
const CANDIDATE_PREFIX: &str = ".candidate-";

#[cfg(test)]
mod certificates_tests;
