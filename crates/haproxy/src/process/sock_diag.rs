//! Queries the TCP sockets of this network namespace over netlink (sock_diag(7)).
//!
//! Reading `/proc/net/tcp` is too slow during a reload. It lists every connection, which takes 100 ms or more if a few
//! thousand are in TIME_WAIT. A netlink query returns only the sockets with the requested states and port.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::time::Duration;

use hafleet_kit::netlink::{self, FLAGS_DUMP, FLAGS_SINGLE, u32_at};
use rustix::net::AddressFamily;
use rustix::net::netlink::SOCK_DIAG;
use tokio::net::TcpStream;

/// The message type of requests and responses.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The length of a `struct inet_diag_req_v2`, the body of a request.
const DIAG_REQUEST_LEN: usize = 56;
// The offsets, from the start of a request, of the fields that identify a socket (`struct inet_diag_sockid`).
const REQUEST_LOCAL_PORT_OFFSET: usize = 8;
const REQUEST_REMOTE_PORT_OFFSET: usize = 10;
const REQUEST_LOCAL_IP_OFFSET: usize = 12;
const REQUEST_REMOTE_IP_OFFSET: usize = 28;
const REQUEST_COOKIE_OFFSET: usize = 48;

const IPPROTO_TCP: u8 = 6;
const TCP_ESTABLISHED: u8 = 1;
const TCP_LISTEN: u8 = 10;
const LISTEN_MASK: u32 = 1 << TCP_LISTEN;
const ESTABLISHED_MASK: u32 = 1 << TCP_ESTABLISHED;
/// Established, and the closing states that still have a socket: FIN_WAIT1, FIN_WAIT2, CLOSE_WAIT and LAST_ACK.
const CONNECTED_MASK: u32 = ESTABLISHED_MASK | 1 << 4 | 1 << 5 | 1 << 8 | 1 << 9;
const ANY_PORT: u16 = 0;
const NO_EXTENSIONS: u8 = 0;
/// `1 << (INET_DIAG_INFO - 1)`: requests a `struct tcp_info` in each response.
const WITH_INFO: u8 = 1 << 1;
/// The type of the attribute that contains the `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;

// The length and the field offsets of a `struct inet_diag_msg`, which describes one socket in a response.
const DIAG_MSG_LEN: usize = 72;
const STATE_OFFSET: usize = 1;
/// For a listener, the number of connections in its accept queue.
const RECEIVE_QUEUE_OFFSET: usize = 56;
const UID_OFFSET: usize = 64;
const INODE_OFFSET: usize = 68;

#[derive(Debug, Clone, Copy)]
struct Query {
    /// A mask with bit `1 << state` set for each TCP state to report.
    states: u32,
    /// The local port, or [`ANY_PORT`].
    port: u16,
    /// A mask of the optional attributes to include in each response, such as [`WITH_INFO`].
    extensions: u8,
}

/// A socket that a process *holds*, that is, has open. A closed socket may linger in the kernel, but is not held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeldSocket {
    pub(crate) inode: u64,
    /// The UID that created the socket.
    pub(crate) user: u32,
}

/// Returns the socket at `local` that is connected to `remote`, if that socket is established and held.
///
/// If the connection does not exist, the result is `None` while something listens at `local`, and an error otherwise.
/// The call also fails if sock_diag is unavailable.
pub(super) fn connected_socket(
    local: SocketAddr,
    remote: SocketAddr,
) -> io::Result<Option<HeldSocket>> {
    let mut result = None;
    send_request(
        FLAGS_SINGLE,
        &encode_single_request(local, remote),
        &mut |body| {
            let address_at = |offsets| Some(canonical(read_address(body, offsets)?));
            // If the connection is gone, the kernel returns a listener on that port instead, so compare the addresses.
            let is_match = address_at(LOCAL_OFFSETS)? == canonical(local)
                && address_at(REMOTE_OFFSETS)? == canonical(remote);
            let socket = HeldSocket {
                inode: read_inode(body)?,
                user: u32_at(body, UID_OFFSET)?,
            };
            // A socket that no process holds has inode 0, and its UID is misreported as root.
            let is_held = *body.get(STATE_OFFSET)? == TCP_ESTABLISHED && socket.inode != 0;
            result = (is_match && is_held).then_some(socket);
            // `Some` tells `send_request` that the message was well-formed.
            Some(())
        },
    )?;
    Ok(result)
}

/// Returns the inode and address of each listening socket. Fails if the kernel lacks sock_diag or denies access.
pub(super) fn listening() -> io::Result<Vec<(u64, SocketAddr)>> {
    let query = Query {
        states: LISTEN_MASK,
        port: ANY_PORT,
        extensions: NO_EXTENSIONS,
    };
    let mut sockets = Vec::new();
    dump(query, |body| {
        sockets.push((read_inode(body)?, read_address(body, LOCAL_OFFSETS)?));
        Some(())
    })?;
    Ok(sockets)
}

/// Returns whether connections wait in the accept queue of a listener on `port`.
///
/// # Errors
/// Fails if the kernel lacks sock_diag or denies access.
pub fn has_waiting_connections(port: u16) -> io::Result<bool> {
    let query = Query {
        states: LISTEN_MASK,
        port,
        extensions: NO_EXTENSIONS,
    };
    let mut is_waiting = false;
    dump(query, |body| {
        is_waiting |= u32_at(body, RECEIVE_QUEUE_OFFSET)? > 0;
        Some(())
    })?;
    Ok(is_waiting)
}

/// Returns the inode and local port of each established connection.
pub(super) fn established() -> io::Result<Vec<(u64, u16)>> {
    let query = Query {
        states: ESTABLISHED_MASK,
        port: ANY_PORT,
        extensions: NO_EXTENSIONS,
    };
    let mut connections = Vec::new();
    dump(query, |body| {
        connections.push((read_inode(body)?, read_address(body, LOCAL_OFFSETS)?.port()));
        Some(())
    })?;
    Ok(connections)
}

/// Returns the longest RTT estimate (smoothed RTT plus variance) of the connections on the local `port`, if any.
pub(super) fn max_rtt(port: u16) -> io::Result<Option<Duration>> {
    let query = Query {
        states: CONNECTED_MASK,
        port,
        extensions: WITH_INFO,
    };
    let mut longest = None;
    dump(query, |body| {
        longest = longest.max(read_rtt(body));
        Some(())
    })?;
    Ok(longest)
}

/// Calls `on_socket` with the `struct inet_diag_msg` of each matching socket. The callback returns `None` to report a
/// malformed message.
fn dump(query: Query, mut on_socket: impl FnMut(&[u8]) -> Option<()>) -> io::Result<()> {
    for family in [AddressFamily::INET, AddressFamily::INET6] {
        send_request(FLAGS_DUMP, &encode_request(family, query), &mut on_socket)?;
    }
    Ok(())
}

/// Sends `request` and passes each socket of the response to `on_socket`, like [`dump`].
fn send_request(
    flags: u16,
    request: &[u8],
    on_socket: &mut impl FnMut(&[u8]) -> Option<()>,
) -> io::Result<()> {
    netlink::request(
        Some(SOCK_DIAG),
        SOCK_DIAG_BY_FAMILY,
        flags,
        request,
        on_socket,
    )
}

fn encode_single_request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let (local, remote) = (canonical(local), canonical(remote));
    let family = match local {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let query = Query {
        // The kernel ignores the states when it looks up a single socket.
        states: 0,
        port: local.port(),
        extensions: NO_EXTENSIONS,
    };
    let mut message = encode_request(family, query);
    let mut put =
        |offset: usize, bytes: &[u8]| message[offset..offset + bytes.len()].copy_from_slice(bytes);
    // A single-socket lookup also needs the remote port and both addresses.
    put(REQUEST_REMOTE_PORT_OFFSET, &remote.port().to_be_bytes());
    for (offset, address) in [
        (REQUEST_LOCAL_IP_OFFSET, local),
        (REQUEST_REMOTE_IP_OFFSET, remote),
    ] {
        match address.ip() {
            IpAddr::V4(address) => put(offset, &address.octets()),
            IpAddr::V6(address) => put(offset, &address.octets()),
        }
    }
    // INET_DIAG_NOCOOKIE: match by addresses only.
    put(REQUEST_COOKIE_OFFSET, &[0xff; 8]);
    message
}

/// Converts an IPv4-mapped address to IPv4, because an IPv6 socket may carry an IPv4 connection.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Encodes a `struct inet_diag_req_v2`.
fn encode_request(family: AddressFamily, query: Query) -> Vec<u8> {
    let mut message = vec![0_u8; DIAG_REQUEST_LEN];
    let mut put =
        |offset: usize, bytes: &[u8]| message[offset..offset + bytes.len()].copy_from_slice(bytes);
    let [family_byte, _] = family.as_raw().to_le_bytes();
    put(0, &[family_byte, IPPROTO_TCP, query.extensions]);
    put(4, &query.states.to_ne_bytes());
    put(REQUEST_LOCAL_PORT_OFFSET, &query.port.to_be_bytes());
    message
}

/// The byte offsets of one endpoint's port and IP address in a `struct inet_diag_msg`.
#[derive(Clone, Copy)]
struct EndpointOffsets {
    port: usize,
    ip: usize,
}

const LOCAL_OFFSETS: EndpointOffsets = EndpointOffsets { port: 4, ip: 8 };
const REMOTE_OFFSETS: EndpointOffsets = EndpointOffsets { port: 6, ip: 24 };

/// Reads an address from a `struct inet_diag_msg`, whose family is at offset 0.
fn read_address(body: &[u8], offsets: EndpointOffsets) -> Option<SocketAddr> {
    let EndpointOffsets { port, ip } = offsets;
    let port = u16::from_be_bytes([*body.get(port)?, *body.get(port + 1)?]);
    let family = u16::from(*body.first()?);
    let address: IpAddr = if family == AddressFamily::INET.as_raw() {
        Ipv4Addr::from(<[u8; 4]>::try_from(body.get(ip..ip + 4)?).ok()?).into()
    } else {
        Ipv6Addr::from(<[u8; 16]>::try_from(body.get(ip..ip + 16)?).ok()?).into()
    };
    Some(SocketAddr::new(address, port))
}

fn read_inode(body: &[u8]) -> Option<u64> {
    u32_at(body, INODE_OFFSET).map(u64::from)
}

/// Returns `tcpi_rtt` (offset 68) plus `tcpi_rttvar` (offset 72) from the `struct tcp_info` attribute. Both are in µs.
fn read_rtt(body: &[u8]) -> Option<Duration> {
    let info = netlink::attribute(body.get(DIAG_MSG_LEN..)?, INET_DIAG_INFO)?;
    let micros = u64::from(u32_at(info, 68)?) + u64::from(u32_at(info, 72)?);
    Some(Duration::from_micros(micros))
}

/// Returns the socket at the other end of `stream`. Returns `None` unless a process on this machine holds that socket
/// and both ends are established.
pub(crate) fn peer_socket(stream: &TcpStream) -> Option<HeldSocket> {
    let (local, remote) = (stream.local_addr().ok()?, stream.peer_addr().ok()?);
    peer_socket_of(
        rustix::fs::fstat(stream.as_fd()).ok()?.st_ino,
        local,
        remote,
    )
}

/// Implements [`peer_socket`]. `own_inode` and `local` identify our end of the connection.
fn peer_socket_of(own_inode: u64, local: SocketAddr, remote: SocketAddr) -> Option<HeldSocket> {
    // From the peer's viewpoint, the addresses are swapped.
    let peer = connected_socket(remote, local).ok().flatten()?;
    // Confirm that these addresses still belong to our connection. Our connection may have closed, and another process
    // may have connected from the peer's port since then.
    let own_end = connected_socket(local, remote).ok().flatten()?;
    (own_end.inode == own_inode).then_some(peer)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ipv4_and_ipv6_listeners_are_listed() {
        for bind_address in ["127.0.0.1:0", "[::1]:0", "[::]:0"] {
            let listener = TcpListener::bind(bind_address).unwrap();
            let address = listener.local_addr().unwrap();
            let listeners = listening().unwrap();
            assert_eq!(
                listeners
                    .iter()
                    .filter(|(_, listed)| *listed == address)
                    .count(),
                1,
                "{bind_address}"
            );
            drop(listener);
            assert!(
                listening()
                    .unwrap()
                    .iter()
                    .all(|(_, listed)| *listed != address)
            );
        }
    }

    #[test]
    fn listener_is_not_mistaken_for_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        // There is no connection from this address, so the kernel returns the listener.
        let remote = "127.0.0.2:1".parse().unwrap();
        assert_eq!(connected_socket(local, remote).unwrap(), None);
    }

    #[test]
    fn established_connections_and_rtt_are_reported() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(max_rtt(port).unwrap(), None);
        let _client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let _server = listener.accept().unwrap();
        let estimated = max_rtt(port).unwrap().unwrap();
        assert!(
            estimated > Duration::ZERO && estimated < Duration::from_secs(1),
            "{estimated:?}"
        );
        assert!(established().unwrap().len() >= 2);
    }

    proptest! {
        #[test]
        fn arbitrary_response_does_not_panic(body in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = (read_inode(&body), read_rtt(&body));
            let _ = (read_address(&body, LOCAL_OFFSETS), read_address(&body, REMOTE_OFFSETS));
        }
    }

    /// Connects to a new listener on `bind_address`, and returns the client and server ends.
    fn connect_pair(bind_address: &str) -> (std::net::TcpStream, TcpStream) {
        let listener = TcpListener::bind(bind_address).unwrap();
        let address = listener.local_addr().unwrap();
        let client = std::net::TcpStream::connect(address).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        accepted.set_nonblocking(true).unwrap();
        (client, TcpStream::from_std(accepted).unwrap())
    }

    #[tokio::test]
    async fn peer_socket_is_found_while_open() {
        let own_uid = rustix::process::geteuid().as_raw();
        for bind_address in ["127.0.0.1:0", "[::1]:0"] {
            let (client, accepted) = connect_pair(bind_address);
            let peer = peer_socket(&accepted).unwrap();
            let inode = rustix::fs::fstat(client.as_fd()).unwrap().st_ino;
            assert_eq!((peer.user, peer.inode), (own_uid, inode), "{bind_address}");
        }
    }

    #[tokio::test]
    async fn peer_socket_is_not_found_after_the_peer_closes() {
        let (mut client, accepted) = connect_pair("127.0.0.1:0");
        // The client closes its socket normally after a request.
        client.write_all(b"POST /reload HTTP/1.1\r\n").unwrap();
        drop(client);
        assert_eq!(peer_socket(&accepted), None);

        // The client fills the buffers before it closes, so its FIN never arrives. The kernel reports root as the
        // owner of such an orphaned socket.
        let (mut client, accepted) = connect_pair("127.0.0.1:0");
        client.set_nonblocking(true).unwrap();
        while client.write(&[b'x'; 65_536]).is_ok() {}
        drop(client);
        assert_eq!(peer_socket(&accepted), None);
    }

    #[tokio::test]
    async fn reused_source_port_is_not_mistaken_for_old_peer() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        // The first connection gets any free source port, and the second one reuses that port.
        let mut remote = "127.0.0.2:0".parse().unwrap();
        let mut inodes = Vec::new();
        for _ in 0..2 {
            let client = tokio::net::TcpSocket::new_v4().unwrap();
            client.set_reuseaddr(true).unwrap();
            client.bind(remote).unwrap();
            let client = client.connect(local).await.unwrap();
            remote = client.local_addr().unwrap();
            let (accepted, _) = listener.accept().unwrap();
            inodes.push(rustix::fs::fstat(accepted.as_fd()).unwrap().st_ino);
            // In the second iteration, `inodes` also contains the first connection, which is closed but had the same
            // addresses. `peer_socket_of` must find a peer only for the open connection.
            let matches = inodes
                .iter()
                .map(|inode| peer_socket_of(*inode, local, remote).is_some());
            let matches: Vec<_> = matches.collect();
            assert_eq!(matches.iter().filter(|is_found| **is_found).count(), 1);
            assert_eq!(matches.last(), Some(&true));
            // The end that closes first enters TIME_WAIT. Close the server end first, to free the client's port.
            drop(accepted);
            client.readable().await.unwrap();
        }
    }

    #[tokio::test]
    async fn ipv4_mapped_peer_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let client = tokio::net::TcpSocket::new_v6().unwrap();
        let mapped: SocketAddr = format!("[::ffff:127.0.0.1]:{port}").parse().unwrap();
        let _client = client.connect(mapped).await.unwrap();
        let (accepted, _) = listener.accept().unwrap();
        accepted.set_nonblocking(true).unwrap();
        let peer = peer_socket(&TcpStream::from_std(accepted).unwrap());
        assert_eq!(
            peer.map(|peer| peer.user),
            Some(rustix::process::geteuid().as_raw())
        );
    }
}
