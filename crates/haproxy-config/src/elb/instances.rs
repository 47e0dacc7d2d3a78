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

use hafleet_model::endpoints::{Endpoint, effective_spec};
use hafleet_model::spec::load_balancer::{Instance, Listener};
use hafleet_model::spec::{Backend, LoadBalancer, Server};
use hafleet_model::{AddressVerdict, AgentPorts, Endpoints, Spec};

use super::expand::{expanded, find_static_server};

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

/// Returns the instance host names that nodes must resolve.
pub fn host_names(spec: &Spec) -> BTreeSet<String> {
    if spec.haproxy_cfg.is_some() {
        return BTreeSet::new();
    }
    let balancers = spec.load_balancers.iter();
    let listening = balancers.filter(|balancer| !balancer.listeners.is_empty());
    let instances = listening.flat_map(|balancer| &balancer.instances);
    let host_name = |instance| match Instance::parse(instance)? {
        Instance::Address(address) => address.parse::<IpAddr>().is_err().then_some(address),
        Instance::Named(name) => {
            let server = find_static_server(spec, name)?;
            has_host_name(server).then_some(server.address.as_str())
        }
        Instance::Ec2(_) => None,
    };
    let names = instances.map(String::as_str).filter_map(host_name);
    names.map(str::to_owned).collect()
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
    let no_zone = None;
    let effective = compose_unchecked(spec, endpoints, no_zone, &context.agents);
    let listeners = listeners_by_backend(spec);
    let backend_addresses = server_addresses(spec, endpoints);
    let mut instances = Vec::new();
    for backend in &effective.backends {
        let Some((balancer, _)) = listeners.get(&backend.name) else {
            continue;
        };
        for server in &backend.servers {
            let Some(error) = address_error(backend, server, context, &backend_addresses) else {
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
    let mut effective = compose_unchecked(spec, endpoints, zone, &context.agents);
    retain_allowed_instances(spec, endpoints, context, &mut effective);
    effective
}

/// Like [`compose`], but does not check instance addresses.
fn compose_unchecked(
    spec: &Spec,
    endpoints: &Endpoints,
    zone: Option<&str>,
    agents: &AgentPorts,
) -> Spec {
    let mut effective = effective_spec(expanded(spec).into_owned(), endpoints, zone, agents);
    let listeners = listeners_by_backend(spec);
    for backend in &mut effective.backends {
        if let Some((balancer, listener)) = listeners.get(&backend.name) {
            sync_instances(backend, balancer, listener.instance_port, endpoints);
        }
    }
    effective
}

/// Makes the servers of `backend` match the instances of `balancer`. A deregistered instance is removed immediately,
/// even if discovery still reports it.
fn sync_instances(
    backend: &mut Backend,
    balancer: &LoadBalancer,
    port: u16,
    endpoints: &Endpoints,
) {
    // Remove the discovered servers that the load balancer excludes.
    let discovered = endpoints.for_backend(&backend.name).iter();
    let excluded = discovered.filter(|endpoint| balancer.excludes(endpoint));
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

/// Removes disallowed instances from `effective`, and replaces host names with their IP addresses. `effective` is the
/// result of [`compose_unchecked`] for `spec`.
fn retain_allowed_instances(
    spec: &Spec,
    endpoints: &Endpoints,
    context: &AddressContext,
    effective: &mut Spec,
) {
    if spec.load_balancers.is_empty() || spec.haproxy_cfg.is_some() {
        return;
    }
    let listeners = listeners_by_backend(spec);
    let backend_addresses = server_addresses(spec, endpoints);
    for backend in &mut effective.backends {
        if !listeners.contains_key(&backend.name) {
            continue;
        }
        let servers = std::mem::take(&mut backend.servers);
        let is_allowed = |server: &Arc<Server>| {
            match address_error(backend, server, context, &backend_addresses) {
                None => true,
                // Keep a loopback IP address, because a user may have written it in the spec. Remove a host name that
                // resolves to loopback.
                Some(InstanceAddressError::Loopback(_)) => !has_host_name(server),
                Some(_) => false,
            }
        };
        backend.servers = servers
            .into_iter()
            .filter(is_allowed)
            .filter_map(|server| with_resolved_address(server, context))
            .collect();
    }
}

/// Replaces the host name of `server`, if any, with its IP address. Returns `None` if the name is not resolved yet.
fn with_resolved_address(server: Arc<Server>, context: &AddressContext) -> Option<Arc<Server>> {
    if !has_host_name(&server) {
        return Some(server);
    }
    let address = context.names.get(&server.address)?.as_ref()?;
    Some(Arc::new(Server {
        address: address.to_string(),
        ..(*server).clone()
    }))
}

/// Maps the name of each generated backend to its load balancer and listener.
fn listeners_by_backend(spec: &Spec) -> BTreeMap<String, (&LoadBalancer, &Listener)> {
    let balancers = spec.load_balancers.iter();
    let listeners = balancers.flat_map(|balancer| {
        let listeners = balancer.listeners.iter();
        listeners.map(move |listener| (balancer.backend_name(listener.port), (balancer, listener)))
    });
    listeners.collect()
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

fn has_host_name(server: &Server) -> bool {
    server.address.parse::<IpAddr>().is_err() && server.socket().is_none()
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
