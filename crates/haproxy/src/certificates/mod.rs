//! Stores the fleet's certificates on this node as files that HAProxy reads.
//!
//! A bind refers to a certificate by name. If the fleet has a certificate with that name, the name resolves to a file
//! that hafleet manages below the data directory. Otherwise it resolves to a file in the node's certificate directory.
//! HAProxy reads the files at startup; [`crate::runtime`] queries the certificates of a running process, and
//! [`crate::plan`] replaces them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use hafleet_kit::file;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::spec::CertificateOrder;
use hafleet_model::{Digest, with_causes};
use parking_lot::{Mutex, RwLock};

use crate::files::{self, FileError, Stamp};
use crate::render::Rendered;

pub(crate) use hafleet_haproxy_config::certificates::Held;
pub use hafleet_haproxy_config::certificates::{FleetCertificate, HeldCertificate};

/// How long a placeholder file is kept after a proposed spec last needed it, so that the spec can be checked.
const AWAITED: Duration = Duration::from_secs(60);

/// The fleet certificates stored on a node. Clones are cheap and share their state.
#[derive(Debug, Clone)]
pub struct Certificates {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    /// The previously configured directory, if it still exists.
    former: Option<PathBuf>,
    held: RwLock<Arc<Held>>,
    /// The PEM and SHA-1 of the placeholder for certificates that are ordered but not yet issued.
    stand_in: OnceLock<(Confidential, String)>,
    /// Serializes changes to the files.
    writing: Mutex<Written>,
}

/// The cached state of the certificate files.
#[derive(Debug)]
struct Written {
    /// The content digest and metadata of each file, by path. A file with unchanged metadata is not read again.
    files: BTreeMap<String, (Digest, Stamp)>,
    /// Whether the directory may contain files that no current certificate uses.
    has_others: bool,
    /// When each placeholder file was last needed, by path.
    awaited: BTreeMap<String, Instant>,
}

impl Written {
    fn nothing() -> Mutex<Self> {
        Mutex::new(Self {
            files: BTreeMap::new(),
            has_others: true,
            awaited: BTreeMap::new(),
        })
    }

    /// Writes the file of `certificate` unless it already has the right content.
    fn put(&mut self, certificate: &HeldCertificate) -> Result<(), FileError> {
        let path = Path::new(certificate.path());
        let stamp = || fs::metadata(path).ok().map(|metadata| Stamp::of(&metadata));
        let cached = self.files.get(certificate.path());
        if stamp().is_some_and(|stamp| cached == Some(&(certificate.digest(), stamp))) {
            return Ok(());
        }
        let text = files::read(path).ok().flatten();
        if text.is_none_or(|text| text != certificate.pem().expose()) {
            files::write(path, certificate.pem().expose())?;
        }
        if let Some(stamp) = stamp() {
            let entry = (certificate.digest(), stamp);
            self.files.insert(certificate.path().to_owned(), entry);
        }
        Ok(())
    }
}

impl Certificates {
    /// Opens `dir`, creating it if necessary, and makes it accessible only to the agent's user. The store starts empty.
    pub(crate) fn open(dir: &Path) -> Result<Self, FileError> {
        let dir = dir.to_owned();
        let result = file::make_private_directory(&dir);
        result.map_err(FileError::io("restricting access to", &dir))?;
        remove_candidates(&dir);
        let shared = Shared {
            held: RwLock::new(Arc::new(Held::nothing_in(&dir))),
            stand_in: OnceLock::new(),
            writing: Written::nothing(),
            former: None,
            dir,
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Like [`Self::open`], but also removes `previous_dir` once HAProxy no longer needs it.
    pub(crate) fn open_instead_of(previous_dir: PathBuf, dir: &Path) -> Result<Self, FileError> {
        let opened = Self::open(dir)?;
        if previous_dir == dir || !previous_dir.is_dir() {
            return Ok(opened);
        }
        let shared = Shared {
            dir: opened.shared.dir.clone(),
            former: Some(previous_dir),
            held: RwLock::new(opened.held()),
            stand_in: OnceLock::new(),
            writing: Written::nothing(),
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Replaces the stored certificates and returns whether anything changed.
    ///
    /// New files are readable only by the agent's user. Files of removed certificates stay until a configuration
    /// without them has been applied, because HAProxy may be restarted until then.
    ///
    /// # Errors
    /// Fails if a file cannot be written. Binds then still resolve to the previous certificates.
    pub fn hold(&self, certificates: Vec<FleetCertificate>) -> Result<bool, FileError> {
        let mut file_state = self.shared.writing.lock();
        let before = self.held();
        let held = before.with(certificates);
        let is_new = |certificate: &&HeldCertificate| !before.has(certificate);
        if held == *before {
            // Use the idle case to restore files that were modified or removed externally.
            held.iter().try_for_each(|held| file_state.put(held))?;
            return Ok(false);
        }
        held.iter()
            .filter(is_new)
            .try_for_each(|held| file_state.put(held))?;
        if before.iter().any(|before| !held.has_file(before.path())) {
            file_state.files.retain(|path, _| held.has_file(path));
            file_state.has_others = true;
        }
        *self.shared.held.write() = Arc::new(held);
        Ok(true)
    }

    /// Sets the ACME account key thumbprint with which HAProxy responds to HTTP-01 challenges. It takes effect with the
    /// next configuration.
    pub fn prove_by(&self, thumbprint: Option<&str>) {
        let _guard = self.shared.writing.lock();
        let held = self.held();
        if held.thumbprint() != thumbprint {
            let held = Held::clone(&held).proving_by(thumbprint);
            *self.shared.held.write() = Arc::new(held);
        }
    }

    /// Sets the placeholder for certificates that are ordered but not yet issued. `sha1` is the fingerprint of `pem`.
    pub fn stand_in(&self, pem: Confidential, sha1: String) {
        // Any placeholder will do, so the first one is kept.
        let _ = self.shared.stand_in.set((pem, sha1));
    }

    /// Returns the certificates for a spec with `orders`.
    ///
    /// Each ordered certificate that is neither in the fleet nor in `node_dir` gets a placeholder at its final path.
    /// HAProxy can thus load the configuration, and later receives the real certificate without a reload.
    pub(crate) fn held_for(&self, orders: &[CertificateOrder], node_dir: &str) -> Arc<Held> {
        let held = self.held();
        let Some((pem, sha1)) = self.shared.stand_in.get() else {
            return held;
        };
        let names = orders.iter();
        let names = names.filter_map(|order| CertificateName::new(order.name()).ok());
        let missing = names.filter(|name| {
            held.get(name).is_none() && !Path::new(node_dir).join(name.as_str()).exists()
        });
        let missing: Vec<_> = missing
            .map(|name| FleetCertificate {
                name,
                pem: pem.clone(),
                sha1: sha1.clone(),
            })
            .collect();
        if missing.is_empty() {
            return held;
        }
        let names: Vec<_> = missing.iter().map(|certificate| certificate.name.clone()).collect();
        let held = held.and(missing);
        let mut file_state = self.shared.writing.lock();
        file_state.has_others = true;
        for certificate in names.iter().filter_map(|name| held.get(name)) {
            let path = certificate.path().to_owned();
            file_state.awaited.insert(path, Instant::now());
            if let Err(error) = file_state.put(certificate) {
                tracing::error!(certificate = %certificate.name(), error = %with_causes(&error), "failed to write the placeholder for an ordered certificate");
            }
        }
        Arc::new(held)
    }

    /// Writes `pem` to a temporary file, so that HAProxy can check it before it is stored.
    pub(crate) fn lay_out(&self, pem: &Confidential) -> io::Result<tempfile::NamedTempFile> {
        let mut file = tempfile::Builder::new()
            .prefix(CANDIDATE)
            .suffix(".pem")
            .tempfile_in(&self.shared.dir)?;
        file.write_all(pem.expose().as_ref())?;
        Ok(file)
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Maps the `path` of a certificate file in an earlier directory to its path in the current one.
    pub(crate) fn place_of(&self, path: &Path) -> Option<PathBuf> {
        Some(self.shared.dir.join(path.file_name()?))
    }

    /// Returns a snapshot of the stored certificates.
    pub(crate) fn held(&self) -> Arc<Held> {
        Arc::clone(&self.shared.held.read())
    }

    /// Removes the files of certificates that are neither stored nor used by `applied`, the running configuration. A
    /// failed removal is only logged, because nothing reads the file.
    pub(crate) fn sweep(&self, applied: &Rendered) {
        let mut file_state = self.shared.writing.lock();
        if let Some(previous_dir) = &self.shared.former {
            remove_former(previous_dir, applied);
        }
        if !file_state.has_others {
            return;
        }
        let held = self.held();
        file_state.awaited.retain(|_, at| at.elapsed() < AWAITED);
        let mut used = applied.certificates().iter();
        file_state.has_others =
            !file_state.awaited.is_empty() || used.any(|used| !held.has_file(used.path()));
        let used = applied.certificates().iter();
        let kept: BTreeSet<_> = held.iter().chain(used).map(HeldCertificate::path).collect();
        let Ok(entries) = fs::read_dir(&self.shared.dir) else {
            return;
        };
        for path in entries.flatten().map(|entry| entry.path()) {
            let is_kept = path
                .to_str()
                .is_some_and(|path| kept.contains(path) || file_state.awaited.contains_key(path));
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

/// Removes `previous_dir` and its keys, unless the running configuration still refers to it.
fn remove_former(previous_dir: &Path, applied: &Rendered) {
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

/// Removes candidate files left by an agent that was killed during a check.
fn remove_candidates(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if is_candidate(&entry.path()) {
            let _ = file::remove(&entry.path());
        }
    }
}

fn is_candidate(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with(CANDIDATE))
}

/// The prefix of temporary files written for a check. Certificate names never start with a dot.
const CANDIDATE: &str = ".candidate-";

#[cfg(test)]
mod certificates_tests;
