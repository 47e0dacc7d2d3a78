//! IP addresses and CIDRs in canonical form, for matching clients.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use schemars::JsonSchema;

use crate::ParseValueError;

crate::serde_as_text!(Network);

const IPV4_MAPPED_PREFIX_LEN: u8 = 96;

/// An IP address or CIDR: `192.0.2.7`, `10.0.0.0/8` or `2001:db8::/32`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema)]
#[schemars(
    with = "String",
    description = "An IPv4 or IPv6 address, or a CIDR such as 10.0.0.0/8.",
    extend("examples" = ["192.0.2.7", "10.0.0.0/8", "2001:db8::/32"])
)]
pub struct Network(IpNet);

impl Network {
    /// All IPv4 addresses and all IPv6 addresses.
    pub const ALL: [Self; 2] = [
        Self(IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0))),
        Self(IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 0))),
    ];

    /// Returns the first address of the network.
    pub fn address(&self) -> IpAddr {
        self.0.addr()
    }

    /// Returns the first and the last address as IPv6 numbers. IPv4 addresses are mapped into `::ffff:0:0/96`.
    pub fn bounds(&self) -> (u128, u128) {
        let number = |address| match address {
            IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
            IpAddr::V6(address) => address.to_bits(),
        };
        (number(self.0.network()), number(self.0.broadcast()))
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }

    /// Returns whether each address of `other` is in this network.
    pub fn includes(&self, other: &Self) -> bool {
        self.0.contains(&other.0)
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self.0.contains(&other.0.addr()) || other.0.contains(&self.0.addr())
    }

    /// Returns whether the prefix is shorter than `v4` bits for an IPv4 network, or `v6` bits for an IPv6 network.
    pub fn is_wider_than(&self, v4: u8, v6: u8) -> bool {
        match self.0 {
            IpNet::V4(net) => net.prefix_len() < v4,
            IpNet::V6(net) => net.prefix_len() < v6,
        }
    }

    /// Returns the networks that contain this one, narrowest first.
    pub fn supernets(&self) -> impl Iterator<Item = Self> + use<> {
        std::iter::successors(self.0.supernet(), IpNet::supernet).map(Self)
    }

    /// Returns whether the network matches every IPv4 client. HAProxy also matches IPv4 clients against the IPv4-mapped
    /// IPv6 range (`::ffff:0:0/96`), so a network that contains this range counts too.
    pub fn contains_all_of_ipv4(&self) -> bool {
        let first_and_last = [Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST];
        let contains_as_ipv4 = |address: &Ipv4Addr| self.contains((*address).into());
        let contains_as_mapped =
            |address: &Ipv4Addr| self.contains(address.to_ipv6_mapped().into());
        first_and_last.iter().all(contains_as_ipv4) || first_and_last.iter().all(contains_as_mapped)
    }

    /// Widens an IPv6 address to its /64, because a client can usually pick any address in that subnet.
    #[must_use]
    pub fn widen_to_client(self) -> Self {
        match self.0 {
            IpNet::V6(net) if net.prefix_len() > 64 => {
                let subnet = ipnet::Ipv6Net::new(net.addr(), 64);
                Self(subnet.map_or(self.0, |subnet| IpNet::V6(subnet.trunc())))
            }
            _ => self,
        }
    }
}

impl From<IpNet> for Network {
    /// Clears the host bits, and converts IPv4-mapped networks to IPv4. Dual-stack programs log IPv4 clients in the
    /// mapped form, such as `::ffff:192.0.2.7`.
    fn from(net: IpNet) -> Self {
        if let IpNet::V6(net) = net
            && let Some(address) = net.addr().to_ipv4_mapped()
            && let Some(length) = net.prefix_len().checked_sub(IPV4_MAPPED_PREFIX_LEN)
            && let Ok(mapped) = IpNet::new(address.into(), length)
        {
            return Self(mapped.trunc());
        }
        Self(net.trunc())
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.prefix_len() == self.0.max_prefix_len() {
            true => self.0.addr().fmt(f),
            false => self.0.fmt(f),
        }
    }
}

impl FromStr for Network {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        let text = text.trim();
        let address = text.parse::<IpAddr>().map(IpNet::from);
        let network = address.or_else(|_| text.parse::<IpNet>());
        let invalid = |_| {
            ParseValueError::new(
                text,
                "is not an IP address or CIDR: use an address such as 192.0.2.7, or a CIDR such as \
                 10.0.0.0/8 or 2001:db8::/32",
            )
        };
        network.map(Self::from).map_err(invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_compared_and_ipv6_clients_widen_to_their_subnet() {
        let network = |text: &str| text.parse::<Network>().unwrap();
        assert!(network("10.0.0.0/8").overlaps(&network("10.1.2.3")));
        assert!(network("10.1.2.3").overlaps(&network("10.0.0.0/8")));
        assert!(!network("10.0.0.0/8").overlaps(&network("11.0.0.0/8")));
        assert!(!network("10.0.0.0/8").overlaps(&network("::/0")));
        assert!(network("10.0.0.0/7").is_wider_than(8, 32));
        assert!(!network("2001:db8::/32").is_wider_than(8, 32));
        for (client, expected) in [
            ("192.0.2.7", "192.0.2.7"),
            ("::ffff:192.0.2.7", "192.0.2.7"),
            ("::ffff:192.0.2.0/120", "192.0.2.0/24"),
            ("2001:db8::7", "2001:db8::/64"),
            ("2001:db8::/32", "2001:db8::/32"),
        ] {
            assert_eq!(network(client).widen_to_client(), network(expected));
        }
    }

    #[test]
    fn network_is_canonicalized() {
        for (text, canonical) in [
            ("192.0.2.7", "192.0.2.7"),
            ("192.0.2.7/32", "192.0.2.7"),
            ("10.1.2.3/8", "10.0.0.0/8"),
            ("2001:DB8::1/32", "2001:db8::/32"),
            ("::ffff:192.0.2.7", "192.0.2.7"),
        ] {
            assert_eq!(text.parse::<Network>().unwrap().to_string(), canonical);
        }
        for text in [
            "",
            "10.0.0.0/33",
            "example.com",
            "10.0.0.1:80",
            "10.0.0.0/8 x",
        ] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
    }
}
