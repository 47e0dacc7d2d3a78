//! Per-caller limits on request rate, in-flight bytes and the time to receive a request.
//!
//! A caller's *in-flight bytes* are the total size of its requests that have no response yet.
//!
//! Connection limits are enforced earlier, by [`hafleet_identity::admission`]. An RPC that exceeds a limit fails with
//! `RESOURCE_EXHAUSTED` or `DEADLINE_EXCEEDED` and a message that names the limit. The connection stays open.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hafleet_identity::event_counter::EventCounter;
use hafleet_identity::{Caller, Identity};
use hafleet_kit::KeyedRateLimiter;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Server;

use crate::config::RequestLimits;

/// The gossip RPCs. Their request streams last as long as the connection, so the limits on receive time and in-flight
/// bytes do not apply to them. The gossip decoder limits the size of each frame instead.
const GOSSIP_PATHS: [&str; 2] = ["/hafleet.v1.Peer/Gossip", "/hafleet.v1.Peer/GossipBothWays"];
/// A node's rate limit is this multiple of a user's, because a node relays the requests of many users.
const NODE_RATE_FACTOR: NonZeroU32 = const { NonZeroU32::new(20).unwrap() };
/// The idle time before an HTTP/2 ping, and the timeout for its acknowledgement.
const KEEPALIVE: Duration = Duration::from_secs(20);
/// The maximum size of a request's headers, in bytes.
const MAX_HEADERS_LEN: u32 = 16 * 1024;
/// If `Shared::in_flight` has more entries than this, callers that have no request in flight are removed from it.
const MAX_CALLERS: usize = 1_000;

impl RequestLimits {
    pub(crate) fn server(&self) -> Server {
        Server::builder()
            .max_concurrent_streams(self.streams_per_connection)
            .http2_max_header_list_size(MAX_HEADERS_LEN)
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(KEEPALIVE))
    }
}

/// The tower layer that enforces [`RequestLimits`] for all services.
#[derive(Clone)]
pub(crate) struct RequestGuard {
    shared: Arc<Shared>,
}

/// The state that all services and connections share.
struct Shared {
    limits: RequestLimits,
    user_rates: KeyedRateLimiter<Identity>,
    node_rates: KeyedRateLimiter<Identity>,
    /// The in-flight bytes of each caller.
    in_flight: Mutex<HashMap<Identity, Arc<AtomicUsize>>>,
    rejections: Mutex<EventCounter>,
}

impl RequestGuard {
    pub(crate) fn new(limits: RequestLimits) -> Self {
        let user_rate = limits.requests_per_second;
        let shared = Shared {
            user_rates: KeyedRateLimiter::per_second(user_rate),
            node_rates: KeyedRateLimiter::per_second(user_rate.saturating_mul(NODE_RATE_FACTOR)),
            limits,
            in_flight: Mutex::default(),
            rejections: Mutex::default(),
        };
        Self {
            shared: Arc::new(shared),
        }
    }
}

impl Shared {
    fn check_rate_limit(&self, caller: &Identity) -> Result<(), Status> {
        let rates = match caller.node_id() {
            Some(_) => &self.node_rates,
            None => &self.user_rates,
        };
        if rates.allow(caller.clone(), Instant::now()) {
            return Ok(());
        }
        self.log_rejection(caller, "request rate limit exceeded");
        let per_second = self.limits.requests_per_second;
        Err(Status::resource_exhausted(format!(
            "too many requests: the limit is {per_second} per second per user; retry shortly \
             (limits.requests_per_second in agent.toml)"
        )))
    }

    fn in_flight_bytes(&self, caller: &Identity) -> Arc<AtomicUsize> {
        let mut in_flight = self.in_flight.lock();
        if in_flight.len() > MAX_CALLERS {
            // Each request in flight holds a reference to its caller's counter, in addition to this map's reference.
            in_flight.retain(|_, bytes| Arc::strong_count(bytes) > 1);
        }
        Arc::clone(in_flight.entry(caller.clone()).or_default())
    }

    /// Logs rejections as rate-limited summaries, because one caller can cause many rejections.
    fn log_rejection(&self, caller: &Identity, reason: &str) {
        let mut rejections = self.rejections.lock();
        let summary = rejections.record(Instant::now());
        drop(rejections);
        if let Some((count, since_last)) = summary {
            tracing::warn!(%caller, reason, count, since_last, "rejecting requests");
        }
    }
}

impl<S> tower::Layer<S> for RequestGuard {
    type Service = GuardedService<S>;

    fn layer(&self, inner: S) -> GuardedService<S> {
        GuardedService {
            shared: Arc::clone(&self.shared),
            inner,
        }
    }
}

#[derive(Clone)]
pub(crate) struct GuardedService<S> {
    shared: Arc<Shared>,
    inner: S,
}

impl<S> tower::Service<http::Request<Body>> for GuardedService<S>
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
            let status = Status::unauthenticated("the caller is not authenticated");
            return Box::pin(async move { Ok(status.into_http()) });
        };
        let caller = caller.identity;
        if let Err(status) = self.shared.check_rate_limit(&caller) {
            return Box::pin(async move { Ok(status.into_http()) });
        }
        if GOSSIP_PATHS.contains(&request.uri().path()) {
            return Box::pin(self.inner.call(request));
        }
        let in_flight = Arc::new(InFlightBytes {
            request_bytes: AtomicUsize::default(),
            caller_total: self.shared.in_flight_bytes(&caller),
        });
        let (shared, body_in_flight) = (Arc::clone(&self.shared), Arc::clone(&in_flight));
        let request = request.map(|inner| {
            Body::new(LimitedBody {
                deadline: Box::pin(tokio::time::sleep(shared.limits.message_deadline)),
                shared,
                caller,
                in_flight: body_in_flight,
                inner,
            })
        });
        let response = self.inner.call(request);
        Box::pin(async move {
            // The request's bytes count against the caller until the response is ready.
            let _in_flight = in_flight;
            response.await
        })
    }
}

/// The bytes received for one request. They count toward the caller's total until this value is dropped.
struct InFlightBytes {
    request_bytes: AtomicUsize,
    /// The caller's entry in `Shared::in_flight`.
    caller_total: Arc<AtomicUsize>,
}

impl Drop for InFlightBytes {
    fn drop(&mut self) {
        let bytes = self.request_bytes.load(Ordering::Relaxed);
        self.caller_total.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// A request body that enforces the limits on receive time and in-flight bytes.
struct LimitedBody {
    deadline: Pin<Box<Sleep>>,
    shared: Arc<Shared>,
    caller: Identity,
    in_flight: Arc<InFlightBytes>,
    inner: Body,
}

impl LimitedBody {
    fn add_bytes(&self, len: usize) -> Result<(), Status> {
        let in_flight = &self.in_flight;
        in_flight.request_bytes.fetch_add(len, Ordering::Relaxed);
        let total = in_flight.caller_total.fetch_add(len, Ordering::Relaxed) + len;
        if total <= self.shared.limits.message_bytes {
            return Ok(());
        }
        self.shared
            .log_rejection(&self.caller, "in-flight byte limit exceeded");
        Err(Status::resource_exhausted(
            "too much request data in flight; wait for pending responses",
        ))
    }
}

impl http_body::Body for LimitedBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        match Pin::new(&mut self.inner).poll_frame(context) {
            Poll::Ready(Some(Ok(frame))) => {
                let len = frame.data_ref().map_or(0, bytes::Bytes::len);
                Poll::Ready(Some(self.add_bytes(len).map(|()| frame)))
            }
            Poll::Pending if self.deadline.as_mut().poll(context).is_ready() => {
                self.shared
                    .log_rejection(&self.caller, "request body timed out");
                let timeout = self.shared.limits.message_deadline;
                let message = format!("the request was not received completely within {timeout:?}");
                Poll::Ready(Some(Err(Status::deadline_exceeded(message))))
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
