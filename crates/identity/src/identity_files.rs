//! The files of an identity, and the checks that they belong together.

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

use crate::authority::AuthorityError;
use crate::certificate::{self, CertificateError, CertificateFacts};
use crate::credentials::provider;
use crate::live::Material;
use crate::principal::Identity;

/// The file beside an identity's three that has the lists of revoked certificates, as far as whoever issued it knew them.
pub const REVOCATIONS_FILE: &str = "revocations.pem";

/// Where an identity's three files are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityFiles {
    /// The authority's certificate.
    pub ca: PathBuf,
    /// The own certificate.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
}

impl IdentityFiles {
    /// `ca.pem`, `cert.pem` and `key.pem` of a directory.
    pub fn from_directory(directory: &Path) -> Self {
        Self {
            ca: directory.join("ca.pem"),
            certificate: directory.join("cert.pem"),
            key: directory.join("key.pem"),
        }
    }

    /// Where the lists of revoked certificates are that came with it, if any did: beside the certificate.
    pub fn revocations(&self) -> PathBuf {
        self.certificate.with_file_name(REVOCATIONS_FILE)
    }

    /// Puts the lists of revoked certificates there, in place of any that are.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn save_revocations(&self, pem: &str) -> Result<(), AuthorityError> {
        let path = self.revocations();
        file::write(&path, pem.as_bytes(), file::PUBLIC)
            .map_err(|source| AuthorityError::File { path, source })
    }
}

fn unreadable(path: &Path, source: &io::Error) -> String {
    let shown = path.display();
    match source.kind() {
        io::ErrorKind::NotFound => {
            let here = std::env::current_dir().ok().filter(|_| path.is_relative());
            let here = here.map_or_else(String::new, |here| {
                format!(" (relative to {})", here.display())
            });
            format!(
                "{shown}{here} does not exist: specify the identity directory as an absolute path, \
                 or issue an identity with `hafleet pki issue`"
            )
        }
        io::ErrorKind::PermissionDenied => format!(
            "no permission to read {shown}: it belongs to another user. Use your own identity \
             (`hafleet pki issue`), or run the command as the file's owner"
        ),
        _ => format!("cannot read {shown}: {source}"),
    }
}

/// An error of credentials. Each names the file and the remedy.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "messages say what their fields are")]
pub enum CredentialsError {
    /// A file cannot be read.
    #[error("{}", unreadable(path, source))]
    Unreadable { path: PathBuf, source: io::Error },
    /// Not a certificate that can be used.
    #[error("{path}: {source}. Reissue it with `hafleet pki issue`")]
    Certificate {
        path: PathBuf,
        source: CertificateError,
    },
    /// No private key in the file.
    #[error("{path} contains no PEM private key: copy the key that was issued with the certificate")]
    NoKey { path: PathBuf },
    /// The key is another certificate's.
    #[error("{key} does not match {certificate}: copy both files from the same run of `hafleet pki issue`")]
    WrongKey { key: PathBuf, certificate: PathBuf },
    /// The authority did not sign the certificate.
    #[error(
        "{certificate} was not issued by the CA in {ca}: use a certificate and CA file that belong together ({reason})"
    )]
    OtherAuthority {
        certificate: PathBuf,
        ca: PathBuf,
        reason: String,
    },
    /// Too old.
    #[error("{path} expired at {not_after}")]
    Expired { path: PathBuf, not_after: Timestamp },
    /// Too young.
    #[error(
        "{path} is not valid before {not_before}: compare this machine's clock with that of the machine that issued it"
    )]
    NotYetValid {
        path: PathBuf,
        not_before: Timestamp,
    },
    /// The TLS library was built without what is needed.
    #[error("cannot set up TLS: {reason}")]
    Library { reason: String },
    /// TLS cannot be set up with them.
    #[error("cannot set up TLS with {path}: {reason}")]
    Tls { path: PathBuf, reason: String },
}

impl CredentialsError {
    #[expect(clippy::needless_pass_by_value, reason = "for map_err")]
    pub(crate) fn versions(error: rustls::Error) -> Self {
        Self::Library {
            reason: error.to_string(),
        }
    }
}

/// Verifies the PEM texts of authority, certificate and key, as of `now`; `files` is what errors call them.
pub(crate) fn verify(
    pem: [&[u8]; 3],
    files: &IdentityFiles,
    now: SystemTime,
) -> Result<(Identity, Material), CredentialsError> {
    let [ca, certificate, key] = pem;
    let authority = certificates(ca, &files.ca)?;
    let chain = certificates(certificate, &files.certificate)?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| CredentialsError::NoKey {
        path: files.key.clone(),
    })?;
    let roots = Arc::new(roots(&authority, &files.ca)?);
    let (identity, facts) = whom(&chain, &files.certificate)?;
    check_time(&facts, &files.certificate, now)?;
    let certified = check_key(&chain, &key, files)?;
    let verifier = check_chain(&chain, &roots, files, now)?;
    let material = Material {
        facts,
        authorities: authority,
        roots,
        certified,
        verifier,
    };
    Ok((identity, material))
}

fn certificates(pem: &[u8], path: &Path) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let bad = || CredentialsError::Certificate {
        path: path.to_owned(),
        source: CertificateError::NotPem,
    };
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    found.ok().filter(|found| !found.is_empty()).ok_or_else(bad)
}

pub(crate) fn roots(
    authority: &[CertificateDer<'static>],
    path: &Path,
) -> Result<RootCertStore, CredentialsError> {
    let mut roots = RootCertStore::empty();
    for certificate in authority {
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

fn whom(
    chain: &[CertificateDer<'static>],
    path: &Path,
) -> Result<(Identity, CertificateFacts), CredentialsError> {
    let bad = |source| CredentialsError::Certificate {
        path: path.to_owned(),
        source,
    };
    let leaf = chain.first().ok_or(CertificateError::NotPem).map_err(bad)?;
    let facts = certificate::facts(leaf).map_err(bad)?;
    let identity = facts
        .identity
        .clone()
        .ok_or(CertificateError::NoIdentity)
        .map_err(bad)?;
    Ok((identity, facts))
}

fn check_time(
    facts: &CertificateFacts,
    path: &Path,
    now: SystemTime,
) -> Result<(), CredentialsError> {
    let now = Timestamp::try_from(now).unwrap_or(Timestamp::MAX);
    if facts.not_after <= now {
        return Err(CredentialsError::Expired {
            path: path.to_owned(),
            not_after: facts.not_after,
        });
    }
    if now < facts.not_before {
        return Err(CredentialsError::NotYetValid {
            path: path.to_owned(),
            not_before: facts.not_before,
        });
    }
    Ok(())
}

fn check_key(
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
    files: &IdentityFiles,
) -> Result<Arc<CertifiedKey>, CredentialsError> {
    let wrong = || CredentialsError::WrongKey {
        key: files.key.clone(),
        certificate: files.certificate.clone(),
    };
    let signer = provider()
        .key_provider
        .load_private_key(key.clone_key())
        .map_err(|_| CredentialsError::NoKey {
            path: files.key.clone(),
        })?;
    let certified = CertifiedKey::new(chain.to_vec(), signer);
    certified.keys_match().map_err(|_| wrong())?;
    Ok(Arc::new(certified))
}

fn check_chain(
    chain: &[CertificateDer<'static>],
    roots: &Arc<RootCertStore>,
    files: &IdentityFiles,
    now: SystemTime,
) -> Result<Arc<dyn ClientCertVerifier>, CredentialsError> {
    let refused = |error: rustls::Error| CredentialsError::OtherAuthority {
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
            .map_err(|error| refused(rustls::Error::General(error.to_string())))?;
    // Every certificate of ours is good for the client's side; whether it may serve is the other side's question.
    ParsedCertificate::try_from(leaf).map_err(refused)?;
    verifier
        .verify_client_cert(leaf, intermediates, now)
        .map_err(refused)?;
    Ok(verifier)
}
