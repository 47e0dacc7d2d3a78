//! How much anybody may ask of this agent over a connection that was let in: how often, how much at once, and how slowly.
//!
//! What connections may come at all is decided before ([`hafleet_identity::admission`]). A call that is over a limit is
//! refused with `RESOURCE_EXHAUSTED` or `DEADLINE_EXCEEDED` and words that say which; the connection goes on. Gossip is a
//! call that lasts as long as its connection, and has limits of its own where its frames are read.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hafleet_identity::tally::Tally;
use hafleet_identity::{Caller, Identity};
use hafleet_kit::Rates;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Server;

use crate::config::RequestLimits;

/// The calls whose requests never end.
const GOSSIP: [&str; 2] = ["/hafleet.v1.Peer/Gossip", "/hafleet.v1.Peer/GossipBothWays"];
/// What a node may do more than a person: it passes on what all people ask of it.
const NODE_FACTOR: NonZeroU32 = const { NonZeroU32::new(20).unwrap() };
/// A silent connection is asked for a sign of life after this time, and is given it once more to answer.
const KEEPALIVE: Duration = Duration::from_secs(20);
/// The longest headers of a call, in bytes.
const MAX_HEADERS_LEN: u32 = 16 * 1024;
/// Above so many callers, those who ask nothing now are forgotten.
const MAX_CALLERS: usize = 1_000;

impl RequestLimits {
    /// A server whose connections keep to the limits that HTTP/2 has itself.
    pub(crate) fn server(&self) -> Server {
        Server::builder()
            .max_concurrent_streams(self.streams_per_connection)
            .http2_max_header_list_size(MAX_HEADERS_LEN)
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(KEEPALIVE))
    }
}

/// The layer around all services.
#[derive(Clone)]
pub(crate) struct RequestGuard {
    shared: Arc<Shared>,
}

struct Shared {
    limits: RequestLimits,
    people: Rates<Identity>,
    nodes: Rates<Identity>,
    sent: Mutex<HashMap<Identity, Arc<AtomicUsize>>>,
    refused: Mutex<Tally>,
}

impl RequestGuard {
    pub(crate) fn new(limits: RequestLimits) -> Self {
        let people = limits.requests_per_second;
        let shared = Shared {
            people: Rates::new(people),
            nodes: Rates::new(people.saturating_mul(NODE_FACTOR)),
            limits,
            sent: Mutex::default(),
            refused: Mutex::default(),
        };
        Self {
            shared: Arc::new(shared),
        }
    }
}

impl Shared {
    fn admit(&self, caller: &Identity) -> Result<(), Status> {
        let rates = match caller.node_id() {
            Some(_) => &self.nodes,
            None => &self.people,
        };
        if rates.allow(caller.clone(), Instant::now()) {
            return Ok(());
        }
        self.count(caller, "request rate limit exceeded");
        let per_second = self.limits.requests_per_second;
        Err(Status::resource_exhausted(format!(
            "too many requests: the limit is {per_second} per second per user; retry shortly \
             (limits.requests_per_second in agent.toml)"
        )))
    }

    /// What `caller` has sent and was not answered.
    fn sent_by(&self, caller: &Identity) -> Arc<AtomicUsize> {
        let mut sent = self.sent.lock();
        if sent.len() > MAX_CALLERS {
            sent.retain(|_, bytes| Arc::strong_count(bytes) > 1);
        }
        Arc::clone(sent.entry(caller.clone()).or_default())
    }

    /// A line in the log now and then, since somebody may cause many.
    fn count(&self, caller: &Identity, reason: &str) {
        let mut refused = self.refused.lock();
        let told = refused.one_more(Instant::now());
        drop(refused);
        if let Some((count, since_last)) = told {
            tracing::warn!(%caller, reason, count, since_last, "rejecting requests");
        }
    }
}

impl<S> tower::Layer<S> for RequestGuard {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded {
            shared: Arc::clone(&self.shared),
            inner,
        }
    }
}

/// A service behind the guard.
#[derive(Clone)]
pub(crate) struct Guarded<S> {
    shared: Arc<Shared>,
    inner: S,
}

impl<S> tower::Service<http::Request<Body>> for Guarded<S>
where
    S: tower::Service<http::Request<Body>, Response = http::Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Some(caller) = request.extensions().get::<Caller>().cloned() else {
            let unknown = Status::unauthenticated("the caller is not authenticated");
            return Box::pin(async move { Ok(unknown.into_http()) });
        };
        let caller = caller.identity;
        if let Err(refused) = self.shared.admit(&caller) {
            return Box::pin(async move { Ok(refused.into_http()) });
        }
        if GOSSIP.contains(&request.uri().path()) {
            return Box::pin(self.inner.call(request));
        }
        let sending = Arc::new(Sending {
            bytes: AtomicUsize::default(),
            total: self.shared.sent_by(&caller),
        });
        let (shared, of_body) = (Arc::clone(&self.shared), Arc::clone(&sending));
        let request = request.map(|inner| {
            Body::new(TimedBody {
                deadline: Box::pin(tokio::time::sleep(shared.limits.message_deadline)),
                shared,
                caller,
                sending: of_body,
                inner,
            })
        });
        let answered = self.inner.call(request);
        Box::pin(async move {
            // What was sent counts until it is answered.
            let _sending = sending;
            answered.await
        })
    }
}

/// What one call has sent. It counts for the caller until it is dropped.
struct Sending {
    bytes: AtomicUsize,
    total: Arc<AtomicUsize>,
}

impl Drop for Sending {
    fn drop(&mut self) {
        let bytes = self.bytes.load(Ordering::Relaxed);
        self.total.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// A call's message on its way in, which has to end in time.
struct TimedBody {
    deadline: Pin<Box<Sleep>>,
    shared: Arc<Shared>,
    caller: Identity,
    sending: Arc<Sending>,
    inner: Body,
}

impl TimedBody {
    fn count(&self, len: usize) -> Result<(), Status> {
        self.sending.bytes.fetch_add(len, Ordering::Relaxed);
        let total = self.sending.total.fetch_add(len, Ordering::Relaxed) + len;
        if total <= self.shared.limits.message_bytes {
            return Ok(());
        }
        self.shared
            .count(&self.caller, "in-flight byte limit exceeded");
        Err(Status::resource_exhausted(
            "too much request data in flight; wait for pending responses",
        ))
    }
}

impl http_body::Body for TimedBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        match Pin::new(&mut self.inner).poll_frame(context) {
            Poll::Ready(Some(Ok(frame))) => {
                let len = frame.data_ref().map_or(0, bytes::Bytes::len);
                Poll::Ready(Some(self.count(len).map(|()| frame)))
            }
            Poll::Pending if self.deadline.as_mut().poll(context).is_ready() => {
                self.shared
                    .count(&self.caller, "request body timed out");
                let within = self.shared.limits.message_deadline;
                let late = format!("the request was not received completely within {within:?}");
                Poll::Ready(Some(Err(Status::deadline_exceeded(late))))
            }
            other => other,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
#[path = "request_limits_tests.rs"]
mod tests;
