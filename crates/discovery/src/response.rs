//! The response of a discovery source, such as EC2 or DNS. A response is a snapshot of everything the source found.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

pub use hafleet_aws::SourceError;
use hafleet_model::endpoints::Service;
use hafleet_model::secrets::{CertificateName, Confidential};

/// A complete response. Sources never send partial results, so any server that is not listed does not exist.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceResponse {
    /// The discovered servers, in no particular order.
    pub servers: Vec<DiscoveredServer>,
    /// The pods or Nodes that Kubernetes lists, but reports as not ready.
    pub unready: Vec<DiscoveredServer>,
    /// The backends that are defined in etcd ([services](crate::services)), in no particular order.
    pub services: Vec<Service>,
    /// The TLS certificates that the `services` define in etcd.
    pub certificates: BTreeMap<CertificateName, Confidential>,
    /// Skipped items do not invalidate the rest of the response.
    pub skipped: Vec<SkippedItem>,
    /// Problems that do not make the response invalid.
    pub warnings: BTreeSet<String>,
}

/// A server as reported by its source, before a backend selects its address, port and weight.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DiscoveredServer {
    /// An identifier that is unique within the response, such as an instance ID, an etcd key or a container name.
    pub id: String,
    /// The server's addresses, in the source's order.
    pub addresses: Vec<Address>,
    pub port: Option<u16>,
    pub weight: Option<u16>,
    pub zone: Option<String>,
    pub readiness: Readiness,
    /// The EC2 instance's tags or the container's labels.
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    pub kind: AddressKind,
    pub ip: IpAddr,
}

/// The type of an address. If a server has several addresses, the backend's settings select one of them by type.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressKind {
    /// The private address of an EC2 instance, or the only address of another server.
    Private,
    /// The public IPv4 address of an EC2 instance.
    Public,
    /// An IPv6 address of an EC2 instance.
    Ipv6,
    /// The address of a container in the named Docker network.
    Network(String),
}

/// Whether a server should receive traffic, according to its source. The variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Readiness {
    #[default]
    InService,
    /// The server is shutting down, but accepts new requests. It has weight 0 unless its backend has no other server.
    Terminating,
    /// The server is shutting down and only completes its current requests. It always has weight 0.
    Draining,
    /// The server must not get traffic, for example an EC2 instance that is on standby or is being terminated.
    OutOfService,
}

/// A server, service or etcd key that a source found but that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SkippedItem {
    pub name: String,
    /// The problem and its remedy.
    pub reason: String,
}
