//! The `addresses` section of a spec: VIPs and Elastic IPs.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de};

use super::{Network, Spec, TimeSpan};
use crate::ParseValueError;

/// A virtual IP (VIP) in the nodes' own network, or an AWS Elastic IP. One node holds it at a time, and it fails over when that
/// node is drained or fails.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "MovingAddress")]
pub struct FloatingIp {
    /// An IPv4 or IPv6 VIP, in one of the nodes' subnets unless `interface` is set. keepalived handles its failover.
    #[serde(
        default,
        deserialize_with = "deserialize_ip",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(with = "Option<String>")]
    pub ip: Option<IpAddr>,
    /// The VRRP virtual router ID, 1 to 255, which distinguishes this VIP from others in the same network. Defaults to the last
    /// byte of the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<u8>,
    /// The network interface for the VIP and its VRRP advertisements. Defaults to the interface whose subnet contains the VIP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// Whether to send VRRP advertisements to each load balancer instead of by multicast.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unicast: bool,
    /// The time between VRRP advertisements, from 100ms to 30s. Failover takes a little over three intervals. Defaults to 300ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advert_interval: Option<TimeSpan>,
    /// The allocation ID of an Elastic IP. The leader handles its failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elastic_ip: Option<String>,
    /// Restricts which secondary private IPs the Elastic IP may be associated with, as IPv4 addresses or CIDRs.
    /// Defaults to all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub private_ips: Vec<Network>,
}

impl FloatingIp {
    /// The maximum number of VIPs. It is limited because a node reports all of its VIPs in a single gossip message.
    pub const MAX_VIPS: usize = 12;

    pub const DEFAULT_ADVERT_INTERVAL: TimeSpan = TimeSpan::from_millis(300);

    /// Returns whether `name` is a valid Linux interface name that needs no quoting, other than `lo`.
    pub fn is_usable_interface(name: &str) -> bool {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
        name != "lo" && (1..=15).contains(&name.len()) && name.chars().all(is_plain)
    }

    /// Returns the VIP and its VRRP virtual router ID (never 0 in a valid spec), or `None` for an Elastic IP.
    pub fn virtual_router(&self) -> Option<(IpAddr, u8)> {
        let ip = self.ip?;
        let last_byte = match ip {
            IpAddr::V4(ip) => ip.octets()[3],
            IpAddr::V6(ip) => ip.octets()[15],
        };
        Some((ip, self.id.unwrap_or(last_byte)))
    }
}

impl Spec {
    /// Returns each VIP with its VRRP virtual router ID.
    pub fn virtual_routers(&self) -> impl Iterator<Item = (IpAddr, u8)> {
        let addresses = self.addresses.iter();
        addresses.filter_map(FloatingIp::virtual_router)
    }

    /// Returns the allocation IDs of the Elastic IPs.
    pub fn elastic_ips(&self) -> impl Iterator<Item = &str> {
        let addresses = self.addresses.iter();
        addresses.filter_map(|address| address.elastic_ip.as_deref())
    }
}

fn deserialize_ip<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<IpAddr>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let reason = "is not an IP address: use one without a prefix length or port, such as 192.0.2.10 or 2001:db8::10";
    let ip = text
        .parse()
        .map_err(|_| ParseValueError::new(&text, reason));
    ip.map(Some).map_err(de::Error::custom)
}
