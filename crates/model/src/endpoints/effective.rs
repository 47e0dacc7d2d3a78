//! Computes the *effective* spec: the user's spec plus the discovered servers and services of the endpoints document.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::services::add_services;
use super::{Endpoint, Endpoints};
use crate::address_policy::AgentPorts;
use crate::spec::{Backend, DiscoveredServers, Server, Spec};

/// Returns `spec` with the discovered services and servers added, for a node in the availability zone `zone`.
///
/// The spec takes precedence: conflicting services are skipped (see [`skipped_services`]), as are servers with the name
/// of a static server. Servers that [`AgentPorts::check`] forbids are skipped too. A spec that uses `haproxy_cfg` is
/// returned unchanged.
///
/// [`skipped_services`]: super::skipped_services
pub fn effective_spec(
    mut spec: Spec,
    endpoints: &Endpoints,
    zone: Option<&str>,
    agents: &AgentPorts,
) -> Spec {
    if spec.haproxy_cfg.is_some() {
        return spec;
    }
    let static_backend_count = spec.backends.len();
    add_services(&mut spec, &endpoints.services);
    for (index, backend) in spec.backends.iter_mut().enumerate() {
        // `add_services` appended one backend for each service, which is an application defined in etcd.
        let is_service = index >= static_backend_count;
        if is_service || !backend.sources.is_empty() {
            add_servers(backend, endpoints.for_backend(&backend.name), zone, agents);
        }
    }
    spec
}

fn add_servers(
    backend: &mut Backend,
    endpoints: &[Endpoint],
    zone: Option<&str>,
    agents: &AgentPorts,
) {
    let is_in_zone = |endpoint: &Endpoint| zone.is_some() && endpoint.zone.as_deref() == zone;
    // With `prefer_own_zone`, servers in other zones become backups, but only if this zone has a server.
    let prefers_zone = backend.discovered.prefer_own_zone && endpoints.iter().any(is_in_zone);
    let static_names: BTreeSet<_> = backend
        .servers
        .iter()
        .map(|server| server.name.clone())
        .collect();
    let added = endpoints
        .iter()
        .filter(|endpoint| !static_names.contains(&endpoint.name))
        // Leaders running 0.2.0 or earlier do not filter out forbidden addresses.
        .filter(|endpoint| !agents.check(endpoint.socket_addr()).is_forbidden());
    let settings = backend.discovered.clone();
    let servers = added.map(|endpoint| {
        let is_backup = prefers_zone && !is_in_zone(endpoint);
        Arc::new(endpoint.to_server(&settings, is_backup))
    });
    backend.servers.extend(servers);
}

impl Endpoint {
    /// Converts the endpoint to a server with the backend's `settings` for discovered servers.
    pub fn to_server(&self, settings: &DiscoveredServers, backup: bool) -> Server {
        Server {
            name: self.name.clone(),
            address: self.address.to_string(),
            port: self.port,
            weight: self.weight,
            backup,
            maxconn: settings.maxconn,
            tls: settings.tls.clone(),
            send_proxy: settings.send_proxy,
            send_proxy_v2: settings.send_proxy_v2,
            check: true,
        }
    }
}

#[cfg(test)]
#[path = "effective_tests.rs"]
mod tests;
