//! Lists the IP addresses of this machine's interfaces (rtnetlink(7)).
//!
//! No other test shows reliably that an address is assigned. With `ip_nonlocal_bind`, every `bind` succeeds, and the
//! route to a secondary address has the primary address as its source.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::unix::net::UnixDatagram;

use rustix::net::netdevice::index_to_name;

use crate::netlink;

const RTM_GETADDR: u16 = 22;
/// The length of a `struct ifaddrmsg`: the family, prefix length, flags, scope and interface index.
const IFADDRMSG_LEN: usize = 8;
/// The attribute with the address, or with the peer's address on a point-to-point interface.
const IFA_ADDRESS: u16 = 1;
/// The attribute with the local address. IPv6 addresses have it only on a point-to-point interface.
const IFA_LOCAL: u16 = 2;
const IFA_F_TENTATIVE: u8 = 0x40;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InterfaceAddress {
    pub ip: IpAddr,
    pub prefix_len: u8,
    pub interface_index: u32,
    /// Whether IPv6 duplicate address detection is still running, or has failed.
    pub is_tentative: bool,
}

/// The addresses of all interfaces in this network namespace, at one point in time.
#[derive(Debug, Clone)]
pub struct LocalAddresses(pub Vec<InterfaceAddress>);

impl LocalAddresses {
    /// Queries the kernel. The cost does not depend on the size of the routing table.
    ///
    /// # Errors
    /// Fails for lack of file descriptors, or if a long list changes while it is being read.
    pub fn read() -> io::Result<Self> {
        let (mut addresses, all_families) = (Vec::new(), [0; IFADDRMSG_LEN]);
        netlink::request(
            None,
            RTM_GETADDR,
            netlink::FLAGS_DUMP,
            &all_families,
            |body| {
                // Other protocol families, such as MCTP, have addresses too.
                addresses.extend(parse_address(body));
                Some(())
            },
        )?;
        Ok(Self(addresses))
    }

    /// Returns whether `ip` is a loopback address, or is usable on an interface.
    pub fn contains(&self, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        let matches = |address: &InterfaceAddress| address.ip == ip && !address.is_tentative;
        ip.is_loopback() || self.0.iter().any(matches)
    }

    /// Returns the names of the interfaces that have addresses, by index.
    ///
    /// # Errors
    /// Fails for lack of file descriptors.
    pub fn interface_names(&self) -> io::Result<BTreeMap<u32, String>> {
        // The ioctl needs a socket, but any socket works.
        let socket = UnixDatagram::unbound()?;
        let indexes = self.0.iter().map(|address| address.interface_index);
        let names = indexes.filter_map(|index| Some((index, index_to_name(&socket, index).ok()?)));
        Ok(names.collect())
    }
}

fn parse_address(body: &[u8]) -> Option<InterfaceAddress> {
    let attribute = |kind| netlink::attribute(body.get(IFADDRMSG_LEN..)?, kind);
    let octets = attribute(IFA_LOCAL).or_else(|| attribute(IFA_ADDRESS))?;
    let ipv4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    let ipv6 = <[u8; 16]>::try_from(octets).map(IpAddr::from);
    Some(InterfaceAddress {
        ip: ipv4.or(ipv6).ok()?,
        prefix_len: *body.get(1)?,
        interface_index: netlink::u32_at(body, 4)?,
        is_tentative: body.get(2)? & IFA_F_TENTATIVE != 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_interface_is_listed() {
        let addresses = LocalAddresses::read().unwrap();
        let loopback = InterfaceAddress {
            ip: [127, 0, 0, 1].into(),
            prefix_len: 8,
            interface_index: 1,
            is_tentative: false,
        };
        assert!(addresses.0.contains(&loopback), "{addresses:?}");
        assert_eq!(addresses.interface_names().unwrap()[&1], "lo");
        assert!(addresses.contains([127, 0, 0, 2].into()));
        assert!(!addresses.contains([192, 0, 2, 77].into()));
    }

    #[test]
    fn point_to_point_address_is_the_local_end_and_counts_unless_tentative() {
        let attribute =
            |kind: u16, ip: [u8; 4]| [&8_u16.to_ne_bytes()[..], &kind.to_ne_bytes(), &ip].concat();
        let (local, peer) = ([192, 0, 2, 1], [192, 0, 2, 2]);
        for flags in [0, IFA_F_TENTATIVE] {
            let header = vec![2, 32, flags, 0, 0, 0, 0, 0];
            let body = [
                header,
                attribute(IFA_ADDRESS, peer),
                attribute(IFA_LOCAL, local),
            ];
            let addresses = LocalAddresses(vec![parse_address(&body.concat()).unwrap()]);
            assert_eq!(addresses.contains(local.into()), flags == 0);
            assert!(!addresses.contains(peer.into()));
        }
    }
}
