//! The PEM files with which a node or user authenticates, and the checks that these files belong together.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hafleet_kit::file;
use jiff::Timestamp;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;

use crate::certificate::{self, CertificateDetails, CertificateError};
use crate::credentials::provider;
use crate::live::KeyMaterial;
use crate::principal::Identity;
use crate::root_ca::CaError;

/// The file with the certificate revocation lists (CRLs) that existed when the identity was issued.
pub const REVOCATIONS_FILE: &str = "revocations.pem";

/// The paths of an identity's three PEM files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityFiles {
    /// The trusted root CA certificates.
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl IdentityFiles {
    pub fn from_directory(directory: &Path) -> Self {
        Self {
            ca: directory.join("ca.pem"),
            certificate: directory.join("cert.pem"),
            key: directory.join("key.pem"),
        }
    }

    /// Returns the path of the optional CRL file, next to the certificate.
    pub fn revocations(&self) -> PathBuf {
        self.certificate.with_file_name(REVOCATIONS_FILE)
    }

    /// Writes the CRL file, replacing any existing one.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save_revocations(&self, pem: &str) -> Result<(), CaError> {
        let path = self.revocations();
        file::write(&path, pem.as_bytes(), file::PUBLIC)
            .map_err(|source| CaError::File { path, source })
    }
}

fn read_error_message(path: &Path, source: &io::Error) -> String {
    let display_path = path.display();
    match source.kind() {
        io::ErrorKind::NotFound => {
            let working_dir = std::env::current_dir().ok().filter(|_| path.is_relative());
            let working_dir = working_dir.map_or_else(String::new, |working_dir| {
                format!(" (relative to {})", working_dir.display())
            });
            format!(
                "{display_path}{working_dir} does not exist: specify the identity directory as an absolute path, \
                 or issue an identity with `hafleet pki issue`"
            )
        }
        io::ErrorKind::PermissionDenied => format!(
            "no permission to read {display_path}: it belongs to another user. Use your own identity \
             (`hafleet pki issue`), or run the command as the file's owner"
        ),
        _ => format!("cannot read {display_path}: {source}"),
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("{}", read_error_message(path, source))]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{path}: {source}. Reissue it with `hafleet pki issue`")]
    Certificate {
        path: PathBuf,
        source: CertificateError,
    },
    #[error(
        "{path} contains no PEM private key: copy the key that was issued with the certificate"
    )]
    NoKey { path: PathBuf },
    #[error(
        "{key} does not match {certificate}: copy both files from the same run of `hafleet pki issue`"
    )]
    WrongKey { key: PathBuf, certificate: PathBuf },
    #[error(
        "{certificate} was not issued by the CA in {ca}: use a certificate and CA file that belong together ({reason})"
    )]
    UnknownCa {
        certificate: PathBuf,
        ca: PathBuf,
        reason: String,
    },
    #[error("{path} expired at {not_after}")]
    Expired { path: PathBuf, not_after: Timestamp },
    #[error(
        "{path} is not valid before {not_before}: compare this machine's clock with that of the machine that issued it"
    )]
    NotYetValid {
        path: PathBuf,
        not_before: Timestamp,
    },
    /// rustls was built without a required protocol version.
    #[error("cannot set up TLS: {reason}")]
    Library { reason: String },
    #[error("cannot set up TLS with {path}: {reason}")]
    Tls { path: PathBuf, reason: String },
}

impl CredentialsError {
    #[expect(clippy::needless_pass_by_value, reason = "for map_err")]
    pub(crate) fn unsupported_versions(error: rustls::Error) -> Self {
        Self::Library {
            reason: error.to_string(),
        }
    }
}

/// Verifies `pem`, which is `[root CAs, certificate, key]`, at time `now`. `files` is used only in error messages.
pub(crate) fn verify(
    pem: [&[u8]; 3],
    files: &IdentityFiles,
    now: SystemTime,
) -> Result<(Identity, KeyMaterial), CredentialsError> {
    let [ca, certificate, key] = pem;
    let root_cas = parse_certificates(ca, &files.ca)?;
    let chain = parse_certificates(certificate, &files.certificate)?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| CredentialsError::NoKey {
        path: files.key.clone(),
    })?;
    let roots = Arc::new(root_store(&root_cas, &files.ca)?);
    let (identity, details) = leaf_identity(&chain, &files.certificate)?;
    check_validity(&details, &files.certificate, now)?;
    let certified = pair_key_with_chain(&chain, &key, files)?;
    let verifier = verify_chain(&chain, &roots, files, now)?;
    let material = KeyMaterial {
        details,
        root_cas,
        roots,
        certified,
        verifier,
    };
    Ok((identity, material))
}

fn parse_certificates(
    pem: &[u8],
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let not_pem = || CredentialsError::Certificate {
        path: path.to_owned(),
        source: CertificateError::NotPem,
    };
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    parsed
        .ok()
        .filter(|parsed| !parsed.is_empty())
        .ok_or_else(not_pem)
}

/// Builds a rustls trust store from `root_cas`. `path` is used only in error messages.
pub(crate) fn root_store(
    root_cas: &[CertificateDer<'static>],
    path: &Path,
) -> Result<RootCertStore, CredentialsError> {
    let mut roots = RootCertStore::empty();
    for certificate in root_cas {
        roots
            .add(certificate.clone())
            .map_err(|error| CredentialsError::Certificate {
                path: path.to_owned(),
                source: CertificateError::NotX509 {
                    reason: error.to_string(),
                },
            })?;
    }
    Ok(roots)
}

/// Parses the first certificate in `chain`, which must identify a node or user.
fn leaf_identity(
    chain: &[CertificateDer<'static>],
    path: &Path,
) -> Result<(Identity, CertificateDetails), CredentialsError> {
    let invalid = |source| CredentialsError::Certificate {
        path: path.to_owned(),
        source,
    };
    let leaf = chain
        .first()
        .ok_or(CertificateError::NotPem)
        .map_err(invalid)?;
    let details = certificate::parse_der(leaf).map_err(invalid)?;
    let identity = details
        .identity
        .clone()
        .ok_or(CertificateError::NoIdentity)
        .map_err(invalid)?;
    Ok((identity, details))
}

fn check_validity(
    details: &CertificateDetails,
    path: &Path,
    now: SystemTime,
) -> Result<(), CredentialsError> {
    // If `now` does not fit in a `Timestamp`, treat the certificate as expired.
    let now = Timestamp::try_from(now).unwrap_or(Timestamp::MAX);
    if details.not_after <= now {
        return Err(CredentialsError::Expired {
            path: path.to_owned(),
            not_after: details.not_after,
        });
    }
    if now < details.not_before {
        return Err(CredentialsError::NotYetValid {
            path: path.to_owned(),
            not_before: details.not_before,
        });
    }
    Ok(())
}

/// Checks that `key` belongs to the first certificate in `chain`, and combines them for rustls.
fn pair_key_with_chain(
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
    files: &IdentityFiles,
) -> Result<Arc<CertifiedKey>, CredentialsError> {
    let mismatch = || CredentialsError::WrongKey {
        key: files.key.clone(),
        certificate: files.certificate.clone(),
    };
    let signing_key = provider()
        .key_provider
        .load_private_key(key.clone_key())
        .map_err(|_| CredentialsError::NoKey {
            path: files.key.clone(),
        })?;
    let certified = CertifiedKey::new(chain.to_vec(), signing_key);
    certified.keys_match().map_err(|_| mismatch())?;
    Ok(Arc::new(certified))
}

/// Verifies that `chain` leads to one of `roots`, and returns the verifier for reuse in handshakes.
fn verify_chain(
    chain: &[CertificateDer<'static>],
    roots: &Arc<RootCertStore>,
    files: &IdentityFiles,
    now: SystemTime,
) -> Result<Arc<dyn ClientCertVerifier>, CredentialsError> {
    let untrusted = |error: rustls::Error| CredentialsError::UnknownCa {
        certificate: files.certificate.clone(),
        ca: files.ca.clone(),
        reason: error.to_string(),
    };
    let Some((leaf, intermediates)) = chain.split_first() else {
        return Err(CredentialsError::Certificate {
            path: files.certificate.clone(),
            source: CertificateError::NotPem,
        });
    };
    let now = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO));
    let verifier =
        rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider())
            .build()
            .map_err(|error| untrusted(rustls::Error::General(error.to_string())))?;
    // Only check that rustls can parse the leaf; the parsed form is not needed.
    ParsedCertificate::try_from(leaf).map_err(untrusted)?;
    // Verify the leaf only for client authentication, because a user's certificate allows nothing else. A node's
    // certificate also allows server authentication, and peers verify that when they connect.
    verifier
        .verify_client_cert(leaf, intermediates, now)
        .map_err(untrusted)?;
    Ok(verifier)
}
