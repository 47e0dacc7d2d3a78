//! This machine's addresses, interfaces and networks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use hafleet_kit::LocalAddresses;
use hafleet_model::report::ReservedAddress;
use hafleet_model::spec::FloatingIp;

/// The number of routes per address family that are searched for gateways and on-link networks. A machine that runs BGP
/// can have a million routes, which take seconds to read.
const MAX_ROUTES: usize = 256;

/// This machine's addresses, the networks to which it is directly connected, and its gateways.
pub struct Networks {
    addresses: LocalAddresses,
    connected: Vec<ConnectedNetwork>,
    gateways: Vec<IpAddr>,
    interfaces: Vec<String>,
}

struct ConnectedNetwork {
    /// Any address in the network.
    address: IpAddr,
    prefix_len: u8,
    interface: String,
}

impl ConnectedNetwork {
    /// Returns the network's first and last address.
    fn bounds(&self) -> (IpAddr, IpAddr) {
        let prefix_len = u32::from(self.prefix_len);
        match self.address {
            IpAddr::V4(address) => {
                let host_mask = Ipv4Addr::from_bits(u32::MAX.unbounded_shr(prefix_len));
                ((address & !host_mask).into(), (address | host_mask).into())
            }
            IpAddr::V6(address) => {
                let host_mask = Ipv6Addr::from_bits(u128::MAX.unbounded_shr(prefix_len));
                ((address & !host_mask).into(), (address | host_mask).into())
            }
        }
    }

    fn host_bits(&self) -> u8 {
        let address_bits: u8 = if self.address.is_ipv4() { 32 } else { 128 };
        address_bits.saturating_sub(self.prefix_len)
    }

    /// Returns whether `address` is in the network. Always `false` for a single-address network (/32 or /128).
    fn contains(&self, address: IpAddr) -> bool {
        let (first, last) = self.bounds();
        self.host_bits() > 0 && (first..=last).contains(&address)
    }
}

impl Networks {
    /// Reads the networks from the kernel.
    ///
    /// # Errors
    /// Fails for lack of file descriptors, for example.
    pub fn read() -> io::Result<Self> {
        let addresses = LocalAddresses::read()?;
        let names = addresses.interface_names()?;
        let routes = [read_routes("route")?, read_routes("ipv6_route")?];
        Ok(Self::parse(
            addresses,
            &names,
            &routes,
            &fs::read_to_string("/proc/net/dev")?,
        ))
    }

    /// Combines the `addresses`, the `names` of their interfaces, the routes and the content of `/proc/net/dev`.
    fn parse(
        addresses: LocalAddresses,
        names: &BTreeMap<u32, String>,
        [ipv4_routes, ipv6_routes]: &[Vec<String>; 2],
        devices: &str,
    ) -> Self {
        let (mut connected, mut gateways) = (Vec::new(), Vec::new());
        for (network, gateway) in ipv4_routes.iter().filter_map(|line| parse_ipv4_route(line)) {
            // A route without a gateway leads to a directly connected network, unless it is a default route.
            if !gateway.is_unspecified() {
                gateways.push(gateway.into());
            } else if network.prefix_len > 0 {
                connected.push(network);
            }
        }
        // IPv4 routes are preferred to addresses, because they omit the interfaces that are down.
        let has_all_routes = ipv4_routes.len() < MAX_ROUTES;
        for address in &addresses.0 {
            if (address.ip.is_ipv6() || !has_all_routes)
                && let Some(interface) = names.get(&address.interface_index)
            {
                connected.push(ConnectedNetwork {
                    address: address.ip,
                    prefix_len: address.prefix_len,
                    interface: interface.clone(),
                });
            }
        }
        connected.retain(|network| FloatingIp::is_usable_interface(&network.interface));
        gateways.extend(
            ipv6_routes
                .iter()
                .filter_map(|line| parse_ipv6_gateway(line)),
        );
        let interfaces = devices.lines().filter_map(|line| line.split_once(':'));
        Self {
            addresses,
            connected,
            gateways,
            interfaces: interfaces.map(|(name, _)| name.trim().to_owned()).collect(),
        }
    }

    /// Returns whether `address` is assigned to this machine.
    pub fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.contains(address)
    }

    /// Returns this machine's addresses, except loopback and link-local addresses. Link-local addresses are omitted
    /// because they change whenever a container starts or stops.
    pub fn machine_addresses(&self) -> BTreeSet<IpAddr> {
        let addresses = self.addresses.0.iter().map(|address| address.ip);
        addresses
            .filter(|ip| !ip.is_loopback() && !is_link_local(*ip))
            .collect()
    }

    /// Returns the interface whose network contains `address`. The longest prefix wins; /32 and /128 are ignored.
    pub fn interface(&self, address: IpAddr) -> Option<&str> {
        let matching = self
            .connected
            .iter()
            .filter(|network| network.contains(address));
        let best_match = matching.max_by_key(|network| network.prefix_len);
        best_match.map(|network| network.interface.as_str())
    }

    /// Returns the interface on which this machine can hold `vip`, or `None` if the machine has no such interface.
    ///
    /// If `vip` names an interface, that interface is used. Otherwise the interface's network must contain the VIP.
    pub fn interface_for(&self, vip: &FloatingIp) -> Option<&str> {
        match &vip.interface {
            Some(name) => self
                .interfaces
                .iter()
                .find(|known| *known == name)
                .map(String::as_str),
            None => self.interface(vip.ip?),
        }
    }

    /// Returns the addresses that must not be used as VIPs: the gateways and each subnet's first and last address.
    /// Link-local addresses are omitted.
    pub fn reserved_addresses(&self) -> BTreeMap<IpAddr, ReservedAddress> {
        // A point-to-point subnet (/31 or /127) reserves neither of its two addresses.
        let subnets = self
            .connected
            .iter()
            .filter(|network| network.host_bits() > 1);
        let bounds = subnets
            .map(ConnectedNetwork::bounds)
            .flat_map(|(first, last)| {
                [
                    (first, ReservedAddress::FirstInSubnet),
                    (last, ReservedAddress::LastInSubnet),
                ]
            });
        let gateways = self
            .gateways
            .iter()
            .map(|gateway| (*gateway, ReservedAddress::Gateway));
        let reserved = bounds.chain(gateways);
        reserved
            .filter(|(address, _)| !is_link_local(*address))
            .collect()
    }
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// Returns the first [`MAX_ROUTES`] lines of the file `name` in `/proc/net`.
fn read_routes(name: &str) -> io::Result<Vec<String>> {
    match File::open(format!("/proc/net/{name}")) {
        // IPv6 may be disabled.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        file => BufReader::new(file?).lines().take(MAX_ROUTES).collect(),
    }
}

/// Parses a line of `/proc/net/route` into the route's destination and gateway.
fn parse_ipv4_route(line: &str) -> Option<(ConnectedNetwork, Ipv4Addr)> {
    let fields: Vec<_> = line.split_whitespace().collect();
    // The columns after the mask are MTU, window and IRTT. Addresses are little-endian hexadecimal.
    let [name, destination, gateway, .., mask, _, _, _] = *fields.as_slice() else {
        return None;
    };
    let parse_hex = |text| Some(u32::from_str_radix(text, 16).ok()?.swap_bytes());
    let network = ConnectedNetwork {
        address: Ipv4Addr::from(parse_hex(destination)?).into(),
        prefix_len: parse_hex(mask)?.leading_ones().try_into().ok()?,
        interface: name.to_owned(),
    };
    Some((network, parse_hex(gateway)?.into()))
}

/// Parses the next hop from a line of `/proc/net/ipv6_route`, where it is the fifth column.
fn parse_ipv6_gateway(line: &str) -> Option<IpAddr> {
    let next_hop = u128::from_str_radix(line.split_whitespace().nth(4)?, 16).ok()?;
    (next_hop != 0).then(|| Ipv6Addr::from(next_hop).into())
}

/// Returns the source address that the kernel would use to reach `destination`. No packet is sent.
pub fn source_for(destination: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match destination {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(destination).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use hafleet_kit::addresses::InterfaceAddress;

    use super::*;

    fn networks() -> Networks {
        networks_with_routes(0)
    }

    /// Returns a machine with 192.0.2.0/24 on eth0, 192.0.2.128/25 on eth1, 2001:db8::/64 on eth2 and a /128 on eth3.
    /// Its gateways are 192.0.2.1 and 2001:db8::1. eth4 has an address in 198.51.100.0/24, but no route is listed for it.
    fn networks_with_routes(further_routes: usize) -> Networks {
        let routes = [
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT",
            "eth0\t00000000\t010200C0\t0003\t0\t0\t0\t00000000\t0\t0\t0",
            "eth0\t000200C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0",
            "eth1\t800200C0\t00000000\t0001\t0\t0\t0\t80FFFFFF\t0\t0\t0",
        ];
        let mut routes = routes.map(String::from).to_vec();
        routes.extend(vec![routes[1].clone(); further_routes]);
        let ipv6_routes =
            vec!["0 00 0 00 20010db8000000000000000000000001 400 1 0 3 eth2".to_owned()];
        let addresses = [
            ("127.0.0.1", 8, 9),
            ("fe80::7", 64, 2),
            ("2001:db8::7", 64, 2),
            ("2001:db8:0:1::a", 128, 3),
            ("198.51.100.7", 24, 4),
        ];
        let addresses = addresses.map(|(ip, prefix_len, interface_index)| InterfaceAddress {
            ip: ip.parse().unwrap(),
            prefix_len,
            interface_index,
            is_tentative: false,
        });
        let names = (2..=4)
            .map(|index| (index, format!("eth{index}")))
            .collect();
        Networks::parse(
            LocalAddresses(addresses.into()),
            &names,
            &[routes, ipv6_routes],
            "",
        )
    }

    #[test]
    fn addresses_show_the_networks_if_the_routing_table_is_large() {
        let networks = networks_with_routes(MAX_ROUTES);
        assert_eq!(networks.interface([198, 51, 100, 1].into()), Some("eth4"));
    }

    #[test]
    fn gateways_and_subnet_bounds_are_reserved() {
        let reserved = networks().reserved_addresses();
        let reserved: Vec<_> = reserved.keys().map(ToString::to_string).collect();
        assert_eq!(
            reserved.join(" "),
            "192.0.2.0 192.0.2.1 192.0.2.128 192.0.2.255 2001:db8:: 2001:db8::1 2001:db8::ffff:ffff:ffff:ffff"
        );
    }

    #[test]
    fn interface_is_chosen_by_longest_prefix() {
        let networks = networks();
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
    fn source_address_follows_the_route() {
        let source = source_for("127.0.0.1:9".parse().unwrap());
        assert_eq!(source, Some("127.0.0.1".parse().unwrap()));
    }

    #[test]
    fn machine_addresses_exclude_loopback_and_link_local() {
        let expected = ["198.51.100.7", "2001:db8::7", "2001:db8:0:1::a"]
            .map(|ip| ip.parse::<IpAddr>().unwrap());
        assert_eq!(networks().machine_addresses(), BTreeSet::from(expected));
    }
}
