//! The fleet's certificates on this node: the files that HAProxy reads, and which bind means which.
//!
//! A bind names a certificate. If the fleet has one of that name, it is a file of hafleet's own, below the data
//! directory, which HAProxy reads when it starts; else it is a file of the node's certificate directory, as it always
//! was. What a running process serves is asked of it ([`crate::runtime`]) and replaced in it ([`crate::plan`]).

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

/// For so long a file stays that a proposed spec wants: whoever has it checked needs it.
const AWAITED: Duration = Duration::from_secs(60);

/// The certificates that a node holds for its fleet. Cheap to clone; all clones are one.
#[derive(Debug, Clone)]
pub struct Certificates {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    /// Where they were before the agent was told another directory, if that is there still.
    former: Option<PathBuf>,
    held: RwLock<Arc<Held>>,
    /// What is in the files of those that are ordered and not there yet.
    stand_in: OnceLock<(Confidential, String)>,
    /// Taken by whoever changes files, so that one at a time does.
    writing: Mutex<Written>,
}

/// What is known of the files.
#[derive(Debug)]
struct Written {
    /// What was found or put in each, by its path, and what told that content from others: a file that is as it was is not read
    /// again.
    files: BTreeMap<String, (Digest, Stamp)>,
    /// Whether there may be files of certificates that are not held.
    has_others: bool,
    /// When files were last wanted of certificates that are not there yet.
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

    /// Has the file of `certificate` hold it.
    fn put(&mut self, certificate: &HeldCertificate) -> Result<(), FileError> {
        let path = Path::new(certificate.path());
        let stamp = || fs::metadata(path).ok().map(|found| Stamp::of(&found));
        let known = self.files.get(certificate.path());
        if stamp().is_some_and(|stamp| known == Some(&(certificate.digest(), stamp))) {
            return Ok(());
        }
        let text = files::read(path).ok().flatten();
        if text.is_none_or(|text| text != certificate.pem().expose()) {
            files::write(path, certificate.pem().expose())?;
        }
        if let Some(stamp) = stamp() {
            let found = (certificate.digest(), stamp);
            self.files.insert(certificate.path().to_owned(), found);
        }
        Ok(())
    }
}

impl Certificates {
    /// Takes the directory `dir`, makes it if it is not there, and has nobody but the agent's user enter it. Nothing is
    /// held yet.
    pub(crate) fn open(dir: &Path) -> Result<Self, FileError> {
        let dir = dir.to_owned();
        let private = file::make_private_directory(&dir);
        private.map_err(FileError::io("restricting access to", &dir))?;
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

    /// As [`Self::open`]; what lies in the directory `former` is removed when HAProxy needs it no more.
    pub(crate) fn open_instead_of(former: PathBuf, dir: &Path) -> Result<Self, FileError> {
        let opened = Self::open(dir)?;
        if former == dir || !former.is_dir() {
            return Ok(opened);
        }
        let shared = Shared {
            dir: opened.shared.dir.clone(),
            former: Some(former),
            held: RwLock::new(opened.held()),
            stand_in: OnceLock::new(),
            writing: Written::nothing(),
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Writes `certificates` to their files where those are not there yet, readable by the agent's user alone, and has
    /// binds mean them from now on. Files of certificates that are not among them stay until a configuration without
    /// them was applied, since HAProxy may be started anew until then. Returns whether anything is different.
    ///
    /// # Errors
    /// When a file cannot be written; binds mean what they did before.
    pub fn hold(&self, certificates: Vec<FleetCertificate>) -> Result<bool, FileError> {
        let mut written = self.shared.writing.lock();
        let before = self.held();
        let held = before.with(certificates);
        let is_new = |certificate: &&HeldCertificate| !before.has(certificate);
        if held == *before {
            // Nothing else is to be done: this is when files that somebody changed are put back.
            held.iter().try_for_each(|held| written.put(held))?;
            return Ok(false);
        }
        held.iter()
            .filter(is_new)
            .try_for_each(|held| written.put(held))?;
        if before.iter().any(|before| !held.has_file(before.path())) {
            written.files.retain(|path, _| held.has_file(path));
            written.has_others = true;
        }
        *self.shared.held.write() = Arc::new(held);
        Ok(true)
    }

    /// Has HAProxy answer issuers of certificates by the key that has `thumbprint`, from the next configuration on.
    pub fn prove_by(&self, thumbprint: Option<&str>) {
        let _writing = self.shared.writing.lock();
        let held = self.held();
        if held.thumbprint() != thumbprint {
            let held = Held::clone(&held).proving_by(thumbprint);
            *self.shared.held.write() = Arc::new(held);
        }
    }

    /// Has `pem`, whose certificate has the SHA-1 `sha1`, stand in for certificates that are ordered and not there yet.
    pub fn stand_in(&self, pem: Confidential, sha1: String) {
        // The first stays: all are as good.
        let _ = self.shared.stand_in.set((pem, sha1));
    }

    /// What is held for a spec with these `orders`: also a stand-in, in the file of its own, for each that neither the fleet has yet nor
    /// the directory `node_dir`. So HAProxy can load it, and gets the real one without a reload.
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
        let names: Vec<_> = missing.iter().map(|one| one.name.clone()).collect();
        let held = held.and(missing);
        let mut written = self.shared.writing.lock();
        written.has_others = true;
        for certificate in names.iter().filter_map(|name| held.get(name)) {
            let path = certificate.path().to_owned();
            written.awaited.insert(path, Instant::now());
            if let Err(error) = written.put(certificate) {
                tracing::error!(certificate = %certificate.name(), error = %with_causes(&error), "failed to write the placeholder for an ordered certificate");
            }
        }
        Arc::new(held)
    }

    /// Writes `pem` to a file that goes when what is returned is dropped, for a check before anybody holds it.
    pub(crate) fn lay_out(&self, pem: &Confidential) -> io::Result<tempfile::NamedTempFile> {
        let mut file = tempfile::Builder::new()
            .prefix(CANDIDATE)
            .suffix(".pem")
            .tempfile_in(&self.shared.dir)?;
        file.write_all(pem.expose().as_ref())?;
        Ok(file)
    }

    /// Where the files are.
    pub(crate) fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Where a file of the fleet's certificates is now that was at `path` before.
    pub(crate) fn place_of(&self, path: &Path) -> Option<PathBuf> {
        Some(self.shared.dir.join(path.file_name()?))
    }

    /// What is held now.
    pub(crate) fn held(&self) -> Arc<Held> {
        Arc::clone(&self.shared.held.read())
    }

    /// Removes files of certificates that are neither held nor in `applied`, the configuration that HAProxy runs. That
    /// one of them cannot be removed is a remark: nothing reads it.
    pub(crate) fn sweep(&self, applied: &Rendered) {
        let mut written = self.shared.writing.lock();
        if let Some(former) = &self.shared.former {
            remove_former(former, applied);
        }
        if !written.has_others {
            return;
        }
        let held = self.held();
        written.awaited.retain(|_, at| at.elapsed() < AWAITED);
        let mut used = applied.certificates().iter();
        written.has_others =
            !written.awaited.is_empty() || used.any(|used| !held.has_file(used.path()));
        let used = applied.certificates().iter();
        let kept: BTreeSet<_> = held.iter().chain(used).map(HeldCertificate::path).collect();
        let Ok(entries) = fs::read_dir(&self.shared.dir) else {
            return;
        };
        for path in entries.flatten().map(|entry| entry.path()) {
            let is_kept = path
                .to_str()
                .is_some_and(|path| kept.contains(path) || written.awaited.contains_key(path));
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

/// Removes the directory `former` with the keys in it, unless the configuration that HAProxy runs names it.
fn remove_former(former: &Path, applied: &Rendered) {
    let is_named = applied.body().contains(&*former.to_string_lossy());
    if is_named || !former.is_dir() {
        return;
    }
    match file::remove_all(former) {
        Ok(()) => {
            tracing::info!(path = %former.display(), "removed the previous certificate directory");
        }
        Err(error) => {
            tracing::warn!(path = %former.display(), %error, "failed to remove the previous certificate directory");
        }
    }
}

/// Removes what an agent that was killed during a check has left.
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

/// What names of files that are only laid out for a check begin with. No certificate's name begins with a dot.
const CANDIDATE: &str = ".candidate-";

#[cfg(test)]
mod certificates_tests;
