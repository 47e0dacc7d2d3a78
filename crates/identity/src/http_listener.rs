//! The listener for HTTP/1.1 clients. It uses either TLS with an optional client certificate, or plain TCP on loopback.
//!
//! A client certificate is verified in the same way as on the agent's mTLS port. A client without a certificate is
//! anonymous, and the HTTP service decides what that client may do.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::accept::{AcceptStream, Caller, HandshakeError, IncomingError, accept_tls, peer_caller};
use crate::admission::{ConnectionLimits, ConnectionPermit};
use crate::credentials::Credentials;
use crate::live::LiveCredentials;
use crate::stream::PeerStream;

/// The client of an HTTP connection, as identified by its address, certificate and UID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpPeer {
    pub remote: SocketAddr,
    /// The holder of the client certificate, if one was presented.
    pub caller: Option<Caller>,
    /// The UID of a local client. `None` if it was not looked up or is unknown.
    pub uid: Option<u32>,
}

/// A function that returns the UID of the process at the other end of a loopback connection, if known. It may block.
pub type UidLookup = Arc<dyn Fn(&TcpStream) -> Option<u32> + Send + Sync>;

pub type HttpStream = PeerStream<Either<TcpStream, Box<TlsStream<TcpStream>>>, HttpPeer>;

pub type HttpIncoming = AcceptStream<HttpStream>;

impl HttpIncoming {
    /// Accepts connections on `listener`. Without `credentials`, connections are unencrypted, which is safe only on
    /// loopback. Calls `uid_lookup` for each loopback client before reading any data. Requires a tokio runtime.
    ///
    /// # Errors
    /// Fails if rustls rejects the certificate or key.
    pub fn listen(
        listener: TcpListener,
        credentials: Option<&Credentials>,
        limits: ConnectionLimits,
        uid_lookup: Option<UidLookup>,
    ) -> Result<Self, IncomingError> {
        let tls = match credentials {
            Some(credentials) => Some(TlsContext {
                acceptor: TlsAcceptor::from(credentials.http_server_config()?),
                credentials: credentials.live(),
            }),
            None => None,
        };
        Self::start(listener, limits, move |stream, remote, permit| {
            let uid_lookup = uid_lookup.clone().filter(|_| remote.ip().is_loopback());
            identify_peer(tls.clone(), uid_lookup, stream, remote, permit)
        })
    }
}

#[derive(Clone)]
struct TlsContext {
    acceptor: TlsAcceptor,
    credentials: Arc<LiveCredentials>,
}

async fn identify_peer(
    tls: Option<TlsContext>,
    uid_lookup: Option<UidLookup>,
    stream: TcpStream,
    remote: SocketAddr,
    permit: ConnectionPermit,
) -> Result<HttpStream, HandshakeError> {
    let (stream, uid) = match uid_lookup {
        Some(lookup) => look_up_uid(lookup, stream)
            .await
            .map_err(HandshakeError::Io)?,
        None => (stream, None),
    };
    let peer = |caller| HttpPeer {
        remote,
        caller,
        uid,
    };

    let Some(tls) = tls else {
        let stream = PeerStream::new(Either::Left(stream), peer(None));
        return Ok(stream.with_permit(permit.into_anonymous()));
    };

    let stream = accept_tls(&tls.acceptor, stream).await?;
    let caller = peer_caller(&stream, remote)?;
    let permit = match &caller {
        Some(caller) => permit
            .authenticate(&caller.identity)
            .map_err(HandshakeError::OverLimit)?,
        None => permit.into_anonymous(),
    };
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    // The guard closes the connection if a certificate in the chain is revoked later.
    let revocation_guard = tls.credentials.guard(chain);
    let stream = PeerStream::new(Either::Right(Box::new(stream)), peer(caller));
    Ok(stream
        .with_guard(Some(revocation_guard))
        .with_permit(permit))
}

async fn look_up_uid(lookup: UidLookup, stream: TcpStream) -> io::Result<(TcpStream, Option<u32>)> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the kernel responds immediately, and `Admission` bounds the number of concurrent lookups"
    )]
    let task = tokio::task::spawn_blocking(move || {
        let uid = lookup(&stream);
        (stream, uid)
    });
    Ok(task.await?)
}

#[cfg(test)]
#[path = "http_listener_tests.rs"]
mod tests;
