//! For tests: a real store, a real cluster of one, and a real HAProxy.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hafleet_cluster::{Cluster, ClusterConfig, Expect, Store, Timing, WriteRequest};
use hafleet_haproxy::{Proxy, Sandbox, Settings};
use hafleet_identity::{Authority, Credentials, IdentityFiles, Incoming, IssueRequest};
use hafleet_model::report::NodeContext;
use hafleet_model::{Document, DocumentKind, FleetName, NodeId, Texts};
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::node::certificates::CertificateCache;
use crate::node::composer::Composer;
use crate::node::documents::Documents;
use crate::node::endpoints::EndpointsCache;
use crate::node::lists::ListsCache;
use crate::node::lockout::LockoutGuard;
use crate::node::overrides::OverridesCache;
use crate::node::places::Places;
use crate::node::sharing::Sharing;
use crate::node::spec::SpecCache;
use crate::trust::vault::Vault;

const DEADLINE: Duration = Duration::from_secs(20);

/// One node that leads itself.
pub(super) struct Node {
    pub(super) cluster: Cluster,
    pub(super) proxy: Proxy,
    pub(super) directory: TempDir,
}

impl Node {
    pub(super) async fn start() -> Self {
        hafleet_identity::install_default_provider();
        let directory = tempfile::tempdir().unwrap();
        let (fleet, id) = (FleetName::new("test").unwrap(), NodeId::new("n1").unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let authority = Authority::create(fleet.clone()).unwrap();
        let request = IssueRequest::node(id.clone(), vec![address.ip()]);
        let issued = authority.issue(&request).unwrap();
        let pem = [
            authority.certificate_pem(),
            &issued.certificate_pem,
            &issued.key_pem,
        ];
        let files = IdentityFiles::from_directory("test".as_ref());
        let credentials =
            Credentials::from_pem(pem.map(str::as_bytes), &files, SystemTime::now()).unwrap();
        let credentials = Arc::new(credentials);
        let config = ClusterConfig {
            timing: Timing::from_interval(Duration::from_millis(50)),
            ..ClusterConfig::new(fleet, id.clone(), address)
        };
        let store = Store::open(directory.path().join("state.redb")).unwrap();
        let incoming = Incoming::new(listener, &credentials).unwrap();
        let (cluster, peers) = Cluster::start(config, store, credentials).await.unwrap();
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(peers)
                .serve_with_incoming(incoming),
        );
        let mut view = cluster.view();
        let leads = view.wait_for(|view| view.leadership.is_leader());
        tokio::time::timeout(DEADLINE, leads)
            .await
            .unwrap()
            .unwrap();
        let node = NodeContext {
            fleet: "test".into(),
            id,
            address: address.ip(),
            zone: None,
            certificate_dir: directory.path().display().to_string(),
        };
        let (config, run) = (
            directory.path().join("haproxy"),
            directory.path().join("run"),
        );
        std::fs::create_dir(&config).unwrap();
        std::fs::create_dir(&run).unwrap();
        let settings = Settings::new(node, config, run, Sandbox::none());
        Self {
            cluster,
            proxy: Proxy::open(settings).await.unwrap(),
            directory,
        }
    }

    /// A composer as an agent has one that has just started.
    pub(super) fn composer(&self) -> Composer {
        let inspector = self.proxy.inspector();
        let held = inspector.certificates().clone();
        let cluster = || self.cluster.clone();
        let overrides = OverridesCache::new(cluster(), self.directory.path());
        Composer::new(Documents {
            places: Places::new(&self.cluster, inspector.clone()),
            specs: SpecCache::new(cluster()),
            certificates: CertificateCache::new(cluster(), held, self.vault()),
            endpoints: EndpointsCache::new(cluster()),
            sharing: Sharing::new(&self.cluster, overrides.clone()),
            overrides,
            lists: ListsCache::new(self.directory.path(), LockoutGuard::default),
            shares_machine: false,
            inspector,
        })
    }

    fn vault(&self) -> Vault {
        let directory = self.directory.path();
        let (key, keyring) = (directory.join("node.key"), directory.join("keys"));
        let (me, fleet) = (NodeId::new("n1").unwrap(), FleetName::new("test").unwrap());
        Vault::open(me, fleet, &key, keyring).unwrap()
    }

    pub(super) async fn write(&self, kind: DocumentKind, body: &str) -> Document {
        let request = WriteRequest {
            kind,
            body: body.into(),
            expect: Expect::Any,
            author: "test".into(),
            comment: String::new(),
            force: false,
            texts: Texts::default(),
        };
        self.cluster.write(request).await.unwrap();
        let document = self.cluster.document(kind).borrow().clone();
        (*document.unwrap()).clone()
    }
}
