//! A fleet of one node with a real HAProxy, for tests. `hafleet-changes` includes this file.

#[path = "../../state/src/fixture.rs"]
pub(crate) mod cluster;

use hafleet_cluster::Cluster;
use hafleet_haproxy::{Proxy, Sandbox, Settings};
use hafleet_model::report::NodeContext;
use hafleet_model::{Document, DocumentKind, FleetName, NodeId};
use hafleet_state::{Fleet, Vault};
use tempfile::TempDir;

pub(crate) struct Node {
    cluster: Cluster,
    pub(crate) proxy: Proxy,
    pub(crate) directory: TempDir,
}

impl Node {
    pub(crate) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let cluster = cluster::start_cluster(directory.path()).await;
        let node = NodeContext {
            fleet: "test".into(),
            id: NodeId::new("n1").unwrap(),
            address: [127, 0, 0, 1].into(),
            zone: None,
            certificate_dir: directory.path().display().to_string(),
        };
        let config_dir = directory.path().join("haproxy");
        let run_dir = directory.path().join("run");
        std::fs::create_dir(&config_dir).unwrap();
        std::fs::create_dir(&run_dir).unwrap();
        let settings = Settings::new(node, config_dir, run_dir, Sandbox::none());
        Self {
            cluster,
            proxy: Proxy::open(settings).await.unwrap(),
            directory,
        }
    }

    /// Opens the documents with empty caches, as an agent does at startup.
    pub(crate) fn fleet(&self) -> Fleet {
        let directory = self.directory.path();
        let (key, keyring) = (directory.join("node.key"), directory.join("keys"));
        let (node, name) = (NodeId::new("n1").unwrap(), FleetName::new("test").unwrap());
        let vault = Vault::open(node.clone(), name.clone(), &key, keyring).unwrap();
        Fleet::new(name, node, self.cluster.clone(), vault, directory)
    }

    pub(crate) async fn write(&self, kind: DocumentKind, body: &str) -> Document {
        cluster::write(&self.cluster, kind, body).await
    }
}
