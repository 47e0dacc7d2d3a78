//! The addresses that this machine has, as Linux tells them in `/proc/net`.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// All of them, but for those on loopback, and link-local ones, which come and go with each container.
pub fn machine_addresses() -> BTreeSet<IpAddr> {
    let read = |file| fs::read_to_string(file).unwrap_or_default();
    let (four, six) = (read("/proc/net/fib_trie"), read("/proc/net/if_inet6"));
    let four = of_routes(&four).into_iter();
    let four = four.filter(|four| !four.is_loopback() && !four.is_link_local());
    let six = of_interfaces(&six).into_iter();
    let six = six.filter(|six| !six.is_loopback() && !six.is_unicast_link_local());
    four.map(IpAddr::from)
        .chain(six.map(IpAddr::from))
        .collect()
}

/// The networks that the machine is in, with their lengths and interfaces.
pub struct Networks(Vec<(IpAddr, u8, String)>);

impl Networks {
    /// Reads them from `/proc/net`.
    pub fn read() -> Self {
        let read = |file| fs::read_to_string(file).unwrap_or_default();
        Self::of(&read("/proc/net/route"), &read("/proc/net/if_inet6"))
    }

    fn of(routes: &str, interfaces: &str) -> Self {
        let four = routes.lines().filter_map(|line| {
            let fields: Vec<_> = line.split_whitespace().collect();
            let [name, to, gateway, .., mask, _, _, _] = *fields.as_slice() else {
                return None;
            };
            let number = |text| Some(u32::from_str_radix(text, 16).ok()?.swap_bytes());
            let length = number(mask)?.leading_ones().try_into().ok()?;
            let is_near = number(gateway)? == 0 && length > 0;
            is_near.then_some((Ipv4Addr::from(number(to)?).into(), length, name.to_owned()))
        });
        let six = interfaces.lines().filter_map(|line| {
            let fields: Vec<_> = line.split_whitespace().collect();
            let [address, _, length, _, _, name] = *fields.as_slice() else {
                return None;
            };
            let address = u128::from_str_radix(address, 16).ok()?;
            let length = u8::from_str_radix(length, 16).ok()?;
            Some((Ipv6Addr::from(address).into(), length, name.to_owned()))
        });
        let is_plain = |name: &str| {
            name != "lo"
                && name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c))
        };
        Self(
            four.chain(six)
                .filter(|(.., name)| is_plain(name))
                .collect(),
        )
    }

    /// The interface in whose network `address` is; of several, the one of the smallest.
    pub fn interface(&self, address: IpAddr) -> Option<&str> {
        let has_it = |(network, length, _): &&(IpAddr, u8, String)| match (address, network) {
            (IpAddr::V4(one), IpAddr::V4(other)) => {
                *length < 32
                    && (one.to_bits() ^ other.to_bits()).leading_zeros() >= (*length).into()
            }
            (IpAddr::V6(one), IpAddr::V6(other)) => {
                *length < 128
                    && (one.to_bits() ^ other.to_bits()).leading_zeros() >= (*length).into()
            }
            _ => false,
        };
        let found = self
            .0
            .iter()
            .filter(has_it)
            .max_by_key(|(_, length, _)| *length);
        found.map(|(.., name)| &**name)
    }
}

/// Addresses of IPv4: each leaf of the tree of routes that leads to the machine alone.
fn of_routes(tree: &str) -> Vec<Ipv4Addr> {
    let (mut leaf, mut own) = (None::<Ipv4Addr>, Vec::new());
    for line in tree.lines().map(str::trim) {
        match line.strip_prefix("|-- ") {
            Some(address) => leaf = address.parse().ok(),
            None if line == "/32 host LOCAL" => own.extend(leaf),
            None => {}
        }
    }
    own
}

/// Addresses of IPv6: the first word of each line, in hexadecimal.
fn of_interfaces(table: &str) -> Vec<Ipv6Addr> {
    let words = table.lines().filter_map(|line| line.split(' ').next());
    let addresses = words.filter_map(|word| u128::from_str_radix(word, 16).ok());
    addresses.map(Ipv6Addr::from_bits).collect()
}

/// Whether the machine has `address`, though programs may be let listen on others too (`ip_nonlocal_bind`): it sends from there to itself.
pub fn has_address(address: IpAddr) -> bool {
    source_for(SocketAddr::new(address, 9)) == Some(address)
}

/// From which address the machine would send to `other`. Nothing is sent.
pub fn source_for(other: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match other {
        SocketAddr::V4(_) => std::net::Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => std::net::Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(other).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_in_the_network_of_an_interface() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                      eth0\t00000000\t010200C0\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                      eth0\t000200C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n\
                      eth1\t800200C0\t00000000\t0001\t0\t0\t0\t80FFFFFF\t0\t0\t0\n";
        let interfaces = "20010db8000000000000000000000007 04 40 00 82     eth2\n\
                          20010db800000001000000000000000a 04 80 00 a2     eth3\n\
                          00000000000000000000000000000001 01 80 10 80       lo\n";
        let networks = Networks::of(routes, interfaces);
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
    fn addresses_are_read_as_linux_tells_them() {
        let tree = "Local:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 192.0.2.0\n        /24 link UNICAST\n     |-- 192.0.2.2\n        /32 host LOCAL\n     |-- 192.0.2.255\n        /32 link BROADCAST\n";
        assert_eq!(of_routes(tree), [Ipv4Addr::new(192, 0, 2, 2)]);
        let table = "20010db8000000000000000000000007 04 40 00 82     eth0\n?\n";
        let expected: Ipv6Addr = "2001:db8::7".parse().unwrap();
        assert_eq!(of_interfaces(table), [expected]);
        assert!(
            machine_addresses()
                .iter()
                .all(|address| !address.is_loopback())
        );
    }
}
