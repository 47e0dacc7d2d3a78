//! Tests of call forwarding, with a mock local service and a remote agent on loopback.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Mutex;

use hafleet_model::Revision;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};
use tonic::service::Routes;
use tonic::transport::{Endpoint, Server};

use super::*;

/// The path and framed message of each request.
type RequestLog = Arc<Mutex<Vec<(String, Bytes)>>>;

/// A service that records its requests, and fails the first `rejections` of them with `NoLeader`.
#[derive(Clone, Default)]
struct MockService {
    requests: RequestLog,
    rejections: Arc<Mutex<u32>>,
}

impl Service<Request<Body>> for MockService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture<Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let path = request.uri().path().to_owned();
            let message = request.into_body().collect().await.unwrap().to_bytes();
            this.requests.lock().unwrap().push((path, message));
            let mut rejections = this.rejections.lock().unwrap();
            if *rejections > 0 {
                *rejections -= 1;
                let reason = "another node is the leader".to_owned();
                return Ok(Status::from(Failure::NoLeader { reason }).into_http());
            }
            Ok(Response::new(Body::empty()))
        })
    }
}

/// Starts a server that accepts and logs every call. Returns the log and a channel to the server.
///
/// Each response has a header with the call's *subject*: the object that the audit log names as affected. The subject
/// is `Größe`, to test non-ASCII text.
async fn start_remote_agent() -> (RequestLog, Channel) {
    let requests = RequestLog::default();
    let log = Arc::clone(&requests);
    let handler = move |request: Request<axum::body::Body>| async move {
        let path = request.uri().path().to_owned();
        assert!(request.headers().contains_key(TIMEOUT_HEADER));
        let message = request.into_body().collect().await.unwrap().to_bytes();
        log.lock().unwrap().push((path, message));
        let mut metadata = MetadataMap::new();
        metadata.insert_bin(
            "hafleet-subject-bin",
            BinaryMetadataValue::from_bytes("Größe".as_bytes()),
        );
        let mut response = Response::new(axum::body::Body::empty());
        response.headers_mut().extend(metadata.into_headers());
        response
            .headers_mut()
            .insert("grpc-status", HeaderValue::from_static("0"));
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let routes = Routes::from(axum::Router::new().fallback(handler));
    let incoming = TcpListenerStream::new(listener);
    tokio::spawn(
        Server::builder()
            .add_routes(routes)
            .serve_with_incoming(incoming),
    );
    let channel = Endpoint::from_shared(format!("http://{address}"))
        .unwrap()
        .connect_lazy();
    (requests, channel)
}

/// A locator that returns each of `leaders` in turn, and then repeats the last one.
struct ScriptedLocator {
    /// Each entry is `Ok(Some(channel))` if another node leads, `Ok(None)` if this node leads, or `Err(reason)` if
    /// there is no leader.
    leaders: Mutex<VecDeque<Result<Option<Channel>, &'static str>>>,
    /// The channel to the remote node lb2. This node is lb1.
    lb2: Option<Channel>,
}

fn destination(channel: Option<Channel>) -> CallDestination {
    channel.map_or(CallDestination::Local, |channel| {
        CallDestination::Direct("lb2".parse().unwrap(), channel)
    })
}

impl NodeLocator for ScriptedLocator {
    fn leader(&self) -> Result<CallDestination, Failure> {
        let mut leaders = self.leaders.lock().unwrap();
        let leader = match leaders.len() {
            1 => leaders[0].clone(),
            _ => leaders.pop_front().unwrap(),
        };
        leader.map(destination).map_err(|reason| Failure::NoLeader {
            reason: reason.to_owned(),
        })
    }

    fn locate(&self, node: &NodeId) -> Result<CallDestination, Failure> {
        match node.as_str() {
            "lb1" => Ok(CallDestination::Local),
            "lb2" => Ok(destination(self.lb2.clone())),
            _ => Err(Failure::UnknownNode(node.clone())),
        }
    }
}

/// A relay on lb1. `local` is the service behind the relay, and `audit` is attached to each call.
struct Fixture {
    service: Relayed<MockService>,
    local: MockService,
    audit: AuditContext,
}

impl Fixture {
    /// The parameters are the fields of [`ScriptedLocator`].
    fn new(leaders: &[Result<Option<Channel>, &'static str>], lb2: Option<Channel>) -> Self {
        let leaders = Mutex::new(leaders.iter().cloned().collect());
        let local = MockService::default();
        Self {
            service: Relay::new(Arc::new(ScriptedLocator { leaders, lb2 })).layer(local.clone()),
            local,
            audit: AuditContext::default(),
        }
    }

    async fn call(&mut self, method: &str, message: &[u8]) -> Code {
        let status = self.call_for_error(method, message).await;
        status.map_or(Code::Ok, |status| status.code())
    }

    /// Calls the `Admin` method with the encoded protobuf `message`, and returns the error, if any.
    async fn call_for_error(&mut self, method: &str, message: &[u8]) -> Option<Status> {
        // gRPC framing: a compression flag and a four-byte length.
        let mut framed = vec![0];
        framed.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
        framed.extend(message);
        let mut request = Request::new(Body::new(Full::new(Bytes::from(framed))));
        *request.uri_mut() = format!("/hafleet.v1.Admin/{method}").parse().unwrap();
        request.extensions_mut().insert(self.audit.clone());
        let response = self.service.call(request).await.unwrap();
        // Audit details must never leak to the client.
        assert!(!response.headers().contains_key("hafleet-subject-bin"));
        error_status(&response)
    }

    fn local_calls(&self) -> usize {
        self.local.requests.lock().unwrap().len()
    }
}

#[tokio::test]
async fn forwards_message_unchanged_and_copies_audit_details() {
    let (requests, channel) = start_remote_agent().await;
    let mut fixture = Fixture::new(&[Ok(Some(channel))], None);
    // Field 1 is "hello". Field 99, which this version does not know, is "new".
    let message = [b"\x0a\x05hello".as_slice(), b"\x9a\x06\x03new"].concat();
    assert_eq!(fixture.call("ApplySpec", &message).await, Code::Ok);
    let (path, sent) = requests.lock().unwrap().pop().unwrap();
    assert_eq!(
        (path.as_str(), &sent[FRAME_HEADER_BYTES..]),
        ("/hafleet.v1.Admin/ApplySpec", message.as_slice())
    );
    assert_eq!(fixture.local_calls(), 0);
    assert_eq!(fixture.audit.subject(), "Größe");
    fixture.audit.set_revision(
        hafleet_model::DocumentKind::Spec,
        Some("1.2".parse::<Revision>().unwrap()),
    );
    // `GetSpec` does not need the leader, so it is not forwarded.
    assert_eq!(fixture.call("GetSpec", &[]).await, Code::Ok);
    assert_eq!(
        (fixture.local_calls(), requests.lock().unwrap().len()),
        (1, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn waits_for_leader_until_timeout() {
    let mut fixture = Fixture::new(
        &[
            Err("no leader is elected yet"),
            Err("no leader is elected yet"),
            Ok(None),
        ],
        None,
    );
    // After this node becomes the leader, its handler still rejects two attempts.
    *fixture.local.rejections.lock().unwrap() = 2;
    assert_eq!(fixture.call("DrainNode", &[]).await, Code::Ok);
    assert_eq!(fixture.local_calls(), 3);
    // If no leader is ever elected, the call fails after the timeout.
    let mut leaderless = Fixture::new(&[Err("no leader is elected yet")], None);
    let start = Instant::now();
    let status = leaderless.call_for_error("DrainNode", &[]).await.unwrap();
    assert_eq!(status.code(), Code::Unavailable);
    let reason = "no leader is elected yet".to_owned();
    let expected = Failure::NoLeader { reason }.to_string();
    assert_eq!(status.message(), expected);
    assert_eq!(leaderless.local_calls(), 0);
    assert!(start.elapsed() >= LEADER_WAIT_TIMEOUT && start.elapsed() < LEADER_WAIT_TIMEOUT * 2);
}

#[tokio::test(start_paused = true)]
async fn no_leader_error_for_a_read_does_not_mention_writes() {
    let mut leaderless = Fixture::new(&[Err("no leader is elected yet")], None);
    let status = leaderless.call_for_error("ListSources", &[]).await.unwrap();
    assert!(failure::is_no_leader(&status));
    assert!(!status.message().contains("write"), "{status:?}");
}

#[tokio::test]
async fn routes_call_to_named_node() {
    let (requests, channel) = start_remote_agent().await;
    let mut fixture = Fixture::new(&[Ok(None)], Some(channel));
    // The node ID is protobuf field 1 (tag 0x0a) for `GetNode`, and field 2 (tag 0x12) for `RenderSpec`. The byte after
    // a tag is the field's length.
    assert_eq!(fixture.call("GetNode", b"\x0a\x03lb2").await, Code::Ok);
    assert_eq!(
        fixture.call("RenderSpec", b"\x0a\x01x\x12\x03lb2").await,
        Code::Ok
    );
    assert_eq!(
        (fixture.local_calls(), requests.lock().unwrap().len()),
        (0, 2)
    );
    // The call stays local if the message has no node ID, this node's ID or an invalid ID, or cannot be decoded.
    for message in [b"".as_slice(), b"\x0a\x03lb1", b"\x0a\x03l b", b"\xff"] {
        assert_eq!(fixture.call("GetNode", message).await, Code::Ok);
    }
    assert_eq!(
        (fixture.local_calls(), requests.lock().unwrap().len()),
        (4, 2)
    );
    // `lb9` is a valid ID, but the fleet has no such node.
    assert_eq!(
        fixture.call("GetNode", b"\x0a\x03lb9").await,
        Code::NotFound
    );
}

/// A locator whose leader is reachable only through an intermediary.
struct PartitionedLocator(Channel);

impl NodeLocator for PartitionedLocator {
    fn leader(&self) -> Result<CallDestination, Failure> {
        Ok(CallDestination::Indirect(
            "lb2".parse().unwrap(),
            vec![self.0.clone()],
        ))
    }

    fn locate(&self, _: &NodeId) -> Result<CallDestination, Failure> {
        self.leader()
    }
}

fn partitioned_fixture(intermediary: Channel) -> Fixture {
    let mut fixture = Fixture::new(&[Err("unused")], None);
    let locator = Arc::new(PartitionedLocator(intermediary));
    fixture.service = Relay::new(locator).layer(fixture.local.clone());
    fixture
}

#[tokio::test]
async fn forwards_through_intermediary_during_partition() {
    let (requests, channel) = start_remote_agent().await;
    let mut fixture = partitioned_fixture(channel);
    assert_eq!(fixture.call("ApplySpec", b"\x0a\x05hello").await, Code::Ok);
    assert_eq!(fixture.call("GetNode", b"\x0a\x03lb2").await, Code::Ok);
    assert_eq!(
        (fixture.local_calls(), requests.lock().unwrap().len()),
        (0, 2)
    );
}

#[tokio::test(start_paused = true)]
async fn call_about_the_calling_node_never_uses_intermediary() {
    // `AcceptLeave` acts on the node that contacts the leader. If an intermediary forwarded the call, the leader would
    // act on the intermediary instead.
    let (requests, channel) = start_remote_agent().await;
    let mut fixture = partitioned_fixture(channel);
    let status = fixture
        .call_for_error("AcceptLeave", b"\x08\x01")
        .await
        .unwrap();
    assert!(status.message().contains("is partitioned"), "{status}");
    assert_eq!(
        (fixture.local_calls(), requests.lock().unwrap().len()),
        (0, 0)
    );
}
