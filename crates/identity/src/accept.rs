//! The accept loop of all ports, and connections of the fleet for tonic's server.
//!
//! Each connection is shaken hands with in a task of its own, under a deadline, so that one that is slow, silent or
//! refused holds up nobody. Of [`Incoming`] only connections of somebody in the fleet come out, and each request on them
//! carries its [`Caller`] in its extensions.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hafleet_model::NodeId;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tokio_util::task::AbortOnDropHandle;

use crate::admission::{Admission, ConnectionLimits, Place, TurnedAway};
use crate::certificate;
use crate::credentials::{Credentials, CredentialsError};
use crate::principal::Identity;
use crate::stream::PeerStream;
use crate::verify::Refusal;

/// How long a handshake may take.
pub const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(5);
/// How long it may take after a handshake until HTTP/2 has begun.
pub const GREETING_DEADLINE: Duration = Duration::from_secs(5);
/// The least that a client says first: its preface and the head of its settings (RFC 9113 section 3.4).
const GREETING_LEN: usize = 24 + 9;
/// How long to wait after `accept` failed for want of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The caller of a request, by certificate. In the extensions of each request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The node or the person, with the fleet (always ours).
    pub identity: Identity,
    /// The other end of the connection.
    pub remote: SocketAddr,
    /// The addresses that the certificate grants; none when it leaves that open.
    pub addresses: Vec<IpAddr>,
    /// The certificate.
    pub certificate: Arc<CertificateDer<'static>>,
    /// The node that hands on what the caller has asked of it; none when the caller is there.
    pub via: Option<NodeId>,
}

impl Caller {
    /// The holder of `certificate`, who has not shown it: another node vouches for them.
    pub fn vouched(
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
}

/// How handshakes went, since the start.
#[derive(Debug)]
pub struct HandshakeCounts {
    accepted: AtomicU64,
    refused: AtomicU64,
    admission: Arc<Admission>,
}

impl HandshakeCounts {
    /// Connections that were let in.
    pub fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Connections that were not: refused, broken off, or out of time.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Connections that did not get as far as a handshake, or were one too many for whose they are.
    pub fn turned_away(&self) -> u64 {
        self.admission.turned_away()
    }
}

/// An error of one connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("{0}")]
    Refused(Refusal),
    #[error("{0}")]
    TurnedAway(TurnedAway),
    #[error("TLS handshake timed out after {HANDSHAKE_DEADLINE:?}")]
    TimedOut,
    #[error("connection failed: {0}")]
    Broken(io::Error),
}

/// Connections that were let in, for `Server::serve_with_incoming` among others. Dropping it closes the port.
#[derive(Debug)]
pub struct Listening<S> {
    ready: mpsc::Receiver<S>,
    counts: Arc<HandshakeCounts>,
    local_addr: SocketAddr,
    _accepting: AbortOnDropHandle<()>,
}

/// An error that keeps [`Listening`] from starting.
#[derive(Debug, thiserror::Error)]
pub enum IncomingError {
    /// The credentials cannot serve.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The listener is broken.
    #[error("cannot get the listener's address: {0}")]
    Listener(#[source] io::Error),
}

impl<S: Send + 'static> Listening<S> {
    /// Accepts on `listener`, no more than `limits` allow, and has `let_in` find out who each one is. Needs a tokio runtime.
    pub(crate) fn start<F>(
        listener: TcpListener,
        limits: ConnectionLimits,
        let_in: impl Fn(TcpStream, SocketAddr, Place) -> F + Send + 'static,
    ) -> Result<Self, IncomingError>
    where
        F: Future<Output = Result<S, HandshakeError>> + Send + 'static,
    {
        let local_addr = listener.local_addr().map_err(IncomingError::Listener)?;
        let counts = Arc::new(HandshakeCounts {
            accepted: AtomicU64::default(),
            refused: AtomicU64::default(),
            admission: Arc::new(Admission::new(limits)),
        });
        let (sender, ready) = mpsc::channel(16);
        let accepting = {
            let counts = Arc::clone(&counts);
            async move {
                loop {
                    let (stream, remote, place) = next_admitted(&listener, &counts.admission).await;
                    let letting_in = let_in(stream, remote, place);
                    let (sender, counts) = (sender.clone(), Arc::clone(&counts));
                    tokio::spawn(async move {
                        match letting_in.await {
                            Ok(stream) => {
                                counts.accepted.fetch_add(1, Ordering::Relaxed);
                                // Refused only when the server has gone, and then the connection goes too.
                                let _ = sender.send(stream).await;
                            }
                            Err(error) => {
                                counts.refused.fetch_add(1, Ordering::Relaxed);
                                tracing::debug!(%remote, %error, "rejected a connection");
                            }
                        }
                    });
                }
            }
        };
        Ok(Self {
            ready,
            counts,
            local_addr,
            _accepting: AbortOnDropHandle::new(tokio::spawn(accepting)),
        })
    }

    /// How handshakes go, for metrics.
    pub fn counts(&self) -> Arc<HandshakeCounts> {
        Arc::clone(&self.counts)
    }

    /// The address that is listened on.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// The next connection. Cancel-safe.
    pub async fn next(&mut self) -> Option<S> {
        self.ready.recv().await
    }
}

impl<S> Stream for Listening<S> {
    type Item = io::Result<S>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.ready.poll_recv(context).map(|stream| stream.map(Ok))
    }
}

/// The next connection for which there is a place, whatever accepting fails of meanwhile. The others end at once.
async fn next_admitted(
    listener: &TcpListener,
    admission: &Arc<Admission>,
) -> (TcpStream, SocketAddr, Place) {
    loop {
        let (stream, remote) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        if let Ok(place) = admission.admit(remote.ip()) {
            // Only costs latency when it fails.
            let _ = stream.set_nodelay(true);
            return (stream, remote, place);
        }
        // Nothing is left of it in the kernel either.
        let _ = stream.set_zero_linger();
    }
}

/// Shakes hands with a client, under the deadline.
pub(crate) async fn shake_hands(
    acceptor: &TlsAcceptor,
    stream: TcpStream,
) -> Result<TlsStream<TcpStream>, HandshakeError> {
    let shaken = timeout(HANDSHAKE_DEADLINE, acceptor.accept(stream)).await;
    shaken
        .map_err(|_| HandshakeError::TimedOut)?
        .map_err(|error| {
            let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
            match inner {
                Some(inner) => HandshakeError::Refused(Refusal::of(inner)),
                None => HandshakeError::Broken(error),
            }
        })
}

/// The holder of the certificate that was shown on `stream`; none when none was shown.
pub(crate) fn caller(
    stream: &TlsStream<TcpStream>,
    remote: SocketAddr,
) -> Result<Option<Caller>, HandshakeError> {
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let Some(certificate) = chain.first() else {
        return Ok(None);
    };
    let holder = certificate::holder(certificate).map_err(|error| {
        let reason = error.to_string();
        HandshakeError::Refused(Refusal::Unusable { reason })
    });
    let (identity, addresses) = holder?;
    Ok(Some(Caller {
        identity,
        remote,
        addresses,
        certificate: Arc::new(certificate.clone().into_owned()),
        via: None,
    }))
}

/// Connections of the fleet.
pub type Incoming = Listening<PeerStream<TlsStream<TcpStream>, Caller>>;

impl Incoming {
    /// As [`Self::with_limits`], with those that are usual.
    ///
    /// # Errors
    /// As there.
    pub fn new(listener: TcpListener, credentials: &Credentials) -> Result<Self, IncomingError> {
        Self::with_limits(listener, credentials, ConnectionLimits::default())
    }

    /// Accepts on `listener` in the name of `credentials`, no more than `limits` allow. Needs a tokio runtime.
    ///
    /// # Errors
    /// When rustls refuses the credentials, or the listener has no address.
    pub fn with_limits(
        listener: TcpListener,
        credentials: &Credentials,
        limits: ConnectionLimits,
    ) -> Result<Self, IncomingError> {
        let acceptor = TlsAcceptor::from(credentials.server_config()?);
        let (shared, refusals) = (credentials.shared(), Arc::<Refusals>::default());
        Self::start(listener, limits, move |stream, remote, place| {
            let (acceptor, shared) = (acceptor.clone(), Arc::clone(&shared));
            let refusals = Arc::clone(&refusals);
            async move {
                let shaken = shake_hands(&acceptor, stream).await.and_then(|stream| {
                    let caller = caller(&stream, remote)?;
                    Ok((
                        stream,
                        caller.ok_or(HandshakeError::Refused(Refusal::Missing))?,
                    ))
                });
                if let Err(HandshakeError::Refused(refusal)) = &shaken {
                    refusals.tell(remote.ip(), refusal);
                }
                let (stream, caller) = shaken?;
                let place = place.belongs_to(&caller.identity);
                let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                let guard = shared.guard(chain);
                // HTTP/2 itself times all that follows its beginning.
                Ok(PeerStream::new(stream, caller)
                    .guarded(Some(guard))
                    .limited(GREETING_DEADLINE, GREETING_LEN)
                    .placed(place.map_err(HandshakeError::TurnedAway)?))
            }
        })
    }
}

/// How long the same is not told again.
const SILENCE: Duration = Duration::from_secs(600);
/// How many addresses and reasons are remembered; when there are more, further ones are not told.
const MAX_REMEMBERED: usize = 256;

/// Refusals that were logged.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    told: Mutex<HashMap<(IpAddr, String), Instant>>,
}

impl Refusals {
    /// Warns that a connection from `remote` was refused, unless that was said a short while ago. What is not about a
    /// certificate is left to who counts refusals.
    pub(crate) fn tell(&self, remote: IpAddr, refusal: &Refusal) {
        if matches!(refusal, Refusal::Protocol { .. } | Refusal::Missing) {
            return;
        }
        if self.is_new((remote, refusal.to_string()), Instant::now()) {
            let remedy = refusal.remedy();
            tracing::warn!(%remote, "rejected a connection: {refusal}; {remedy}");
        }
    }

    fn is_new(&self, what: (IpAddr, String), now: Instant) -> bool {
        let mut told = self.told.lock();
        told.retain(|_, at| now.duration_since(*at) < SILENCE);
        if told.contains_key(&what) || told.len() >= MAX_REMEMBERED {
            return false;
        }
        told.insert(what, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_is_told_once_in_a_while_and_a_flood_of_addresses_ends() {
        let (refusals, now) = (Refusals::default(), Instant::now());
        let what = |last: u32| (IpAddr::from(last.to_be_bytes()), "expired".to_owned());
        assert!(refusals.is_new(what(1), now));
        assert!(!refusals.is_new(what(1), now));
        assert!(refusals.is_new(what(1), now + SILENCE));
        let told = (0..10_000).filter(|last| refusals.is_new(what(*last), now + SILENCE));
        assert!(told.count() < MAX_REMEMBERED);
    }
}
