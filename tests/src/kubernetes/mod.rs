//! A real Kubernetes control plane, and clusters whose pods and Nodes are simulated.
//!
//! [`ControlPlane`] runs etcd, kube-apiserver and kube-controller-manager, and does not depend on a fleet. [`Cluster`]
//! connects a control plane to a fleet and simulates the kubelets: it writes the status of each Pod and Node, and runs
//! an HTTP server for each. The real kube-controller-manager creates the EndpointSlices.
//!
//! [`FakeApi`] stands in for a control plane in tests that must start quickly or inject faults.

mod api_client;
mod cluster;
mod control_plane;
mod fake_api;
mod rolling_update;

pub use api_client::ApiClient;
pub use cluster::{
    Cluster, NAMESPACE, NODE_PORT, POD_PORT, Pod, fleet_builder, spec_with_sources, start_fleet,
};
pub use control_plane::{ControlPlane, is_installed};
pub use fake_api::FakeApi;
pub use rolling_update::{RollingUpdateResult, replace_pods_and_kill_leader};
