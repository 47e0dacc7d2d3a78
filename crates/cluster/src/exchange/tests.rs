//! Tests of a node's handling of misbehaving peers, over real connections.

mod documents;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use chitchat::{ChitchatId, Serializable as _};
use hafleet_identity::{
    Credentials, ExpectedPeer, IdentityFiles, Incoming, IssueRequest, Principal, RootCa, UserName,
    connect,
};
use hafleet_model::{Attachments, FleetName, NodeId};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::client::peer_client;
use crate::limits::MAX_FRAME_LEN;
use crate::links::Links;
use crate::network::TlsNetwork;
use crate::proto::peer_client::PeerClient;
use crate::view::LinkState;
use crate::{
    Cluster, ClusterConfig, ClusterError, Expect, Store, Timing, View, WriteRequest, proto,
};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A running cluster node that serves the peer protocol on a loopback port.
struct TestNode {
    ca: Arc<RootCa>,
    cluster: Cluster,
    store: Arc<Store>,
    address: SocketAddr,
    server_task: JoinHandle<()>,
    _directory: TempDir,
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.server_task.abort();
    }
}

fn credentials(ca: &RootCa, request: &IssueRequest) -> Arc<Credentials> {
    let issued = ca.issue(request).unwrap();
    let pem = [
        ca.certificate_pem(),
        &issued.certificate_pem,
        &issued.key_pem,
    ]
    .map(str::as_bytes);
    let files = IdentityFiles::from_directory("test".as_ref());
    Arc::new(Credentials::from_pem(pem, &files, SystemTime::now()).unwrap())
}

/// Builds a `heads` request, which asks a node to promise `term` and to return its newest revisions.
fn heads_request(term: u64) -> proto::HeadsRequest {
    proto::HeadsRequest {
        store_id: None,
        term,
        kinds: vec!["spec".to_owned()],
    }
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

impl TestNode {
    /// Starts a node called `me` as the only member of the fleet `shop`.
    async fn new() -> Self {
        let ca = Arc::new(RootCa::create(FleetName::new("shop").unwrap()).unwrap());
        Self::start(ca, "me", Vec::new(), VERSION).await
    }

    /// Starts another node called `name`, which joins the fleet through this node.
    async fn join(&self, name: &str) -> Self {
        self.join_with_version(name, VERSION).await
    }

    async fn join_with_version(&self, name: &str, version: &str) -> Self {
        let seeds = vec![self.address.to_string()];
        Self::start(Arc::clone(&self.ca), name, seeds, version).await
    }

    async fn start(ca: Arc<RootCa>, name: &str, seeds: Vec<String>, version: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let local_credentials =
            credentials(&ca, &IssueRequest::node(node(name), vec![address.ip()]));
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path().join("state.redb")).unwrap();
        let config = ClusterConfig {
            seeds,
            version: version.to_owned(),
            timing: Timing {
                // A leader rejects writes after a stall, which a busy machine can cause.
                stall_threshold: Duration::from_secs(60),
                ..Timing::from_interval(Duration::from_millis(100))
            },
            ..ClusterConfig::new(ca.fleet().clone(), node(name), address)
        };
        let incoming = Incoming::new(listener, &local_credentials).unwrap();
        let (cluster, peer_server) = Cluster::start(config, Arc::clone(&store), local_credentials)
            .await
            .unwrap();
        let server_task = tokio::spawn(async move {
            let _ = tonic::transport::Server::builder()
                .add_service(peer_server)
                .serve_with_incoming(incoming)
                .await;
        });
        Self {
            ca,
            cluster,
            store,
            address,
            server_task,
            _directory: directory,
        }
    }

    async fn wait_for_view(&self, condition: impl FnMut(&Arc<View>) -> bool) {
        let mut view = self.cluster.view();
        let result = tokio::time::timeout(Duration::from_secs(20), view.wait_for(condition)).await;
        result.unwrap().unwrap();
    }

    async fn client(&self, request: &IssueRequest) -> PeerClient<Channel> {
        let credentials = credentials(&self.ca, request);
        let connection = connect(
            &credentials,
            &self.address.to_string(),
            ExpectedPeer::AnyNode,
        )
        .await
        .unwrap();
        peer_client(connection.channel)
    }

    /// Connects to this node as a node called `peer`. The certificate of `peer` permits only the address 10.9.9.9.
    async fn peer(&self) -> PeerClient<Channel> {
        self.client(&IssueRequest::node(
            node("peer"),
            vec!["10.9.9.9".parse().unwrap()],
        ))
        .await
    }

    /// Sends `frames` on a gossip stream, and returns the error with which the node closes the stream.
    async fn gossip_error(&self, frames: Vec<proto::Frame>) -> Status {
        self.peer()
            .await
            .gossip(tokio_stream::iter(frames))
            .await
            .unwrap_err()
    }

    async fn assert_healthy(&self) {
        self.wait_for_view(|view| view.leadership.is_leader()).await;
        self.cluster.write(forced_write("x")).await.unwrap();
        // `failed` stays pending while all tasks are healthy, so it must time out.
        let failed = tokio::time::timeout(Duration::ZERO, self.cluster.failed()).await;
        assert!(failed.is_err(), "{failed:?}");
    }
}

/// Builds the first frame of a gossip stream, in which the sender announces its `address`.
fn opening(address: &str) -> proto::Frame {
    let opening = proto::Opening {
        address: address.to_owned(),
    };
    proto::Frame {
        content: Some(proto::frame::Content::Opening(opening)),
    }
}

fn gossip(bytes: Vec<u8>) -> proto::Frame {
    proto::Frame {
        content: Some(proto::frame::Content::Gossip(bytes.into())),
    }
}

fn malformed_gossip() -> proto::Frame {
    gossip(vec![7; 20])
}

/// Returns `opening`, then 8 copies of `frame`. A node closes the stream after 8 consecutive rejected frames.
fn opening_and_eight_frames(opening: proto::Frame, frame: proto::Frame) -> Vec<proto::Frame> {
    let mut frames = vec![frame; 9];
    frames[0] = opening;
    frames
}

#[tokio::test]
async fn malformed_gossip_is_rejected_and_the_node_stays_healthy() {
    let server = TestNode::new().await;
    let peer_address = "10.9.9.9:4433";
    let cases = [
        (
            vec![],
            Code::InvalidArgument,
            "the first frame must be the opening frame",
        ),
        (
            vec![gossip(vec![1])],
            Code::InvalidArgument,
            "the first frame must be the opening frame",
        ),
        (
            vec![opening("nowhere")],
            Code::InvalidArgument,
            "not IP:PORT",
        ),
        (
            vec![opening("10.1.1.1:4433")],
            Code::PermissionDenied,
            "not in the certificate",
        ),
        (
            opening_and_eight_frames(opening(peer_address), opening(peer_address)),
            Code::InvalidArgument,
            "duplicate opening frame",
        ),
        (
            opening_and_eight_frames(opening(peer_address), proto::Frame { content: None }),
            Code::InvalidArgument,
            "empty frame",
        ),
        (
            opening_and_eight_frames(opening(peer_address), malformed_gossip()),
            Code::InvalidArgument,
            "malformed gossip message",
        ),
        (
            opening_and_eight_frames(opening(peer_address), gossip(vec![0; MAX_FRAME_LEN + 1])),
            Code::InvalidArgument,
            "65508 bytes",
        ),
    ];
    for (frames, expected_code, expected_message) in cases {
        let status = server.gossip_error(frames).await;
        assert_eq!(status.code(), expected_code, "{status:?}");
        assert!(
            status.message().contains(expected_message),
            "{status:?} does not contain {expected_message:?}"
        );
    }
    // Each of the last four cases sends 8 invalid frames. The first four cases fail at the opening frame, which the
    // counter does not include.
    assert_eq!(server.cluster.rejected_frames(), 4 * 8);
    server.assert_healthy().await;
}

#[tokio::test]
async fn single_rejected_frame_keeps_the_stream_open() {
    let server = TestNode::new().await;
    let frames = vec![opening("10.9.9.9:4433"), malformed_gossip()];
    let result = server.peer().await.gossip(tokio_stream::iter(frames)).await;
    result.unwrap();
    assert_eq!(server.cluster.rejected_frames(), 1);
}

/// If a node loses its store and its clock is set back, its agent can start with a lower generation than before. Peers
/// then ignore the agent. When the agent learns of the higher generation through gossip, it must persist that number
/// and exit, so that its next run starts above it.
#[tokio::test]
async fn node_persists_its_own_higher_generation_from_gossip_and_stops() {
    let server = TestNode::new().await;
    let generation = server.cluster.view().borrow().members[0].report.generation;
    let newer_generation = generation + 1_000_000;
    let frames = vec![
        opening("10.9.9.9:4433"),
        gossip(syn_message("me", newer_generation)),
    ];
    let result = server.peer().await.gossip(tokio_stream::iter(frames)).await;
    result.unwrap();
    let failed = tokio::time::timeout(Duration::from_secs(20), server.cluster.failed()).await;
    let error = failed.unwrap();
    assert!(
        matches!(*error, ClusterError::NewerGeneration { found, .. } if found == newer_generation),
        "{error}"
    );
    // The next generation is the current time or the persisted generation plus 1, whichever is greater. A time of 0
    // makes the result depend on the persisted generation.
    let now_ms = 0;
    let next_generation = server.store.begin_generation(&node("me"), now_ms).unwrap();
    assert_eq!(next_generation, newer_generation + 1);
}

/// Encodes a `Syn` message of the gossip library chitchat. The message lists one node and its generation.
fn syn_message(name: &str, generation: u64) -> Vec<u8> {
    // The magic number, then protocol version 0 and message type 0 (`Syn`).
    let mut bytes = 45_139_u16.to_le_bytes().to_vec();
    bytes.extend([0, 0]);
    let node_count = 1_u16;
    node_count.serialize(&mut bytes);
    let id = ChitchatId::new(name, generation, "10.0.0.1:4433".parse().unwrap());
    id.serialize(&mut bytes);
    // The heartbeat, the last garbage-collected version and the maximum version.
    for counter in [3_u64, 0, 1] {
        counter.serialize(&mut bytes);
    }
    // The cluster ID, which is the fleet's name.
    "shop".to_owned().serialize(&mut bytes);
    bytes
}

/// A peer that closes every gossip stream but still responds to the `heads` RPC.
struct GossipRejectingPeer;

#[tonic::async_trait]
impl proto::peer_server::Peer for GossipRejectingPeer {
    async fn gossip(
        &self,
        _: Request<Streaming<proto::Frame>>,
    ) -> Result<Response<proto::GossipEnd>, Status> {
        Err(Status::unimplemented("unused in these tests"))
    }

    type GossipBothWaysStream = ReceiverStream<Result<proto::Frame, Status>>;

    async fn gossip_both_ways(
        &self,
        _: Request<Streaming<proto::Frame>>,
    ) -> Result<Response<Self::GossipBothWaysStream>, Status> {
        Err(Status::invalid_argument("gossip is rejected"))
    }

    async fn heads(
        &self,
        _: Request<proto::HeadsRequest>,
    ) -> Result<Response<proto::HeadsReply>, Status> {
        Ok(Response::new(proto::HeadsReply { heads: Vec::new() }))
    }

    async fn who_leads(
        &self,
        _: Request<proto::WhoLeadsRequest>,
    ) -> Result<Response<proto::WhoLeadsReply>, Status> {
        Err(Status::unimplemented("unused in these tests"))
    }

    async fn store_document(
        &self,
        _: Request<proto::StoreDocumentRequest>,
    ) -> Result<Response<proto::StoreDocumentReply>, Status> {
        Err(Status::unimplemented("unused in these tests"))
    }

    async fn store_whole(
        &self,
        _: Request<Streaming<proto::StorePart>>,
    ) -> Result<Response<proto::StoreDocumentReply>, Status> {
        Err(Status::unimplemented("unused in these tests"))
    }

    async fn fetch_text(
        &self,
        _: Request<proto::FetchTextRequest>,
    ) -> Result<Response<proto::FetchTextReply>, Status> {
        Err(Status::unimplemented("unused in these tests"))
    }

    async fn conflicts(
        &self,
        _: Request<proto::ConflictsRequest>,
    ) -> Result<Response<proto::ConflictsReply>, Status> {
        Err(Status::unimplemented("unused in these tests"))
    }

    async fn share_key(
        &self,
        _: Request<proto::ShareKeyRequest>,
    ) -> Result<Response<proto::ShareKeyReply>, Status> {
        Err(Status::unimplemented("unused in these tests"))
    }

    async fn fetch_document(
        &self,
        _: Request<proto::FetchDocumentRequest>,
    ) -> Result<Response<proto::FetchDocumentReply>, Status> {
        Err(Status::unimplemented("unused in these tests"))
    }
}

impl GossipRejectingPeer {
    async fn start(ca: &RootCa, name: &str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let local_credentials =
            credentials(ca, &IssueRequest::node(node(name), vec![address.ip()]));
        let incoming = Incoming::new(listener, &local_credentials).unwrap();
        let service = proto::peer_server::PeerServer::new(Self);
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming),
        );
        address
    }
}

#[tokio::test]
async fn rpcs_work_after_the_gossip_stream_closes() {
    let ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
    let address = GossipRejectingPeer::start(&ca, "rejecting").await;
    let local_credentials = credentials(&ca, &IssueRequest::node(node("me"), Vec::new()));
    let max_backoff = Duration::from_millis(100);
    let links = Links::new(
        TlsNetwork::new(local_credentials),
        "10.9.9.9:1".parse().unwrap(),
        max_backoff,
        Arc::default(),
        CancellationToken::new(),
    );
    links.ensure(address);
    // Wait until the peer has closed the gossip stream. `Links` then marks the peer as unreachable.
    let disconnected = tokio::time::timeout(Duration::from_secs(20), async {
        let is_unreachable = |state: &LinkState| matches!(state, LinkState::Unreachable { .. });
        while !is_unreachable(&links.statuses()[&address].state) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    disconnected.await.unwrap();
    let channel = links.channel(&node("rejecting")).unwrap();
    let mut client = peer_client(channel);
    client.heads(heads_request(1)).await.unwrap();
}

#[tokio::test]
async fn user_certificate_cannot_use_the_peer_protocol() {
    let server = TestNode::new().await;
    let user = Principal::User {
        name: UserName::new("ada").unwrap(),
        role: hafleet_identity::Role::Admin,
    };
    let mut client = server.client(&IssueRequest::new(user)).await;
    let status = client.heads(heads_request(1)).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
    let status = client
        .gossip(tokio_stream::iter([opening("10.9.9.9:1")]))
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
    let request = proto::FetchDocumentRequest {
        kind: "secrets".into(),
        stamp: None,
    };
    let status = client.fetch_document(request).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
}

/// Builds a write of the spec that needs no quorum.
fn forced_write(body: &str) -> WriteRequest {
    WriteRequest {
        kind: hafleet_model::DocumentKind::Spec,
        body: body.into(),
        expect: Expect::Any,
        author: String::new(),
        comment: String::new(),
        force: true,
        attachments: Attachments::default(),
    }
}
