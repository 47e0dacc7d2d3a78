//! Converts discovered servers to a backend's endpoints, by selecting each server's name, address, port and weight.
//! A [`Source`] is an entry under a backend's `sources` in the spec, such as an EC2 query.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use hafleet_model::endpoints::{Endpoint, sanitize_name};
use hafleet_model::spec::{DockerSource, Ec2Address, Server, Source, Standby};

use crate::response::{AddressKind, DiscoveredServer, Readiness, SkippedItem};

/// The container label that names the container's backend.
pub const BACKEND_LABEL: &str = "hafleet.backend";

/// The container label that selects a Docker network. HAProxy connects to the container's address in that network.
pub const NETWORK_LABEL: &str = "hafleet.network";

/// The servers that one source provides for one backend.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MappedServers {
    /// The usable servers, ordered by ID.
    pub endpoints: Vec<Endpoint>,
    pub skipped: Vec<SkippedItem>,
}

/// Converts `servers` to endpoints of `backend`, using the settings of `source`. The order of `servers` is irrelevant.
pub fn to_endpoints(
    source: &Source,
    backend: &str,
    source_name: &str,
    servers: &[DiscoveredServer],
) -> MappedServers {
    let mut sorted: Vec<_> = servers.iter().collect();
    sorted.sort();
    let mut mapped = MappedServers::default();
    for server in sorted {
        match to_endpoint(source, backend, source_name, server) {
            Ok(Some(endpoint)) => mapped.endpoints.push(endpoint),
            Ok(None) => {}
            Err(reason) => mapped.skipped.push(SkippedItem {
                name: server.id.clone(),
                reason,
            }),
        }
    }
    mapped
}

/// Resolves name clashes in `discovered` without renaming the backend's current servers, which are in `stored`. Names
/// must be stable, because drains and weight overrides refer to servers by name.
///
/// If a new server has the same name as another server, the new server gets its [`Endpoint::qualified_name`].
pub(crate) fn keep_names(discovered: &mut [Endpoint], stored: &[Endpoint]) {
    let stored_names: BTreeMap<SocketAddr, &str> = stored
        .iter()
        .map(|endpoint| (endpoint.socket_addr(), endpoint.name.as_str()))
        .collect();
    // Two sources may report the same server. That is not a clash, so count the distinct addresses of each name.
    let mut addresses_by_name: BTreeMap<String, BTreeSet<SocketAddr>> = BTreeMap::new();
    for endpoint in &*discovered {
        let socket_addrs = addresses_by_name.entry(endpoint.name.clone()).or_default();
        socket_addrs.insert(endpoint.socket_addr());
    }
    for endpoint in discovered {
        let stored_name = stored_names.get(&endpoint.socket_addr()).copied();
        if stored_name == Some(&endpoint.name) {
            continue;
        }
        let qualified = endpoint.qualified_name();
        let is_shared = addresses_by_name
            .get(&endpoint.name)
            .is_some_and(|socket_addrs| socket_addrs.len() > 1);
        // A server keeps its qualified name even after the clash has ended.
        let was_qualified = stored_name == Some(&qualified);
        if is_shared || was_qualified {
            endpoint.name = qualified;
        }
    }
}

/// Converts one server. Returns `None` for a container that belongs to another backend. The error is the reason
/// why the server is skipped.
fn to_endpoint(
    source: &Source,
    backend: &str,
    source_name: &str,
    server: &DiscoveredServer,
) -> Result<Option<Endpoint>, String> {
    if let Source::Docker(docker) = source {
        let backend_label = docker.label.as_deref().unwrap_or(backend);
        if server.labels.get(BACKEND_LABEL).map(String::as_str) != Some(backend_label) {
            return Ok(None);
        }
    }
    let mut weight = weight(source, server)?;
    let drains_standby = matches!(source, Source::Ec2(ec2) if ec2.standby == Standby::Drain);
    match server.readiness {
        Readiness::InService => {}
        Readiness::OutOfService if !drains_standby => {
            return Err("out of service: on standby, not ready or terminating".to_owned());
        }
        Readiness::OutOfService | Readiness::Terminating | Readiness::Draining => weight = 0,
    }
    let name = match source {
        Source::Ec2(ec2) => tag_value(server, ec2.name_tag.as_deref()).unwrap_or(&server.id),
        _ => &server.id,
    };
    Ok(Some(Endpoint {
        name: sanitize_name(name),
        address: address(source, server)?,
        port: port(source, server)?,
        weight,
        zone: server.zone.clone(),
        source: source_name.to_owned(),
    }))
}

fn address(source: &Source, server: &DiscoveredServer) -> Result<IpAddr, String> {
    let find_address = |kind: &AddressKind| {
        let mut addresses = server.addresses.iter();
        addresses
            .find(|address| address.kind == *kind)
            .map(|address| address.ip)
    };
    let (address, description) = match source {
        Source::Ec2(ec2) => match ec2.address {
            Ec2Address::Private => (find_address(&AddressKind::Private), "private IPv4 address"),
            Ec2Address::Public => (find_address(&AddressKind::Public), "public IPv4 address"),
            Ec2Address::Ipv6 => (find_address(&AddressKind::Ipv6), "IPv6 address"),
        },
        Source::Docker(docker) => return container_address(docker, server),
        _ => (
            server.addresses.first().map(|address| address.ip),
            "address",
        ),
    };
    address.ok_or_else(|| format!("no {description}"))
}

/// Selects a container's address. The source's `network` setting takes precedence over [`NETWORK_LABEL`]. If neither
/// is set, the container must be attached to only one network.
fn container_address(docker: &DockerSource, server: &DiscoveredServer) -> Result<IpAddr, String> {
    let label = server.labels.get(NETWORK_LABEL);
    if let Some(network) = docker.network.as_ref().or(label) {
        let kind = AddressKind::Network(network.clone());
        let mut addresses = server.addresses.iter();
        let address = addresses.find(|address| address.kind == kind);
        return address
            .map(|address| address.ip)
            .ok_or_else(|| format!("no address in network {network:?}"));
    }
    match server.addresses.as_slice() {
        [] => Err("no address".to_owned()),
        [only] => Ok(only.ip),
        [first, rest @ ..] if rest.iter().all(|other| other.kind == first.kind) => Ok(first.ip),
        _ => Err(format!(
            "attached to several networks: select one with `network` or the label {NETWORK_LABEL}"
        )),
    }
}

/// Selects the port. A discovered port overrides the `port` in the spec. DNS sources are the exception: their `port` in
/// the spec overrides the port in an SRV record.
fn port(source: &Source, server: &DiscoveredServer) -> Result<u16, String> {
    let port = match source {
        Source::Ec2(ec2) => match tag_value(server, ec2.port_tag.as_deref()) {
            Some(text) => Some(parse_tag_number(ec2.port_tag.as_deref(), text, u16::MAX)?),
            None => ec2.port,
        },
        Source::Dns(dns) => dns.port.or(server.port),
        Source::Etcd(etcd) => server.port.or(etcd.port),
        Source::Docker(docker) => server.port.or(docker.port),
        Source::File(file) => server.port.or(file.port),
        Source::Kubernetes(_) => server.port,
    };
    match port {
        Some(port) if port > 0 => Ok(port),
        Some(_) => Err("invalid port 0: use 1 to 65535".to_owned()),
        None => Err("no port: set `port` in the source".to_owned()),
    }
}

/// Selects the weight, with the same precedence as [`port`].
fn weight(source: &Source, server: &DiscoveredServer) -> Result<u16, String> {
    let weight = match source {
        Source::Ec2(ec2) => match tag_value(server, ec2.weight_tag.as_deref()) {
            Some(text) => Some(parse_tag_number(
                ec2.weight_tag.as_deref(),
                text,
                Server::MAX_WEIGHT,
            )?),
            None => ec2.weight,
        },
        Source::Dns(dns) => dns.weight.or(server.weight),
        Source::Etcd(etcd) => server.weight.or(etcd.weight),
        Source::Docker(docker) => server.weight.or(docker.weight),
        Source::File(file) => server.weight.or(file.weight),
        Source::Kubernetes(kubernetes) => kubernetes.weight,
    };
    let weight = weight.unwrap_or(Server::DEFAULT_WEIGHT);
    if weight > Server::MAX_WEIGHT {
        return Err(format!(
            "weight {weight} is too large: use 0 to {}",
            Server::MAX_WEIGHT
        ));
    }
    Ok(weight)
}

/// Returns the trimmed value of the EC2 tag `name`. A blank value is treated as a missing tag.
fn tag_value<'f>(server: &'f DiscoveredServer, name: Option<&str>) -> Option<&'f str> {
    let value = server.labels.get(name?)?;
    Some(value.trim()).filter(|value| !value.is_empty())
}

fn parse_tag_number(tag: Option<&str>, text: &str, max: u16) -> Result<u16, String> {
    let tag = tag.unwrap_or_default();
    let number = text.parse().ok().filter(|number| *number <= max);
    number.ok_or_else(|| format!("tag {tag} is {text:?}: expected a number up to {max}"))
}

#[cfg(test)]
#[path = "mapping_tests.rs"]
mod tests;
