//! The policy for server addresses that come from discovery or an API rather than from a user's spec.
//!
//! Some services, such as the agent, give extra trust to local or fleet-internal connections. HAProxy's connections to
//! backend servers come from the node itself. Such a service must therefore not become a backend server, or it would
//! extend that trust to every client that HAProxy forwards to it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use hafleet_haproxy_text::{parse_ip_address, plain_words};

use crate::name::NodeId;
use crate::report::NodeReport;
use crate::spec::{Diagnostic, Spec};

/// The default ports of an agent's listeners. They are assumed if a stored report lists no ports.
const DEFAULT_AGENT_PORTS: [u16; 4] = [6666, 7441, 7442, 7443];

/// The socket addresses on which the fleet's agents listen, indexed by port and then by IP address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentPorts(BTreeMap<u16, BTreeMap<IpAddr, NodeId>>);

/// Whether an address may be used for an automatically added server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressVerdict {
    Allowed,
    /// A loopback address, at which each node would reach its own machine. It is allowed only if a user has opted in.
    Loopback,
    /// The address is never allowed. The message gives the reason and the remedy.
    Forbidden(String),
}

impl AddressVerdict {
    pub fn is_forbidden(&self) -> bool {
        matches!(self, Self::Forbidden(_))
    }
}

impl FromIterator<(NodeId, SocketAddr)> for AgentPorts {
    fn from_iter<I: IntoIterator<Item = (NodeId, SocketAddr)>>(sockets: I) -> Self {
        let mut by_port = BTreeMap::<u16, BTreeMap<_, _>>::new();
        for (node, socket) in sockets {
            let nodes = by_port.entry(socket.port()).or_default();
            nodes.insert(canonical_ip(socket.ip()), node);
        }
        Self(by_port)
    }
}

impl AgentPorts {
    /// Collects every port of each agent, combined with every address of its node.
    pub fn from_reports<'r>(reports: impl IntoIterator<Item = &'r NodeReport>) -> Self {
        let mut sockets = Vec::new();
        for report in reports {
            let ports = agent_ports(report);
            for address in node_addresses(report) {
                for port in &ports {
                    sockets.push((report.id.clone(), SocketAddr::new(address, *port)));
                }
            }
        }
        sockets.into_iter().collect()
    }

    /// Returns the node whose agent listens on `socket`.
    ///
    /// With a loopback address, each HAProxy would connect to its own machine. Such an address therefore matches any
    /// node whose agent uses the port, and one of those nodes is returned.
    pub fn node_at(&self, socket: SocketAddr) -> Option<&NodeId> {
        let nodes = self.0.get(&socket.port())?;
        let address = canonical_ip(socket.ip());
        match nodes.get(&address) {
            Some(node) => Some(node),
            None if address.is_loopback() => nodes.values().next(),
            None => None,
        }
    }

    /// Returns a node whose agent listens on `port`, at whichever address. HAProxy cannot bind `*:port` on that node.
    pub fn node_on_port(&self, port: u16) -> Option<&NodeId> {
        self.0.get(&port)?.values().next()
    }

    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        self.0.values().any(|nodes| nodes.contains_key(&address))
    }

    /// Warns about static servers in `spec` that point to an agent. They are allowed, but almost always a mistake.
    pub fn warnings(&self, spec: &Spec) -> Vec<Diagnostic> {
        let mut warnings = Vec::new();
        for (path, socket) in self.literal_server_addresses(spec) {
            let Some(node) = self.node_at(socket) else {
                continue;
            };
            let message = format!(
                "{socket} is an agent port of {node}, which would be exposed to clients: use the \
                 application's address and port"
            );
            warnings.push(Diagnostic::new(path, message));
        }
        warnings
    }

    /// Returns the field path and address of each static server that needs no DNS lookup, including those in raw
    /// configuration. As an optimisation, it may omit servers on ports that no agent uses.
    fn literal_server_addresses(&self, spec: &Spec) -> Vec<(String, SocketAddr)> {
        let mut targets = Vec::new();
        for (backend_index, backend) in spec.backends.iter().enumerate() {
            for (index, server) in backend.servers.iter().enumerate() {
                // Parse the address only if an agent uses the server's port.
                if self.0.contains_key(&server.port)
                    && let Some(socket) = literal_socket(&server.address, server.port)
                {
                    let path = format!("backends[{backend_index}].servers[{index}].port");
                    targets.push((path, socket));
                }
            }
            for (index, text) in backend.raw.iter().enumerate() {
                let path = format!("backends[{backend_index}].raw[{index}]");
                targets.extend(raw_servers(text).map(|socket| (path.clone(), socket)));
            }
        }
        let texts = [
            ("raw", &spec.raw),
            ("template", &spec.template),
            ("haproxy_cfg", &spec.haproxy_cfg),
        ];
        for (path, text) in texts {
            let servers = text.iter().flat_map(|text| raw_servers(text));
            targets.extend(servers.map(|socket| (path.to_owned(), socket)));
        }
        targets
    }

    /// Decides whether discovery or an API may add a server at `socket`.
    pub fn check(&self, socket: SocketAddr) -> AddressVerdict {
        let address = canonical_ip(socket.ip());
        if let Some(kind) = reserved_kind(address) {
            let ip = socket.ip();
            return AddressVerdict::Forbidden(format!(
                "{ip} is {kind} and cannot be a server: use the address at which the load balancers reach the server"
            ));
        }
        match self.node_at(socket) {
            Some(node) => AddressVerdict::Forbidden(format!(
                "{socket} is an agent port of {node}: use the application's address and port"
            )),
            None if address.is_loopback() => AddressVerdict::Loopback,
            None => AddressVerdict::Allowed,
        }
    }
}

fn node_addresses(report: &NodeReport) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::from([report.address.ip(), report.data_address]);
    addresses.extend(report.join_address.map(|socket| socket.ip()));
    addresses.extend(report.addresses.values().copied());
    addresses.extend(report.machine_addresses.iter().copied());
    addresses
}

fn agent_ports(report: &NodeReport) -> BTreeSet<u16> {
    let mut ports = match &report.ports {
        Some(reported_ports) => reported_ports.clone(),
        None => BTreeSet::from(DEFAULT_AGENT_PORTS),
    };
    ports.insert(report.address.port());
    ports.extend(report.join_address.map(|socket| socket.port()));
    ports
}

/// Parses a literal address or `localhost`. Returns `None` if `host` needs a DNS lookup.
fn literal_socket(host: &str, port: u16) -> Option<SocketAddr> {
    let address = match host {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        _ => parse_ip_address(host)?,
    };
    Some(SocketAddr::new(address, port))
}

/// Returns the literal addresses of the `server` lines in raw HAProxy configuration.
fn raw_servers(text: &str) -> impl Iterator<Item = SocketAddr> {
    text.lines().filter_map(|line| {
        let words = plain_words(line);
        let ["server", _, address, ..] = words.as_slice() else {
            return None;
        };
        let (host, port) = address.rsplit_once(':')?;
        literal_socket(host, port.parse().ok()?)
    })
}

/// Describes `address` if it is of a kind that no server can have.
fn reserved_kind(address: IpAddr) -> Option<&'static str> {
    let is_link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    match address {
        // Linux treats 0.0.0.0 as loopback, and HAProxy treats it as the address that the client connected to.
        IpAddr::V4(v4) if v4.octets()[0] == 0 => Some("an unspecified address"),
        IpAddr::V4(Ipv4Addr::BROADCAST) => Some("the broadcast address"),
        _ if address.is_unspecified() => Some("an unspecified address"),
        _ if address.is_multicast() => Some("a multicast address"),
        _ if is_link_local => Some("a link-local address"),
        _ => None,
    }
}

/// Returns the IPv4 address that `address` embeds, or else `address` itself. This keeps IPv6 forms of an IPv4 address
/// from bypassing the policy.
///
/// The recognised forms are IPv4-compatible and IPv4-mapped (RFC 4291), IPv4-translated (RFC 2765), NAT64 (RFC 6052)
/// and 6to4 (RFC 3056).
pub(crate) fn canonical_ip(address: IpAddr) -> IpAddr {
    let IpAddr::V6(v6) = address else {
        return address;
    };
    let (high, low) = match v6.segments() {
        // `::` and `::1` embed no IPv4 address, although they would match the next pattern.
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
#[path = "address_policy_tests.rs"]
mod tests;
