//! The fields of Services, EndpointSlices and Nodes that discovery needs. Only these are kept in memory.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hafleet_discovery::Readiness;
use hafleet_model::spec::KubernetesAddress;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1 as discovery;
use kube::ResourceExt as _;
use serde::de::DeserializeOwned;

const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// The taint with which the Cluster Autoscaler announces that it will delete a Node (KEP-3836).
const SCALE_DOWN_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// A reduced form of a Kubernetes resource, with only the fields that discovery needs.
pub(crate) trait Projection: PartialEq + Send + Sync + 'static {
    type Resource: kube::Resource<DynamicType = ()> + Clone + DeserializeOwned + Send + 'static;

    fn project(resource: Self::Resource) -> Self;
}

#[derive(Debug, PartialEq)]
pub(crate) struct Service {
    pub(crate) is_external_name: bool,
    /// Whether a Node forwards traffic only to its own pods (`externalTrafficPolicy: Local`).
    pub(crate) is_local: bool,
    /// Whether the primary IP family is IPv6. Only that family is used, so that a dual-stack pod is listed only once.
    pub(crate) is_ipv6: bool,
    /// The TCP ports.
    pub(crate) ports: Vec<Port>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Port {
    /// Empty for an unnamed port.
    pub(crate) name: String,
    pub(crate) number: u16,
    pub(crate) node_port: Option<u16>,
}

impl Projection for Service {
    type Resource = core::Service;

    fn project(service: core::Service) -> Self {
        let spec = service.spec.unwrap_or_default();
        let ports = spec.ports.into_iter().flatten();
        let tcp_ports =
            ports.filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"));
        let ports = tcp_ports.filter_map(|port| {
            Some(Port {
                name: port.name.unwrap_or_default(),
                number: port_number(port.port)?,
                node_port: port.node_port.and_then(port_number),
            })
        });
        let family = spec.ip_families.into_iter().flatten().next();
        Self {
            is_external_name: spec.type_.as_deref() == Some("ExternalName"),
            is_local: spec.external_traffic_policy.as_deref() == Some("Local"),
            is_ipv6: family.as_deref() == Some("IPv6"),
            ports: ports.collect(),
        }
    }
}

/// An EndpointSlice: some of the endpoints of a Service.
#[derive(Debug, PartialEq)]
pub(crate) struct Slice {
    pub(crate) service: Option<String>,
    /// Pairs of a Service port's name and its target port number. The number can differ between slices.
    pub(crate) ports: Vec<(String, u16)>,
    pub(crate) pods: Vec<Pod>,
    /// The endpoint addresses that are not IP addresses, as in a slice of the type `FQDN`.
    pub(crate) host_names: Vec<String>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Pod {
    /// The pod's name, or its address if the endpoint does not refer to a pod.
    pub(crate) name: String,
    pub(crate) ip: IpAddr,
    pub(crate) node: Option<String>,
    pub(crate) zone: Option<String>,
    pub(crate) readiness: Readiness,
}

impl Projection for Slice {
    type Resource = discovery::EndpointSlice;

    fn project(slice: discovery::EndpointSlice) -> Self {
        let service = slice.labels().get(SERVICE_LABEL).cloned();
        let ports = slice.ports.into_iter().flatten();
        let ports = ports
            .filter_map(|port| Some((port.name.unwrap_or_default(), port_number(port.port?)?)));
        let endpoints = slice.endpoints.iter();
        let addresses = endpoints.filter_map(|endpoint| endpoint.addresses.first());
        let host_names = addresses.filter(|address| address.parse::<IpAddr>().is_err());
        let host_names = host_names.cloned().collect();
        let mut pods: Vec<_> = slice
            .endpoints
            .into_iter()
            .filter_map(project_endpoint)
            .collect();
        // `collect` reuses the much larger allocation of `slice.endpoints`, so free the excess.
        pods.shrink_to_fit();
        Self {
            service,
            ports: ports.collect(),
            pods,
            host_names,
        }
    }
}

/// Returns `None` for an endpoint whose address is an FQDN. An unready pod is [`Readiness::OutOfService`].
fn project_endpoint(endpoint: discovery::Endpoint) -> Option<Pod> {
    // Use only the first address. The Kubernetes API defines no meaning for the others.
    let ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
    let conditions = endpoint.conditions.unwrap_or_default();
    let is_terminating = conditions.terminating.unwrap_or(false);
    let readiness = match is_terminating {
        true if conditions.serving.unwrap_or(true) => Readiness::Terminating,
        true => Readiness::Draining,
        false if conditions.ready.unwrap_or(true) => Readiness::InService,
        false => Readiness::OutOfService,
    };
    let name = endpoint.target_ref.and_then(|target| target.name);
    Some(Pod {
        name: name.unwrap_or_else(|| ip.to_string()),
        ip,
        node: endpoint.node_name,
        zone: endpoint.zone,
        readiness,
    })
}

#[derive(Debug, PartialEq)]
pub(crate) struct Node {
    pub(crate) labels: BTreeMap<String, String>,
    /// Whether the Cluster Autoscaler is about to delete the Node.
    pub(crate) is_leaving: bool,
    pub(crate) is_ready: bool,
    pub(crate) addresses: Vec<(KubernetesAddress, IpAddr)>,
}

impl Projection for Node {
    type Resource = core::Node;

    fn project(node: core::Node) -> Self {
        let mut taints = node.spec.into_iter().flat_map(|spec| spec.taints).flatten();
        let is_leaving = taints.any(|taint| taint.key == SCALE_DOWN_TAINT);
        let status = node.status.unwrap_or_default();
        let mut conditions = status.conditions.iter().flatten();
        let is_ready =
            conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True");
        let addresses = status.addresses.iter().flatten();
        let addresses = addresses.filter_map(|address| {
            let mut types = [KubernetesAddress::Internal, KubernetesAddress::External].into_iter();
            let kind = types.find(|kind| kind.as_str() == address.type_)?;
            Some((kind, address.address.parse().ok()?))
        });
        Self {
            labels: node.metadata.labels.unwrap_or_default(),
            is_leaving,
            is_ready,
            addresses: addresses.collect(),
        }
    }
}

fn port_number(port: i32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port > 0)
}
