//! The `addresses` section of a spec: VIPs and Elastic IPs.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de};

use super::Spec;
use crate::ParseValueError;

/// A virtual IP (VIP) in the nodes' own network, or an AWS Elastic IP. One node holds it at a time, and it fails over when that
/// node is drained or fails.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MovingAddress {
    /// An IPv4 or IPv6 VIP in one of the nodes' subnets. keepalived handles its failover.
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
    /// The allocation ID of an Elastic IP. The leader handles its failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elastic_ip: Option<String>,
}

impl MovingAddress {
    /// The maximum number of VIPs. It is limited because a node reports all of its VIPs in a single gossip message.
    pub const MAX_VIPS: usize = 12;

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
        addresses.filter_map(MovingAddress::virtual_router)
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
