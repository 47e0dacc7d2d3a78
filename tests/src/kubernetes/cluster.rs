//! A Kubernetes cluster beside a fleet, with an HTTP server for each pod and NodePort.
//!
//! In the comments, a capitalized "Node" is a Kubernetes Node, and a "fleet node" is a member of the fleet.
//!
//! Cluster number C runs in the network namespace that `Fleet::add_external_host(C)` creates. Its pods and Nodes listen
//! in that network namespace, on addresses in `10.<100 + C>.0.0/16`. There is no kube-proxy, so a NodePort does not
//! forward to pods. It responds with the name of its Node instead.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU16, Ordering};

use serde_json::{Value, json};

use super::api_client::ApiClient;
use super::control_plane::ControlPlane;
use crate::agent::AgentSettings;
use crate::backend::BackendServer;
use crate::deadline::wait_for;
use crate::fleet::{FLEET_TIMEOUT, Fleet, FleetBuilder};
use crate::namespace::ip;
use crate::spec::TRAFFIC_PORT;

/// The Kubernetes namespace of all Services and pods.
pub const NAMESPACE: &str = "shop";
pub const POD_PORT: u16 = 8080;
/// The NodePort of the Service `web`.
pub const NODE_PORT: u16 = 30080;

/// The Node on which [`Cluster::create_pod`] places pods.
const FIRST_NODE: &str = "node-1";

/// Returns a builder for a fleet whose agents are configured for `clusters`. [`Cluster::start`] writes the kubeconfigs.
pub fn fleet_builder(clusters: &'static [&'static str]) -> FleetBuilder {
    Fleet::builder().settings(move |settings| {
        for name in clusters {
            let path = kubeconfig_path(settings, name);
            let section = format!("[kubernetes.{name}]\nkubeconfig = \"{}\"", path.display());
            settings.extra_sections.push(section);
        }
    })
}

/// Starts a three-node fleet and the cluster `blue`.
pub fn start_fleet() -> (Fleet, Cluster) {
    let fleet = fleet_builder(&["blue"]).prepare();
    let cluster = Cluster::start(&fleet, "blue", 1);
    fleet.start_agents();
    (fleet, cluster)
}

fn kubeconfig_path(settings: &AgentSettings, cluster: &str) -> PathBuf {
    settings.home.join(format!("{cluster}.kubeconfig"))
}

/// Returns a spec with one health-checked backend, `app`. Each of `sources` is the YAML of a discovery source, and each
/// of `fields` is an additional YAML line of the backend.
pub fn spec_with_sources(sources: &[&str], fields: &[&str]) -> String {
    let sources: String = sources
        .iter()
        .map(|source| format!("      - {source}\n"))
        .collect();
    let fields: String = fields
        .iter()
        .map(|field| format!("    {field}\n"))
        .collect();
    format!(
        "version: 1\nfrontends:\n  - name: web\n    binds: [{{ address: node, port: {TRAFFIC_PORT} }}]\n    default_backend: app\n\
         backends:\n  - name: app\n    health_check: {{ type: http, path: /healthz }}\n{fields}    sources:\n{sources}"
    )
}

/// A cluster. It starts with the service account from `deploy/kubernetes/reader.yaml`, the Node `node-1` in zone `a`,
/// and the Service `web`, which has no pods.
#[derive(Debug)]
pub struct Cluster {
    name: String,
    number: u8,
    /// The last two bytes of the next address that [`Self::allocate_address`] returns.
    next_address_suffix: AtomicU16,
    /// The server behind each Node's NodePort.
    node_ports: Vec<BackendServer>,
    pub control_plane: ControlPlane,
}

/// A pod of the Service `web`. Its server responds with the pod's name, and stops on drop.
#[derive(Debug)]
pub struct Pod {
    pub name: String,
    address: Ipv4Addr,
    _server: BackendServer,
}

impl Cluster {
    /// Starts the cluster. Every fleet node gets a route to the cluster, and the service account's kubeconfig.
    pub fn start(fleet: &Fleet, name: &str, number: u8) -> Self {
        let host = fleet.add_external_host(number);
        let address = Fleet::external_address(number);
        let subnet = format!("10.{}.0.0/16", 100 + number);
        // Make the whole subnet local to the host, so that pods and Nodes can listen on any of its addresses.
        ip(&[
            "-n",
            host.name(),
            "route",
            "add",
            "local",
            &subnet,
            "dev",
            "lo",
        ]);
        let mut cluster = Self {
            name: name.to_owned(),
            number,
            next_address_suffix: AtomicU16::new(1),
            node_ports: Vec::new(),
            control_plane: ControlPlane::start(host, address),
        };

        let kubeconfig = cluster.control_plane.install_reader();
        for node_number in fleet.node_numbers() {
            let node = fleet.node(node_number).namespace().name();
            ip(&[
                "-n",
                node,
                "route",
                "add",
                &subnet,
                "via",
                &address.to_string(),
            ]);
            fs::write(cluster.kubeconfig_path(fleet, node_number), &kubeconfig)
                .expect("kubeconfig should be writable");
        }

        cluster.create_namespace_and_service();
        cluster.add_node("a");
        cluster
    }

    fn create_namespace_and_service(&self) {
        self.api().create(
            "/api/v1/namespaces",
            &json!({"metadata": {"name": NAMESPACE}}),
        );
        wait_for("pods have a default service account", FLEET_TIMEOUT, || {
            self.api()
                .request("GET", &Self::path("serviceaccounts/default"), "")
        });
        let port =
            json!({"name": "http", "port": 80, "targetPort": "serve", "nodePort": NODE_PORT});
        let spec = json!({"type": "NodePort", "selector": {"app": "web"}, "ports": [port]});
        self.api().create(
            &Self::path("services"),
            &json!({"metadata": {"name": "web"}, "spec": spec}),
        );
    }

    pub fn api(&self) -> &ApiClient {
        self.control_plane.admin()
    }

    /// Returns the API path of a core `resource` in [`NAMESPACE`], such as `services/web`.
    pub fn path(resource: &str) -> String {
        format!("/api/v1/namespaces/{NAMESPACE}/{resource}")
    }

    /// Returns the API path of the `EndpointSlice` objects in [`NAMESPACE`].
    pub fn slices_path() -> String {
        format!("/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices")
    }

    /// Returns the address of the API server.
    pub fn address(&self) -> Ipv4Addr {
        Fleet::external_address(self.number)
    }

    pub fn kubeconfig_path(&self, fleet: &Fleet, node_number: usize) -> PathBuf {
        kubeconfig_path(fleet.node(node_number).settings(), &self.name)
    }

    /// Returns the YAML of a discovery source for `service`. `fields` holds additional settings, such as `via: pods`.
    pub fn source(&self, service: &str, fields: &str) -> String {
        format!(
            "kubernetes: {{ cluster: {}, namespace: {NAMESPACE}, service: {service}, {fields} }}",
            self.name
        )
    }

    /// Returns an unused address that is routed to this cluster.
    pub fn allocate_address(&self) -> Ipv4Addr {
        let [high, low] = self
            .next_address_suffix
            .fetch_add(1, Ordering::Relaxed)
            .to_be_bytes();
        Ipv4Addr::new(10, 100 + self.number, high, low)
    }

    /// Adds the ready Node `node-<N>` in `zone`. Its NodePort responds with `<cluster>-node-<N>`.
    pub fn add_node(&mut self, zone: &str) {
        let name = format!("node-{}", self.node_ports.len() + 1);
        let address = self.allocate_address();
        let response = format!("{}-{name}", self.name);
        self.node_ports.push(BackendServer::start(
            self.control_plane.namespace(),
            (address, NODE_PORT).into(),
            &response,
        ));
        let node = json!({
            "metadata": {"name": name, "labels": {"topology.kubernetes.io/zone": zone}},
            "status": {
                "addresses": [{"type": "Hostname", "address": name}, {"type": "InternalIP", "address": address}],
                "conditions": ready_condition(true),
            },
        });
        self.api().create("/api/v1/nodes", &node);
    }

    pub fn set_node_ready(&self, name: &str, is_ready: bool) {
        let status = json!({"status": {"conditions": ready_condition(is_ready)}});
        self.api()
            .patch(&format!("/api/v1/nodes/{name}/status"), &status);
    }

    /// Creates a pod on the Node named `node`. The pod's server is listening, but the pod is not marked as ready.
    pub fn create_pod_on(&self, node: &str) -> Pod {
        let address = self.allocate_address();
        // The last two bytes of the address make the name unique.
        let name = format!("{}-web-{}", self.name, address.to_bits() & 0xffff);
        let container = json!({"name": "web", "image": "web", "ports": [{"name": "serve", "containerPort": POD_PORT}]});
        let object = json!({
            "metadata": {"name": name, "labels": {"app": "web"}},
            "spec": {"nodeName": node, "containers": [container]},
        });
        self.api().create(&Self::path("pods"), &object);
        let server = BackendServer::start(
            self.control_plane.namespace(),
            (address, POD_PORT).into(),
            &name,
        );
        Pod {
            name,
            address,
            _server: server,
        }
    }

    pub fn create_pod(&self) -> Pod {
        self.create_pod_on(FIRST_NODE)
    }

    /// Creates `count` ready pods on `node-1`.
    pub fn start_pods(&self, count: usize) -> Vec<Pod> {
        let start = |_| {
            let pod = self.create_pod();
            self.set_ready(&pod, true);
            pod
        };
        (0..count).map(start).collect()
    }

    /// Starts `count` pods, applies a spec that uses them, and waits until all fleet nodes route to them.
    pub fn serve_pods(&self, fleet: &Fleet, count: usize) -> Vec<Pod> {
        let pods = self.start_pods(count);
        fleet.apply_and_wait(
            1,
            &spec_with_sources(&[&self.source("web", "via: pods")], &[]),
        );
        fleet.wait_routes_to_names(&fleet.node_numbers(), &Pod::names(&pods));
        pods
    }

    /// Writes the pod's address and readiness to its status, as a kubelet would.
    pub fn set_ready(&self, pod: &Pod, is_ready: bool) {
        let status = json!({
            "phase": "Running",
            "podIP": pod.address,
            "podIPs": [{"ip": pod.address}],
            "conditions": ready_condition(is_ready),
        });
        self.api().patch(
            &Self::path(&format!("pods/{}/status", pod.name)),
            &json!({"status": status}),
        );
    }

    /// Starts the pod's graceful termination. Its server keeps running until [`Self::remove`].
    pub fn terminate(&self, pod: &Pod) {
        self.api()
            .delete(&Self::path(&format!("pods/{}", pod.name)));
    }

    /// Stops the pod's server and then deletes the Pod, as a kubelet does when the container exits.
    pub fn remove(&self, pod: Pod) {
        let path = Self::path(&format!("pods/{}?gracePeriodSeconds=0", pod.name));
        drop(pod);
        self.api().delete(&path);
    }
}

impl Pod {
    pub fn names(pods: &[Self]) -> Vec<&str> {
        pods.iter().map(|pod| pod.name.as_str()).collect()
    }
}

fn ready_condition(is_ready: bool) -> Value {
    json!([{"type": "Ready", "status": if is_ready { "True" } else { "False" }}])
}
