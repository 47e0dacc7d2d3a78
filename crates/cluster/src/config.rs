//! The configuration and timing parameters of a cluster node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::report::{InstanceName, NodeReport};
use hafleet_model::spec::NodeAddress;
use hafleet_model::{Document, FleetName, NodeId};

use crate::limits::MAX_BODY_LEN;

pub const MEMBER_RETENTION: Duration = Duration::from_secs(24 * 3600);
pub const HISTORY_LIMIT: usize = 1000;
/// The default for [`ClusterConfig::history_bytes`]: two document bodies of the maximum size.
pub const HISTORY_BYTES: usize = 2 * MAX_BODY_LEN;

/// A function that extracts the set of removed nodes from the overrides document.
pub type RemovedNodesParser = fn(&Document) -> Option<BTreeSet<NodeId>>;

/// This node's document encryption keys. The cluster transfers them between nodes as opaque strings.
pub trait KeyProvider: Debug + Send + Sync {
    /// Returns the key `id` encrypted for `recipient`, or `None` if this node lacks the key or the recipient is
    /// invalid.
    fn share(&self, id: &str, recipient: &str) -> Option<String>;
}

#[derive(Debug, Clone)]
pub struct ClusterConfig {
    /// The fleet name, which must match the certificate.
    pub fleet: FleetName,
    /// The node ID, which must match the certificate.
    pub node_id: NodeId,
    /// The advertised address of the gRPC port.
    pub address: SocketAddr,
    /// The address at which clients reach this node's HAProxy.
    pub data_address: IpAddr,
    /// The addresses that may be published in DNS, as far as they are known at startup.
    pub addresses: BTreeMap<NodeAddress, IpAddr>,
    /// All ports on which the agent listens.
    pub ports: BTreeSet<u16>,
    /// This node's weight in weighted DNS records.
    pub weight: u8,
    /// Whether this node is a witness, which runs no HAProxy.
    pub is_witness: bool,
    /// The EC2 instance that this node runs on, if known.
    pub instance: Option<InstanceName>,
    pub zone: Option<String>,
    pub version: String,
    /// The public key with which peers encrypt (*seal*) secrets for this node.
    pub sealing_key: Option<String>,
    /// The source of the keys that peers may request. Without it, this node responds that it has none.
    pub key_provider: Option<Arc<dyn KeyProvider>>,
    /// The `host:port` addresses used to discover the fleet. They are re-resolved periodically.
    pub seeds: Vec<String>,
    pub timing: Timing,
    /// How long a removed node is remembered. If a starting node has seen none of the other members for this long, it
    /// treats its stored list of members as outdated.
    pub member_retention: Duration,
    /// Extracts from the overrides the nodes that have left, been forgotten or been terminated. If it returns `None`
    /// for an unreadable document, the previous set remains in effect.
    pub parse_removed: RemovedNodesParser,
    /// The number of revisions retained per document, at least 1.
    pub history_limit: usize,
    /// Whether the node rejects documents from peers until
    /// [`Cluster::revocation_check`](crate::Cluster::revocation_check) has finished.
    pub requires_revocation_check: bool,
    /// The size limit for each document's history, and separately for its conflicts. The newest revision is retained
    /// regardless of its size, and older revisions keep at least their headers.
    pub history_bytes: usize,
}

impl ClusterConfig {
    /// Creates a configuration with no seeds, the default timing and limits, and HAProxy on the IP of `address`.
    pub fn new(fleet: FleetName, node_id: NodeId, address: SocketAddr) -> Self {
        Self {
            fleet,
            node_id,
            address,
            data_address: address.ip(),
            addresses: BTreeMap::new(),
            ports: BTreeSet::from([address.port()]),
            weight: NodeReport::default_weight(),
            is_witness: false,
            instance: None,
            zone: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            sealing_key: None,
            key_provider: None,
            seeds: Vec::new(),
            timing: Timing::default(),
            member_retention: MEMBER_RETENTION,
            parse_removed: |_| Some(BTreeSet::new()),
            history_limit: HISTORY_LIMIT,
            requires_revocation_check: false,
            history_bytes: HISTORY_BYTES,
        }
    }
}

/// The intervals and timeouts of failure detection and leader election.
///
/// The defaults are based on measurements; see the sections on gossip and election in `docs/contributing/design.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The interval between gossip rounds. From missing heartbeats alone, the phi accrual failure detector (threshold 8)
    /// needs about five intervals to declare a node dead.
    pub gossip_interval: Duration,
    /// How long leadership must be vacant before a node claims it, after startup or after the leader went silent. Must
    /// be at least the failure detection time.
    pub election_delay: Duration,
    /// The election delay if the connection to the leader is lost, its heartbeats have stopped, and a majority is still
    /// connected. It counts from the loss of the connection, and must be at least the failure detection time.
    pub unreachable_election_delay: Duration,
    /// The election delay if the leader is known to be gone, because its port refuses connections or it announced its
    /// shutdown.
    pub fast_election_delay: Duration,
    /// The delay before this node tries to replace an unreachable leader, per node that precedes it in election order.
    pub succession_stagger: Duration,
    /// The longest that this node's main loop may be paused before its earlier observations of peers count as stale.
    pub stall_threshold: Duration,
    /// How long a write waits for each peer to store it.
    pub push_timeout: Duration,
}

impl Timing {
    /// Derives all election timing from the gossip interval.
    pub fn from_interval(gossip_interval: Duration) -> Self {
        Self {
            gossip_interval,
            election_delay: gossip_interval * 10,
            unreachable_election_delay: gossip_interval * 6,
            fast_election_delay: gossip_interval * 3 / 2,
            succession_stagger: gossip_interval / 4,
            stall_threshold: gossip_interval.max(Duration::from_secs(1)),
            push_timeout: Duration::from_secs(3),
        }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::from_interval(Duration::from_secs(1))
    }
}
