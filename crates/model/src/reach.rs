//! Where programs may have HAProxy send traffic: the one rule for servers that no person wrote into the spec.
//!
//! HAProxy connects from the nodes themselves. What listens there for the machine alone, or for the fleet, would take clients
//! that come through HAProxy for its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use hafleet_haproxy_text::{address, plain_words};

use crate::name::NodeId;
use crate::report::NodeReport;
use crate::spec::{Finding, Spec};

/// The ports of agents that do not say theirs (0.2.0 and before), besides the one at which others reach them: those that
/// they have unless they were told otherwise.
const USUAL_PORTS: [u16; 4] = [6666, 7441, 7442, 7443];

/// Where the agents of a fleet listen: the nodes' addresses by port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentPorts(BTreeMap<u16, BTreeMap<IpAddr, NodeId>>);

/// Whether a program may name a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    /// It may.
    Open,
    /// It is on loopback, which is another machine at each node: only where a person has said so.
    Loopback,
    /// It may not, whoever has said so. Why, and what to do.
    Closed(String),
}

impl Reach {
    /// Whether nobody's word opens it.
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Closed(_))
    }
}

impl FromIterator<(NodeId, SocketAddr)> for AgentPorts {
    /// Of places at which agents listen.
    fn from_iter<I: IntoIterator<Item = (NodeId, SocketAddr)>>(places: I) -> Self {
        let mut all = BTreeMap::<u16, BTreeMap<_, _>>::new();
        for (node, place) in places {
            let there = all.entry(place.port()).or_default();
            there.insert(meant(place.ip()), node);
        }
        Self(all)
    }
}

impl AgentPorts {
    /// Those of the nodes that say `reports` of themselves: each of an agent's ports, at each address of its node.
    pub fn of<'r>(reports: impl IntoIterator<Item = &'r NodeReport>) -> Self {
        let places = reports.into_iter().flat_map(|report| {
            let known: Vec<_> = report
                .join_address
                .into_iter()
                .chain([report.address])
                .collect();
            let published = report.addresses.values().chain(&report.machine);
            let addresses = published.copied().chain([report.data_address]);
            let addresses: BTreeSet<_> =
                addresses.chain(known.iter().map(SocketAddr::ip)).collect();
            let told = match &report.ports {
                Some(told) => told.iter().copied().collect(),
                None => USUAL_PORTS.to_vec(),
            };
            let ports: BTreeSet<_> = known.iter().map(SocketAddr::port).chain(told).collect();
            let at = move |address| {
                let places = ports.clone().into_iter();
                places.map(move |port| (report.id.clone(), SocketAddr::new(address, port)))
            };
            addresses.into_iter().flat_map(at)
        });
        places.collect()
    }

    /// The node whose agent a connection to `place` may come to. On loopback that is any: each node connects to itself.
    pub fn at(&self, place: SocketAddr) -> Option<&NodeId> {
        let nodes = self.0.get(&place.port())?;
        let address = meant(place.ip());
        let own = || nodes.values().next().filter(|_| address.is_loopback());
        nodes.get(&address).or_else(own)
    }

    /// A node whose agent listens at `port`, on whichever of its addresses: nobody else can have that port on all.
    pub fn listening(&self, port: u16) -> Option<&NodeId> {
        self.0.get(&port)?.values().next()
    }

    /// Warnings of servers that people wrote into `spec`, and that lead to an agent. They may, and hardly ever should.
    pub fn warnings(&self, spec: &Spec) -> Vec<Finding> {
        let mut written = Vec::new();
        for (at, backend) in spec.backends.iter().enumerate() {
            let servers = backend.servers.iter().enumerate();
            for (index, server) in servers.filter(|(_, one)| self.0.contains_key(&one.port)) {
                let place = place(&server.address, server.port);
                written.extend(
                    place.map(|place| (format!("backends[{at}].servers[{index}].port"), place)),
                );
            }
            for (index, text) in backend.raw.iter().enumerate() {
                let path = format!("backends[{at}].raw[{index}]");
                written.extend(raw_servers(text).map(|place| (path.clone(), place)));
            }
        }
        let texts = [
            ("raw", &spec.raw),
            ("template", &spec.template),
            ("haproxy_cfg", &spec.haproxy_cfg),
        ];
        for (path, text) in texts {
            let servers = text.iter().flat_map(|text| raw_servers(text));
            written.extend(servers.map(|place| (path.to_owned(), place)));
        }
        let warnings = written.into_iter().filter_map(|(path, place)| {
            let node = self.at(place)?;
            let words = format!(
                "{place} is an agent port of {node}, which would be exposed to clients: use the \
                 application's address and port"
            );
            Some(Finding::new(path, words))
        });
        warnings.collect()
    }

    /// Whether a program may name `place` as a server.
    pub fn judge(&self, place: SocketAddr) -> Reach {
        let address = meant(place.ip());
        if let Some(kind) = nobodys(address) {
            let ip = place.ip();
            return Reach::Closed(format!(
                "{ip} is {kind} and cannot be a server: use the address at which the load balancers reach the server"
            ));
        }
        match self.at(place) {
            Some(node) => Reach::Closed(format!(
                "{place} is an agent port of {node}: use the application's address and port"
            )),
            None if address.is_loopback() => Reach::Loopback,
            None => Reach::Open,
        }
    }
}

/// What people mean by `host` and `port`; none where a name has to be looked up.
fn place(host: &str, port: u16) -> Option<SocketAddr> {
    let address = match host {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        _ => address(host)?,
    };
    Some(SocketAddr::new(address, port))
}

/// Where the `server` lines in `text` lead, which is in HAProxy's own words.
fn raw_servers(text: &str) -> impl Iterator<Item = SocketAddr> {
    text.lines().filter_map(|line| {
        let words = plain_words(line);
        let ["server", _, address, ..] = words.as_slice() else {
            return None;
        };
        let (host, port) = address.rsplit_once(':')?;
        place(host, port.parse().ok()?)
    })
}

/// What an address is that no server can have.
fn nobodys(address: IpAddr) -> Option<&'static str> {
    let is_link_local = match address {
        IpAddr::V4(four) => four.is_link_local(),
        IpAddr::V6(six) => six.is_unicast_link_local(),
    };
    match address {
        // Linux takes 0.0.0.0 for loopback, and HAProxy for the address that a client came to.
        IpAddr::V4(four) if four.octets()[0] == 0 => Some("an unspecified address"),
        IpAddr::V4(Ipv4Addr::BROADCAST) => Some("the broadcast address"),
        _ if address.is_unspecified() => Some("an unspecified address"),
        _ if address.is_multicast() => Some("a multicast address"),
        _ if is_link_local => Some("a link-local address"),
        _ => None,
    }
}

/// The IPv4 address that one of IPv6 stands for, where it does: mapped and translated ones (RFC 4291, 2765), those of NAT64
/// (RFC 6052) and of 6to4 (RFC 3056).
fn meant(address: IpAddr) -> IpAddr {
    let IpAddr::V6(six) = address else {
        return address;
    };
    let (high, low) = match six.segments() {
        [0, 0, 0, 0, 0, 0, 0, 0 | 1] => return address,
        [0, 0, 0, 0, 0, 0 | 0xffff, high, low]
        | [0, 0, 0, 0, 0xffff, 0, high, low]
        | [0x64, 0xff9b, 0, 0, 0, 0, high, low]
        | [0x2002, high, low, ..] => (high, low),
        _ => return address,
    };
    Ipv4Addr::from_bits((u32::from(high) << 16) | u32::from(low)).into()
}

#[cfg(test)]
#[path = "reach_tests.rs"]
mod tests;
