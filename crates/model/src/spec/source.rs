//! Service discovery sources and settings.
//!
//! A source is written as a mapping whose only key is its kind: `- ec2: {security_groups: [web], port: 8080}`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{KubernetesSource, ServerLimit, ServerTls, TimeSpan};
use crate::ParseValueError;

/// A service discovery source for a backend's servers. The leader queries the source and replicates the result to every
/// node. Only Docker sources are queried by each node instead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// EC2 instances.
    Ec2(Ec2Source),
    /// DNS address or SRV records.
    Dns(DnsSource),
    /// Keys in etcd.
    Etcd(EtcdSource),
    /// Docker containers. Each node that has a Docker engine queries its own engine.
    Docker(DockerSource),
    /// A JSON file on the leader's machine.
    File(FileSource),
    /// The Kubernetes Nodes or pods behind a Service.
    Kubernetes(KubernetesSource),
}

impl Source {
    /// Returns whether the source's servers may have loopback addresses.
    pub fn allows_loopback(&self) -> bool {
        match self {
            Self::Ec2(source) => source.loopback,
            Self::Dns(source) => source.loopback,
            Self::Etcd(source) => source.loopback,
            Self::Docker(source) => source.loopback,
            Self::File(source) => source.loopback,
            Self::Kubernetes(source) => source.loopback,
        }
    }
}

/// Running EC2 instances that match all specified filters, as in `DescribeInstances` (Amazon EC2 API Reference). If a
/// filter lists several values, an instance needs to match only one of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ec2Source {
    /// Security groups, by ID (`sg-…`) or by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub security_groups: Vec<String>,
    /// Tags and their required values. The wildcard `*` matches any text, and `?` matches any single character.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    /// Auto Scaling group names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub auto_scaling_groups: Vec<String>,
    /// A VPC ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vpc: Option<String>,
    /// Additional `DescribeInstances` filters and their values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub filters: BTreeMap<String, Vec<String>>,
    /// The regions to query. Defaults to the region of the agent's environment or instance.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<String>,
    /// ARNs of IAM roles to assume; EC2 is queried separately with each role. Defaults to the agent's own credentials.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<String>,
    /// The instance address to use as the server address.
    #[serde(default)]
    pub address: Ec2Address,
    /// The servers' TCP port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The name of a tag that contains the port. Instances without the tag use `port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_tag: Option<String>,
    /// The servers' weight, 0 to 256.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    /// The name of a tag that contains the weight. Instances without the tag use `weight`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight_tag: Option<String>,
    /// The name of a tag that contains the server name. The server name defaults to the instance ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_tag: Option<String>,
    /// The handling of Auto Scaling instances that are in Standby or are terminating.
    #[serde(default)]
    pub standby: Standby,
    /// Whether to allow loopback addresses, which refer to each load balancer's own machine. By default, they are rejected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub loopback: bool,
}

/// The instance address to use as the server address.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Ec2Address {
    /// The private IPv4 address.
    #[default]
    Private,
    /// The public IPv4 address.
    Public,
    /// The first IPv6 address.
    Ipv6,
}

/// The handling of Auto Scaling instances that are not in service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Standby {
    /// Excludes the instances from the backend.
    #[default]
    LeaveOut,
    /// Keeps the instances as servers with weight 0: in-flight requests finish, but no new traffic is sent.
    Drain,
}

/// Servers discovered by resolving a DNS name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DnsSource {
    /// The DNS name to resolve. It is treated as fully qualified.
    pub name: String,
    /// The record type to query.
    #[serde(default)]
    pub record: DnsRecord,
    /// The servers' TCP port. Required for `a` and `aaaa`; with `srv`, it overrides the port in the records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The servers' weight, 0 to 256. With `srv`, it overrides the weight in the records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    /// The name servers to query, each an IP address with an optional port. Defaults to the agent's system resolvers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resolvers: Vec<Resolver>,
    /// Whether to allow loopback addresses, which refer to each load balancer's own machine. By default, they are rejected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub loopback: bool,
}

/// A name server: an IP address with an optional port, which defaults to 53.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(try_from = "String", into = "String")]
#[schemars(
    with = "String",
    description = "An IP address with an optional port, which defaults to 53.",
    extend("examples" = ["192.0.2.53", "192.0.2.53:5353", "[2001:db8::53]:53"])
)]
pub struct Resolver(pub SocketAddr);

impl TryFrom<String> for Resolver {
    type Error = ParseValueError;

    fn try_from(text: String) -> Result<Self, ParseValueError> {
        let with_default_port = || text.parse().map(|address| SocketAddr::new(address, 53));
        let address = text.parse::<SocketAddr>().or_else(|_| with_default_port());
        let reason = "is not a name server address: use an IP address with an optional port, such as \
                 192.0.2.53:5353 or [2001:db8::53]:53";
        address
            .map(Self)
            .map_err(|_| ParseValueError::new(&text, reason))
    }
}

impl From<Resolver> for String {
    fn from(Resolver(address): Resolver) -> Self {
        address.to_string()
    }
}

/// The DNS record type used to discover servers.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum DnsRecord {
    /// A records (IPv4 addresses).
    #[default]
    A,
    /// AAAA records (IPv6 addresses).
    Aaaa,
    /// SRV records, which include a port and a weight (RFC 2782).
    Srv,
}

/// Servers registered in etcd. Each server has the key `backends/<backend name>/<server name>` under the fleet's
/// prefix. The value is `address:port`, or a JSON object with `address`, `port`, `weight` and `zone`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EtcdSource {
    /// The full key prefix of this backend's servers, to use instead of the default location.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The TCP port for servers whose value does not specify a port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The weight, 0 to 256, for servers whose value does not specify a weight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    /// Whether to allow loopback addresses, which refer to each load balancer's own machine. By default, they are rejected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub loopback: bool,
}

/// Docker containers with the label `hafleet.backend`. The labels `hafleet.port` and `hafleet.weight` set the port and weight.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DockerSource {
    /// The value of the `hafleet.backend` label to match. Defaults to the backend name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// The Docker network that provides the server addresses. Defaults to the container's `hafleet.network` label.
    /// Without that label, the container must have exactly one network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The TCP port for containers that do not specify a port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The weight, 0 to 256, for containers that do not specify a weight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    /// Whether to allow loopback addresses, which refer to each load balancer's own machine. By default, they are rejected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub loopback: bool,
}

/// Servers listed in a JSON file, which is reloaded whenever it changes. The file contains an array of objects with `address`
/// and, optionally, `name`, `port`, `weight` and `zone`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FileSource {
    /// The absolute path of the file. It must exist on every node that can become leader.
    pub path: String,
    /// The TCP port for entries that do not specify a port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The weight, 0 to 256, for entries that do not specify a weight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    /// Whether to allow loopback addresses, which refer to each load balancer's own machine. By default, they are rejected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub loopback: bool,
}

/// Settings for all of a backend's discovered servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DiscoveredServers {
    /// The maximum number of concurrent connections to each server. Excess connections are queued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maxconn: Option<ServerLimit>,
    /// TLS settings for connections to the servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<ServerTls>,
    /// Whether to send the client address using PROXY protocol version 1 (`send-proxy`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub send_proxy: bool,
    /// Whether to send the client address using PROXY protocol version 2 (`send-proxy-v2`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub send_proxy_v2: bool,
    /// An alias for the backend's `prefer_own_zone`. It therefore also affects static servers that have a `zone`.
    #[serde(default)]
    pub prefer_own_zone: bool,
}

/// Service discovery settings, including polling and protection against mass removal of servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Discovery {
    /// The polling interval for sources that do not push changes. Jitter shortens each interval by up to 10%.
    pub poll_interval: TimeSpan,
    /// The maximum percentage of a backend's servers that may be removed within one poll interval. A larger removal, or
    /// the removal of all servers, is delayed until `shrink_confirm` responses confirm it.
    pub max_shrink: u8,
    /// The number of consecutive discovery responses that must confirm a removal that `max_shrink` has delayed.
    pub shrink_confirm: u32,
    /// How long removed servers keep serving, as long as they pass their health checks and no other server of their
    /// backend is up. Off by default. Never applies to a deleted pod, a stopped container or a terminated instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_healthy: Option<TimeSpan>,
    /// The etcd cluster that `etcd` sources read from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd: Option<Etcd>,
    /// Complete services defined in etcd, including their routes and certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub services: Option<ServicesSource>,
}

impl Default for Discovery {
    fn default() -> Self {
        Self {
            poll_interval: TimeSpan::from_secs(10),
            max_shrink: 50,
            shrink_confirm: 3,
            keep_healthy: None,
            etcd: None,
            services: None,
        }
    }
}

/// An etcd v3 cluster. The username, password and certificates are set in the agent configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Etcd {
    /// The client URLs of the cluster members, such as `https://192.0.2.10:2379`.
    pub endpoints: Vec<String>,
    /// The prefix of the fleet's keys. Defaults to `/hafleet/<fleet>/`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
}

/// Services defined in etcd, in the key layout commonly used with confd. Under the prefix, HTTP services use
/// `services/<name>/{domain,url_beg,port,cert,balance}` and TCP services use `tcp-services/<name>/{external_port,internal_port}`.
/// Each service becomes a backend, plus a route or a frontend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ServicesSource {
    /// The key prefix, such as `/haproxy-prod`.
    pub prefix: String,
    /// The frontend that receives the routes of HTTP services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frontend: Option<String>,
    /// The frontend for services that have a certificate. Its TLS binds serve the certificates. Defaults to `frontend`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_frontend: Option<String>,
    /// Whether to remove `url_beg` from the path before forwarding a request to the service.
    #[serde(default)]
    pub strip_prefix: bool,
    /// A DNS suffix, such as `.internal`. A service's servers are found by resolving the service name plus this suffix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain_suffix: Option<String>,
    /// The DNS record type to query for a service's servers.
    #[serde(default)]
    pub record: DnsRecord,
    /// The name servers to query. Defaults to the agent's system resolvers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resolvers: Vec<Resolver>,
    /// Whether to allow loopback addresses, which refer to each load balancer's own machine. By default, they are rejected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub loopback: bool,
}
