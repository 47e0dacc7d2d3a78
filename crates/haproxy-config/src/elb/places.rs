//! Instances of load balancers. Programs name them, so where they are is judged as it is for what sources find. The spec does not
//! say who wrote them: an address stays that people may have written, unless no program may name it at all.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hafleet_model::endpoints::{Endpoint, effective_spec};
use hafleet_model::spec::load_balancer::{Instance, Listener};
use hafleet_model::spec::{Backend, LoadBalancer, Server};
use hafleet_model::{AgentPorts, Endpoints, Reach, Spec};

use super::expand::expanded;

/// What a node knows of places, besides spec and endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Known {
    /// Where agents of the fleet listen.
    pub agents: AgentPorts,
    /// The address of each host name that was looked up; none of one that nobody knows.
    pub names: BTreeMap<String, Option<IpAddr>>,
}

/// An instance that is not where a program may have it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Misplaced {
    /// The load balancer's name.
    pub balancer: String,
    /// The instance, as the load balancer names it.
    pub instance: String,
    /// What is wrong with its place.
    pub fault: PlaceFault,
}

/// What is wrong with the place of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlaceFault {
    /// No program may name it.
    Closed(String),
    /// It is on loopback, where no backend has a server at this address and port.
    Loopback(SocketAddr),
    /// Nobody knows the address of its host name.
    Unknown,
}

impl fmt::Display for Misplaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            balancer,
            instance,
            fault,
        } = self;
        write!(f, "instance {instance} of {balancer}: {fault}")
    }
}

impl fmt::Display for PlaceFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed(why) => f.write_str(why),
            Self::Loopback(place) => write!(
                f,
                "{place} is on each load balancer's own machine: give another address, or write a server at this address and port into a backend first"
            ),
            Self::Unknown => f.write_str(
                "no node finds an address for its name: correct the name, or what DNS says",
            ),
        }
    }
}

/// The host names that instances have, which nodes look up.
pub fn host_names(spec: &Spec) -> BTreeSet<String> {
    let whole = expanded(spec);
    let listeners = listeners(spec);
    let backends = whole.backends.iter();
    let backends = backends.filter(|backend| listeners.contains_key(&backend.name));
    let servers = backends.flat_map(|backend| &backend.servers);
    let named = servers.filter(|server| is_named(server));
    named.map(|server| server.address.clone()).collect()
}

/// The instances of `spec` that are not where a program may have them.
pub fn misplaced(spec: &Spec, endpoints: &Endpoints, known: &Known) -> Vec<Misplaced> {
    if spec.load_balancers.is_empty() || spec.haproxy_cfg.is_some() {
        return Vec::new();
    }
    let whole = registered(spec, endpoints, None, &known.agents);
    let (listeners, written) = (listeners(spec), written(spec, endpoints));
    let mut all = Vec::new();
    for backend in &whole.backends {
        let Some((balancer, _)) = listeners.get(&backend.name) else {
            continue;
        };
        for server in &backend.servers {
            let Some(fault) = fault(backend, server, known, &written) else {
                continue;
            };
            let misplaced = Misplaced {
                balancer: balancer.name.clone(),
                instance: server.name.clone(),
                fault,
            };
            if !all.contains(&misplaced) {
                all.push(misplaced);
            }
        }
    }
    all
}

/// The spec that a node in `zone` renders: `spec` with its load balancers as frontends and backends, and with the services and
/// servers that were found ([`effective_spec`]). Instances that programs may not name are left out, by what is [`Known`] of their
/// places.
pub fn compose(spec: &Spec, endpoints: &Endpoints, zone: Option<&str>, known: &Known) -> Spec {
    let mut whole = registered(spec, endpoints, zone, &known.agents);
    admit(spec, endpoints, known, &mut whole);
    whole
}

/// The same with all instances.
fn registered(spec: &Spec, endpoints: &Endpoints, zone: Option<&str>, agents: &AgentPorts) -> Spec {
    let mut whole = effective_spec(expanded(spec).into_owned(), endpoints, zone, agents);
    let listeners = listeners(spec);
    for backend in &mut whole.backends {
        if let Some((balancer, listener)) = listeners.get(&backend.name) {
            register(backend, balancer, listener.instance_port, endpoints);
        }
    }
    whole
}

/// Has `backend` have the instances of `balancer` and no others: one that was taken out goes at once, whatever discovery still
/// says, and one may be a server that a source has found for another backend.
fn register(backend: &mut Backend, balancer: &LoadBalancer, port: u16, endpoints: &Endpoints) {
    let found = endpoints.of(&backend.name).iter();
    let out = found.filter(|endpoint| balancer.leaves_out(endpoint));
    let out: BTreeSet<_> = out.map(|endpoint| endpoint.name.as_str()).collect();
    backend
        .servers
        .retain(|server| !out.contains(server.name.as_str()));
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
        let mut found = endpoints.backends.values().flatten();
        let found = found.find(|endpoint| endpoint.name == name);
        if let Some(endpoint) = found.filter(|endpoint| !balancer.leaves_out(endpoint)) {
            let endpoint = Endpoint {
                port,
                ..endpoint.clone()
            };
            let server = endpoint.server(&backend.discovered, false);
            backend.servers.push(Arc::new(server));
        }
    }
}

/// Leaves in `whole`, which `spec` became, the instances that HAProxy may have, host names with their addresses.
fn admit(spec: &Spec, endpoints: &Endpoints, known: &Known, whole: &mut Spec) {
    if spec.load_balancers.is_empty() || spec.haproxy_cfg.is_some() {
        return;
    }
    let (listeners, written) = (listeners(spec), written(spec, endpoints));
    for backend in &mut whole.backends {
        if !listeners.contains_key(&backend.name) {
            continue;
        }
        let servers = std::mem::take(&mut backend.servers);
        let admitted = servers.into_iter().filter_map(|server| {
            match fault(backend, &server, known, &written) {
                None => {}
                Some(PlaceFault::Loopback(_)) if !is_named(&server) => {}
                Some(_) => return None,
            }
            match known.names.get(&server.address) {
                _ if !is_named(&server) => Some(server),
                Some(Some(address)) => Some(Arc::new(Server {
                    address: address.to_string(),
                    ..(*server).clone()
                })),
                // It is being looked up.
                _ => None,
            }
        });
        backend.servers = admitted.collect();
    }
}

/// The listeners by the names of their backends.
fn listeners(spec: &Spec) -> BTreeMap<String, (&LoadBalancer, &Listener)> {
    let balancers = spec.load_balancers.iter();
    let listeners = balancers.flat_map(|balancer| {
        let listeners = balancer.listeners.iter();
        listeners.map(move |listener| (balancer.backend(listener.port), (balancer, listener)))
    });
    listeners.collect()
}

/// Where the backends that people wrote have servers.
fn written(spec: &Spec, endpoints: &Endpoints) -> BTreeSet<SocketAddr> {
    let own = spec.backends.iter().flat_map(|backend| &backend.servers);
    let own =
        own.filter_map(|server| Some(SocketAddr::new(server.address.parse().ok()?, server.port)));
    let found = spec.backends.iter();
    let found = found.flat_map(|backend| endpoints.of(&backend.name));
    own.chain(found.map(Endpoint::place)).collect()
}

/// Whether a server has a host name, and no address or UNIX socket.
fn is_named(server: &Server) -> bool {
    server.address.parse::<IpAddr>().is_err() && server.socket().is_none()
}

/// What is wrong with the place of `server`, or with the port at which `backend` has it checked.
fn fault(
    backend: &Backend,
    server: &Server,
    known: &Known,
    written: &BTreeSet<SocketAddr>,
) -> Option<PlaceFault> {
    let address = match server.address.parse() {
        Ok(address) => address,
        Err(_) => match known.names.get(&server.address)? {
            Some(address) => *address,
            None => return Some(PlaceFault::Unknown),
        },
    };
    let check = backend.health_check.as_ref().and_then(|check| check.port);
    let mut loopback = None;
    for port in [server.port].into_iter().chain(check) {
        let place = SocketAddr::new(address, port);
        match known.agents.judge(place) {
            Reach::Closed(why) => return Some(PlaceFault::Closed(why)),
            Reach::Loopback if !written.contains(&place) => loopback = Some(place),
            Reach::Loopback | Reach::Open => {}
        }
    }
    loopback.map(PlaceFault::Loopback)
}

#[cfg(test)]
#[path = "places_tests.rs"]
mod tests;
