//! The `dns` section of a spec: the DNS records that point to the nodes in service.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::TimeSpan;
use super::time::deserialize_seconds;
use crate::name::NodeId;

/// DNS records that point to the fleet's nodes. Without `records`, nothing is published.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Publication {
    /// The DNS names that the leader keeps in sync with the nodes in service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub records: Vec<PublishedName>,
    /// The handling of records that were changed outside hafleet.
    pub drift: Drift,
    /// How long a leader without a quorum must see no changes by another leader before it takes over a DNS name or
    /// moves an Elastic IP.
    pub lease_ttl: TimeSpan,
    /// The maximum number of Route 53 API requests per second for managing records. AWS allows 10 per account.
    pub requests_per_second: u16,
}

impl Default for Publication {
    fn default() -> Self {
        Self {
            records: Vec::new(),
            drift: Drift::default(),
            lease_ttl: TimeSpan::from_secs(60),
            requests_per_second: 5,
        }
    }
}

/// The handling of DNS records that were changed outside hafleet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Drift {
    /// Reverts external changes.
    #[default]
    Repair,
    /// Reports external changes without reverting them.
    Report,
}

/// A DNS name that resolves to the fleet's nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PublishedName {
    /// The zone name, or the Route 53 zone ID. The ID is required if a public and a private zone share the name.
    pub zone: String,
    /// The DNS name to publish. Must be within the zone.
    pub name: String,
    /// The DNS provider that hosts the zone.
    #[serde(default)]
    pub provider: DnsProvider,
    /// The TTL, which limits how long resolvers may cache the records.
    #[serde(
        default = "PublishedName::default_ttl",
        deserialize_with = "deserialize_seconds"
    )]
    pub ttl: TimeSpan,
    /// The node addresses to publish, as A or AAAA records depending on the address family.
    #[serde(default = "PublishedName::default_addresses")]
    pub addresses: Vec<NodeAddress>,
    /// The VIPs to publish under this name. The DNS controller sets this field; users cannot.
    #[serde(skip)]
    pub vips: BTreeSet<IpAddr>,
    /// The routing policy that distributes clients across the nodes.
    #[serde(default)]
    pub routing: Routing,
    /// The minimum number of published nodes. If fewer nodes are in service, the last published nodes stay in DNS.
    #[serde(default = "PublishedName::default_min_published")]
    pub min_published: u32,
    /// Route 53 health checks, one per node, so that DNS failover works even if all agents are down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check: Option<DnsHealthCheck>,
    /// Additional names in the same zone that point to this name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<DnsAlias>,
}

impl PublishedName {
    fn default_ttl() -> TimeSpan {
        TimeSpan::from_secs(30)
    }

    fn default_addresses() -> Vec<NodeAddress> {
        vec![NodeAddress::Public]
    }

    fn default_min_published() -> u32 {
        1
    }
}

/// The DNS provider that hosts a zone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DnsProvider {
    /// Amazon Route 53.
    #[default]
    Route53,
    /// Any name server that accepts dynamic updates (RFC 2136).
    Rfc2136(Rfc2136),
}

impl DnsProvider {
    /// Returns the Route 53 zone ID in `zone`, or `None` if `zone` is a zone name. Other providers have no zone IDs.
    ///
    /// An ID consists of uppercase letters and digits. It is recognised by a leading `Z`, or by the prefix
    /// `/hostedzone/`. That prefix is not part of the result.
    pub fn zone_id<'a>(&self, zone: &'a str) -> Option<&'a str> {
        let after_prefix = zone.strip_prefix("/hostedzone/");
        let id = after_prefix.unwrap_or(zone);
        let is_id = (2..=32).contains(&id.len())
            && (after_prefix.is_some() || id.starts_with('Z'))
            && id
                .chars()
                .all(|c| c.is_ascii_uppercase() || c.is_ascii_digit());
        (*self == Self::Route53 && is_id).then_some(id)
    }
}

/// A name server that accepts dynamic updates. The TSIG key is set in the agent configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Rfc2136 {
    /// The address and port of the zone's primary name server.
    #[schemars(with = "String")]
    pub server: SocketAddr,
    /// The name of the TSIG key in the agent configuration. If omitted, updates are unsigned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

/// The type of node address to publish.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum NodeAddress {
    /// The node's public address.
    Public,
    /// The node's private address.
    Private,
    /// The node's IPv6 address.
    Ipv6,
    /// The spec's virtual IPs (VIPs). They are published regardless of which node holds them.
    #[serde(rename = "moving")]
    Vip,
}

/// The policy that distributes clients across the nodes (Route 53 Developer Guide, "Choosing a routing policy").
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Routing {
    /// One record set with the addresses of all nodes.
    #[default]
    Simple,
    /// One record set per node. Responses contain up to eight healthy records.
    Multivalue,
    /// One record set per node, with the node's weight. A drained node has weight 0.
    Weighted,
    /// Active/passive failover: the other nodes receive traffic only when the primary nodes are unavailable. Requires
    /// `health_check`.
    Failover {
        /// The nodes that receive traffic while they are healthy.
        primary: Vec<NodeId>,
    },
}

/// A health check run by Route 53.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DnsHealthCheck {
    /// The TCP port to check.
    pub port: u16,
    /// The path to request over HTTP. If omitted, the check only opens a TCP connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The interval between checks: 10s or 30s. AWS charges more for 10s.
    #[serde(
        default = "DnsHealthCheck::default_interval",
        deserialize_with = "deserialize_seconds"
    )]
    pub interval: TimeSpan,
    /// The number of consecutive failed checks that mark a node unhealthy, 1 to 10.
    #[serde(default = "DnsHealthCheck::default_fall")]
    pub fall: u16,
}

impl DnsHealthCheck {
    fn default_interval() -> TimeSpan {
        TimeSpan::from_secs(10)
    }

    fn default_fall() -> u16 {
        3
    }
}

/// An additional DNS name that points to a published name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DnsAlias {
    /// The DNS name of the alias.
    pub name: String,
    /// The record type of the alias.
    #[serde(default, rename = "type")]
    pub alias_type: DnsAliasType,
}

/// The record type of a DNS alias.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DnsAliasType {
    /// A CNAME record. Not allowed at the zone apex.
    #[default]
    Cname,
    /// A Route 53 alias record.
    Alias,
}
