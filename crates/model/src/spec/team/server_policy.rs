//! Restricts the addresses of a team's static and discovered servers.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use hafleet_kit::abridged;

use super::{PartId, Team};
use crate::address_policy::canonical_ip;
use crate::endpoints::Endpoint;
use crate::spec::{
    Backend, BindAddress, Diagnostic, Diagnostics, HealthCheck, LoadedSpec, Network, Spec,
};
use crate::{AddressVerdict, AgentPorts, Endpoints};

const MAX_LISTED_SERVERS: usize = 5;

/// The IPv6 address of the EC2 instance metadata service. `AgentPorts::check` rejects the service's IPv4 address as
/// link-local. The IPv6 address is not link-local, so it needs its own check.
const EC2_METADATA: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254));

/// The rules for the servers of one team's backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerPolicy {
    team: String,
    networks: Vec<Network>,
    health_check_port: Option<u16>,
    vips: Vec<IpAddr>,
    binds: Vec<(BindAddress, u16)>,
}

impl ServerPolicy {
    /// Returns the policy for a backend of the merged `spec`, or `None` if no team owns the backend.
    pub fn for_backend(spec: &Spec, backend: &Backend) -> Option<Self> {
        let team = spec.team(backend.part.as_ref()?.team())?;
        Some(Self::new(spec, team, backend.health_check.as_ref()))
    }

    fn new(spec: &Spec, team: &Team, health_check: Option<&HealthCheck>) -> Self {
        let binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
        Self {
            team: team.name.clone(),
            networks: team.networks.clone(),
            health_check_port: health_check.and_then(|check| check.port),
            vips: spec.addresses.iter().filter_map(|vip| vip.ip).collect(),
            binds: binds.map(|bind| (bind.address, bind.port)).collect(),
        }
    }

    /// Returns an error message if the team may not use `server`. The health check's port is checked too.
    pub fn rejection(&self, server: SocketAddr, agents: &AgentPorts) -> Option<String> {
        let mut ports = [server.port()].into_iter().chain(self.health_check_port);
        ports.find_map(|port| self.socket_rejection(SocketAddr::new(server.ip(), port), agents))
    }

    fn socket_rejection(&self, socket: SocketAddr, agents: &AgentPorts) -> Option<String> {
        if let AddressVerdict::Forbidden(reason) = agents.check(socket) {
            return Some(reason);
        }

        let team = &self.team;
        let ip = socket.ip().to_canonical();
        let granting_networks = || self.networks.iter().filter(|network| network.contains(ip));
        if granting_networks().next().is_none() {
            let networks: Vec<_> = self.networks.iter().map(Network::to_string).collect();
            return Some(format!(
                "{ip} is outside the networks of team {team} [{}]: use an address in them, or ask an admin to extend the grant",
                networks.join(", ")
            ));
        }

        // Extract any IPv4 address that `ip` embeds. Unlike `to_canonical`, `canonical_ip` also handles NAT64 and 6to4.
        let target = canonical_ip(ip);
        if target == EC2_METADATA {
            return Some(format!(
                "{ip} is the instance metadata service: use the application's address"
            ));
        }
        let is_load_balancer =
            target.is_loopback() || self.vips.contains(&target) || agents.has_address(target);
        if !is_load_balancer {
            return None;
        }

        // Services on a load balancer often trust local clients, so a wide CIDR does not grant access to such services.
        // The grant must list a single address (/32 or /128) or a loopback network.
        let is_explicit =
            |network: &Network| network.address().is_loopback() || !network.is_wider_than(32, 128);
        if !granting_networks().any(is_explicit) {
            return Some(format!(
                "{ip} is an address of a load balancer: use the application's address, or ask an admin to list exactly this address in the networks of team {team}"
            ));
        }

        // Even an explicit grant does not allow the fleet's own frontends as servers. A request that re-enters HAProxy
        // comes from a node's address, so the request could bypass the admin's access rules.
        self.is_frontend(target, socket.port(), agents).then(|| {
            format!("{socket} is a frontend of this fleet: use the application's address and port")
        })
    }

    fn is_frontend(&self, load_balancer: IpAddr, port: u16, agents: &AgentPorts) -> bool {
        let mut binds_on_port = self.binds.iter().filter(|(_, bound)| *bound == port);
        binds_on_port.any(|(address, _)| match address {
            BindAddress::Any => true,
            BindAddress::Node => agents.has_address(load_balancer),
            BindAddress::Ip(bound) => bound.is_unspecified() || *bound == load_balancer,
        })
    }
}

impl LoadedSpec {
    /// Checks the static servers of part `id` against the nodes' addresses in `agents`. The merge cannot run this
    /// check, because it does not know those addresses.
    ///
    /// # Errors
    /// Reports each server whose address or health check would reach an agent, a node or a frontend.
    pub fn check_part_addresses(
        &self,
        id: &PartId,
        agents: &AgentPorts,
    ) -> Result<(), Diagnostics> {
        let (Some(part), Some(team)) = (self.part(id), self.spec.team(id.team())) else {
            return Ok(());
        };
        let errors = server_errors(&self.spec, team, &part.part, agents).into_iter();
        Diagnostics::check(errors.map(|error| part.locate(error)))
    }
}

/// Warns about the teams' discovered servers that the merged spec `current` allows, and that `spec` would drop.
pub fn dropped_server_warnings(
    spec: &Spec,
    current: &Spec,
    endpoints: &Endpoints,
    agents: &AgentPorts,
) -> Vec<Diagnostic> {
    let backends = spec.backends.iter().enumerate();
    let discovering = backends.filter(|(_, backend)| !backend.sources.is_empty());
    let warnings = discovering.filter_map(|(index, backend)| {
        let policy = ServerPolicy::for_backend(spec, backend)?;
        let previous = ServerPolicy::for_backend(current, backend).filter(|old| *old != policy)?;
        let servers = endpoints.servers_of(spec, backend);
        let sockets = servers.iter().map(Endpoint::socket_addr);
        let (dropped, kept): (Vec<_>, Vec<_>) = sockets
            .filter(|socket| previous.rejection(*socket, agents).is_none())
            .partition(|socket| policy.rejection(*socket, agents).is_some());
        let message = format!(
            "this change drops {} of the {} discovered servers of {} ({}): {}",
            dropped.len(),
            dropped.len() + kept.len(),
            backend.name,
            abridged(&dropped, MAX_LISTED_SERVERS),
            policy.rejection(*dropped.first()?, agents)?
        );
        Some(Diagnostic::new(
            format!("backends[{index}].sources"),
            message,
        ))
    });
    warnings.collect()
}

pub(super) fn server_errors(
    spec: &Spec,
    team: &Team,
    part: &super::Part,
    agents: &AgentPorts,
) -> Vec<Diagnostic> {
    let mut errors = Vec::new();
    for (backend_index, backend) in part.backends.iter().enumerate() {
        let policy = ServerPolicy::new(spec, team, backend.health_check.as_ref());
        let servers = backend.servers.iter().enumerate();
        errors.extend(servers.filter_map(|(index, server)| {
            let socket = SocketAddr::new(server.address.parse().ok()?, server.port);
            let message = policy.rejection(socket, agents)?;
            let path = format!("backends[{backend_index}].servers[{index}].address");
            Some(Diagnostic::new(path, message))
        }));
    }
    errors
}
