//! The transport abstraction through which a node connects to its peers.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hafleet_identity::{
    ConnectError, Connection, Credentials, ExpectedPeer, Identity, connect, connect_lazy,
};
use hafleet_model::NodeId;
use tonic::transport::Channel;

/// Opens authenticated outgoing connections to peers.
///
/// Incoming connections are the caller's responsibility: it serves the [`crate::PeerServer`] on connections that carry
/// a [`hafleet_identity::Caller`].
#[tonic::async_trait]
pub trait Network: fmt::Debug + Send + Sync + 'static {
    /// Returns the identity that this node presents to peers.
    fn identity(&self) -> Identity;

    /// Returns the addresses that this node's certificate permits. An empty list permits any address.
    fn permitted_addresses(&self) -> Vec<IpAddr>;

    /// Connects to any node at `address`, and waits for the result.
    ///
    /// # Errors
    /// An implementation must return [`ConnectError::Refused`] only if nothing listens on the port, because the cluster
    /// treats it as proof that the peer's process has exited.
    async fn connect(&self, address: SocketAddr) -> Result<Connection, ConnectError>;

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

    async fn connect(&self, address: SocketAddr) -> Result<Connection, ConnectError> {
        connect(
            &self.credentials,
            &address.to_string(),
            ExpectedPeer::AnyNode,
        )
        .await
    }

    fn connect_lazy(&self, address: SocketAddr, node: &NodeId) -> Result<Channel, ConnectError> {
        let expected = ExpectedPeer::Node(node.clone());
        connect_lazy(&self.credentials, &address.to_string(), expected)
    }
}
