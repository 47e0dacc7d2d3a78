//! TLS connections to servers outside the fleet, such as the stats page of a standalone HAProxy.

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

#[derive(Debug, thiserror::Error)]
pub enum ExternalTlsError {
    #[error("{}: {reason}", path.display())]
    CaFile { path: PathBuf, reason: String },
    #[error("no trusted CA certificates found; specify a CA file")]
    NoTrustedCa,
    #[error("{host:?} is not a valid TLS server name")]
    Name {
        host: String,
        source: InvalidDnsNameError,
    },
    #[error("cannot configure TLS: {0}")]
    Config(#[from] rustls::Error),
    #[error("TLS handshake failed: {0}")]
    Handshake(#[from] io::Error),
}

/// A TLS client configuration with the CAs that are trusted for external servers.
#[derive(Clone)]
pub struct ExternalTrust(Arc<ClientConfig>);

impl ExternalTrust {
    /// Trusts the CAs in the PEM `file`, or the system's CAs if there is no file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or no CA is found.
    pub fn load(file: Option<&Path>) -> Result<Self, ExternalTlsError> {
        let mut roots = RootCertStore::empty();
        match file {
            Some(path) => {
                let invalid = |reason: String| ExternalTlsError::CaFile {
                    path: path.to_owned(),
                    reason,
                };
                let certificates = CertificateDer::pem_file_iter(path);
                for certificate in certificates.map_err(|error| invalid(error.to_string()))? {
                    let certificate = certificate.map_err(|error| invalid(error.to_string()))?;
                    roots
                        .add(certificate)
                        .map_err(|error| invalid(error.to_string()))?;
                }
            }
            None => {
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            }
        }
        Self::from_roots(roots)
    }

    /// Trusts the CAs in `pem`. `origin` names their source in error messages.
    ///
    /// # Errors
    /// Fails if `pem` is malformed or contains no CA.
    pub fn from_pem(pem: &str, origin: &str) -> Result<Self, ExternalTlsError> {
        let mut roots = RootCertStore::empty();
        let invalid = |reason: String| ExternalTlsError::CaFile {
            path: origin.into(),
            reason,
        };
        for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
            let certificate = certificate.map_err(|error| invalid(error.to_string()))?;
            roots
                .add(certificate)
                .map_err(|error| invalid(error.to_string()))?;
        }
        Self::from_roots(roots)
    }

    fn from_roots(roots: RootCertStore) -> Result<Self, ExternalTlsError> {
        if roots.is_empty() {
            return Err(ExternalTlsError::NoTrustedCa);
        }
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        Ok(Self(Arc::new(config.with_no_client_auth())))
    }

    /// Returns the configuration, for clients that open their own connections.
    pub fn config(&self) -> ClientConfig {
        ClientConfig::clone(&self.0)
    }

    /// Returns a copy that offers `protocols` through ALPN, in order of preference.
    #[must_use]
    pub fn with_alpn(&self, protocols: &[&str]) -> Self {
        let mut config = self.config();
        config.alpn_protocols = protocols
            .iter()
            .map(|name| name.as_bytes().to_vec())
            .collect();
        Self(Arc::new(config))
    }

    /// Creates a configuration that accepts any server certificate. Use it only for probes that send no secrets and
    /// only test whether a server responds, like a third-party health check.
    ///
    /// # Errors
    /// Fails if rustls supports none of its default protocol versions.
    pub fn insecure() -> Result<Self, rustls::Error> {
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(NoVerification))
            .with_no_client_auth();
        Ok(Self(Arc::new(config)))
    }

    /// Performs a TLS handshake over `stream`. `host` is the expected server name.
    ///
    /// # Errors
    /// Fails if `host` is invalid or the server cannot be authenticated.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        host: &str,
    ) -> Result<TlsStream<S>, ExternalTlsError> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|source| ExternalTlsError::Name {
            host: host.to_owned(),
            source,
        })?;
        Ok(TlsConnector::from(Arc::clone(&self.0))
            .connect(name, stream)
            .await?)
    }
}

/// Accepts any certificate, provided that the server has its private key.
#[derive(Debug)]
pub(crate) struct NoVerification;

impl ServerCertVerifier for NoVerification {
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

#[cfg(test)]
mod tests {
    use rustls::crypto::aws_lc_rs::{self, kx_group};
    use rustls::crypto::{CryptoProvider, SupportedKxGroup};
    use rustls::pki_types::PrivateKeyDer;
    use rustls::{HandshakeKind, NamedGroup, ServerConfig};
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::Bundle;

    async fn negotiate(
        server_groups: &[&'static dyn SupportedKxGroup],
    ) -> (NamedGroup, HandshakeKind) {
        let provider = CryptoProvider {
            kx_groups: server_groups.to_vec(),
            ..aws_lc_rs::default_provider()
        };
        let bundle = Bundle::placeholder().unwrap();
        let pem = bundle.pem().expose().as_bytes();
        let chain = vec![CertificateDer::from_pem_slice(pem).unwrap()];
        let config = ServerConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, PrivateKeyDer::from_pem_slice(pem).unwrap());
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
        let (client, server) = tokio::io::duplex(1 << 16);
        let trust = ExternalTrust::insecure().unwrap();
        let (client, _server) = tokio::join!(
            trust.connect(client, "example.com"),
            acceptor.accept(server)
        );
        let (_, connection) = client.unwrap().into_inner();
        let group = connection.negotiated_key_exchange_group().unwrap();
        (group.name(), connection.handshake_kind().unwrap())
    }

    #[tokio::test]
    async fn p384_is_the_last_choice_for_key_exchange() {
        assert_eq!(
            negotiate(aws_lc_rs::ALL_KX_GROUPS).await,
            (NamedGroup::X25519MLKEM768, HandshakeKind::Full)
        );
        assert_eq!(
            negotiate(&[kx_group::X25519]).await,
            (NamedGroup::X25519, HandshakeKind::Full)
        );
        assert_eq!(
            negotiate(&[kx_group::SECP384R1]).await.0,
            NamedGroup::secp384r1
        );
    }
}
