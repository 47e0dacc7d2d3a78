//! Starts, stops and observes the nodes of an in-process fleet.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{
    Cluster, ClusterConfig, Expect, LinkState, Role, Store, StoreError, Timing, View, WriteReceipt,
    WriteRequest,
};
use hafleet_identity::Identity;
use hafleet_model::{Attachments, Digest, DocumentKind, FleetName, Header, NodeId, RevisionId};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::network::MemoryNetwork;

const PORT: u16 = 7440;
/// The availability zones. Each has a third of the node numbers, so the lowest IDs share a zone.
const ZONES: [&str; 3] = ["eu-west-1a", "eu-west-1b", "eu-west-1c"];
/// The number of seeds per node, as in a typical configuration.
const SEED_COUNT: usize = 3;
/// How long the tasks of a killed node may take to release its store.
const STORE_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest fleet whose nodes all start at once. In a larger fleet, the simultaneous connection setup would saturate
/// the machine, so the nodes start [`START_INTERVAL`] apart.
const MAX_UNSTAGGERED_NODES: usize = 50;
const START_INTERVAL: Duration = Duration::from_millis(25);
const APPLY_TIME: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub struct MemoryNode {
    pub id: NodeId,
    pub address: SocketAddr,
    pub cluster: Cluster,
    server_task: JoinHandle<()>,
}

impl MemoryNode {
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.cluster.view().borrow())
    }

    pub fn considers_live(&self, other: &NodeId) -> bool {
        let view = self.view();
        view.member(other)
            .is_some_and(|member| member.liveness.is_live())
    }

    /// Returns the ID of the newest revision of a document that this node has stored.
    pub fn revision_id(&self, kind: DocumentKind) -> Option<RevisionId> {
        let newest = self.cluster.document(kind).borrow().clone();
        newest.map(|document| document.revision_id())
    }
}

/// A fleet whose nodes are numbered from 1 and can be stopped and restarted individually.
pub struct MemoryFleet {
    network: MemoryNetwork,
    directory: TempDir,
    size: usize,
    timing: Timing,
    running: BTreeMap<usize, MemoryNode>,
}

impl MemoryFleet {
    /// Starts `size` nodes. Their stores are in `/dev/shm` if it exists.
    pub async fn start(size: usize, timing: Timing, network: MemoryNetwork) -> Self {
        let shm = Path::new("/dev/shm");
        let directory = if shm.is_dir() {
            tempfile::tempdir_in(shm)
        } else {
            tempfile::tempdir()
        };
        let mut fleet = Self {
            network,
            directory: directory.expect("failed to create a temporary directory"),
            size,
            timing,
            running: BTreeMap::new(),
        };
        for number in 1..=size {
            fleet.start_node(number).await;
            if size > MAX_UNSTAGGERED_NODES {
                tokio::time::sleep(START_INTERVAL).await;
            }
        }
        fleet
    }

    /// Starts node `number`, reusing its store if it has run before. A higher number than any before grows the fleet.
    pub async fn start_node(&mut self, number: usize) {
        self.size = self.size.max(number);
        let (id, address) = (node_id(number), node_address(number));
        // Reset the connections of the node's previous run. They are still open if `lose_machine` stopped that run.
        self.network.kill(address);
        let fleet_name = FleetName::new("shop").expect("invalid fleet name");
        let identity = Identity::node(fleet_name.clone(), id.clone());
        let (interface, incoming) = self.network.listen(identity, address);
        let seeds = (1..=SEED_COUNT.min(self.size)).map(|seed| node_address(seed).to_string());
        let config = ClusterConfig {
            seeds: seeds.collect(),
            timing: self.timing,
            zone: Some(self.zone_of(number).to_owned()),
            ..ClusterConfig::new(fleet_name, id.clone(), address)
        };
        let path = self.directory.path().join(format!("{id}.redb"));
        let store = wait_until(
            "the store is released",
            STORE_RELEASE_TIMEOUT,
            || match Store::open(&path) {
                Ok(store) => Some(store),
                Err(StoreError::InUse { .. }) => None,
                Err(error) => panic!("{error}"),
            },
        );
        let store = store.await;
        let (cluster, peer_service) = Cluster::start_on(config, store, interface)
            .await
            .expect("failed to start the node");
        let data_plane = report_applied_endpoints(cluster.clone());
        let voters = change_voters(cluster.clone());
        let server_task = tokio::spawn(async move {
            let server = tonic::transport::Server::builder().add_service(peer_service);
            // Ignore the result. The server stops only when the test takes the node down.
            let _ = tokio::join!(server.serve_with_incoming(incoming), data_plane, voters);
        });
        let node = MemoryNode {
            id,
            address,
            cluster,
            server_task,
        };
        self.running.insert(number, node);
    }

    pub fn zone_of(&self, number: usize) -> &'static str {
        let zone = ZONES.get((number - 1) * ZONES.len() / self.size);
        zone.expect("node number is too large")
    }

    pub fn network(&self) -> &MemoryNetwork {
        &self.network
    }

    pub fn nodes(&self) -> impl Iterator<Item = &MemoryNode> {
        self.running.values()
    }

    /// Returns node `number`, and panics if it is not running.
    pub fn node(&self, number: usize) -> &MemoryNode {
        self.running.get(&number).expect("node is not running")
    }

    /// Kills the process of node `number`. Its peers see their connections reset. Returns the node's ID.
    pub fn kill(&mut self, number: usize) -> NodeId {
        let node = self.running.remove(&number).expect("node is not running");
        self.network.kill(node.address);
        node.server_task.abort();
        node.id
    }

    /// Stops node `number` as if its machine had vanished. Its peers see timeouts, not resets. Returns the node's ID.
    pub fn lose_machine(&mut self, number: usize) -> NodeId {
        let node = self.running.remove(&number).expect("node is not running");
        // Isolate the node. `partition` moves it to a numbered side of the network, and no running node is on side
        // `usize::MAX`.
        self.network.partition(&[node.address], usize::MAX);
        node.server_task.abort();
        node.id
    }

    pub fn kill_all(&mut self) {
        let numbers: Vec<_> = self.running.keys().copied().collect();
        for number in numbers {
            self.kill(number);
        }
    }

    /// Returns the leader's node number if all running nodes, including the leader, agree on the leader and the term.
    pub fn leader(&self) -> Option<usize> {
        let mut statuses = self.nodes().map(|node| node.view().leadership.clone());
        let first = statuses.next()?;
        let is_agreed =
            statuses.all(|other| other.leader == first.leader && other.term == first.term);
        if !is_agreed {
            return None;
        }
        let leader = first.leader?;
        let (number, node) = self.running.iter().find(|(_, node)| node.id == leader)?;
        matches!(node.view().leadership.role, Role::Leader(_)).then_some(*number)
    }

    /// Waits until all running nodes consider each other live and agree on a leader that is connected to all of them.
    /// Returns the leader's number.
    ///
    /// # Panics
    /// If that takes longer than `timeout`.
    pub async fn wait_until_converged(&self, timeout: Duration) -> usize {
        let count = self.running.len();
        wait_until("the fleet has converged", timeout, || {
            let is_connected = self.nodes().all(|node| {
                node.view().live_count() == count && node.view().unreached_seeds.is_empty()
            });
            let leader = is_connected.then(|| self.leader()).flatten()?;
            // Gossip can report a peer as live before the leader has reconnected to it.
            let view = self.node(leader).view();
            let mut peers = view.live().filter(|member| !member.is_self);
            peers
                .all(|peer| peer.link == Some(LinkState::Connected))
                .then_some(leader)
        })
        .await
    }

    /// Waits until no running node considers any of `ids` live, and returns the elapsed time.
    ///
    /// # Panics
    /// If that takes longer than `timeout`.
    pub async fn wait_until_failure_detected(&self, ids: &[NodeId], timeout: Duration) -> Duration {
        let started_at = Instant::now();
        wait_until("all nodes have detected the failure", timeout, || {
            let is_detected = !self
                .nodes()
                .any(|node| ids.iter().any(|id| node.considers_live(id)));
            is_detected.then_some(())
        })
        .await;
        started_at.elapsed()
    }

    /// Writes a document through node `leader`.
    ///
    /// # Errors
    /// Returns the error message if the write is rejected.
    pub async fn write(
        &self,
        leader: usize,
        kind: DocumentKind,
        body: &str,
    ) -> Result<WriteReceipt, String> {
        let request = WriteRequest {
            kind,
            body: body.into(),
            expect: Expect::Any,
            author: "ada (admin)".into(),
            comment: "a fleet in memory".into(),
            force: false,
            attachments: Attachments::default(),
        };
        let result = self.node(leader).cluster.write(request).await;
        result.map_err(|error| error.to_string())
    }

    /// Waits until the revision with `header` is the newest on all running nodes.
    ///
    /// # Panics
    /// If that takes longer than `timeout`.
    pub async fn wait_until_stored(&self, header: &Header, timeout: Duration) {
        wait_until("all nodes have stored the revision", timeout, || {
            let is_stored = self
                .nodes()
                .all(|node| node.revision_id(header.kind) == Some(header.id));
            is_stored.then_some(())
        })
        .await;
    }
}

/// Polls `probe` until it returns a value.
///
/// # Panics
/// If that takes longer than `timeout`.
pub async fn wait_until<T>(
    condition: &str,
    timeout: Duration,
    mut probe: impl FnMut() -> Option<T>,
) -> T {
    let started_at = Instant::now();
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(
            started_at.elapsed() < timeout,
            "timed out after {timeout:?} waiting until {condition}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reports each revision of the endpoints as applied, as a data plane does.
async fn report_applied_endpoints(cluster: Cluster) {
    let mut endpoints = cluster.document(DocumentKind::Endpoints);
    while endpoints.changed().await.is_ok() {
        tokio::time::sleep(APPLY_TIME).await;
        let applied = endpoints
            .borrow_and_update()
            .as_ref()
            .map(|document| document.revision());
        cluster.update_report(|report| report.endpoints.applied = applied);
    }
}

/// Returns an ID in the format of an EC2 instance ID. The IDs ascend with the numbers.
fn node_id(number: usize) -> NodeId {
    let random = Digest::of(&number.to_le_bytes()).to_string();
    NodeId::new(format!("i-{number:05}{random:.12}")).expect("invalid node ID")
}

fn node_address(number: usize) -> SocketAddr {
    let base = u32::from(Ipv4Addr::new(10, 0, 0, 0));
    let number = u32::try_from(number).expect("node number is too large");
    SocketAddr::new(Ipv4Addr::from(base + number).into(), PORT)
}

/// Writes the changes of the voters, as an agent's members task does.
async fn change_voters(cluster: Cluster) {
    let mut view = cluster.view();
    while view.changed().await.is_ok() {
        let Ok(Some(change)) = cluster.next_voter_change().await else {
            continue;
        };
        let stored = cluster.document(DocumentKind::Overrides).borrow().clone();
        let parsed = stored
            .as_ref()
            .map(|stored| hafleet_model::Overrides::parse(stored.body()));
        let Ok(mut overrides) = parsed.transpose().map(Option::unwrap_or_default) else {
            continue;
        };
        if overrides.voters == *change.from {
            overrides.voters = change.to.clone();
            let request = WriteRequest {
                kind: DocumentKind::Overrides,
                body: overrides.body().into(),
                expect: Expect::unchanged(stored.as_deref()),
                author: "the members task".to_owned(),
                comment: change.comment(),
                force: change.force,
                attachments: hafleet_model::Attachments::default(),
            };
            // A failed write is repeated at the next change of the view.
            let _ = cluster.write(request).await;
        }
    }
}
