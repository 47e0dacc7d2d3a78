//! An in-memory network with process crashes, partitions and limited bandwidth.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use hafleet_cluster::Network;
use hafleet_identity::connect::CONNECT_TIMEOUT;
use hafleet_identity::{Caller, ConnectError, Connection, Identity, KeepAlive, Watchdog};
use hafleet_model::NodeId;
use hyper_util::rt::TokioIo;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::stream::MemoryStream;

/// The one-way delay of a network with limited bandwidth, as between availability zones.
const LATENCY: Duration = Duration::from_millis(1);

/// What one process has done on the network since it started.
#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    pub bytes_sent: u64,
    /// The number of connection attempts.
    pub dials: u64,
}

/// The network that connects the simulated agent processes of one test. Clones are cheap and share their state.
#[derive(Debug, Clone, Default)]
pub struct MemoryNetwork {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    hosts: Mutex<HashMap<SocketAddr, Arc<Host>>>,
    /// The rate at which each host can send, over all its connections. With `None`, bytes arrive immediately.
    uplink_bytes_per_second: Option<u32>,
    /// Streams that were dropped during a partition. They are kept open until the partition heals, so that the other
    /// end does not see the connection close.
    deferred_closes: Mutex<Vec<DuplexStream>>,
}

/// The simulated process that listens at one address.
#[derive(Debug)]
struct Host {
    identity: Identity,
    address: SocketAddr,
    incoming: mpsc::UnboundedSender<MemoryStream>,
    /// Cancelled when the process dies.
    killed: CancellationToken,
    /// The host's side of a partition. Only hosts on the same side can communicate.
    side: AtomicUsize,
    bytes_sent: AtomicU64,
    dials: AtomicU64,
    /// When the last byte in the uplink's queue will have left.
    uplink_free_at: Mutex<Instant>,
}

/// One direction of a connection between two hosts.
#[derive(Debug)]
pub(crate) struct Path {
    from: Arc<Host>,
    to: Arc<Host>,
    shared: Arc<Shared>,
}

impl Path {
    pub(crate) fn reversed(&self) -> Self {
        Self {
            from: Arc::clone(&self.to),
            to: Arc::clone(&self.from),
            shared: Arc::clone(&self.shared),
        }
    }

    pub(crate) fn is_partitioned(&self) -> bool {
        let side = |host: &Host| host.side.load(Ordering::Relaxed);
        side(&self.from) != side(&self.to)
    }

    /// Resolves when either process has died.
    pub(crate) fn either_killed(&self) -> impl Future<Output = ()> + use<> {
        let (from, to) = (self.from.killed.clone(), self.to.killed.clone());
        async move {
            tokio::select! {
                () = from.cancelled() => {}
                () = to.cancelled() => {}
            }
        }
    }

    /// Queues `bytes` on the sender's uplink. Returns when they arrive, or `None` if they arrive immediately.
    pub(crate) fn send(&self, bytes: usize) -> Option<Instant> {
        self.from
            .bytes_sent
            .fetch_add(bytes as u64, Ordering::Relaxed);
        let duration = Duration::from_secs(bytes as u64) / self.shared.uplink_bytes_per_second?;
        let mut free_at = lock(&self.from.uplink_free_at);
        *free_at = Instant::now().max(*free_at) + duration;
        Some(*free_at + LATENCY)
    }

    pub(crate) fn defer_close(&self, stream: DuplexStream) {
        lock(&self.shared.deferred_closes).push(stream);
    }
}

impl MemoryNetwork {
    /// Creates a network in which each host's connections share one first-in, first-out uplink. No packet is lost.
    pub fn with_uplinks(bits_per_second: u32) -> Self {
        let shared = Shared {
            uplink_bytes_per_second: Some(bits_per_second / 8),
            ..Shared::default()
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Binds `address` to a process with `identity`, replacing any earlier binding. Returns the process's interface for
    /// outgoing connections, and its stream of incoming connections.
    pub fn listen(
        &self,
        identity: Identity,
        address: SocketAddr,
    ) -> (Arc<MemoryInterface>, Incoming) {
        let (incoming, streams) = mpsc::unbounded_channel();
        let host = Arc::new(Host {
            identity,
            address,
            incoming,
            killed: CancellationToken::new(),
            side: AtomicUsize::new(0),
            bytes_sent: AtomicU64::new(0),
            dials: AtomicU64::new(0),
            uplink_free_at: Mutex::new(Instant::now()),
        });
        lock(&self.shared.hosts).insert(address, Arc::clone(&host));
        let interface = MemoryInterface {
            host,
            shared: Arc::clone(&self.shared),
        };
        (Arc::new(interface), Incoming { streams })
    }

    /// Kills the process at `address`: its connections are reset, and new ones are refused.
    pub fn kill(&self, address: SocketAddr) {
        if let Some(host) = lock(&self.shared.hosts).remove(&address) {
            host.killed.cancel();
        }
    }

    /// Moves `addresses` to `side` of a partition. Hosts on different sides cannot communicate. Hosts start on side 0.
    pub fn partition(&self, addresses: &[SocketAddr], side: usize) {
        let hosts = lock(&self.shared.hosts);
        for host in addresses.iter().filter_map(|address| hosts.get(address)) {
            host.side.store(side, Ordering::Relaxed);
        }
    }

    /// Heals all partitions, and delivers the deferred closes. A connection that lost data in a partition stays broken.
    pub fn heal(&self) {
        for host in lock(&self.shared.hosts).values() {
            host.side.store(0, Ordering::Relaxed);
        }
        let deferred = std::mem::take(&mut *lock(&self.shared.deferred_closes));
        drop(deferred);
    }

    /// Returns the total traffic of the processes on the network whose addresses match `is_selected`.
    pub fn traffic(&self, is_selected: impl Fn(SocketAddr) -> bool) -> Traffic {
        let mut total = Traffic::default();
        let hosts = lock(&self.shared.hosts);
        for host in hosts.values().filter(|host| is_selected(host.address)) {
            total.bytes_sent += host.bytes_sent.load(Ordering::Relaxed);
            total.dials += host.dials.load(Ordering::Relaxed);
        }
        total
    }
}

/// One process's network interface, through which it opens connections.
#[derive(Debug)]
pub struct MemoryInterface {
    host: Arc<Host>,
    shared: Arc<Shared>,
}

impl MemoryInterface {
    /// Connects to the process at `to`, and returns the stream and that process's identity.
    async fn dial(
        &self,
        to: SocketAddr,
        keep_alive: KeepAlive,
    ) -> Result<(Watchdog<MemoryStream>, Identity), ConnectError> {
        self.host.dials.fetch_add(1, Ordering::Relaxed);
        let target = to.to_string();
        let host = lock(&self.shared.hosts).get(&to).cloned();
        let Some(host) = host else {
            return Err(ConnectError::Refused { target });
        };
        let path = Path {
            from: Arc::clone(&self.host),
            to: Arc::clone(&host),
            shared: Arc::clone(&self.shared),
        };
        if path.is_partitioned() {
            tokio::time::sleep(CONNECT_TIMEOUT).await;
            return Err(ConnectError::TimedOut { target });
        }
        let caller = Caller {
            identity: self.host.identity.clone(),
            remote: self.host.address,
            addresses: Vec::new(),
            // An empty placeholder. This network has no TLS, so the certificate is never read.
            certificate: Arc::new(Vec::new().into()),
            via: None,
        };
        let (client, server) = MemoryStream::pair(path, &caller);
        let mut client = Watchdog::new(client);
        client.start(keep_alive);
        match host.incoming.send(server) {
            Ok(()) => Ok((client, host.identity.clone())),
            Err(_) => Err(ConnectError::Refused { target }),
        }
    }

    fn duplicate(&self) -> Self {
        Self {
            host: Arc::clone(&self.host),
            shared: Arc::clone(&self.shared),
        }
    }
}

#[tonic::async_trait]
impl Network for MemoryInterface {
    fn identity(&self) -> Identity {
        self.host.identity.clone()
    }

    fn permitted_addresses(&self) -> Vec<IpAddr> {
        // An empty list permits any address.
        Vec::new()
    }

    async fn connect(
        &self,
        address: SocketAddr,
        keep_alive: KeepAlive,
    ) -> Result<Connection, ConnectError> {
        let (stream, peer) = self.dial(address, keep_alive).await?;
        // The connector hands out the stream once. If tonic calls the connector again to reconnect, that call fails.
        let stream = Arc::new(Mutex::new(Some(stream)));
        let connector = service_fn(move |_: http::Uri| {
            let stream = lock(&stream).take();
            async move {
                let stream = stream.map(TokioIo::new);
                stream.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected))
            }
        });
        let connected = endpoint(address, keep_alive)
            .connect_with_connector(connector)
            .await;
        let channel = connected.map_err(|error| ConnectError::NotHttp2 {
            target: address.to_string(),
            reason: error.to_string(),
        })?;
        Ok(Connection { channel, peer })
    }

    fn connect_lazy(&self, address: SocketAddr, node: &NodeId) -> Result<Channel, ConnectError> {
        let (interface, node) = (Arc::new(self.duplicate()), node.clone());
        let connector = service_fn(move |_: http::Uri| {
            let (interface, node) = (Arc::clone(&interface), node.clone());
            async move {
                let (stream, peer) = interface
                    .dial(address, KeepAlive::Rare)
                    .await
                    .map_err(io::Error::other)?;
                if peer.node_id() == Some(&node) {
                    Ok(TokioIo::new(stream))
                } else {
                    Err(io::Error::other("a different node listens at this address"))
                }
            }
        });
        Ok(endpoint(address, KeepAlive::Rare).connect_with_connector_lazy(connector))
    }
}

fn endpoint(address: SocketAddr, keep_alive: KeepAlive) -> Endpoint {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    keep_alive.configure(endpoint.expect("a socket address is a valid URI authority"))
}

/// Incoming connections, for `Server::serve_with_incoming`. Dropping this value makes the host refuse new connections.
#[derive(Debug)]
pub struct Incoming {
    streams: mpsc::UnboundedReceiver<MemoryStream>,
}

impl Stream for Incoming {
    type Item = io::Result<MemoryStream>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.streams.poll_recv(context).map(|next| next.map(Ok))
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use hafleet_model::FleetName;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn every_read_after_a_kill_fails() {
        let network = MemoryNetwork::default();
        let address = SocketAddr::from(([192, 0, 2, 1], 7400));
        let identity = Identity::node(FleetName::new("test").unwrap(), NodeId::new("a").unwrap());
        let (interface, _incoming) = network.listen(identity, address);
        let (mut stream, _) = interface.dial(address, KeepAlive::Rare).await.unwrap();
        network.kill(address);
        for _ in 0..2 {
            let error = stream.read_u8().await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        }
    }
}
