//! What a node makes of peers that misbehave, over real connections.

mod documents;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use chitchat::{ChitchatId, Serializable as _};
use hafleet_identity::{
    Authority, Credentials, Expected, IdentityFiles, Incoming, IssueRequest, PersonName, Principal,
    connect,
};
use hafleet_model::{FleetName, NodeId, Texts};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::client::peer_client;
use crate::links::Links;
use crate::network::SecureNetwork;
use crate::proto::peer_client::PeerClient;
use crate::view::LinkState;
use crate::{
    Cluster, ClusterConfig, ClusterError, Expect, Store, Timing, View, WriteRequest, proto,
};

struct Scene {
    authority: Arc<Authority>,
    cluster: Cluster,
    store: Arc<Store>,
    address: SocketAddr,
    serving: JoinHandle<()>,
    _directory: TempDir,
}

impl Drop for Scene {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

fn credentials(authority: &Authority, request: &IssueRequest) -> Arc<Credentials> {
    let issued = authority.issue(request).unwrap();
    let pem = [
        authority.certificate_pem(),
        &issued.certificate_pem,
        &issued.key_pem,
    ]
    .map(str::as_bytes);
    let files = IdentityFiles::from_directory("test".as_ref());
    Arc::new(Credentials::from_pem(pem, &files, SystemTime::now()).unwrap())
}

/// What an agent of an earlier version asks as the leader of `term`.
fn as_leader_of(term: u64) -> proto::HeadsRequest {
    proto::HeadsRequest {
        term,
        kinds: Vec::new(),
    }
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

impl Scene {
    /// One node of a new fleet.
    async fn new() -> Self {
        let authority = Arc::new(Authority::create(FleetName::new("shop").unwrap()).unwrap());
        Self::start(authority, "me", Vec::new()).await
    }

    /// Another node of this one's fleet.
    async fn join(&self, name: &str) -> Self {
        Self::start(
            Arc::clone(&self.authority),
            name,
            vec![self.address.to_string()],
        )
        .await
    }

    async fn start(authority: Arc<Authority>, name: &str, seeds: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let own = credentials(
            &authority,
            &IssueRequest::node(node(name), vec![address.ip()]),
        );
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path().join("state.redb")).unwrap();
        let config = ClusterConfig {
            seeds,
            timing: Timing::from_interval(Duration::from_millis(100)),
            ..ClusterConfig::new(authority.fleet().clone(), node(name), address)
        };
        let incoming = Incoming::new(listener, &own).unwrap();
        let (cluster, peers) = Cluster::start(config, Arc::clone(&store), own)
            .await
            .unwrap();
        let serving = tokio::spawn(async move {
            let _ = tonic::transport::Server::builder()
                .add_service(peers)
                .serve_with_incoming(incoming)
                .await;
        });
        Self {
            authority,
            cluster,
            store,
            address,
            serving,
            _directory: directory,
        }
    }

    async fn until(&self, condition: impl FnMut(&Arc<View>) -> bool) {
        let mut view = self.cluster.view();
        let waited = tokio::time::timeout(Duration::from_secs(20), view.wait_for(condition)).await;
        waited.unwrap().unwrap();
    }

    async fn client(&self, request: &IssueRequest) -> PeerClient<Channel> {
        let credentials = credentials(&self.authority, request);
        let connection = connect(&credentials, &self.address.to_string(), Expected::AnyNode)
            .await
            .unwrap();
        peer_client(connection.channel)
    }

    async fn peer(&self) -> PeerClient<Channel> {
        self.client(&IssueRequest::node(
            node("peer"),
            vec!["10.9.9.9".parse().unwrap()],
        ))
        .await
    }

    async fn gossip(&self, frames: Vec<proto::Frame>) -> Status {
        self.peer()
            .await
            .gossip(tokio_stream::iter(frames))
            .await
            .unwrap_err()
    }

    /// The node is as well as ever: it leads, writes, and nothing has died.
    async fn is_well(&self) {
        self.until(|view| view.leadership.is_leader()).await;
        self.cluster.write(write("x")).await.unwrap();
        let failed = tokio::time::timeout(Duration::ZERO, self.cluster.failed()).await;
        assert!(failed.is_err(), "{failed:?}");
    }
}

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

/// `first`, and then as many of `frame` as no peer may send in a row.
fn after(first: proto::Frame, frame: proto::Frame) -> Vec<proto::Frame> {
    let mut frames = vec![frame; 9];
    frames[0] = first;
    frames
}

#[tokio::test]
async fn malformed_gossip_is_refused_and_everything_goes_on() {
    let scene = Scene::new().await;
    let ours = "10.9.9.9:4433";
    let cases = [
        (
            vec![],
            Code::InvalidArgument,
            "the first frame must be the opening",
        ),
        (
            vec![gossip(vec![1])],
            Code::InvalidArgument,
            "the first frame must be the opening",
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
            vec![opening(ours); 9],
            Code::InvalidArgument,
            "duplicate opening frame",
        ),
        (
            after(opening(ours), proto::Frame { content: None }),
            Code::InvalidArgument,
            "empty frame",
        ),
        (
            after(opening(ours), gossip(vec![7; 20])),
            Code::InvalidArgument,
            "malformed gossip message",
        ),
        (
            after(opening(ours), gossip(vec![0; 65_508])),
            Code::InvalidArgument,
            "65508 bytes",
        ),
    ];
    for (frames, code, words) in cases {
        let status = scene.gossip(frames).await;
        assert_eq!(status.code(), code, "{status:?}");
        assert!(
            status.message().contains(words),
            "{status:?} does not contain {words:?}"
        );
    }
    assert_eq!(scene.cluster.refused_frames(), 4 * 8);
    scene.is_well().await;
}

#[tokio::test]
async fn a_single_refused_frame_does_not_close_the_stream() {
    let scene = Scene::new().await;
    let frames = vec![opening("10.9.9.9:4433"), gossip(vec![7; 20])];
    let ended = scene.peer().await.gossip(tokio_stream::iter(frames)).await;
    ended.unwrap();
    assert_eq!(scene.cluster.refused_frames(), 1);
}

/// A run of this node before its store was lost, under a clock that has been set back since: nobody listens to this
/// one, so it ends, and the next is above that.
#[tokio::test]
async fn a_node_of_which_peers_know_a_later_run_ends_and_begins_above_that() {
    let scene = Scene::new().await;
    let own = scene.cluster.view().borrow().members[0].report.generation;
    let later = own + 1_000_000;
    let frames = vec![opening("10.9.9.9:4433"), gossip(digest_of("me", later))];
    let ended = scene.peer().await.gossip(tokio_stream::iter(frames)).await;
    ended.unwrap();
    let failed = tokio::time::timeout(Duration::from_secs(20), scene.cluster.failed()).await;
    let error = failed.unwrap();
    assert!(
        matches!(*error, ClusterError::LaterRun { found, .. } if found == later),
        "{error}"
    );
    let next = scene.store.begin_generation(&node("me"), 0).unwrap();
    assert_eq!(next, later + 1);
}

/// A digest in chitchat's format that knows of one node.
fn digest_of(name: &str, generation: u64) -> Vec<u8> {
    let mut bytes = 45_139_u16.to_le_bytes().to_vec();
    bytes.extend([0, 0]);
    1_u16.serialize(&mut bytes);
    let id = ChitchatId::new(name, generation, "10.0.0.1:4433".parse().unwrap());
    id.serialize(&mut bytes);
    for counter in [3_u64, 0, 1] {
        counter.serialize(&mut bytes);
    }
    "shop".to_owned().serialize(&mut bytes);
    bytes
}

/// A peer that ends every stream of gossip and takes all else.
struct Terse(SocketAddr);

#[tonic::async_trait]
impl proto::peer_server::Peer for Terse {
    async fn gossip(
        &self,
        _: Request<Streaming<proto::Frame>>,
    ) -> Result<Response<proto::GossipEnd>, Status> {
        Err(Status::invalid_argument("no"))
    }

    type GossipBothWaysStream = ReceiverStream<Result<proto::Frame, Status>>;

    /// As agents answer that do not know this call.
    async fn gossip_both_ways(
        &self,
        _: Request<Streaming<proto::Frame>>,
    ) -> Result<Response<Self::GossipBothWaysStream>, Status> {
        Err(Status::unimplemented("there is no such method"))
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
        Err(Status::unimplemented("there is no such method"))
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

impl Terse {
    async fn start(authority: &Authority, name: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let own = credentials(
            authority,
            &IssueRequest::node(node(name), vec![address.ip()]),
        );
        let incoming = Incoming::new(listener, &own).unwrap();
        let service = proto::peer_server::PeerServer::new(Self(address));
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming),
        );
        Self(address)
    }
}

/// Between the end of a stream of gossip and the next connection a peer can be asked all the same.
#[tokio::test]
async fn a_peer_that_ends_gossip_still_takes_calls() {
    let authority = Authority::create(FleetName::new("shop").unwrap()).unwrap();
    let address = Terse::start(&authority, "terse").await.0;
    let own = credentials(&authority, &IssueRequest::node(node("me"), Vec::new()));
    let links = Links::new(
        SecureNetwork::new(own),
        "10.9.9.9:1".parse().unwrap(),
        Duration::from_millis(100),
        Arc::default(),
        CancellationToken::new(),
    );
    links.ensure(address);
    let ended = tokio::time::timeout(Duration::from_secs(20), async {
        let is_ended = |state: &LinkState| matches!(state, LinkState::Unreachable { .. });
        while !is_ended(&links.statuses()[&address].state) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    ended.await.unwrap();
    let channel = links.channel(&node("terse")).unwrap();
    let mut client = peer_client(channel);
    client.heads(as_leader_of(1)).await.unwrap();
}

#[tokio::test]
async fn a_person_may_not_speak_as_a_peer() {
    let scene = Scene::new().await;
    let ada = Principal::Person {
        name: PersonName::new("ada").unwrap(),
        role: hafleet_identity::Role::Admin,
    };
    let mut client = scene.client(&IssueRequest::new(ada)).await;
    let status = client.heads(as_leader_of(1)).await.unwrap_err();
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

fn write(body: &str) -> WriteRequest {
    WriteRequest {
        kind: hafleet_model::DocumentKind::Spec,
        body: body.into(),
        expect: Expect::Any,
        author: String::new(),
        comment: String::new(),
        force: true,
        texts: Texts::default(),
    }
}
