//! This machine's addresses and networks, read from Linux's `/proc/net`.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Returns this machine's addresses, except loopback addresses and link-local ones, which change with every container.
pub fn machine_addresses() -> BTreeSet<IpAddr> {
    let read = |file| fs::read_to_string(file).unwrap_or_default();
    let (ipv4, ipv6) = (read("/proc/net/fib_trie"), read("/proc/net/if_inet6"));
    let ipv4 = parse_fib_trie(&ipv4).into_iter();
    let ipv4 = ipv4.filter(|ipv4| !ipv4.is_loopback() && !ipv4.is_link_local());
    let ipv6 = parse_if_inet6(&ipv6).into_iter();
    let ipv6 = ipv6.filter(|ipv6| !ipv6.is_loopback() && !ipv6.is_unicast_link_local());
    ipv4.map(IpAddr::from)
        .chain(ipv6.map(IpAddr::from))
        .collect()
}

/// The networks to which this machine is directly connected.
pub struct Networks(Vec<ConnectedNetwork>);

struct ConnectedNetwork {
    address: IpAddr,
    prefix_len: u8,
    interface: String,
}

impl ConnectedNetwork {
    fn contains(&self, address: IpAddr) -> bool {
        let (common_prefix_len, address_bits) = match (address, self.address) {
            (IpAddr::V4(target), IpAddr::V4(network)) => {
                ((target.to_bits() ^ network.to_bits()).leading_zeros(), 32)
            }
            (IpAddr::V6(target), IpAddr::V6(network)) => {
                ((target.to_bits() ^ network.to_bits()).leading_zeros(), 128)
            }
            _ => return false,
        };
        let is_single_host = self.prefix_len >= address_bits;
        !is_single_host && common_prefix_len >= u32::from(self.prefix_len)
    }
}

impl Networks {
    pub fn read() -> Self {
        let read = |file| fs::read_to_string(file).unwrap_or_default();
        Self::parse(&read("/proc/net/route"), &read("/proc/net/if_inet6"))
    }

    fn parse(routes: &str, interfaces: &str) -> Self {
        let ipv4 = routes.lines().filter_map(|line| {
            let fields: Vec<_> = line.split_whitespace().collect();
            // The columns after the mask are MTU, window and IRTT. Addresses are little-endian hexadecimal.
            let [name, destination, gateway, .., mask, _, _, _] = *fields.as_slice() else {
                return None;
            };
            let parse_hex = |text| Some(u32::from_str_radix(text, 16).ok()?.swap_bytes());
            let prefix_len: u8 = parse_hex(mask)?.leading_ones().try_into().ok()?;
            let is_on_link = parse_hex(gateway)? == 0 && prefix_len > 0;
            is_on_link.then_some(ConnectedNetwork {
                address: Ipv4Addr::from(parse_hex(destination)?).into(),
                prefix_len,
                interface: name.to_owned(),
            })
        });
        let ipv6 = interfaces.lines().filter_map(|line| {
            let fields: Vec<_> = line.split_whitespace().collect();
            // The columns are address, interface index, prefix length, scope, flags and name.
            let [address, _, prefix_len, _, _, name] = *fields.as_slice() else {
                return None;
            };
            let address = u128::from_str_radix(address, 16).ok()?;
            let prefix_len = u8::from_str_radix(prefix_len, 16).ok()?;
            Some(ConnectedNetwork {
                address: Ipv6Addr::from(address).into(),
                prefix_len,
                interface: name.to_owned(),
            })
        });
        let is_usable_name = |name: &str| {
            name != "lo"
                && name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c))
        };
        Self(
            ipv4.chain(ipv6)
                .filter(|network| is_usable_name(&network.interface))
                .collect(),
        )
    }

    /// Returns the interface whose network contains `address`. The longest prefix wins; /32 and /128 are ignored.
    pub fn interface(&self, address: IpAddr) -> Option<&str> {
        let matching = self.0.iter().filter(|network| network.contains(address));
        let best_match = matching.max_by_key(|network| network.prefix_len);
        best_match.map(|network| network.interface.as_str())
    }
}

/// Extracts the local IPv4 addresses from `/proc/net/fib_trie`: the `|-- ADDRESS` leaves that are followed by `/32 host LOCAL`.
fn parse_fib_trie(tree: &str) -> Vec<Ipv4Addr> {
    let (mut leaf, mut local) = (None::<Ipv4Addr>, Vec::new());
    for line in tree.lines().map(str::trim) {
        match line.strip_prefix("|-- ") {
            Some(address) => leaf = address.parse().ok(),
            None if line == "/32 host LOCAL" => local.extend(leaf),
            None => {}
        }
    }
    local
}

/// Extracts the IPv6 addresses from `/proc/net/if_inet6`, where each line starts with one in hexadecimal.
fn parse_if_inet6(table: &str) -> Vec<Ipv6Addr> {
    let fields = table.lines().filter_map(|line| line.split(' ').next());
    let addresses = fields.filter_map(|field| u128::from_str_radix(field, 16).ok());
    addresses.map(Ipv6Addr::from_bits).collect()
}

/// Returns whether `address` is assigned to this machine. A successful bind proves nothing with `ip_nonlocal_bind`, so
/// this checks that the kernel uses `address` as the source of packets sent to it.
pub fn has_address(address: IpAddr) -> bool {
    // Port 9 is the discard service, but any port would do.
    source_for(SocketAddr::new(address, 9)) == Some(address)
}

/// Returns the source address that the kernel would use to reach `destination`. No packet is sent.
pub fn source_for(destination: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match destination {
        SocketAddr::V4(_) => std::net::Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => std::net::Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(destination).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_is_chosen_by_longest_prefix() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                      eth0\t00000000\t010200C0\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                      eth0\t000200C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n\
                      eth1\t800200C0\t00000000\t0001\t0\t0\t0\t80FFFFFF\t0\t0\t0\n";
        let interfaces = "20010db8000000000000000000000007 04 40 00 82     eth2\n\
                          20010db800000001000000000000000a 04 80 00 a2     eth3\n\
                          00000000000000000000000000000001 01 80 10 80       lo\n";
        let networks = Networks::parse(routes, interfaces);
        for (address, interface) in [
            ("192.0.2.10", Some("eth0")),
            ("192.0.2.130", Some("eth1")),
            ("198.51.100.1", None),
            ("2001:db8::a", Some("eth2")),
            ("2001:db8:0:1::a", None),
        ] {
            assert_eq!(
                networks.interface(address.parse().unwrap()),
                interface,
                "{address}"
            );
        }
    }

    #[test]
    fn parses_addresses_from_proc_net() {
        let tree = "Local:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 192.0.2.0\n        /24 link UNICAST\n     |-- 192.0.2.2\n        /32 host LOCAL\n     |-- 192.0.2.255\n        /32 link BROADCAST\n";
        assert_eq!(parse_fib_trie(tree), [Ipv4Addr::new(192, 0, 2, 2)]);
        let table = "20010db8000000000000000000000007 04 40 00 82     eth0\n?\n";
        let expected: Ipv6Addr = "2001:db8::7".parse().unwrap();
        assert_eq!(parse_if_inet6(table), [expected]);
        assert!(
            machine_addresses()
                .iter()
                .all(|address| !address.is_loopback())
        );
    }
}
