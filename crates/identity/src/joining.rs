//! TLS for the join port, where only the server presents a certificate because a joining node has none yet.
//!
//! The join token contains the digest of the root CA certificate. The server appends its root CAs to its certificate
//! chain, and the client trusts the one with that digest. The port serves only the join service.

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

use crate::accept::{IncomingError, Listening, shake_hands};
use crate::admission::ConnectionLimits;
use crate::certificate;
use crate::connect::{ConnectError, Dial};
use crate::credentials::{Credentials, CredentialsError, HTTP_2, provider};
use crate::live::LiveCredentials;
use crate::principal::Principal;
use crate::stream::PeerStream;
use crate::token::JoinToken;
use crate::verify::{Refusal, algorithms, refuse, signature_checks};

/// Join clients are unauthenticated, so these limits bound the memory that they can use.
const MAX_CONNECTIONS: usize = 512;
const MAX_OF_ADDRESS: usize = 64;
/// The maximum total lifetime of a connection.
const CONNECTION_DEADLINE: Duration = Duration::from_secs(30);

/// An unauthenticated client of the join port, stored in each request's extensions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Joiner {
    pub remote: SocketAddr,
}

/// Connections from joining nodes. Each closes automatically after a timeout.
pub type JoinIncoming = Listening<PeerStream<TlsStream<TcpStream>, Joiner>>;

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
        limits.connections_per_address = limits.connections_per_address.min(MAX_OF_ADDRESS);
        let acceptor = TlsAcceptor::from(server_config(credentials.shared())?);
        Self::start(listener, limits, move |stream, remote, permit| {
            let acceptor = acceptor.clone();
            async move {
                let stream = shake_hands(&acceptor, stream).await?;
                Ok(PeerStream::new(stream, Joiner { remote })
                    .limited(CONNECTION_DEADLINE, usize::MAX)
                    .placed(permit.belongs_to_nobody()))
            }
        })
    }
}

fn server_config(live: Arc<LiveCredentials>) -> Result<Arc<ServerConfig>, CredentialsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(CredentialsError::versions)?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(WithAuthorities(live)));
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Presents the local certificate chain followed by the trusted root CAs.
#[derive(Debug)]
struct WithAuthorities(Arc<LiveCredentials>);

impl ResolvesServerCert for WithAuthorities {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let material = self.0.material();
        let local = &material.certified;
        let chain = local.cert.iter().chain(&material.authorities).cloned();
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
    let verifier = ByDigest {
        fleet: token.fleet.clone(),
        authority: token.authority,
    };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(CredentialsError::versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    let dialer = Dial::to(Arc::new(config), None, target)?;
    Ok(dialer.connect().await?.channel)
}

/// Accepts any node of `fleet` whose chain includes, and leads to, the root CA with the pinned digest.
#[derive(Debug)]
struct ByDigest {
    fleet: FleetName,
    authority: Digest,
}

impl ByDigest {
    fn check(&self, leaf: &CertificateDer<'_>) -> Result<(), Refusal> {
        let (identity, _) = certificate::holder(leaf).map_err(|error| Refusal::Unusable {
            reason: error.to_string(),
        })?;
        match identity.principal {
            _ if identity.fleet != self.fleet => Err(Refusal::OtherFleet {
                found: identity.fleet,
            }),
            found @ Principal::Person { .. } => Err(Refusal::NotANode { found }),
            Principal::Node(_) => Ok(()),
        }
    }
}

impl ServerCertVerifier for ByDigest {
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
            .find(|presented| Digest::of(presented.as_ref()) == self.authority)
            .ok_or_else(|| refuse(Refusal::OtherAuthority))?;
        let mut roots = RootCertStore::empty();
        roots.add(root_ca.clone().into_owned())?;
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &roots,
            intermediates,
            now,
            algorithms().all,
        )?;
        self.check(end_entity).map_err(refuse)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_checks!();
}

#[cfg(test)]
#[path = "joining_tests.rs"]
mod tests;
