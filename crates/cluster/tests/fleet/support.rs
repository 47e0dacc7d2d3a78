//! A fleet in one process.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{
    Cluster, ClusterConfig, Expect, LinkState, PeerServer, Role, Store, Timing, View, WriteError,
    WriteRequest, Written,
};
use hafleet_identity::{Authority, Credentials, IdentityFiles, Incoming, IssueRequest};
use hafleet_model::{Document, DocumentKind, FleetName, NodeId, Revision, Texts};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};

/// Nothing here may take longer.
const DEADLINE: Duration = Duration::from_secs(30);

/// A write of the spec.
pub(crate) fn write_spec(body: &str, expect: Expect) -> WriteRequest {
    WriteRequest {
        kind: DocumentKind::Spec,
        body: body.into(),
        expect,
        author: "ada (admin)".into(),
        comment: "test".into(),
        force: false,
        texts: Texts::default(),
    }
}

/// A running node. It has a runtime of its own, so that it can end as a process does: all at once.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) cluster: Cluster,
    runtime: Option<Runtime>,
}

impl Node {
    pub(crate) fn view(&self) -> Arc<View> {
        Arc::clone(&self.cluster.view().borrow())
    }

    pub(crate) fn generation(&self) -> u64 {
        self.view().own().unwrap().report.generation
    }

    pub(crate) fn link_to(&self, address: SocketAddr) -> Option<LinkState> {
        let view = self.view();
        let member = view
            .members
            .iter()
            .find(|member| member.report.address == address);
        member.and_then(|member| member.link.clone())
    }

    pub(crate) async fn until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let waited = tokio::time::timeout(DEADLINE, async {
            let mut view = self.cluster.view();
            while !condition(self) {
                // Documents do not change the view at once, so it is looked at regularly, too.
                let _ = tokio::time::timeout(Duration::from_millis(20), view.changed()).await;
            }
        });
        assert!(
            waited.await.is_ok(),
            "{}: timed out waiting until {what}: {:#?}",
            self.id,
            self.view()
        );
    }

    /// Has it do nothing, with its connections open, until what is returned is dropped.
    pub(crate) async fn stand_still(&self) -> std::sync::mpsc::Sender<()> {
        let (goes_on, waits) = std::sync::mpsc::channel();
        let (stands, seen) = tokio::sync::oneshot::channel();
        // Its runtime has one thread.
        self.runtime.as_ref().unwrap().spawn(async move {
            stands.send(()).unwrap();
            waits.recv()
        });
        seen.await.unwrap();
        goes_on
    }

    /// Writes a spec, whatever was there before.
    pub(crate) async fn write(&self, body: &str) -> Written {
        let written = self.cluster.write(write_spec(body, Expect::Any)).await;
        written.unwrap()
    }

    /// Writes a spec that follows `revision`.
    pub(crate) async fn write_after(&self, revision: Revision, body: &str) -> Written {
        let expect = Expect::Revision(revision);
        self.cluster.write(write_spec(body, expect)).await.unwrap()
    }

    /// Why a write of a spec is refused here.
    pub(crate) async fn refusal(&self) -> WriteError {
        let written = self.cluster.write(write_spec("x", Expect::Any)).await;
        written.unwrap_err()
    }

    /// The newest revision of a document that it has.
    pub(crate) fn newest(&self, kind: DocumentKind) -> Option<Arc<Document>> {
        self.cluster.document(kind).borrow().clone()
    }

    pub(crate) async fn until_it_leads(&self) {
        self.until("the node is the leader", |node| node.view().leadership.is_leader())
            .await;
    }

    pub(crate) async fn until_conflict_is(&self, body: &str) {
        self.until("the conflict is listed and stored", |node| {
            let conflicts = node.cluster.conflicts(DocumentKind::Spec);
            let [conflict] = conflicts.as_ref() else {
                return false;
            };
            let stamp = conflict.header.stamp;
            let lost = node.cluster.stamped(DocumentKind::Spec, stamp).unwrap();
            lost.unwrap().body() == body
        })
        .await;
    }

    pub(crate) async fn until_spec_is(&self, body: &str) {
        self.until("the spec has arrived", |node| {
            let newest = node.newest(DocumentKind::Spec);
            newest.is_some_and(|spec| spec.body() == body)
        })
        .await;
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// What outlives a node's process.
struct Home {
    directory: TempDir,
    address: SocketAddr,
    credentials: Arc<Credentials>,
}

/// Nodes of one fleet, some of them running.
pub(crate) struct Fleet {
    authority: Authority,
    homes: BTreeMap<NodeId, Home>,
    running: BTreeMap<NodeId, Node>,
    timing: Timing,
}

impl Fleet {
    /// Starts `count` nodes that all have each other as seeds, and that move ten times as fast as in production.
    pub(crate) async fn of(count: usize) -> Self {
        let timing = Timing {
            settle_refused: Duration::from_millis(300),
            ..Timing::from_interval(Duration::from_millis(100))
        };
        let (mut fleet, listeners) = Self::prepare(count, timing).await;
        for (id, listener) in listeners {
            fleet.start_on(&id, listener).await;
        }
        fleet
    }

    /// `count` nodes that all have each other as seeds, none of them started yet.
    pub(crate) async fn planned(count: usize) -> Self {
        let timing = Timing::from_interval(Duration::from_millis(100));
        Self::prepare(count, timing).await.0
    }

    async fn prepare(count: usize, timing: Timing) -> (Self, Vec<(NodeId, TcpListener)>) {
        let authority = Authority::create(FleetName::new("test").unwrap()).unwrap();
        let mut fleet = Self {
            authority,
            homes: BTreeMap::new(),
            running: BTreeMap::new(),
            timing,
        };
        let mut listeners = Vec::new();
        for number in 1..=count {
            let id = NodeId::new(format!("lb{number}")).unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let home = fleet.home(&fleet.authority, &id, listener.local_addr().unwrap());
            fleet.homes.insert(id.clone(), home);
            listeners.push((id, listener));
        }
        (fleet, listeners)
    }

    fn home(&self, authority: &Authority, id: &NodeId, address: SocketAddr) -> Home {
        let issued = authority
            .issue(&IssueRequest::node(id.clone(), vec![address.ip()]))
            .unwrap();
        let pem = [
            authority.certificate_pem(),
            &issued.certificate_pem,
            &issued.key_pem,
        ]
        .map(str::as_bytes);
        let files = IdentityFiles::from_directory("test".as_ref());
        let credentials = Credentials::from_pem(pem, &files, std::time::SystemTime::now()).unwrap();
        Home {
            directory: tempfile::tempdir().unwrap(),
            address,
            credentials: Arc::new(credentials),
        }
    }

    async fn start_on(&mut self, id: &NodeId, listener: TcpListener) {
        let home = self.homes.get(id).unwrap();
        let seeds = self
            .homes
            .values()
            .map(|home| home.address.to_string())
            .collect();
        let node = start_node(id, home, seeds, listener, self.timing).await;
        self.running.insert(id.clone(), node);
    }

    /// Starts a node that was killed, on the address that it had.
    pub(crate) async fn start(&mut self, id: &NodeId) {
        let address = self.homes.get(id).unwrap().address;
        let listener = bind_again(address).await;
        self.start_on(id, listener).await;
    }

    /// Kills a node, and starts it again.
    pub(crate) async fn restart(&mut self, id: &NodeId) {
        self.kill(id).await;
        self.start(id).await;
    }

    /// Ends a node as `kill -9` would: connections and port close, and nobody is told.
    pub(crate) async fn kill(&mut self, id: &NodeId) {
        let node = self.running.remove(id).unwrap();
        drop(node);
        // Its store is free again when its last task has ended.
        let path = self.homes[id].directory.path().join("state.redb");
        let closed = tokio::time::timeout(DEADLINE, async {
            while Store::open(&path).is_err() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        assert!(closed.await.is_ok(), "{id} did not release its store");
    }

    /// Takes its store from a node that was killed.
    pub(crate) fn wipe(&mut self, id: &NodeId) {
        self.homes.get_mut(id).unwrap().directory = tempfile::tempdir().unwrap();
    }

    /// Who leads, and the other running nodes.
    pub(crate) async fn leader_and_others(&self) -> (NodeId, Vec<NodeId>) {
        let leader = self.agreed_leader().await.id.clone();
        let others = self.running.keys().filter(|id| **id != leader);
        (leader.clone(), others.cloned().collect())
    }

    /// Ends all nodes but `last`, and waits until it has seen that.
    pub(crate) async fn leave_alone(&mut self, last: &NodeId) {
        for id in self.ids() {
            if id != *last && self.running.contains_key(&id) {
                self.kill(&id).await;
            }
        }
        let is_alone = |node: &Node| node.view().live_count() == 1;
        let last = self.node(last);
        last.until("the other nodes are reported dead", is_alone).await;
    }

    /// All nodes, running or not.
    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.homes.keys().cloned().collect()
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.running.values()
    }

    pub(crate) fn node(&self, id: &NodeId) -> &Node {
        self.running.get(id).unwrap()
    }

    /// Waits until all running nodes name the same leader, and it agrees.
    pub(crate) async fn agreed_leader(&self) -> &Node {
        let agreed = tokio::time::timeout(DEADLINE, async {
            loop {
                if let Some(leader) = self.leader() {
                    return leader;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        match agreed.await {
            Ok(leader) => leader,
            Err(_) => panic!(
                "no leader: {:#?}",
                self.nodes().map(Node::view).collect::<Vec<_>>()
            ),
        }
    }

    fn leader(&self) -> Option<&Node> {
        let mut named = self.nodes().map(|node| node.view().leadership.clone());
        let first = named.next()?;
        let is_agreed = named.all(|other| other.leader == first.leader && other.term == first.term);
        let leader = self
            .running
            .get(first.leader.as_ref().filter(|_| is_agreed)?)?;
        matches!(leader.view().leadership.role, Role::Leader(_)).then_some(leader)
    }

    /// A node of the same fleet's name with this fleet as seeds, certified by another authority.
    pub(crate) async fn stranger(&self) -> Node {
        let other = Authority::create(FleetName::new("test").unwrap()).unwrap();
        let id = NodeId::new("stranger").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let home = self.home(&other, &id, listener.local_addr().unwrap());
        let seeds = self
            .homes
            .values()
            .map(|home| home.address.to_string())
            .collect();
        start_node(&id, &home, seeds, listener, self.timing).await
    }
}

async fn bind_again(address: SocketAddr) -> TcpListener {
    let bound = tokio::time::timeout(DEADLINE, async {
        loop {
            match TcpListener::bind(address).await {
                Ok(listener) => return listener,
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    });
    bound.await.unwrap()
}

async fn start_node(
    id: &NodeId,
    home: &Home,
    seeds: Vec<String>,
    listener: TcpListener,
    timing: Timing,
) -> Node {
    let config = ClusterConfig {
        seeds,
        timing,
        ..ClusterConfig::new(FleetName::new("test").unwrap(), id.clone(), home.address)
    };
    let store = Store::open(home.directory.path().join("state.redb")).unwrap();
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let credentials = Arc::clone(&home.credentials);
    let listener = listener.into_std().unwrap();
    let started = runtime.spawn(async move {
        let listener = TcpListener::from_std(listener).unwrap();
        let incoming = Incoming::new(listener, &credentials).unwrap();
        let (cluster, peers) = Cluster::start(config, store, credentials).await.unwrap();
        tokio::spawn(serve(incoming, peers));
        cluster
    });
    let cluster = started.await.unwrap();
    Node {
        id: id.clone(),
        address: home.address,
        cluster,
        runtime: Some(runtime),
    }
}

async fn serve(incoming: Incoming, peers: PeerServer) {
    let _ = tonic::transport::Server::builder()
        .add_service(peers)
        .serve_with_incoming(incoming)
        .await;
}
