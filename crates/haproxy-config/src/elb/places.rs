//! Selects the ELB instances that become servers.
//!
//! API clients register instances, so their addresses get the same checks as discovered servers. The spec does not
//! record who added an instance. An address that a user could have written, such as a loopback address, is therefore
//! reported but kept. Forbidden addresses are always removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hafleet_model::endpoints::{Endpoint, effective_spec};
use hafleet_model::spec::load_balancer::{Instance, Listener};
use hafleet_model::spec::{Backend, LoadBalancer, Server};
use hafleet_model::{AgentPorts, Endpoints, Reach, Spec};

use super::expand::expanded;

/// The node's information for checking instance addresses, in addition to the spec and endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Known {
    /// The addresses on which the fleet's agents listen.
    pub agents: AgentPorts,
    /// The result of each completed DNS lookup, with `None` for a name that does not resolve.
    pub names: BTreeMap<String, Option<IpAddr>>,
}

/// An instance whose address an API client may not register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Misplaced {
    /// The load balancer's name.
    pub balancer: String,
    /// The instance, as listed in the load balancer.
    pub instance: String,
    pub fault: PlaceFault,
}

/// The reason why an instance's address is not allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlaceFault {
    /// The address is always forbidden, for the given reason.
    Closed(String),
    /// The address is on loopback, and no backend has a server with the same address and port.
    Loopback(SocketAddr),
    /// The host name does not resolve.
    Unknown,
}

impl fmt::Display for Misplaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            balancer,
            instance,
            fault: error,
        } = self;
        write!(f, "instance {instance} of {balancer}: {error}")
    }
}

impl fmt::Display for PlaceFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed(reason) => f.write_str(reason),
            Self::Loopback(address) => write!(
                f,
                "{address} is on each load balancer's own machine: give another address, or write a server at this address and port into a backend first"
            ),
            Self::Unknown => f.write_str(
                "no node finds an address for its name: correct the name, or what DNS says",
            ),
        }
    }
}

/// Returns the instance host names that nodes must resolve.
pub fn host_names(spec: &Spec) -> BTreeSet<String> {
    let expanded_spec = expanded(spec);
    let listeners = listeners(spec);
    let backends = expanded_spec.backends.iter();
    let backends = backends.filter(|backend| listeners.contains_key(&backend.name));
    let servers = backends.flat_map(|backend| &backend.servers);
    let named = servers.filter(|server| is_named(server));
    named.map(|server| server.address.clone()).collect()
}

/// Returns the instances in `spec` whose addresses an API client may not register.
pub fn misplaced(spec: &Spec, endpoints: &Endpoints, context: &Known) -> Vec<Misplaced> {
    if spec.load_balancers.is_empty() || spec.haproxy_cfg.is_some() {
        return Vec::new();
    }
    let effective = registered(spec, endpoints, None, &context.agents);
    let (listeners, backend_addresses) = (listeners(spec), written(spec, endpoints));
    let mut instances = Vec::new();
    for backend in &effective.backends {
        let Some((balancer, _)) = listeners.get(&backend.name) else {
            continue;
        };
        for server in &backend.servers {
            let Some(error) = fault(backend, server, context, &backend_addresses) else {
                continue;
            };
            let instance = Misplaced {
                balancer: balancer.name.clone(),
                instance: server.name.clone(),
                fault: error,
            };
            if !instances.contains(&instance) {
                instances.push(instance);
            }
        }
    }
    instances
}

/// Builds the spec that a node in `zone` renders. Load balancers become frontends and backends, discovered services and
/// servers are added ([`effective_spec`]), and instances with forbidden addresses are removed.
pub fn compose(spec: &Spec, endpoints: &Endpoints, zone: Option<&str>, context: &Known) -> Spec {
    let mut effective = registered(spec, endpoints, zone, &context.agents);
    admit(spec, endpoints, context, &mut effective);
    effective
}

/// Builds the same spec as [`compose`], without checking instance addresses.
fn registered(spec: &Spec, endpoints: &Endpoints, zone: Option<&str>, agents: &AgentPorts) -> Spec {
    let mut effective = effective_spec(expanded(spec).into_owned(), endpoints, zone, agents);
    let listeners = listeners(spec);
    for backend in &mut effective.backends {
        if let Some((balancer, listener)) = listeners.get(&backend.name) {
            register(backend, balancer, listener.instance_port, endpoints);
        }
    }
    effective
}

/// Makes the servers of `backend` match the instances of `balancer`. A deregistered instance is removed immediately,
/// even if discovery still reports it. An instance may also name a server that was discovered for another backend.
fn register(backend: &mut Backend, balancer: &LoadBalancer, port: u16, endpoints: &Endpoints) {
    let discovered = endpoints.of(&backend.name).iter();
    let excluded = discovered.filter(|endpoint| balancer.leaves_out(endpoint));
    let excluded: BTreeSet<_> = excluded.map(|endpoint| endpoint.name.as_str()).collect();
    backend
        .servers
        .retain(|server| !excluded.contains(server.name.as_str()));
    if balancer.auto_scaling_group.is_none() {
        let servers = &mut backend.servers;
        servers.retain(|server| balancer.instances.contains(&server.name));
    }
    for instance in &balancer.instances {
        let Some(Instance::Named(name)) = Instance::read(instance) else {
            continue;
        };
        if backend.servers.iter().any(|server| server.name == name) {
            continue;
        }
        let mut discovered = endpoints.backends.values().flatten();
        let discovered = discovered.find(|endpoint| endpoint.name == name);
        if let Some(endpoint) = discovered.filter(|endpoint| !balancer.leaves_out(endpoint)) {
            let endpoint = Endpoint {
                port,
                ..endpoint.clone()
            };
            let server = endpoint.server(&backend.discovered, false);
            backend.servers.push(Arc::new(server));
        }
    }
}

/// Removes the disallowed instances from `effective`, the expansion of `spec`, and replaces host names with their
/// addresses.
fn admit(spec: &Spec, endpoints: &Endpoints, context: &Known, effective: &mut Spec) {
    if spec.load_balancers.is_empty() || spec.haproxy_cfg.is_some() {
        return;
    }
    let (listeners, backend_addresses) = (listeners(spec), written(spec, endpoints));
    for backend in &mut effective.backends {
        if !listeners.contains_key(&backend.name) {
            continue;
        }
        let servers = std::mem::take(&mut backend.servers);
        let admitted = servers.into_iter().filter_map(|server| {
            match fault(backend, &server, context, &backend_addresses) {
                None => {}
                Some(PlaceFault::Loopback(_)) if !is_named(&server) => {}
                Some(_) => return None,
            }
            match context.names.get(&server.address) {
                _ if !is_named(&server) => Some(server),
                Some(Some(address)) => Some(Arc::new(Server {
                    address: address.to_string(),
                    ..(*server).clone()
                })),
                // The DNS lookup has not completed yet.
                _ => None,
            }
        });
        backend.servers = admitted.collect();
    }
}

/// Returns the listeners, keyed by the name of their backend.
fn listeners(spec: &Spec) -> BTreeMap<String, (&LoadBalancer, &Listener)> {
    let balancers = spec.load_balancers.iter();
    let listeners = balancers.flat_map(|balancer| {
        let listeners = balancer.listeners.iter();
        listeners.map(move |listener| (balancer.backend(listener.port), (balancer, listener)))
    });
    listeners.collect()
}

/// Returns the addresses of the static and discovered servers of the spec's own backends.
fn written(spec: &Spec, endpoints: &Endpoints) -> BTreeSet<SocketAddr> {
    let configured = spec.backends.iter().flat_map(|backend| &backend.servers);
    let configured =
        configured.filter_map(|server| Some(SocketAddr::new(server.address.parse().ok()?, server.port)));
    let discovered = spec.backends.iter();
    let discovered = discovered.flat_map(|backend| endpoints.of(&backend.name));
    configured.chain(discovered.map(Endpoint::place)).collect()
}

/// Returns whether `server` has a host name instead of an IP address or Unix socket.
fn is_named(server: &Server) -> bool {
    server.address.parse::<IpAddr>().is_err() && server.socket().is_none()
}

/// Checks the address of `server`, with both its traffic port and its health check port.
fn fault(
    backend: &Backend,
    server: &Server,
    context: &Known,
    backend_addresses: &BTreeSet<SocketAddr>,
) -> Option<PlaceFault> {
    let address = match server.address.parse() {
        Ok(address) => address,
        Err(_) => match context.names.get(&server.address)? {
            Some(address) => *address,
            None => return Some(PlaceFault::Unknown),
        },
    };
    let check_port = backend.health_check.as_ref().and_then(|check_port| check_port.port);
    let mut loopback = None;
    for port in [server.port].into_iter().chain(check_port) {
        let socket_address = SocketAddr::new(address, port);
        match context.agents.judge(socket_address) {
            Reach::Closed(reason) => return Some(PlaceFault::Closed(reason)),
            Reach::Loopback if !backend_addresses.contains(&socket_address) => loopback = Some(socket_address),
            Reach::Loopback | Reach::Open => {}
        }
    }
    loopback.map(PlaceFault::Loopback)
}

#[cfg(test)]
#[path = "places_tests.rs"]
mod tests;
