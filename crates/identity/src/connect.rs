//! Outgoing mTLS connections to nodes, as tonic channels.
//!
//! In TLS 1.3, the client finishes its handshake before the server has verified the client certificate. A rejected
//! certificate would therefore surface later, as an unexplained connection error. To report the rejection, this module
//! waits for the server's first bytes (the HTTP/2 SETTINGS frame, RFC 9113 section 3.4) before it returns a connection.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use socket2::SockRef;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tower::{Service, service_fn};

use crate::certificate;
use crate::credentials::{Credentials, CredentialsError};
use crate::keep_alive::{KeepAlive, Watchdog};
use crate::live::LiveCredentials;
use crate::principal::Identity;
use crate::stream::PeerStream;
use crate::verify::{ExpectedPeer, TlsRejection};

/// The total timeout for name resolution, the TCP connection and the TLS handshake.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The part of [`CONNECT_TIMEOUT`] that the TLS handshake may use.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of unsent bytes above which a write blocks. Without this limit, the kernel would accept megabytes at
/// once, and [`Watchdog`] could not see them drain.
const MAX_UNSENT_BYTES: u32 = 16 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("{target:?} is not an address; expected HOST:PORT")]
    BadTarget { target: String },
    #[error("cannot resolve {target}: {source}")]
    Unresolved { target: String, source: io::Error },
    /// The host is up, but no process is listening on the port.
    #[error("{target} refused the connection: nothing is listening on the port")]
    Refused { target: String },
    #[error("{target} is unreachable: {source}")]
    Unreachable { target: String, source: io::Error },
    #[error("{target} did not respond within {CONNECT_TIMEOUT:?}")]
    TimedOut { target: String },
    #[error(
        "{target} accepted the connection, but the TLS handshake timed out: its process is hung, or \
         the network drops large packets (try a smaller MTU)"
    )]
    HandshakeTimedOut { target: String },
    /// The local side rejected the server's certificate or handshake.
    #[error("TLS handshake with {target} failed: {rejection}")]
    RejectedLocally {
        target: String,
        rejection: TlsRejection,
    },
    /// The server sent a TLS alert, usually because it rejected the client certificate.
    #[error("{target} rejected the TLS handshake: {rejection}")]
    RejectedByPeer {
        target: String,
        rejection: TlsRejection,
    },
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error("{target} does not support HTTP/2: {reason}")]
    NotHttp2 { target: String, reason: String },
}

impl ConnectError {
    /// Returns whether the TCP connection was refused. No other failure proves that the remote process is down.
    pub fn is_refused(&self) -> bool {
        matches!(self, Self::Refused { .. })
    }

    /// Finds a `ConnectError` in the source chain of `error`, which is typically a `tonic::Status` from a lazy channel.
    pub fn find_in<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        let mut current = Some(error);
        while let Some(error) = current {
            if let Some(connect_error) = error.downcast_ref::<Self>() {
                return Some(connect_error);
            }
            if let Some(connect_error) = error.downcast_ref::<Arc<Self>>() {
                return Some(connect_error);
            }
            current = error.source();
        }
        None
    }
}

/// An established channel, and the verified identity of the node at its other end.
#[derive(Debug, Clone)]
pub struct Connection {
    /// Reconnects automatically after a failure.
    pub channel: Channel,
    pub peer: Identity,
}

/// Connects to `target` (`host:port`) and waits for the handshake to complete.
///
/// # Errors
/// Fails if the target is invalid or unreachable, or either side rejects the handshake.
pub async fn connect(
    credentials: &Credentials,
    target: &str,
    expected: ExpectedPeer,
) -> Result<Connection, ConnectError> {
    connect_with_keep_alive(credentials, target, expected, KeepAlive::Frequent).await
}

/// Like [`connect`], which uses [`KeepAlive::Frequent`].
///
/// # Errors
/// See [`connect`].
pub async fn connect_with_keep_alive(
    credentials: &Credentials,
    target: &str,
    expected: ExpectedPeer,
    keep_alive: KeepAlive,
) -> Result<Connection, ConnectError> {
    let dialer = Dialer::new(credentials, target, expected, keep_alive)?;
    dialer.connect().await
}

/// Creates a channel to `target` (`host:port`) that connects on first use and reconnects as needed, with
/// [`KeepAlive::Rare`]. Use [`ConnectError::find_in`] to extract connection failures from the errors of its calls.
///
/// # Errors
/// Fails if `target` is not an address or the credentials are unusable.
pub fn connect_lazy(
    credentials: &Credentials,
    target: &str,
    expected: ExpectedPeer,
) -> Result<Channel, ConnectError> {
    let dialer = Dialer::new(credentials, target, expected, KeepAlive::Rare)?;
    let endpoint = dialer.endpoint()?;
    let initial_stream = None;
    Ok(endpoint.connect_with_connector_lazy(dialer.connector(initial_stream)))
}

/// A connection on which the server's first bytes have arrived.
type DialledStream = PeerStream<TlsStream<Watchdog<TcpStream>>, Identity>;

/// A reusable connector for one target.
#[derive(Clone)]
pub(crate) struct Dialer {
    config: Arc<ClientConfig>,
    live_credentials: Option<Arc<LiveCredentials>>,
    target: Arc<str>,
    keep_alive: KeepAlive,
}

impl Dialer {
    fn new(
        credentials: &Credentials,
        target: &str,
        expected: ExpectedPeer,
        keep_alive: KeepAlive,
    ) -> Result<Self, ConnectError> {
        let config = credentials.client_config(expected)?;
        let dialer = Self::with_config(config, Some(credentials.live()), target)?;
        Ok(Self {
            keep_alive,
            ..dialer
        })
    }

    /// Creates a dialer with a custom TLS configuration. With `live_credentials`, a connection closes as soon as the
    /// peer's certificate is revoked.
    pub(crate) fn with_config(
        config: Arc<ClientConfig>,
        live_credentials: Option<Arc<LiveCredentials>>,
        target: &str,
    ) -> Result<Self, ConnectError> {
        let has_port = target
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if !has_port {
            return Err(ConnectError::BadTarget {
                target: target.to_owned(),
            });
        }
        Ok(Self {
            config,
            live_credentials,
            target: target.into(),
            keep_alive: KeepAlive::Frequent,
        })
    }

    pub(crate) async fn connect(&self) -> Result<Connection, ConnectError> {
        // Dial before creating the channel, because tonic would hide the peer's identity and the precise error.
        let stream = self.dial_with_timeout().await?;
        let peer = stream.peer().clone();
        let connector = self.clone().connector(Some(stream));
        let connected = self.endpoint()?.connect_with_connector(connector).await;
        let channel = connected.map_err(|error| ConnectError::NotHttp2 {
            target: self.target.to_string(),
            reason: error.to_string(),
        })?;
        Ok(Connection { channel, peer })
    }

    /// Returns the service that tonic calls for each new connection. If `initial` is set, the first call returns that
    /// stream instead of dialling.
    fn connector(
        self,
        mut initial: Option<DialledStream>,
    ) -> impl Service<
        http::Uri,
        Response = TokioIo<DialledStream>,
        Error = Arc<ConnectError>,
        Future: Send,
    > + Send
    + 'static {
        service_fn(move |_: http::Uri| {
            let (dialer, initial) = (self.clone(), initial.take());
            async move {
                match initial {
                    Some(stream) => Ok(TokioIo::new(stream)),
                    None => dialer
                        .dial_with_timeout()
                        .await
                        .map(TokioIo::new)
                        .map_err(Arc::new),
                }
            }
        })
    }

    fn endpoint(&self) -> Result<Endpoint, ConnectError> {
        // Use the `http` scheme: the connector already provides TLS, and tonic must not add its own.
        let endpoint = Endpoint::from_shared(format!("http://{}", self.target)).map_err(|_| {
            ConnectError::BadTarget {
                target: self.target.to_string(),
            }
        })?;
        Ok(self.keep_alive.configure(endpoint))
    }

    async fn dial_with_timeout(&self) -> Result<DialledStream, ConnectError> {
        let attempt = timeout(CONNECT_TIMEOUT, self.dial()).await;
        attempt.unwrap_or_else(|_| {
            Err(ConnectError::TimedOut {
                target: self.target.to_string(),
            })
        })
    }

    async fn dial(&self) -> Result<DialledStream, ConnectError> {
        let (stream, address) = self.connect_tcp().await?;
        // rustls requires a server name. hafleet's verifier ignores it, and checks the identity in the certificate.
        let name = ServerName::IpAddress(address.ip().into());
        let connector = TlsConnector::from(Arc::clone(&self.config));
        let handshake = timeout(
            HANDSHAKE_TIMEOUT,
            connector.connect(name, Watchdog::new(stream)),
        )
        .await;
        let handshake = handshake.map_err(|_| ConnectError::HandshakeTimedOut {
            target: self.target.to_string(),
        })?;
        let mut stream = handshake.map_err(|error| self.classify_error(error))?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let revocation_guard = self.live_credentials.as_ref().map(|live| live.guard(chain));
        let certificate = chain.first();
        let parsed_identity =
            certificate.and_then(|certificate| certificate::parse_identity(certificate).ok());
        let (peer, _addresses) = parsed_identity.ok_or_else(|| ConnectError::RejectedLocally {
            target: self.target.to_string(),
            rejection: TlsRejection::Missing,
        })?;
        let first_bytes = self.read_first_bytes(&mut stream).await?;
        stream.get_mut().0.start(self.keep_alive);
        Ok(PeerStream::new(stream, peer)
            .with_guard(revocation_guard)
            .with_buffered(first_bytes))
    }

    async fn connect_tcp(&self) -> Result<(TcpStream, SocketAddr), ConnectError> {
        let target = || self.target.to_string();
        let addresses = tokio::net::lookup_host(&*self.target)
            .await
            .map_err(|source| ConnectError::Unresolved {
                target: target(),
                source,
            })?;
        let mut last_error =
            io::Error::new(io::ErrorKind::NotFound, "the host name has no addresses");
        for address in addresses {
            match TcpStream::connect(address).await {
                Ok(stream) => {
                    // Ignore errors: without these options, the connection only has higher latency.
                    let _ = stream.set_nodelay(true);
                    let _ = SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
                    return Ok((stream, address));
                }
                Err(error) => last_error = error,
            }
        }
        Err(match last_error.kind() {
            io::ErrorKind::ConnectionRefused => ConnectError::Refused { target: target() },
            io::ErrorKind::TimedOut => ConnectError::TimedOut { target: target() },
            io::ErrorKind::NotFound => ConnectError::Unresolved {
                target: target(),
                source: last_error,
            },
            _ => ConnectError::Unreachable {
                target: target(),
                source: last_error,
            },
        })
    }

    /// Waits for the first bytes from the server, which prove that it has accepted the client certificate.
    async fn read_first_bytes(
        &self,
        stream: &mut TlsStream<Watchdog<TcpStream>>,
    ) -> Result<Vec<u8>, ConnectError> {
        let mut buffer = vec![0; 1024];
        let count = stream
            .read(&mut buffer)
            .await
            .map_err(|error| self.classify_error(error))?;
        if count == 0 {
            let source = io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the peer closed the connection immediately",
            );
            return Err(ConnectError::Unreachable {
                target: self.target.to_string(),
                source,
            });
        }
        buffer.truncate(count);
        Ok(buffer)
    }

    fn classify_error(&self, error: io::Error) -> ConnectError {
        let target = self.target.to_string();
        match error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<rustls::Error>())
        {
            Some(inner @ rustls::Error::AlertReceived(_)) => ConnectError::RejectedByPeer {
                target,
                rejection: TlsRejection::from_tls_error(inner),
            },
            Some(inner) => ConnectError::RejectedLocally {
                target,
                rejection: TlsRejection::from_tls_error(inner),
            },
            None => ConnectError::Unreachable {
                target,
                source: error,
            },
        }
    }
}
