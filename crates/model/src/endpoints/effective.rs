//! Computes the *effective* spec: the user's spec plus the discovered servers and services of the endpoints document.
//! A *service* is an application that is defined in etcd.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::services::add_services;
use super::{Endpoint, Endpoints, SourceId};
use crate::address_policy::AgentPorts;
use crate::spec::{Backend, DiscoveredServers, Server, ServerPolicy, Spec};

/// Returns `spec` with the discovered services and servers added, for a node in the availability zone `zone`.
///
/// A spec that uses `haproxy_cfg` is returned unchanged. The following are skipped:
/// - services that conflict with the spec (see [`skipped_services`]);
/// - servers that have the name of a static server;
/// - servers that [`AgentPorts::check`] or a team's [`ServerPolicy`] forbids.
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
    let services = endpoints.services_of(&spec);
    add_services(&mut spec, services);
    let mut backends = std::mem::take(&mut spec.backends);
    for (index, backend) in backends.iter_mut().enumerate() {
        // `add_services` appended one backend per service, after the spec's own backends.
        let is_service = index >= static_backend_count;
        let name = &backend.name;
        let discovered = match is_service {
            true => endpoints.servers_from(name, &[SourceId::of_service(&spec, name)]),
            false => endpoints.servers_of(&spec, backend),
        };
        let added = add_servers(&spec, backend, &discovered, agents);
        mark_unlisted(backend, &added, endpoints);
        if let Some(zone) = zone
            && backend.prefers_own_zone()
        {
            demote_other_zones(backend, &added, zone);
        }
    }
    Spec { backends, ..spec }
}

/// Appends the usable `endpoints` to the servers of `backend`. Returns the endpoints that were appended.
pub fn add_servers<'a>(
    spec: &Spec,
    backend: &mut Backend,
    endpoints: &'a [Endpoint],
    agents: &AgentPorts,
) -> Vec<&'a Endpoint> {
    if endpoints.is_empty() {
        return Vec::new();
    }
    let policy = ServerPolicy::for_backend(spec, backend);
    let is_granted = |endpoint: &&Endpoint| match &policy {
        Some(policy) => policy.rejection(endpoint.socket_addr(), agents).is_none(),
        None => true,
    };
    let static_names: BTreeSet<_> = backend.servers.iter().map(|server| &server.name).collect();
    let added: Vec<_> = endpoints
        .iter()
        .filter(|endpoint| !static_names.contains(&endpoint.name))
        // The endpoints may predate the agent that now listens on an address.
        .filter(|endpoint| !agents.check(endpoint.socket_addr()).is_forbidden())
        // After a team's grant shrinks, the endpoints still list servers outside it until the leader updates them.
        .filter(is_granted)
        .collect();
    let servers = added
        .iter()
        .map(|endpoint| Arc::new(endpoint.to_server(&backend.discovered)));
    backend.servers.extend(servers);
    added
}

/// Marks the servers whose removal is deferred. `backend.servers` must end with the servers for `discovered`.
fn mark_unlisted(backend: &mut Backend, discovered: &[&Endpoint], endpoints: &Endpoints) {
    let sources = endpoints.backend_sources.get(&backend.name).into_iter();
    let records = sources.flatten().filter_map(|id| endpoints.sources.get(id));
    let deferred = records.clone().flat_map(|record| &record.deferred);
    let mut unlisted: BTreeSet<_> = deferred.map(Endpoint::socket_addr).collect();
    if unlisted.is_empty() {
        return;
    }
    for listed in records.flat_map(|record| &record.servers) {
        unlisted.remove(&listed.socket_addr());
    }
    let servers = backend.servers.iter_mut().rev();
    for (server, endpoint) in servers.zip(discovered.iter().rev()) {
        if unlisted.contains(&endpoint.socket_addr()) {
            Arc::make_mut(server).is_unlisted = true;
        }
    }
}

#[derive(PartialEq)]
enum Locality {
    OwnZone,
    OtherZone,
    /// A static server that has no zone or is already a backup. Such a server is left unchanged.
    Exempt,
}

fn locality_of(server_zone: Option<&str>, own_zone: &str) -> Locality {
    if server_zone == Some(own_zone) {
        Locality::OwnZone
    } else {
        Locality::OtherZone
    }
}

/// Turns the servers outside `zone` into backups. Does nothing if no server is in `zone`. A discovered server with an
/// unknown zone becomes a backup too. A static server with no zone is left unchanged.
///
/// `backend.servers` must end with the servers for `discovered`, in the same order.
fn demote_other_zones(backend: &mut Backend, discovered: &[&Endpoint], zone: &str) {
    let static_count = backend.servers.len().saturating_sub(discovered.len());
    let mut localities = Vec::with_capacity(backend.servers.len());
    for server in backend.servers.iter().take(static_count) {
        localities.push(if server.backup || server.zone.is_none() {
            Locality::Exempt
        } else {
            locality_of(server.zone.as_deref(), zone)
        });
    }
    for endpoint in discovered {
        localities.push(locality_of(endpoint.zone.as_deref(), zone));
    }

    if !localities.contains(&Locality::OwnZone) {
        return;
    }
    for (server, locality) in backend.servers.iter_mut().zip(localities) {
        if locality == Locality::OtherZone {
            let server = Arc::make_mut(server);
            server.backup = true;
            server.is_zone_backup = true;
        }
    }
}

impl Endpoint {
    /// Converts the endpoint to a server with the backend's `settings` for discovered servers.
    pub fn to_server(&self, settings: &DiscoveredServers) -> Server {
        Server {
            name: self.name.clone(),
            address: self.address.to_string(),
            port: self.port,
            weight: self.weight,
            backup: false,
            // The endpoint's zone is not copied. It is unvalidated external text, which must not reach templates.
            zone: None,
            is_zone_backup: false,
            is_unlisted: false,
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
