//! Selects the instances of ELB load balancers that become HAProxy servers.
//!
//! An *instance* is a target of a load balancer: an EC2 instance ID, an IP address, a host name, or a server's name.
//! Clients of the ELB API can register instances, so instance addresses get the same checks as discovered servers.
//! Instances with forbidden addresses, such as agent ports, are always removed.
//!
//! A user who edits the spec may add a loopback IP address as an instance, but an API client may not. This rule is
//! enforced at registration: [`invalid_instances`] reports such instances, and the API rejects the request. [`compose`]
//! keeps such instances, because the spec does not record who added an instance.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hafleet_model::endpoints::{Endpoint, add_servers, effective_spec};
use hafleet_model::spec::load_balancer::{Instance, Listener};
use hafleet_model::spec::{Backend, LoadBalancer, Server};
use hafleet_model::{AddressVerdict, AgentPorts, Endpoints, Spec};

use super::expand::{build_backend, expanded, static_address};

/// The runtime data that a node needs to check instance addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressContext {
    pub agents: AgentPorts,
    /// The result of each completed DNS lookup, with `None` for a name that does not resolve.
    pub names: BTreeMap<String, Option<IpAddr>>,
}

/// An instance whose address an API client may not register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidInstance {
    pub balancer: String,
    /// The instance, as listed in the load balancer.
    pub instance: String,
    pub error: InstanceAddressError,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InstanceAddressError {
    /// The address is always forbidden, for the given reason.
    Forbidden(String),
    /// The address is on loopback, and no backend in `Spec::backends` has a server with the same address and port.
    Loopback(SocketAddr),
    Unresolved,
}

impl fmt::Display for InvalidInstance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            balancer,
            instance,
            error,
        } = self;
        write!(f, "instance {instance} of {balancer}: {error}")
    }
}

impl fmt::Display for InstanceAddressError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Forbidden(reason) => f.write_str(reason),
            Self::Loopback(address) => write!(
                f,
                "{address} is a loopback address: use another address, or first add a server with this address and port to a backend"
            ),
            Self::Unresolved => f.write_str(
                "no node can resolve its host name: correct the name or its DNS records",
            ),
        }
    }
}

/// An instance whose address is a host name.
#[derive(Debug, Clone, Copy)]
pub struct HostInstance<'a> {
    pub balancer: &'a LoadBalancer,
    /// The instance, as listed in the load balancer. This is also the name of its HAProxy servers.
    pub name: &'a str,
    pub host: &'a str,
}

/// Returns the instances whose addresses nodes must resolve.
pub fn host_instances(spec: &Spec) -> impl Iterator<Item = HostInstance<'_>> {
    let balancers = spec.load_balancers.iter();
    let rendered =
        balancers.filter(|balancer| spec.haproxy_cfg.is_none() && !balancer.listeners.is_empty());
    rendered.flat_map(move |balancer| {
        balancer.instances.iter().filter_map(move |name| {
            let host = static_address(spec, name).filter(|address| needs_resolution(address))?;
            Some(HostInstance {
                balancer,
                name,
                host,
            })
        })
    })
}

/// Returns the distinct host names of the [`host_instances`].
pub fn host_names(spec: &Spec) -> BTreeSet<String> {
    let hosts = host_instances(spec).map(|instance| instance.host);
    hosts.map(str::to_owned).collect()
}

/// Returns the instances in `spec` whose addresses an API client may not register.
pub fn invalid_instances(
    spec: &Spec,
    endpoints: &Endpoints,
    context: &AddressContext,
) -> Vec<InvalidInstance> {
    if spec.load_balancers.is_empty() || spec.haproxy_cfg.is_some() {
        return Vec::new();
    }
    let backend_addresses = server_addresses(spec, endpoints);
    let mut instances = Vec::new();
    // Build one backend at a time, which is much cheaper than composing the whole spec.
    for (balancer, listener) in listeners(spec) {
        let mut backend = build_backend(spec, balancer, listener);
        let discovered = endpoints.servers_of(spec, &backend);
        add_servers(spec, &mut backend, &discovered, &context.agents);
        sync_instances(
            spec,
            &mut backend,
            balancer,
            listener.instance_port,
            endpoints,
        );
        for server in &backend.servers {
            let Some(error) = address_error(&backend, server, context, &backend_addresses) else {
                continue;
            };
            let instance = InvalidInstance {
                balancer: balancer.name.clone(),
                instance: server.name.clone(),
                error,
            };
            // An instance appears in the backend of each listener, but is reported once.
            if !instances.contains(&instance) {
                instances.push(instance);
            }
        }
    }
    instances
}

/// Builds the spec that a node in `zone` renders. Expands load balancers into frontends and backends, adds discovered
/// services and servers ([`effective_spec`]), and removes instances with forbidden addresses.
pub fn compose(
    spec: &Spec,
    endpoints: &Endpoints,
    zone: Option<&str>,
    context: &AddressContext,
) -> Spec {
    let expanded = expanded(spec).into_owned();
    let mut effective = effective_spec(expanded, endpoints, zone, &context.agents);
    if spec.load_balancers.is_empty() || spec.haproxy_cfg.is_some() {
        return effective;
    }
    let listeners_by_backend: BTreeMap<_, _> = listeners(spec)
        .map(|(balancer, listener)| (balancer.backend_name(listener.port), (balancer, listener)))
        .collect();
    let backend_addresses = server_addresses(spec, endpoints);
    for backend in &mut effective.backends {
        if let Some((balancer, listener)) = listeners_by_backend.get(&backend.name) {
            sync_instances(spec, backend, balancer, listener.instance_port, endpoints);
            retain_allowed_instances(backend, context, &backend_addresses);
        }
    }
    effective
}

/// Makes the servers of `backend` match the instances of `balancer`. A deregistered instance is removed immediately,
/// even if discovery still reports it.
fn sync_instances(
    spec: &Spec,
    backend: &mut Backend,
    balancer: &LoadBalancer,
    port: u16,
    endpoints: &Endpoints,
) {
    // Remove the discovered servers that the load balancer excludes.
    let discovered = endpoints.servers_of(spec, backend);
    let excluded = discovered
        .iter()
        .filter(|endpoint| balancer.excludes(endpoint));
    let excluded: BTreeSet<_> = excluded.map(|endpoint| endpoint.name.as_str()).collect();
    backend
        .servers
        .retain(|server| !excluded.contains(server.name.as_str()));
    // Remove deregistered instances. Skip this step if there is an Auto Scaling group, because `balancer.instances`
    // does not list the group's members.
    if balancer.auto_scaling_group.is_none() {
        let servers = &mut backend.servers;
        servers.retain(|server| balancer.instances.contains(&server.name));
    }
    // An instance can be the name of a server that was discovered for another backend. Add those servers.
    for instance in &balancer.instances {
        let Some(Instance::Named(name)) = Instance::parse(instance) else {
            continue;
        };
        if backend.servers.iter().any(|server| server.name == name) {
            continue;
        }
        let mut all_endpoints = endpoints.backends.values().flatten();
        let named_endpoint = all_endpoints.find(|endpoint| endpoint.name == name);
        if let Some(endpoint) = named_endpoint.filter(|endpoint| !balancer.excludes(endpoint)) {
            let endpoint = Endpoint {
                port,
                ..endpoint.clone()
            };
            let server = endpoint.to_server(&backend.discovered);
            backend.servers.push(Arc::new(server));
        }
    }
}

/// Removes disallowed instances from `backend`, and replaces host names with their IP addresses.
fn retain_allowed_instances(
    backend: &mut Backend,
    context: &AddressContext,
    backend_addresses: &BTreeSet<SocketAddr>,
) {
    let servers = std::mem::take(&mut backend.servers);
    let is_allowed = |server: &Arc<Server>| {
        match address_error(backend, server, context, backend_addresses) {
            None => true,
            // Keep a loopback IP address, because a user may have written it in the spec. Remove a host name that
            // resolves to loopback.
            Some(InstanceAddressError::Loopback(_)) => !needs_resolution(&server.address),
            Some(_) => false,
        }
    };
    backend.servers = servers
        .into_iter()
        .filter(is_allowed)
        .filter_map(|server| with_resolved_address(server, context))
        .collect();
}

/// Replaces the host name of `server`, if any, with its IP address. Returns `None` if the name is not resolved yet.
fn with_resolved_address(server: Arc<Server>, context: &AddressContext) -> Option<Arc<Server>> {
    if !needs_resolution(&server.address) {
        return Some(server);
    }
    let address = context.names.get(&server.address)?.as_ref()?;
    Some(Arc::new(Server {
        address: address.to_string(),
        ..(*server).clone()
    }))
}

/// Returns all listeners, each with its load balancer.
fn listeners(spec: &Spec) -> impl Iterator<Item = (&LoadBalancer, &Listener)> {
    spec.load_balancers.iter().flat_map(|balancer| {
        let listeners = balancer.listeners.iter();
        listeners.map(move |listener| (balancer, listener))
    })
}

/// Returns the addresses of the static and discovered servers in `spec.backends`. A loopback instance is allowed if its
/// address is in this set.
fn server_addresses(spec: &Spec, endpoints: &Endpoints) -> BTreeSet<SocketAddr> {
    let configured = spec.backends.iter().flat_map(|backend| &backend.servers);
    let configured = configured
        .filter_map(|server| Some(SocketAddr::new(server.address.parse().ok()?, server.port)));
    let discovered = spec.backends.iter();
    let discovered = discovered.flat_map(|backend| endpoints.for_backend(&backend.name));
    configured
        .chain(discovered.map(Endpoint::socket_addr))
        .collect()
}

/// Returns whether a server's `address` is a host name, rather than an IP address or the path of a UNIX socket.
fn needs_resolution(address: &str) -> bool {
    address.parse::<IpAddr>().is_err() && Server::socket_path(address).is_none()
}

/// Checks the address of `server`, both with its traffic port and with its health check port.
fn address_error(
    backend: &Backend,
    server: &Server,
    context: &AddressContext,
    backend_addresses: &BTreeSet<SocketAddr>,
) -> Option<InstanceAddressError> {
    let address = match server.address.parse() {
        Ok(address) => address,
        Err(_) => match context.names.get(&server.address) {
            Some(Some(address)) => *address,
            Some(None) => return Some(InstanceAddressError::Unresolved),
            // A pending DNS lookup is not an error.
            None => return None,
        },
    };
    let check_port = backend.health_check.as_ref().and_then(|check| check.port);
    let mut loopback = None;
    for port in [server.port].into_iter().chain(check_port) {
        let socket_address = SocketAddr::new(address, port);
        match context.agents.check(socket_address) {
            AddressVerdict::Forbidden(reason) => {
                return Some(InstanceAddressError::Forbidden(reason));
            }
            AddressVerdict::Loopback if !backend_addresses.contains(&socket_address) => {
                loopback = Some(socket_address);
            }
            AddressVerdict::Loopback | AddressVerdict::Allowed => {}
        }
    }
    loopback.map(InstanceAddressError::Loopback)
}

#[cfg(test)]
#[path = "instances_tests.rs"]
mod tests;
