//! Tests of the per-caller limits on request rate, body time and in-flight bytes.
use bytes::Bytes;
use hafleet_identity::{Principal, Role, UserName};
use hafleet_model::{FleetName, NodeId};
use http_body::Body as _;
use tokio::sync::mpsc;
use tonic::Code;
use tower::{Layer as _, Service as _};

use super::*;

fn user(name: &str) -> Identity {
    Identity {
        fleet: FleetName::new("shop").unwrap(),
        principal: Principal::User {
            name: UserName::new(name).unwrap(),
            role: Role::Viewer,
        },
    }
}

fn node() -> Identity {
    Identity::node(FleetName::new("shop").unwrap(), NodeId::new("lb1").unwrap())
}

#[test]
fn rate_limit_is_per_caller() {
    let guard = RequestGuard::new(RequestLimits {
        requests_per_second: NonZeroU32::new(5).unwrap(),
        ..RequestLimits::default()
    });
    let admitted_of_150 = |caller: &Identity| {
        (0..150)
            .filter(|_| guard.shared.check_rate_limit(caller).is_ok())
            .count()
    };
    let admitted_for_ada = admitted_of_150(&user("ada"));
    // The burst allowance is 10 requests, twice the rate. If the test runs slowly, the limiter refills and admits more.
    assert!((10..50).contains(&admitted_for_ada), "{admitted_for_ada}");
    let status = guard.shared.check_rate_limit(&user("ada")).unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.message().contains("limits.requests_per_second"));
    assert!(guard.shared.check_rate_limit(&user("bob")).is_ok());
    // Nodes have a much higher rate limit.
    assert_eq!(admitted_of_150(&node()), 150);
}

struct ChannelBody(mpsc::Receiver<Bytes>);

impl http_body::Body for ChannelBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let chunk = self.0.poll_recv(context);
        chunk.map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}

fn limited_body(guard: &RequestGuard, caller: &Identity) -> (mpsc::Sender<Bytes>, LimitedBody) {
    let (sender, chunks) = mpsc::channel(8);
    let body = LimitedBody {
        deadline: Box::pin(tokio::time::sleep(guard.shared.limits.message_deadline)),
        shared: Arc::clone(&guard.shared),
        caller: caller.clone(),
        in_flight: Arc::new(InFlightBytes {
            request_bytes: AtomicUsize::default(),
            caller_total: guard.shared.in_flight_bytes(caller),
        }),
        inner: Body::new(ChannelBody(chunks)),
    };
    (sender, body)
}

async fn next_frame_len(body: &mut LimitedBody) -> Option<Result<usize, Code>> {
    let frame = std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await?;
    Some(match frame {
        Ok(frame) => Ok(frame.data_ref().map_or(0, Bytes::len)),
        Err(status) => Err(status.code()),
    })
}

#[tokio::test(start_paused = true)]
async fn slow_request_body_times_out() {
    let guard = RequestGuard::new(RequestLimits::default());
    let (sender, mut body) = limited_body(&guard, &user("ada"));
    tokio::spawn(async move {
        while sender.send(Bytes::from_static(b"x")).await.is_ok() {
            tokio::time::sleep(Duration::from_secs(4)).await;
        }
    });
    let mut chunks = 0;
    let end = loop {
        match next_frame_len(&mut body).await {
            Some(Ok(_)) => chunks += 1,
            other => break other,
        }
    };
    assert_eq!(end, Some(Err(Code::DeadlineExceeded)));
    assert!(
        (7..=9).contains(&chunks),
        "{chunks} chunks arrived before the 30 s deadline"
    );
}

#[tokio::test]
async fn in_flight_bytes_are_limited_per_caller() {
    let guard = RequestGuard::new(RequestLimits {
        message_bytes: 100,
        ..RequestLimits::default()
    });
    let (first_sender, mut first_body) = limited_body(&guard, &user("ada"));
    let (second_sender, mut second_body) = limited_body(&guard, &user("ada"));
    let (bob_sender, mut bob_body) = limited_body(&guard, &user("bob"));
    for sender in [&first_sender, &second_sender, &bob_sender] {
        sender.send(Bytes::from_static(&[0; 60])).await.unwrap();
    }

    // Ada's second request brings her total to 120 bytes. Bob has his own total.
    assert_eq!(next_frame_len(&mut first_body).await, Some(Ok(60)));
    assert_eq!(
        next_frame_len(&mut second_body).await,
        Some(Err(Code::ResourceExhausted))
    );
    assert_eq!(next_frame_len(&mut bob_body).await, Some(Ok(60)));

    // Finished requests no longer count.
    drop((first_body, second_body));
    let (retry_sender, mut retry_body) = limited_body(&guard, &user("ada"));
    retry_sender
        .send(Bytes::from_static(&[0; 60]))
        .await
        .unwrap();
    assert_eq!(next_frame_len(&mut retry_body).await, Some(Ok(60)));
}

#[tokio::test]
async fn unauthenticated_request_is_rejected() {
    let guard = RequestGuard::new(RequestLimits::default());
    let inner = tower::service_fn(|_: http::Request<Body>| async {
        Ok::<_, std::convert::Infallible>(http::Response::new(Body::empty()))
    });
    let mut service = guard.layer(inner);
    let response = service
        .call(http::Request::new(Body::empty()))
        .await
        .unwrap();
    let status = response.headers().get("grpc-status").unwrap();
    assert_eq!(status, &(Code::Unauthenticated as i32).to_string());
}
