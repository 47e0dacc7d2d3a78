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

type Seen = Arc<Mutex<Vec<(String, Bytes)>>>;

/// A service that notes what comes to it, and refuses as often as it is told that it does not lead.
#[derive(Clone, Default)]
struct Noting {
    seen: Seen,
    refusals: Arc<Mutex<u32>>,
}

impl Service<Request<Body>> for Noting {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Answering<Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let path = request.uri().path().to_owned();
            let message = request.into_body().collect().await.unwrap().to_bytes();
            this.seen.lock().unwrap().push((path, message));
            let mut refusals = this.refusals.lock().unwrap();
            if *refusals > 0 {
                *refusals -= 1;
                let reason = "another leads".to_owned();
                return Ok(Status::from(Failure::NoLeader { reason }).into_http());
            }
            Ok(Response::new(Body::empty()))
        })
    }
}

/// Another agent, which notes what it is sent, and the way to it.
async fn another() -> (Seen, Channel) {
    let seen = Seen::default();
    let noted = Arc::clone(&seen);
    let answer = move |request: Request<axum::body::Body>| async move {
        let path = request.uri().path().to_owned();
        assert!(request.headers().contains_key(TIMEOUT));
        let message = request.into_body().collect().await.unwrap().to_bytes();
        noted.lock().unwrap().push((path, message));
        let mut metadata = MetadataMap::new();
        metadata.insert_bin(
            "hafleet-subject-bin",
            BinaryMetadataValue::from_bytes("Größe".as_bytes()),
        );
        let mut answer = Response::new(axum::body::Body::empty());
        answer.headers_mut().extend(metadata.into_headers());
        answer
            .headers_mut()
            .insert("grpc-status", HeaderValue::from_static("0"));
        answer
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        answer
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let routes = Routes::from(axum::Router::new().fallback(answer));
    let incoming = TcpListenerStream::new(listener);
    tokio::spawn(
        Server::builder()
            .add_routes(routes)
            .serve_with_incoming(incoming),
    );
    let channel = Endpoint::from_shared(format!("http://{address}"))
        .unwrap()
        .connect_lazy();
    (seen, channel)
}

/// Knows who leads, one after the other; the last stays.
struct Known {
    leaders: Mutex<VecDeque<Result<Option<Channel>, &'static str>>>,
    lb2: Option<Channel>,
}

fn place(channel: Option<Channel>) -> Place {
    channel.map_or(Place::Here, |channel| {
        Place::There("lb2".parse().unwrap(), channel)
    })
}

impl Route for Known {
    fn leader(&self) -> Result<Place, Failure> {
        let mut leaders = self.leaders.lock().unwrap();
        let leader = match leaders.len() {
            1 => leaders[0].clone(),
            _ => leaders.pop_front().unwrap(),
        };
        leader.map(place).map_err(|reason| Failure::NoLeader {
            reason: reason.to_owned(),
        })
    }

    fn way_to(&self, node: &NodeId) -> Result<Place, Failure> {
        match node.as_str() {
            "lb1" => Ok(Place::Here),
            "lb2" => Ok(place(self.lb2.clone())),
            _ => Err(Failure::UnknownNode(node.clone())),
        }
    }
}

struct Scene {
    service: Relayed<Noting>,
    here: Noting,
    note: Note,
}

impl Scene {
    fn new(leaders: &[Result<Option<Channel>, &'static str>], lb2: Option<Channel>) -> Self {
        let leaders = Mutex::new(leaders.iter().cloned().collect());
        let here = Noting::default();
        Self {
            service: Relay::new(Arc::new(Known { leaders, lb2 })).layer(here.clone()),
            here,
            note: Note::default(),
        }
    }

    /// Calls a method with a message, and gives what became of it: the code.
    async fn call(&mut self, method: &str, message: &[u8]) -> Code {
        let refused = self.refused(method, message).await;
        refused.map_or(Code::Ok, |status| status.code())
    }

    async fn refused(&mut self, method: &str, message: &[u8]) -> Option<Status> {
        let mut framed = vec![0];
        framed.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
        framed.extend(message);
        let mut request = Request::new(Body::new(Full::new(Bytes::from(framed))));
        *request.uri_mut() = format!("/hafleet.v1.Admin/{method}").parse().unwrap();
        request.extensions_mut().insert(self.note.clone());
        let answer = self.service.call(request).await.unwrap();
        assert!(!answer.headers().contains_key("hafleet-subject-bin"));
        refusal(&answer)
    }

    fn calls(&self) -> usize {
        self.here.seen.lock().unwrap().len()
    }
}

#[tokio::test]
async fn the_leader_gets_a_call_as_it_came_and_what_it_notes_is_noted() {
    let (seen, channel) = another().await;
    let mut scene = Scene::new(&[Ok(Some(channel))], None);
    // Field 99, which this version does not know.
    let message = [b"\x0a\x05hello".as_slice(), b"\x9a\x06\x03new"].concat();
    assert_eq!(scene.call("ApplySpec", &message).await, Code::Ok);
    let (path, sent) = seen.lock().unwrap().pop().unwrap();
    assert_eq!(
        (path.as_str(), &sent[5..]),
        ("/hafleet.v1.Admin/ApplySpec", message.as_slice())
    );
    assert_eq!(scene.calls(), 0);
    assert_eq!(scene.note.subject(), "Größe");
    scene.note.made(Some("1.2".parse::<Revision>().unwrap()));
    // What is answered here does not go there.
    assert_eq!(scene.call("GetSpec", &[]).await, Code::Ok);
    assert_eq!((scene.calls(), seen.lock().unwrap().len()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_for_a_leader_and_gives_up_in_time() {
    let mut scene = Scene::new(
        &[Err("nobody leads yet"), Err("nobody leads yet"), Ok(None)],
        None,
    );
    *scene.here.refusals.lock().unwrap() = 2;
    assert_eq!(scene.call("DrainNode", &[]).await, Code::Ok);
    assert_eq!(scene.calls(), 3);
    let mut nobody = Scene::new(&[Err("nobody leads yet")], None);
    let begun = Instant::now();
    let refused = nobody.refused("DrainNode", &[]).await.unwrap();
    assert_eq!(refused.code(), Code::Unavailable);
    let reason = "nobody leads yet".to_owned();
    let said_once = Failure::NoLeader { reason }.to_string();
    assert_eq!(refused.message(), said_once);
    assert_eq!(nobody.calls(), 0);
    assert!(begun.elapsed() >= LEADER_WAIT && begun.elapsed() < LEADER_WAIT * 2);
}

#[tokio::test]
async fn a_named_node_answers_for_itself() {
    let (seen, channel) = another().await;
    let mut scene = Scene::new(&[Ok(None)], Some(channel));
    assert_eq!(scene.call("GetNode", b"\x0a\x03lb2").await, Code::Ok);
    assert_eq!(
        scene.call("RenderSpec", b"\x0a\x01x\x12\x03lb2").await,
        Code::Ok
    );
    assert_eq!((scene.calls(), seen.lock().unwrap().len()), (0, 2));
    for here in [b"".as_slice(), b"\x0a\x03lb1", b"\x0a\x03l b", b"\xff"] {
        assert_eq!(scene.call("GetNode", here).await, Code::Ok);
    }
    assert_eq!((scene.calls(), seen.lock().unwrap().len()), (4, 2));
    assert_eq!(scene.call("GetNode", b"\x0a\x03lb9").await, Code::NotFound);
}

/// Knows a leader that does not answer this node, and another that may reach it.
struct Cut(Channel);

impl Route for Cut {
    fn leader(&self) -> Result<Place, Failure> {
        Ok(Place::Around("lb2".parse().unwrap(), vec![self.0.clone()]))
    }

    fn way_to(&self, _: &NodeId) -> Result<Place, Failure> {
        self.leader()
    }
}

#[tokio::test]
async fn where_a_path_is_cut_another_node_passes_the_call_on() {
    let (seen, channel) = another().await;
    let mut scene = Scene::new(&[Err("nobody")], None);
    scene.service = Relay::new(Arc::new(Cut(channel))).layer(scene.here.clone());
    assert_eq!(scene.call("ApplySpec", b"\x0a\x05hello").await, Code::Ok);
    assert_eq!(scene.call("GetNode", b"\x0a\x03lb2").await, Code::Ok);
    assert_eq!((scene.calls(), seen.lock().unwrap().len()), (0, 2));
}

#[tokio::test(start_paused = true)]
async fn what_a_node_says_of_itself_is_passed_on_by_no_other() {
    let (seen, channel) = another().await;
    let mut scene = Scene::new(&[Err("nobody")], None);
    scene.service = Relay::new(Arc::new(Cut(channel))).layer(scene.here.clone());
    let refused = scene.refused("AcceptLeave", b"\x08\x01").await.unwrap();
    assert!(refused.message().contains("is partitioned"), "{refused}");
    assert_eq!((scene.calls(), seen.lock().unwrap().len()), (0, 0));
}
