//! Connections for HTTP/1.1 of callers who may show a certificate of the fleet, and need not: on loopback without TLS,
//! else with it. Whoever shows one is held to the same rules as on the agents' own port; who shows none is somebody of
//! whom only the address is known, and what they may is for others to say.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::accept::{Caller, HandshakeError, IncomingError, Listening, caller, shake_hands};
use crate::admission::{ConnectionLimits, Place};
use crate::credentials::Credentials;
use crate::live::LiveCredentials;
use crate::stream::PeerStream;

/// The other end of a connection, as far as the connection tells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Visitor {
    /// The other end.
    pub remote: SocketAddr,
    /// The holder of the certificate that was shown; none when none was.
    pub caller: Option<Caller>,
    /// The id of the user of this machine who has connected; none where nobody asked for it, or it is not known.
    pub user: Option<u32>,
}

/// Tells the id of the user whose process is at the other end of a connection over loopback, if it can be told. May block.
pub type WhichUser = Arc<dyn Fn(&TcpStream) -> Option<u32> + Send + Sync>;

/// A connection of a visitor, with TLS or without.
pub type VisitorStream = PeerStream<Either<TcpStream, Box<TlsStream<TcpStream>>>, Visitor>;

/// Connections of visitors.
pub type Visitors = Listening<VisitorStream>;

impl Visitors {
    /// Accepts on `listener`, over TLS in the name of `credentials` where there are any. Without, it is for loopback: what is said
    /// is read by whoever listens in. Of who comes over loopback `user` is asked, once and before anything is read. Needs a
    /// tokio runtime.
    ///
    /// # Errors
    /// When rustls refuses the certificate or key.
    pub fn listen(
        listener: TcpListener,
        credentials: Option<&Credentials>,
        limits: ConnectionLimits,
        user: Option<WhichUser>,
    ) -> Result<Self, IncomingError> {
        let tls = match credentials {
            Some(credentials) => {
                let acceptor = TlsAcceptor::from(credentials.visitor_config()?);
                Some((acceptor, credentials.shared()))
            }
            None => None,
        };
        Self::start(listener, limits, move |stream, remote, place| {
            let user = user.clone().filter(|_| remote.ip().is_loopback());
            let_in(tls.clone(), user, stream, remote, place)
        })
    }
}

async fn let_in(
    tls: Option<(TlsAcceptor, Arc<LiveCredentials>)>,
    user: Option<WhichUser>,
    stream: TcpStream,
    remote: SocketAddr,
    place: Place,
) -> Result<VisitorStream, HandshakeError> {
    let (stream, user) = match user {
        Some(ask) => asked(ask, stream).await.map_err(HandshakeError::Broken)?,
        None => (stream, None),
    };
    let visitor = |caller| Visitor {
        remote,
        caller,
        user,
    };
    let Some((acceptor, shared)) = tls else {
        let stream = PeerStream::new(Either::Left(stream), visitor(None));
        return Ok(stream.placed(place.belongs_to_nobody()));
    };
    let stream = shake_hands(&acceptor, stream).await?;
    let caller = caller(&stream, remote)?;
    let place = match &caller {
        Some(caller) => place
            .belongs_to(&caller.identity)
            .map_err(HandshakeError::TurnedAway)?,
        None => place.belongs_to_nobody(),
    };
    let guard = shared.guard(stream.get_ref().1.peer_certificates().unwrap_or_default());
    let stream = PeerStream::new(Either::Right(Box::new(stream)), visitor(caller));
    Ok(stream.guarded(Some(guard)).placed(place))
}

/// The stream again, and the user who has connected.
async fn asked(ask: WhichUser, stream: TcpStream) -> io::Result<(TcpStream, Option<u32>)> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the kernel responds immediately, and `Admission` bounds the number of concurrent lookups"
    )]
    let asked = tokio::task::spawn_blocking(move || {
        let user = ask(&stream);
        (stream, user)
    });
    Ok(asked.await?)
}

#[cfg(test)]
#[path = "visitors_tests.rs"]
mod tests;
