//! TLS for the join port, where only the server presents a certificate because a joining node has none yet.
//!
//! The client has no `ca.pem` either, but its join token contains the digest of the root CA certificate. The server
//! appends its root CAs to its chain, and the client trusts the one with that digest. Only the join service is served.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::{Digest, FleetName};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::transport::Channel;

use crate::accept::{AcceptStream, IncomingError, accept_tls};
use crate::admission::ConnectionLimits;
use crate::certificate;
use crate::connect::{ConnectError, Dialer};
use crate::credentials::{Credentials, CredentialsError, HTTP_2, provider};
use crate::live::LiveCredentials;
use crate::principal::Principal;
use crate::stream::PeerStream;
use crate::token::JoinToken;
use crate::verify::{TlsRejection, algorithms, signature_checks, to_tls_error};

/// Join clients are unauthenticated, so these limits bound the memory that they can use.
const MAX_CONNECTIONS: usize = 512;
const MAX_CONNECTIONS_PER_ADDRESS: usize = 64;
const MAX_CONNECTION_LIFETIME: Duration = Duration::from_secs(30);

/// An unauthenticated client of the join port, stored in each request's extensions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JoinPeer {
    pub remote: SocketAddr,
}

/// Connections from joining nodes. Each closes automatically after a timeout.
pub type JoinIncoming = AcceptStream<PeerStream<TlsStream<TcpStream>, JoinPeer>>;

impl JoinIncoming {
    /// Accepts TLS connections on `listener` within `limits`. Requires a tokio runtime.
    ///
    /// # Errors
    /// Fails if rustls rejects the credentials or the listener has no address.
    pub fn new(
        listener: TcpListener,
        credentials: &Credentials,
        mut limits: ConnectionLimits,
    ) -> Result<Self, IncomingError> {
        limits.connections = limits.connections.min(MAX_CONNECTIONS);
        limits.connections_per_address = limits
            .connections_per_address
            .min(MAX_CONNECTIONS_PER_ADDRESS);
        let acceptor = TlsAcceptor::from(server_config(credentials.live())?);
        Self::start(listener, limits, move |stream, remote, permit| {
            let acceptor = acceptor.clone();
            async move {
                let stream = accept_tls(&acceptor, stream).await?;
                Ok(PeerStream::new(stream, JoinPeer { remote })
                    // No client sends `usize::MAX` bytes, so the connection always closes at the deadline.
                    .with_read_deadline(MAX_CONNECTION_LIFETIME, usize::MAX)
                    .with_permit(permit.into_anonymous()))
            }
        })
    }
}

fn server_config(live: Arc<LiveCredentials>) -> Result<Arc<ServerConfig>, CredentialsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(CredentialsError::unsupported_versions)?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(FullChainResolver(live)));
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Presents the local certificate chain followed by the trusted root CAs.
#[derive(Debug)]
struct FullChainResolver(Arc<LiveCredentials>);

impl ResolvesServerCert for FullChainResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let material = self.0.material();
        let local = &material.certified;
        let chain = local.cert.iter().chain(&material.root_cas).cloned();
        Some(Arc::new(CertifiedKey::new(
            chain.collect(),
            Arc::clone(&local.key),
        )))
    }
}

/// Connects immediately to the join port at `target`, trusting only the root CA that `token` pins.
///
/// # Errors
/// Fails if the target is unreachable or is not a node of the token's fleet.
pub async fn join_channel(token: &JoinToken, target: &str) -> Result<Channel, ConnectError> {
    let verifier = PinnedCaVerifier {
        fleet: token.fleet.clone(),
        root_ca_digest: token.root_ca_digest,
    };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(CredentialsError::unsupported_versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    let dialer = Dialer::with_config(Arc::new(config), None, target)?;
    Ok(dialer.connect().await?.channel)
}

/// Accepts any node of `fleet` that presents the root CA with the pinned digest and has a valid chain to that CA.
#[derive(Debug)]
struct PinnedCaVerifier {
    fleet: FleetName,
    root_ca_digest: Digest,
}

impl PinnedCaVerifier {
    fn check_identity(&self, leaf: &CertificateDer<'_>) -> Result<(), TlsRejection> {
        let (identity, _) =
            certificate::parse_identity(leaf).map_err(|error| TlsRejection::Unusable {
                reason: error.to_string(),
            })?;
        match identity.principal {
            _ if identity.fleet != self.fleet => Err(TlsRejection::OtherFleet {
                found: identity.fleet,
            }),
            found @ Principal::User { .. } => Err(TlsRejection::NotANode { found }),
            Principal::Node(_) => Ok(()),
        }
    }
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let root_ca = intermediates
            .iter()
            .find(|presented| Digest::of(presented.as_ref()) == self.root_ca_digest)
            .ok_or_else(|| to_tls_error(TlsRejection::UnknownCa))?;
        let mut roots = RootCertStore::empty();
        roots.add(root_ca.clone().into_owned())?;
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &roots,
            intermediates,
            now,
            algorithms().all,
        )?;
        self.check_identity(end_entity).map_err(to_tls_error)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_checks!();
}

#[cfg(test)]
#[path = "join_tests.rs"]
mod tests;
