//! Computes the servers of a Kubernetes Service from the cached resources. This module does no I/O.
//!
//! With `via: pods` in the spec, the servers are the pods in the Service's EndpointSlices (*slices*). With
//! `via: nodes`, the servers are the Kubernetes Nodes, at the Service's NodePort.
//!
//! [`Readiness`] states whether a server can take traffic. Its values are ordered from best to worst, so `min` selects
//! the best value.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use hafleet_discovery::kubernetes::KubernetesQuery;
use hafleet_discovery::{
    Address, AddressKind, DiscoveredServer, Readiness, SourceError, SourceResponse,
};
use hafleet_kit::abridged;
use hafleet_model::spec::ServicePort;

use crate::reflector::Objects;
use crate::resources::{Node, Pod, Port, Service, Slice};

/// The warning about a missing Service names at most this many of the namespace's other Services.
const MAX_LISTED_SERVICES: usize = 8;

/// Returns the response to `query`. `nodes` is `None` for `via: pods`.
///
/// If the Service does not exist, the response has no servers, as with NXDOMAIN in DNS. If the Service exists but does
/// not match the spec, for example because it lacks the port, the result is an error. After an error, discovery keeps
/// the last known servers.
pub(crate) fn response(
    query: &KubernetesQuery,
    services: &Objects<Service>,
    slices: &Objects<Slice>,
    nodes: Option<&Objects<Node>>,
) -> Result<SourceResponse, SourceError> {
    let what = format!("Service {}/{}", query.namespace, query.service);
    let Some(service) = services.get(&query.service) else {
        let existing = match services.is_empty() {
            true => "no Services: check the namespace name".to_owned(),
            false => abridged(services.keys(), MAX_LISTED_SERVICES),
        };
        return Ok(SourceResponse {
            warnings: [format!(
                "{what} does not exist; the namespace has {existing}"
            )]
            .into(),
            ..SourceResponse::default()
        });
    };

    let mismatch = |reason| SourceError::unconfigured(&what, reason);
    let port = select_port(service, query.port.as_ref()).map_err(mismatch)?;
    let pods = pods(query, service, port, slices);
    let servers = match nodes {
        None => pod_servers(query, &pods),
        Some(nodes) => {
            let node_port = port.node_port.ok_or_else(|| {
                let number = port.number;
                mismatch(format!(
                    "port {number} has no NodePort: use `via: pods`, or a Service of type NodePort"
                ))
            })?;
            node_servers(query, service, node_port, &pods, nodes)
        }
    };
    // Unready servers are set apart instead of drained, because the spec's `max_shrink` limits only how many servers
    // are removed. That limit protects against a faulty control plane that marks all pods as not ready.
    let is_unready = |server: &DiscoveredServer| server.readiness == Readiness::OutOfService;
    let (mut unready, servers): (Vec<_>, Vec<_>) = servers.into_iter().partition(is_unready);
    // If discovery uses an unready server after all, that server has its full weight.
    for server in &mut unready {
        server.readiness = Readiness::InService;
    }

    let has_ready_pod = pods
        .values()
        .any(|pod| pod.readiness == Readiness::InService);
    let warning = if has_ready_pod {
        // With `via: pods`, every pod is a server. `servers` can therefore be empty here only with `via: nodes`.
        servers.is_empty().then(|| {
            "no Node is eligible: a Node must be ready, have an InternalIP, and not be excluded from load balancers".to_owned()
        })
    } else {
        Some(format!("{what} has no ready pods"))
    };
    Ok(SourceResponse {
        servers,
        unready,
        warnings: warning.into_iter().collect(),
        ..SourceResponse::default()
    })
}

/// Returns the Service port that `selector` names. Without a selector, the Service must have exactly one TCP port.
fn select_port<'a>(
    service: &'a Service,
    selector: Option<&ServicePort>,
) -> Result<&'a Port, String> {
    if service.is_external_name {
        return Err(
            "a Service of type ExternalName has no endpoints: use a `dns` source".to_owned(),
        );
    }
    let mut ports = service.ports.iter();
    let port = match selector {
        Some(ServicePort::Name(name)) => ports.find(|port| port.name == *name),
        Some(ServicePort::Number(number)) => ports.find(|port| port.number == *number),
        None if service.ports.len() == 1 => ports.next(),
        None => None,
    };
    port.ok_or_else(|| port_mismatch_reason(service, selector))
}

fn port_mismatch_reason(service: &Service, selector: Option<&ServicePort>) -> String {
    if service.ports.is_empty() {
        return "it has no TCP ports: add one to the Service".to_owned();
    }
    let ports = service.ports.iter().map(|port| match port.name.as_str() {
        "" => port.number.to_string(),
        name => format!("{name} ({})", port.number),
    });
    let ports = ports.collect::<Vec<_>>().join(", ");
    match selector {
        Some(selector) => {
            format!("it has no TCP port \"{selector}\": set `port` to one of {ports}")
        }
        None => format!("it has several TCP ports: set `port` to one of {ports}"),
    }
}

/// Returns the pods of all slices of the Service, by address.
///
/// The slices can list an address twice: a pod can be in several slices, and a new pod can reuse the address of a
/// terminating pod. For such an address, the result has the pod with the best readiness.
fn pods<'a>(
    query: &KubernetesQuery,
    service: &Service,
    port: &Port,
    slices: &'a Objects<Slice>,
) -> BTreeMap<SocketAddr, &'a Pod> {
    let mut pods = BTreeMap::new();
    let slices = slices.values();
    for slice in slices.filter(|slice| slice.service.as_ref() == Some(&query.service)) {
        let Some((_, target_port)) = slice.ports.iter().find(|(name, _)| *name == port.name) else {
            continue;
        };
        for pod in slice
            .pods
            .iter()
            .filter(|pod| pod.ip.is_ipv6() == service.is_ipv6)
        {
            let best = pods
                .entry(SocketAddr::new(pod.ip, *target_port))
                .or_insert(pod);
            if pod.readiness < best.readiness {
                *best = pod;
            }
        }
    }
    pods
}

fn pod_servers(
    query: &KubernetesQuery,
    pods: &BTreeMap<SocketAddr, &Pod>,
) -> Vec<DiscoveredServer> {
    let servers = pods.iter().map(|(address, pod)| DiscoveredServer {
        zone: pod.zone.clone(),
        readiness: pod.readiness,
        ..server(query, &pod.name, pod.ip, address.port())
    });
    servers.collect()
}

/// Returns one server per eligible Node. A ready Node has the best readiness of the pods that it forwards to.
/// A Node that forwards to no pod is omitted, because it would reject or drop connections.
fn node_servers(
    query: &KubernetesQuery,
    service: &Service,
    node_port: u16,
    pods: &BTreeMap<SocketAddr, &Pod>,
    nodes: &Objects<Node>,
) -> Vec<DiscoveredServer> {
    let best_in_cluster = pods.values().map(|pod| pod.readiness).min();
    let mut best_by_node = BTreeMap::new();
    for pod in pods.values() {
        let best = best_by_node
            .entry(pod.node.as_ref())
            .or_insert(pod.readiness);
        *best = pod.readiness.min(*best);
    }

    let eligible = nodes.iter().filter(|(_, node)| node.is_eligible);
    let servers = eligible.filter_map(|(name, node)| {
        // With `externalTrafficPolicy: Local`, a Node forwards only to its own pods. Otherwise it forwards to all pods.
        let readiness = match service.is_local {
            true => *best_by_node.get(&Some(name))?,
            false => best_in_cluster?,
        };
        let readiness = match readiness {
            _ if node.is_ready => readiness,
            Readiness::InService | Readiness::OutOfService => Readiness::OutOfService,
            Readiness::Terminating | Readiness::Draining => return None,
        };
        let mut ips = node.internal_ips.iter();
        let ip = ips.find(|ip| ip.is_ipv6() == service.is_ipv6)?;
        Some(DiscoveredServer {
            zone: node.zone.clone(),
            readiness,
            ..server(query, name, *ip, node_port)
        })
    });
    servers.collect()
}

/// Builds a server. Its ID includes the cluster, because pods or Nodes in different clusters can have the same name.
fn server(query: &KubernetesQuery, name: &str, ip: IpAddr, port: u16) -> DiscoveredServer {
    DiscoveredServer {
        id: format!("{}.{name}", query.cluster),
        addresses: vec![Address {
            kind: AddressKind::Private,
            ip,
        }],
        port: Some(port),
        weight: None,
        zone: None,
        readiness: Readiness::InService,
        labels: BTreeMap::new(),
    }
}
