//! TLS for the join port, where only the server presents a certificate because a joining node has none yet.
//!
//! A joining node has no `ca.pem` either. Instead, its join token *pins* the root CA: the token contains the digest of
//! the CA certificate. The server appends its root CAs to its certificate chain, and the joining node trusts only the
//! root CA that matches the digest.
//!
//! Users also connect to this port to sign in. They already have the root CAs, but no client certificate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::{Digest, FleetName};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject as _;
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
use crate::revocation::merged::Revocations;
use crate::revocation::{self, RevocationList};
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

/// Connections to the join port. Each closes automatically after 30 s.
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
                    // `with_read_deadline(timeout, bytes)` fails a connection that has sent fewer than `bytes` within
                    // `timeout`. No client can send `usize::MAX` bytes, so every connection ends at the timeout.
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

/// Connects to the join port at `target`, trusting only the root CA that `token` pins.
///
/// # Errors
/// Fails if the target is unreachable or is not a node of the token's fleet.
pub async fn join_channel(token: &JoinToken, target: &str) -> Result<Channel, ConnectError> {
    let verifier = PinnedCaVerifier {
        fleet: Some(token.fleet.clone()),
        root_ca_digests: vec![token.root_ca_digest],
        revocations: Arc::default(),
    };
    connect_with(verifier, target).await
}

/// The root CAs and revocations with which `hafleet login` verifies a node before it sends the user's ID token.
#[derive(Debug)]
pub struct SignInTrust(PinnedCaVerifier);

impl SignInTrust {
    /// Parses the root CAs and the certificate revocation lists (CRLs). Uses only the CRLs that a root CA has signed.
    /// Returns `None` if `ca_pem` has no certificate.
    pub fn new(ca_pem: &[u8], crls: &[u8]) -> Option<Self> {
        let root_cas: Vec<_> = CertificateDer::pem_slice_iter(ca_pem)
            .map_while(Result::ok)
            .collect();
        let crls = revocation::split(crls).into_iter();
        let revocations = crls
            .filter_map(|crl| RevocationList::verify(&crl, &root_cas).ok())
            .fold(Revocations::default(), |all, crl| {
                all.with_list(crl).unwrap_or(all)
            });
        let verifier = PinnedCaVerifier {
            fleet: None,
            root_ca_digests: root_cas.iter().map(|ca| Digest::of(ca.as_ref())).collect(),
            revocations: Arc::new(revocations),
        };
        (!root_cas.is_empty()).then_some(Self(verifier))
    }
}

/// Connects to the join port at `target`, to sign in.
///
/// # Errors
/// Fails if the target is unreachable or is not a trusted node.
pub async fn sign_in_channel(trust: &SignInTrust, target: &str) -> Result<Channel, ConnectError> {
    connect_with(trust.0.clone(), target).await
}

async fn connect_with(verifier: PinnedCaVerifier, target: &str) -> Result<Channel, ConnectError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(CredentialsError::unsupported_versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    let live_credentials = None;
    let dialer = Dialer::with_config(Arc::new(config), live_credentials, target)?;
    Ok(dialer.connect().await?.channel)
}

/// A verifier that accepts a node if its certificate chains to a pinned root CA and is not revoked.
#[derive(Debug, Clone)]
struct PinnedCaVerifier {
    /// The fleet to which the node must belong. `None` if the client does not know the fleet name.
    fleet: Option<FleetName>,
    root_ca_digests: Vec<Digest>,
    revocations: Arc<Revocations>,
}

impl PinnedCaVerifier {
    fn check_identity(&self, leaf: &CertificateDer<'_>) -> Result<(), TlsRejection> {
        let (identity, _) =
            certificate::parse_identity(leaf).map_err(|error| TlsRejection::Unusable {
                reason: error.to_string(),
            })?;
        let is_other_fleet = self
            .fleet
            .as_ref()
            .is_some_and(|fleet| *fleet != identity.fleet);
        match identity.principal {
            _ if is_other_fleet => Err(TlsRejection::OtherFleet {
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
        // The server sends its root CAs among `intermediates`. Those with a pinned digest become the trust anchors.
        let is_pinned =
            |ca: &&CertificateDer<'_>| self.root_ca_digests.contains(&Digest::of(ca.as_ref()));
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(intermediates.iter().filter(is_pinned).cloned());
        if roots.is_empty() {
            return Err(to_tls_error(TlsRejection::UnknownCa));
        }
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &roots,
            intermediates,
            now,
            algorithms().all,
        )?;

        self.check_identity(end_entity).map_err(to_tls_error)?;
        let chain = std::iter::once(end_entity).chain(intermediates);
        let mut chain = chain.filter_map(|presented| certificate::parse_der(presented).ok());
        if chain.any(|details| self.revocations.is_revoked(&details.revocation_key())) {
            return Err(to_tls_error(TlsRejection::Revoked));
        }
        Ok(ServerCertVerified::assertion())
    }

    signature_checks!();
}

#[cfg(test)]
#[path = "join_tests.rs"]
mod tests;
