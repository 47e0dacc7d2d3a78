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
use crate::skipped::{self, Reason};

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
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
    let (pods, skipped_pods) = pods(query, service, port, slices);
    let (servers, skipped_nodes) = match nodes {
        None => (pod_servers(query, &pods), Vec::new()),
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
        let warning = "no Node is eligible: `hafleet source list` shows why each was skipped";
        servers.is_empty().then(|| warning.to_owned())
    } else if skipped_pods.is_empty() {
        Some(format!("{what} has no ready pods"))
    } else {
        Some(format!("{what} has no usable endpoint that is ready"))
    };
    let skipped = skipped_pods.into_iter().chain(skipped_nodes);
    Ok(SourceResponse {
        servers,
        unready,
        skipped: skipped::items(skipped, &query.cluster, service.is_ipv6),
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

/// Returns the pods of all slices of the Service by address, and the other endpoints by name.
///
/// The slices can list an address twice: a pod can be in several slices, and a new pod can reuse the address of a
/// terminating pod. For such an address, the result has the pod with the best readiness.
fn pods<'a>(
    query: &KubernetesQuery,
    service: &Service,
    port: &'a Port,
    slices: &'a Objects<Slice>,
) -> (BTreeMap<SocketAddr, &'a Pod>, BTreeMap<&'a str, Reason<'a>>) {
    let (mut pods, mut skipped) = (BTreeMap::new(), BTreeMap::new());
    let mut skip = |name: &'a str, reason: Reason<'a>| {
        let first = skipped.entry(name).or_insert(reason);
        *first = reason.min(*first);
    };
    let slices = slices.values();
    for slice in slices.filter(|slice| slice.service.as_ref() == Some(&query.service)) {
        for name in &slice.host_names {
            skip(name, Reason::HostName);
        }
        let target = slice.ports.iter().find(|(name, _)| *name == port.name);
        for pod in &slice.pods {
            let Some((_, target_port)) = target else {
                skip(&pod.name, Reason::MissingPort(&port.name));
                continue;
            };
            if pod.ip.is_ipv6() != service.is_ipv6 {
                skip(&pod.name, Reason::OtherFamily);
                continue;
            }
            let address = SocketAddr::new(pod.ip, *target_port);
            if let Some(other) = pods.insert(address, pod) {
                let (best, worst) = match pod.readiness < other.readiness {
                    true => (pod, other),
                    false => (other, pod),
                };
                pods.insert(address, best);
                skip(&worst.name, Reason::DuplicateAddress);
            }
        }
    }
    // A pod is not skipped if another slice provides it, as for a dual-stack pod.
    for pod in pods.values() {
        skipped.remove(pod.name.as_str());
    }
    (pods, skipped)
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

/// Returns one server per eligible Node, and the other Nodes. A ready Node has the best readiness of the pods that it
/// forwards to. A Node that forwards to no pod is skipped, because it would reject or drop connections.
fn node_servers<'a>(
    query: &'a KubernetesQuery,
    service: &Service,
    node_port: u16,
    pods: &BTreeMap<SocketAddr, &Pod>,
    nodes: &'a Objects<Node>,
) -> (Vec<DiscoveredServer>, Vec<(&'a str, Reason<'a>)>) {
    let best_in_cluster = pods.values().map(|pod| pod.readiness).min();
    let mut best_by_node = BTreeMap::new();
    for pod in pods.values() {
        let best = best_by_node
            .entry(pod.node.as_deref())
            .or_insert(pod.readiness);
        *best = pod.readiness.min(*best);
    }

    let to_server = |name: &'a str, node: &Node| {
        let ip = node_ip(query, service, node)?;
        // With `externalTrafficPolicy: Local`, a Node forwards only to its own pods. Otherwise it forwards to all pods.
        let readiness = match service.is_local {
            true => *best_by_node.get(&Some(name)).ok_or(Reason::NoLocalPod)?,
            false => best_in_cluster.ok_or(Reason::NoPod)?,
        };
        let readiness = match readiness {
            _ if node.is_ready => readiness,
            Readiness::InService | Readiness::OutOfService => Readiness::OutOfService,
            Readiness::Terminating | Readiness::Draining => return Err(Reason::NotReady),
        };
        Ok(DiscoveredServer {
            zone: node.labels.get(ZONE_LABEL).cloned(),
            readiness,
            ..server(query, name, ip, node_port)
        })
    };
    let (mut servers, mut skipped) = (Vec::new(), Vec::new());
    for (name, node) in nodes {
        match to_server(name, node) {
            Ok(server) => servers.push(server),
            Err(reason) => skipped.push((name.as_str(), reason)),
        }
    }
    (servers, skipped)
}

/// Returns the address of `node`, if `query` selects the Node and it accepts traffic from external load balancers.
fn node_ip<'a>(
    query: &'a KubernetesQuery,
    service: &Service,
    node: &Node,
) -> Result<IpAddr, Reason<'a>> {
    let mut required = query.node_selector.iter();
    if let Some((key, value)) = required.find(|(key, value)| node.labels.get(*key) != Some(value)) {
        return Err(Reason::MissingLabel(key, value));
    }
    if node.labels.contains_key(EXCLUDE_LABEL) {
        return Err(Reason::ExclusionLabel(EXCLUDE_LABEL));
    }
    if node.is_leaving {
        return Err(Reason::ScaleDown);
    }
    let mut addresses = node.addresses.iter();
    let address =
        addresses.find(|(kind, ip)| *kind == query.node_address && ip.is_ipv6() == service.is_ipv6);
    let (_, ip) = address.ok_or(Reason::MissingAddress(query.node_address))?;
    Ok(*ip)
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
