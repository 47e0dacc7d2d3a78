//! The configuration and timing parameters of a cluster node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::report::{InstanceName, NodeReport};
use hafleet_model::spec::NodeAddress;
use hafleet_model::{FleetId, FleetName, NodeId};

use crate::limits::MAX_BODY_LEN;

pub const MEMBER_RETENTION: Duration = Duration::from_secs(24 * 3600);
pub const HISTORY_LIMIT: usize = 1000;
/// The default for [`ClusterConfig::history_bytes`]: two document bodies of the maximum size.
pub const HISTORY_BYTES: usize = 2 * MAX_BODY_LEN;

/// This node's document encryption keys. The cluster transfers them between nodes as opaque strings.
pub trait KeyProvider: Debug + Send + Sync {
    /// Returns the key `id`, encrypted for `recipient`. Returns `None` if the key is unknown or `recipient` is invalid.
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
    /// This node's addresses that may be published in DNS. Includes only those that are known at startup.
    pub addresses: BTreeMap<NodeAddress, IpAddr>,
    /// All ports on which the agent listens.
    pub ports: BTreeSet<u16>,
    /// This node's weight in weighted DNS records.
    pub weight: u8,
    /// Whether this node is a witness, which counts towards the quorum but runs no HAProxy.
    pub is_witness: bool,
    /// The EC2 instance that this node runs on, if known.
    pub instance: Option<InstanceName>,
    pub zone: Option<String>,
    pub version: String,
    /// The public key with which peers encrypt (*seal*) secrets for this node.
    pub sealing_key: Option<String>,
    /// The source of the encryption keys that peers may request. If `None`, this node shares no keys.
    pub key_provider: Option<Arc<dyn KeyProvider>>,
    /// The `host:port` addresses used to discover the fleet. They are re-resolved periodically.
    pub seeds: Vec<String>,
    /// The fleet ID that the agent has recorded outside the store. It decides whether a store without documents belongs
    /// to an existing fleet.
    pub recorded_fleet_id: Option<FleetId>,
    pub timing: Timing,
    /// How long a removed node is remembered. The same limit applies to the stored member list: at startup, a node
    /// treats that list as expired if the node has not seen any other member for this long.
    pub member_retention: Duration,
    /// The number of revisions retained per document, at least 1.
    pub history_limit: usize,
    /// Whether the node rejects documents from peers until
    /// [`Cluster::revocation_check`](crate::Cluster::revocation_check) has finished.
    pub requires_revocation_check: bool,
    /// The size limit for each document's history. The same limit applies separately to the document's conflicts. Old
    /// revisions over the limit lose their text but keep their metadata. The newest revision is always kept whole.
    pub history_bytes: usize,
}

impl ClusterConfig {
    /// Creates a configuration with default values and no seeds. `data_address` defaults to the IP of `address`.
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
            recorded_fleet_id: None,
            timing: Timing::default(),
            member_retention: MEMBER_RETENTION,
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
    /// The interval between gossip rounds. The *failure detection time* is about five intervals: the phi accrual
    /// detector (threshold 8) needs that long to declare a node dead when its heartbeats stop.
    pub gossip_interval: Duration,
    /// How long the fleet must be leaderless before a node claims leadership. Applies after startup and after the
    /// leader's heartbeats stop. Must be at least the failure detection time.
    pub election_delay: Duration,
    /// A shorter election delay, measured from when the connection to the leader broke. It applies if the leader's
    /// heartbeats have stopped and this node is connected to a majority. Must be at least the failure detection time.
    pub unreachable_election_delay: Duration,
    /// The election delay if the leader is known to be gone, because its port refuses connections or it announced its
    /// shutdown.
    pub fast_election_delay: Duration,
    /// The gap between the nodes' attempts to replace an unreachable leader. A node waits this long for each
    /// responsive, eligible peer with a lower ID.
    pub succession_stagger: Duration,
    /// The longest tolerated pause of this node's main loop. After a longer pause, its observations of peers are stale.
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
