//! The accept loop that all listeners share, and the mTLS listener of the agent port.
//!
//! Each handshake runs in its own task with a timeout, so a slow or rejected client cannot delay others. [`Incoming`]
//! yields only connections from the fleet's nodes and users. Each request carries its [`Caller`] as an extension.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hafleet_model::NodeId;
use hafleet_model::spec::Team;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tokio_util::task::AbortOnDropHandle;

use crate::admission::{Admission, ConnectionLimitError, ConnectionLimits, ConnectionPermit};
use crate::certificate;
use crate::credentials::{Credentials, CredentialsError};
use crate::principal::{Identity, Principal};
use crate::stream::PeerStream;
use crate::verify::TlsRejection;

pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time within which a client must send the HTTP/2 preface after the TLS handshake.
pub const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);
/// The length of the HTTP/2 client preface (24) plus the header of its SETTINGS frame (9), per RFC 9113 section 3.4.
const PREFACE_LEN: usize = 24 + 9;
/// The delay after `accept` fails, typically because file descriptors or memory are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The capacity of the queue of authenticated connections that the server has not picked up yet.
const READY_QUEUE_LEN: usize = 16;

/// The authenticated sender of a request, stored in the request's extensions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The node or user, which always belongs to the local fleet.
    pub identity: Identity,
    pub remote: SocketAddr,
    /// The IP addresses in the certificate's subject alternative names, if any.
    pub addresses: Vec<IpAddr>,
    pub certificate: Arc<CertificateDer<'static>>,
    /// The node that forwarded the request to this node, or `None` if no other node forwarded it.
    pub via: Option<NodeId>,
}

impl Caller {
    /// Creates the caller for a user who made no mTLS handshake with this node, such as the owner of an API token. If
    /// another node forwarded the request, set `via` on the returned value.
    pub fn delegated(
        identity: Identity,
        certificate: CertificateDer<'static>,
        remote: SocketAddr,
    ) -> Self {
        Self {
            identity,
            remote,
            addresses: Vec::new(),
            certificate: Arc::new(certificate),
            via: None,
        }
    }

    /// Returns whether the caller belongs to `team`. A certificate from OIDC sign-in lists the user's teams. Any other
    /// user is looked up by name in the team's member list.
    pub fn is_member_of(&self, team: &Team) -> bool {
        let Principal::User { name, .. } = &self.identity.principal else {
            return false;
        };
        // Parsing cannot fail, because authentication has parsed the same certificate.
        let details = certificate::parse_der(&self.certificate).ok();
        match details.and_then(|details| details.sign_in) {
            Some(grant) => grant.teams.contains(&team.name),
            None => team.has_member(name.as_str()),
        }
    }
}

/// Handshake counters since the listener started.
#[derive(Debug)]
pub struct HandshakeCounts {
    accepted: AtomicU64,
    rejected: AtomicU64,
    /// The listener's connection limiter, which counts its own rejections.
    admission: Arc<Admission>,
}

impl HandshakeCounts {
    pub fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Returns the number of handshakes that were rejected, interrupted or timed out.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that were closed for exceeding the [`ConnectionLimits`].
    pub fn over_limit(&self) -> u64 {
        self.admission.rejected_count()
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("{0}")]
    Rejected(TlsRejection),
    #[error("{0}")]
    OverLimit(ConnectionLimitError),
    #[error("TLS handshake timed out after {HANDSHAKE_TIMEOUT:?}")]
    TimedOut,
    #[error("connection failed: {0}")]
    Io(io::Error),
}

/// A stream of accepted connections, for use with `Server::serve_with_incoming`. Dropping it closes the listener.
#[derive(Debug)]
pub struct AcceptStream<S> {
    ready: mpsc::Receiver<S>,
    counts: Arc<HandshakeCounts>,
    local_addr: SocketAddr,
    _accept_task: AbortOnDropHandle<()>,
}

#[derive(Debug, thiserror::Error)]
pub enum IncomingError {
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error("cannot get the listener's address: {0}")]
    Listener(#[source] io::Error),
}

impl<S: Send + 'static> AcceptStream<S> {
    /// Accepts connections on `listener` within `limits`, and runs `authenticate` on each. Requires a tokio runtime.
    pub(crate) fn start<F>(
        listener: TcpListener,
        limits: ConnectionLimits,
        authenticate: impl Fn(TcpStream, SocketAddr, ConnectionPermit) -> F + Send + 'static,
    ) -> Result<Self, IncomingError>
    where
        F: Future<Output = Result<S, HandshakeError>> + Send + 'static,
    {
        let local_addr = listener.local_addr().map_err(IncomingError::Listener)?;
        let counts = Arc::new(HandshakeCounts {
            accepted: AtomicU64::default(),
            rejected: AtomicU64::default(),
            admission: Arc::new(Admission::new(limits)),
        });
        let (sender, ready) = mpsc::channel(READY_QUEUE_LEN);
        let accepting = accept_loop(listener, authenticate, sender, Arc::clone(&counts));
        Ok(Self {
            ready,
            counts,
            local_addr,
            _accept_task: AbortOnDropHandle::new(tokio::spawn(accepting)),
        })
    }

    pub fn counts(&self) -> Arc<HandshakeCounts> {
        Arc::clone(&self.counts)
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Waits for the next connection. This method is cancel-safe.
    pub async fn next(&mut self) -> Option<S> {
        self.ready.recv().await
    }
}

impl<S> Stream for AcceptStream<S> {
    type Item = io::Result<S>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.ready.poll_recv(context).map(|stream| stream.map(Ok))
    }
}

/// Spawns a handshake task for each admitted connection, and sends the authenticated connections to `sender`.
async fn accept_loop<S, F>(
    listener: TcpListener,
    authenticate: impl Fn(TcpStream, SocketAddr, ConnectionPermit) -> F + Send + 'static,
    sender: mpsc::Sender<S>,
    counts: Arc<HandshakeCounts>,
) where
    S: Send + 'static,
    F: Future<Output = Result<S, HandshakeError>> + Send + 'static,
{
    loop {
        let (stream, remote, permit) = next_admitted(&listener, &counts.admission).await;
        let handshake = authenticate(stream, remote, permit);
        let (sender, counts) = (sender.clone(), Arc::clone(&counts));
        tokio::spawn(async move {
            match handshake.await {
                Ok(stream) => {
                    counts.accepted.fetch_add(1, Ordering::Relaxed);
                    // Sending fails only if the server has stopped.
                    let _ = sender.send(stream).await;
                }
                Err(error) => {
                    counts.rejected.fetch_add(1, Ordering::Relaxed);
                    tracing::debug!(%remote, %error, "rejected a connection");
                }
            }
        });
    }
}

/// Waits for the next connection that is within the limits. Connections over a limit are reset.
async fn next_admitted(
    listener: &TcpListener,
    admission: &Arc<Admission>,
) -> (TcpStream, SocketAddr, ConnectionPermit) {
    loop {
        let (stream, remote) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        if let Ok(permit) = admission.admit(remote.ip()) {
            // Ignore errors: without `TCP_NODELAY`, the connection only has higher latency.
            let _ = stream.set_nodelay(true);
            return (stream, remote, permit);
        }
        // Close with a reset, so that the socket does not linger in the kernel.
        let _ = stream.set_zero_linger();
    }
}

pub(crate) async fn accept_tls(
    acceptor: &TlsAcceptor,
    stream: TcpStream,
) -> Result<TlsStream<TcpStream>, HandshakeError> {
    let result = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;
    result
        .map_err(|_| HandshakeError::TimedOut)?
        .map_err(|error| {
            let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref());
            match tls_error {
                Some(tls_error) => {
                    HandshakeError::Rejected(TlsRejection::from_tls_error(tls_error))
                }
                None => HandshakeError::Io(error),
            }
        })
}

async fn accept_mtls(
    acceptor: &TlsAcceptor,
    stream: TcpStream,
    remote: SocketAddr,
) -> Result<(TlsStream<TcpStream>, Caller), HandshakeError> {
    let stream = accept_tls(acceptor, stream).await?;
    match peer_caller(&stream, remote)? {
        Some(caller) => Ok((stream, caller)),
        None => Err(HandshakeError::Rejected(TlsRejection::Missing)),
    }
}

/// Identifies the caller from the client certificate. Returns `None` if the client presented no certificate.
pub(crate) fn peer_caller(
    stream: &TlsStream<TcpStream>,
    remote: SocketAddr,
) -> Result<Option<Caller>, HandshakeError> {
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let Some(certificate) = chain.first() else {
        return Ok(None);
    };
    let parse_result = certificate::parse_identity(certificate).map_err(|error| {
        let reason = error.to_string();
        HandshakeError::Rejected(TlsRejection::Unusable { reason })
    });
    let (identity, addresses) = parse_result?;
    Ok(Some(Caller {
        identity,
        remote,
        addresses,
        certificate: Arc::new(certificate.clone().into_owned()),
        via: None,
    }))
}

/// Authenticated connections from the fleet's nodes and users.
pub type Incoming = AcceptStream<PeerStream<TlsStream<TcpStream>, Caller>>;

impl Incoming {
    /// Calls [`Self::with_limits`] with the default limits.
    ///
    /// # Errors
    /// See [`Self::with_limits`].
    pub fn new(listener: TcpListener, credentials: &Credentials) -> Result<Self, IncomingError> {
        Self::with_limits(listener, credentials, ConnectionLimits::default())
    }

    /// Accepts mTLS connections on `listener` within `limits`. Requires a tokio runtime.
    ///
    /// # Errors
    /// Fails if rustls rejects the credentials or the listener has no address.
    pub fn with_limits(
        listener: TcpListener,
        credentials: &Credentials,
        limits: ConnectionLimits,
    ) -> Result<Self, IncomingError> {
        let acceptor = TlsAcceptor::from(credentials.server_config()?);
        let live_credentials = credentials.live();
        let rejections = Arc::<RejectionLog>::default();
        Self::start(listener, limits, move |stream, remote, permit| {
            let acceptor = acceptor.clone();
            let live_credentials = Arc::clone(&live_credentials);
            let rejections = Arc::clone(&rejections);
            async move {
                let handshake = accept_mtls(&acceptor, stream, remote).await;
                if let Err(HandshakeError::Rejected(rejection)) = &handshake {
                    rejections.warn(remote.ip(), rejection);
                }
                let (stream, caller) = handshake?;

                // Check the per-identity connection limit. The identity is known only now, after the handshake.
                let permit_result = permit.authenticate(&caller.identity);
                let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                // The guard closes the connection if a certificate in the chain is revoked later.
                let revocation_guard = live_credentials.guard(chain);
                // Only the HTTP/2 preface needs a read deadline. Afterwards, HTTP/2 enforces its own timeouts.
                Ok(PeerStream::new(stream, caller)
                    .with_guard(Some(revocation_guard))
                    .with_read_deadline(PREFACE_TIMEOUT, PREFACE_LEN)
                    .with_permit(permit_result.map_err(HandshakeError::OverLimit)?))
            }
        })
    }
}

/// The minimum interval between identical warnings.
const LOG_INTERVAL: Duration = Duration::from_secs(600);
/// The maximum number of distinct warnings per [`LOG_INTERVAL`]. A warning is identified by client IP and reason.
const MAX_TRACKED_REJECTIONS: usize = 256;

/// A rate-limited log of rejected client certificates.
#[derive(Debug, Default)]
pub(crate) struct RejectionLog {
    logged_at: Mutex<HashMap<(IpAddr, String), Instant>>,
}

impl RejectionLog {
    /// Logs a warning, unless the same warning was logged recently. Protocol errors and missing certificates are never
    /// logged, and appear only in metrics.
    pub(crate) fn warn(&self, remote: IpAddr, rejection: &TlsRejection) {
        if matches!(
            rejection,
            TlsRejection::Protocol { .. } | TlsRejection::Missing
        ) {
            return;
        }
        if self.should_log((remote, rejection.to_string()), Instant::now()) {
            let remedy = rejection.remedy();
            tracing::warn!(%remote, "rejected a connection: {rejection}; {remedy}");
        }
    }

    fn should_log(&self, key: (IpAddr, String), now: Instant) -> bool {
        let mut logged_at = self.logged_at.lock();
        logged_at.retain(|_, time| now.duration_since(*time) < LOG_INTERVAL);
        if logged_at.contains_key(&key) || logged_at.len() >= MAX_TRACKED_REJECTIONS {
            return false;
        }
        logged_at.insert(key, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_log_is_rate_limited_and_bounded() {
        let (rejections, now) = (RejectionLog::default(), Instant::now());
        let key = |address: u32| (IpAddr::from(address.to_be_bytes()), "expired".to_owned());
        assert!(rejections.should_log(key(1), now));
        assert!(!rejections.should_log(key(1), now));
        assert!(rejections.should_log(key(1), now + LOG_INTERVAL));
        let logged =
            (0..10_000).filter(|address| rejections.should_log(key(*address), now + LOG_INTERVAL));
        assert!(logged.count() < MAX_TRACKED_REJECTIONS);
    }
}
