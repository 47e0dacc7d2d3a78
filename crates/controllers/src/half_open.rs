//! A TCP probe that the listening process does not notice.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpSocket;

const TIMEOUT: Duration = Duration::from_secs(1);

/// Starts a TCP handshake with `address`, and resets it instead of sending the final ACK. HAProxy therefore never
/// accepts the connection, so the probe is not logged, counted or forwarded to a server.
///
/// # Errors
/// Fails if the connection is rejected, or with [`io::ErrorKind::TimedOut`] after a second without a response.
pub async fn probe(address: SocketAddr) -> io::Result<()> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Disabling quick ACKs delays the final ACK. A linger time of zero makes the kernel send a reset on close.
    sockopt::set_tcp_quickack(&socket, false)?;
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    let connection = tokio::time::timeout(TIMEOUT, socket.connect(address));
    connection.await?.map(drop)
}
