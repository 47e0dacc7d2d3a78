//! The transport abstraction through which a node connects to its peers.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hafleet_identity::{
    ConnectError, Connection, Credentials, ExpectedPeer, Identity, KeepAlive, connect_lazy,
    connect_with_keep_alive,
};
use hafleet_model::NodeId;
use tonic::transport::Channel;

/// Opens authenticated outgoing connections to peers.
///
/// This trait does not handle incoming connections. The agent accepts them, attaches a [`hafleet_identity::Caller`] to
/// each, and passes their requests to the [`crate::PeerServer`].
#[tonic::async_trait]
pub trait Network: fmt::Debug + Send + Sync + 'static {
    fn identity(&self) -> Identity;

    /// Returns the IP addresses that this node may use, according to its certificate. An empty list permits any.
    fn permitted_addresses(&self) -> Vec<IpAddr>;

    /// Connects to `address`, and accepts whichever node responds there.
    ///
    /// # Errors
    /// An implementation must return [`ConnectError::Refused`] only if nothing listens on the port, because the cluster
    /// treats that error as proof that the peer's process has exited.
    async fn connect(
        &self,
        address: SocketAddr,
        keep_alive: KeepAlive,
    ) -> Result<Connection, ConnectError>;

    /// Returns a channel that connects to `address` on first use, and accepts only `node`.
    ///
    /// # Errors
    /// Fails if this node cannot make any outgoing connections.
    fn connect_lazy(&self, address: SocketAddr, node: &NodeId) -> Result<Channel, ConnectError>;
}

/// The production network: TCP with mutual TLS.
#[derive(Debug)]
pub(crate) struct TlsNetwork {
    credentials: Arc<Credentials>,
}

impl TlsNetwork {
    pub(crate) fn new(credentials: Arc<Credentials>) -> Arc<Self> {
        Arc::new(Self { credentials })
    }
}

#[tonic::async_trait]
impl Network for TlsNetwork {
    fn identity(&self) -> Identity {
        self.credentials.identity().clone()
    }

    fn permitted_addresses(&self) -> Vec<IpAddr> {
        self.credentials.certificate_details().addresses.clone()
    }

    async fn connect(
        &self,
        address: SocketAddr,
        keep_alive: KeepAlive,
    ) -> Result<Connection, ConnectError> {
        let (target, expected) = (address.to_string(), ExpectedPeer::AnyNode);
        connect_with_keep_alive(&self.credentials, &target, expected, keep_alive).await
    }

    fn connect_lazy(&self, address: SocketAddr, node: &NodeId) -> Result<Channel, ConnectError> {
        let expected = ExpectedPeer::Node(node.clone());
        connect_lazy(&self.credentials, &address.to_string(), expected)
    }
}
