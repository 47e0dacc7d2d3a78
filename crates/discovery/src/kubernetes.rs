//! The interface to Kubernetes clusters. `hafleet-kubernetes` implements the interface, and the binary injects that
//! implementation. A build without the `kubernetes` feature therefore compiles no Kubernetes client.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use hafleet_model::spec::{KubernetesAddress, ServicePort, Via};
use serde::Deserialize;

use crate::response::SourceError;
use crate::source::{Source, SourceSettings};

/// The name of this kind of discovery source. The display name of every Kubernetes query starts with it.
pub const KIND: &str = "kubernetes";

pub const KUBERNETES_DISABLED: &str = "this hafleet binary was built without the `kubernetes` feature; \
    get the full binary with `make build`, `cargo install` or a package";

/// A function that creates the client without doing I/O. The argument maps each cluster's name to its settings.
pub type KubernetesFactory = fn(BTreeMap<String, ClusterSettings>) -> Arc<dyn KubernetesApi>;

/// A `[kubernetes.NAME]` section of the agent configuration.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterSettings {
    /// The file with the cluster's URL and credentials. There is no default.
    pub kubeconfig: PathBuf,
    /// The context to use instead of the file's `current-context`.
    pub context: Option<String>,
}

/// A request for the servers behind one port of a Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KubernetesQuery {
    pub cluster: String,
    pub namespace: String,
    pub service: String,
    pub port: Option<ServicePort>,
    pub via: Via,
    pub node_selector: BTreeMap<String, String>,
    pub node_address: KubernetesAddress,
}

impl fmt::Display for KubernetesQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, " {}/{}/{}", self.cluster, self.namespace, self.service)?;
        if let Some(port) = &self.port {
            write!(f, ":{port}")?;
        }
        f.write_str(match self.via {
            Via::Nodes => " via nodes",
            Via::Pods => " via pods",
        })?;
        for (key, value) in &self.node_selector {
            write!(f, " {key}={value}")?;
        }
        if self.node_address != KubernetesAddress::default() {
            write!(f, " at {}", self.node_address.as_str())?;
        }
        Ok(())
    }
}

/// Read-only access to the configured clusters.
#[async_trait]
pub trait KubernetesApi: Send + Sync {
    /// Creates a source without starting it. Running sources share one watch per cluster, namespace and resource kind.
    fn source(&self, query: KubernetesQuery, settings: SourceSettings) -> Box<dyn Source>;

    /// Checks that this node can list and watch everything that `query` needs. The Service does not have to exist.
    ///
    /// # Errors
    /// Fails if the credentials are missing, invalid or insufficient, or the cluster is unreachable.
    async fn check_access(&self, query: &KubernetesQuery) -> Result<(), SourceError>;
}
