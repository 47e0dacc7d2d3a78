//! TLS to servers that are no part of any fleet, such as the statistics page of a plain HAProxy.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, InvalidDnsNameError, ServerName, UnixTime};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::credentials::provider;
use crate::verify::signature_checks;

/// Why a server outside of any fleet cannot be trusted.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "messages say what their fields are")]
pub enum WebError {
    /// The file of authorities cannot be read.
    #[error("{}: {reason}", path.display())]
    Authority { path: PathBuf, reason: String },
    /// Nobody is trusted.
    #[error("no trusted CA certificates found; specify a CA file")]
    Nobody,
    /// The server's name cannot be in a certificate.
    #[error("{host:?} is not a valid TLS server name")]
    Name {
        host: String,
        source: InvalidDnsNameError,
    },
    /// The handshake failed.
    #[error("TLS handshake failed: {0}")]
    Handshake(#[from] io::Error),
}

/// Authorities that count outside of any fleet.
#[derive(Clone)]
pub struct WebTrust(Arc<ClientConfig>);

impl WebTrust {
    /// Trusts the authorities in `file` (PEM), or those of the machine.
    ///
    /// # Errors
    /// When the file cannot be read, or nobody would be trusted.
    pub fn load(file: Option<&Path>) -> Result<Self, WebError> {
        let mut roots = RootCertStore::empty();
        match file {
            Some(path) => {
                let wrong = |reason: String| WebError::Authority {
                    path: path.to_owned(),
                    reason,
                };
                let read = CertificateDer::pem_file_iter(path);
                for certificate in read.map_err(|error| wrong(error.to_string()))? {
                    let certificate = certificate.map_err(|error| wrong(error.to_string()))?;
                    roots
                        .add(certificate)
                        .map_err(|error| wrong(error.to_string()))?;
                }
            }
            None => {
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            }
        }
        Self::trusting(roots)
    }

    /// Trusts the authorities in `pem`, which came from `origin`.
    ///
    /// # Errors
    /// When there are none, or they cannot be read.
    pub fn of(pem: &str, origin: &str) -> Result<Self, WebError> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
            let added = certificate.map_err(|error| error.to_string());
            let added = added
                .and_then(|certificate| roots.add(certificate).map_err(|error| error.to_string()));
            added.map_err(|reason| WebError::Authority {
                path: origin.into(),
                reason,
            })?;
        }
        Self::trusting(roots)
    }

    fn trusting(roots: RootCertStore) -> Result<Self, WebError> {
        if roots.is_empty() {
            return Err(WebError::Nobody);
        }
        let config = ClientConfig::builder().with_root_certificates(roots);
        Ok(Self(Arc::new(config.with_no_client_auth())))
    }

    /// The same for clients that make connections by themselves.
    pub fn config(&self) -> ClientConfig {
        ClientConfig::clone(&self.0)
    }

    /// Trusts whoever answers, as health checks from outside do. For questions that carry no secret, and whose answer says no more
    /// than that somebody serves.
    ///
    /// # Errors
    /// When rustls has no TLS.
    pub fn anybody() -> Result<Self, rustls::Error> {
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Anybody))
            .with_no_client_auth();
        Ok(Self(Arc::new(config)))
    }

    /// Speaks TLS over `stream` with the server that is called `host`.
    ///
    /// # Errors
    /// When it cannot prove that it is.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        host: &str,
    ) -> Result<TlsStream<S>, WebError> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|source| WebError::Name {
            host: host.to_owned(),
            source,
        })?;
        Ok(TlsConnector::from(Arc::clone(&self.0))
            .connect(name, stream)
            .await?)
    }
}

/// Takes every certificate whose key the server has.
#[derive(Debug)]
pub(crate) struct Anybody;

impl ServerCertVerifier for Anybody {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    signature_checks!();
}
