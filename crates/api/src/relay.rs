//! Calls that another agent has to answer are handed on as they came.
//!
//! The table of [`crate::access`] says who answers a method. The relay stands behind the [`crate::Gate`]: it reads no message
//! but the name of a node, so that an agent hands on fields that it does not know itself.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hafleet_identity::{Caller, ConnectError};
use hafleet_model::NodeId;
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderValue, Request, Response, Uri, Version, request};
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::{Layer, Service, ServiceExt as _};

use crate::access::{self, AnsweredBy, Needed};
use crate::gate::{Answering, Note};
use crate::service::{MAX_MESSAGE_BYTES, inside};
use crate::v1::admin_client::AdminClient;
use crate::v1::admin_server::{Admin, AdminServer};
use crate::{Failure, failure, vouching};

/// How long a call waits for a leader to be there. Together with what the leader may take, it fits in the 30 s that clients
/// give a call.
const LEADER_WAIT: Duration = Duration::from_secs(12);
/// Between two attempts to hand a call to a leader that is just changing.
const LEADER_RETRY: Duration = Duration::from_millis(50);
/// How long the leader may take for a call.
const LEADER_TIMEOUT: Duration = Duration::from_secs(12);
/// How long another node may take to answer for itself: to leave, it yields, waits for another leader, and has it write.
const NODE_TIMEOUT: Duration = Duration::from_secs(27);

/// What an agent knows of the others.
pub trait Route: Send + Sync + 'static {
    /// Who leads.
    ///
    /// # Errors
    /// [`Failure::NoLeader`] when nobody does, or there is no way there.
    fn leader(&self) -> Result<Place, Failure>;

    /// The way to `node`.
    ///
    /// # Errors
    /// When there is no such node.
    fn way_to(&self, node: &NodeId) -> Result<Place, Failure>;
}

/// Who answers a call.
#[derive(Debug)]
pub enum Place {
    /// This agent.
    Here,
    /// Another.
    There(NodeId, Channel),
    /// Another, that does not answer here. These others may reach it.
    Around(NodeId, Vec<Channel>),
}

/// What makes the relay; a layer for tonic's server.
#[derive(Clone)]
pub struct Relay {
    route: Arc<dyn Route>,
}

impl Relay {
    /// A relay that goes by `route`.
    pub fn new(route: Arc<dyn Route>) -> Self {
        Self { route }
    }
}

impl<S> Layer<S> for Relay {
    type Service = Relayed<S>;

    fn layer(&self, inner: S) -> Relayed<S> {
        Relayed {
            relay: self.clone(),
            inner,
        }
    }
}

/// Services behind a [`Relay`].
#[derive(Clone)]
pub struct Relayed<S> {
    relay: Relay,
    inner: S,
}

impl<S> Service<Request<Body>> for Relayed<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Answering<S::Error>;

    /// Which service is asked is known with the call alone: that waits until it is ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let method = access::method(request.uri().path());
        let answered_by = method.map_or(AnsweredBy::ThisNode, |method| method.answered_by);
        let caller = request.extensions().get::<Caller>();
        // A node that may ask the leader in its own name has done so: it would go round if two took each other for the leader.
        let is_for_nodes = method.is_some_and(|method| matches!(method.needed, Needed::NodeOr(_)));
        let was_handed_on = caller.is_some_and(|caller| {
            caller.via.is_some() || (is_for_nodes && caller.identity.node_id().is_some())
        });
        let is_to_pass_on = request.headers().contains_key(PASS_ON) && may_go_round(request.uri());
        let inner = self.inner.clone();
        let route = Arc::clone(&self.relay.route);
        match answered_by {
            AnsweredBy::Leader { telling } if !was_handed_on || is_to_pass_on => {
                Box::pin(async move {
                    match Call::read(request).await {
                        Ok(call) => call.to_leader(&*route, inner, telling).await,
                        Err(refused) => Ok(refused.into_http()),
                    }
                })
            }
            AnsweredBy::NamedNode { field } => Box::pin(async move {
                let call = match Call::read(request).await {
                    Ok(call) => call,
                    Err(refused) => return Ok(refused.into_http()),
                };
                let named = call.node(field).map(|node| route.way_to(&node));
                match named {
                    None | Some(Ok(Place::Here)) => inner.oneshot(call.request()).await,
                    Some(Ok(Place::There(_, channel))) => {
                        let answer = call.hand_on(channel, NODE_TIMEOUT, false).await;
                        Ok(answer.unwrap_or_else(Status::into_http))
                    }
                    Some(Ok(Place::Around(node, others))) => {
                        let answer = call.around(&node, others, NODE_TIMEOUT).await;
                        Ok(answer.unwrap_or_else(Status::into_http))
                    }
                    Some(Err(failure)) => Ok(Status::from(failure).into_http()),
                }
            }),
            AnsweredBy::Leader { .. } | AnsweredBy::ThisNode => Box::pin(inner.oneshot(request)),
        }
    }
}

/// A call with its message, which can be made again.
struct Call {
    head: request::Parts,
    message: Bytes,
}

impl Call {
    async fn read(request: Request<Body>) -> Result<Self, Status> {
        let (head, body) = request.into_parts();
        let message = body.collect().await?.to_bytes();
        Ok(Self { head, message })
    }

    fn request(&self) -> Request<Body> {
        Request::from_parts(
            self.head.clone(),
            Body::new(Full::new(self.message.clone())),
        )
    }

    /// The node that stands in field `field` of the message, if it is one. What cannot be read is for the service to refuse.
    fn node(&self, field: u32) -> Option<NodeId> {
        // A byte that tells of compression, which is not used, and four with the length (gRPC over HTTP/2, "Requests").
        let message = self.message.get(5..)?;
        let named = match field {
            1 => First::decode(message).ok()?.node_id,
            _ => Second::decode(message).ok()?.node_id,
        };
        named.parse().ok()
    }

    /// Has the leader do it, wherever that is, waiting for one to be there. It is sent again only where nobody can have done
    /// it; `telling` is the command that tells whether it was done.
    async fn to_leader<S>(
        &self,
        route: &dyn Route,
        here: S,
        telling: &str,
    ) -> Result<Response<Body>, S::Error>
    where
        S: Service<Request<Body>, Response = Response<Body>> + Clone,
    {
        let deadline = Instant::now() + LEADER_WAIT;
        loop {
            let answer = match route.leader() {
                Ok(Place::Here) => here.clone().oneshot(self.request()).await?,
                Ok(Place::There(leader, channel)) => {
                    match self.hand_on(channel, LEADER_TIMEOUT, false).await {
                        Ok(answer) => answer,
                        Err(status) => not_answered(&leader, &status, telling).into_http(),
                    }
                }
                Ok(Place::Around(leader, others)) => {
                    match self.around(&leader, others, LEADER_TIMEOUT).await {
                        Ok(answer) => answer,
                        // Nobody can have done it, and another may lead soon.
                        Err(status) if failure::is_no_leader(&status) => status.into_http(),
                        Err(status) => not_answered(&leader, &status, telling).into_http(),
                    }
                }
                Err(failure) => Status::from(failure).into_http(),
            };
            let has_leader = !refusal(&answer).is_some_and(|status| failure::is_no_leader(&status));
            if has_leader || Instant::now() >= deadline {
                return Ok(answer);
            }
            tokio::time::sleep(LEADER_RETRY).await;
        }
    }

    /// Has `node` do it, by the first of `others` that is there. One that does not reach it either says so, and the next is
    /// asked.
    ///
    /// # Errors
    /// When there is no answer.
    async fn around(
        &self,
        node: &NodeId,
        others: Vec<Channel>,
        timeout: Duration,
    ) -> Result<Response<Body>, Status> {
        let cut = Failure::NoLeader {
            reason: format!(
                "{node} is unreachable from this node, and no other node could forward the call: \
                 the network is partitioned"
            ),
        };
        let mut last = Err(Status::from(cut));
        // One that was passed on goes no further round.
        let is_to_pass_on =
            !self.head.headers.contains_key(PASS_ON) && may_go_round(&self.head.uri);
        for other in others.into_iter().filter(|_| is_to_pass_on) {
            last = self.hand_on(other, timeout, true).await;
            let is_unheard = match &last {
                Ok(answer) => refusal(answer).is_some_and(|status| failure::is_no_leader(&status)),
                Err(status) => ConnectError::within(status).is_some(),
            };
            if !is_unheard {
                break;
            }
        }
        last
    }

    /// Sends it to another agent in the name of whoever asked, and takes up what that notes of it. That one is to pass it on
    /// where it does not answer itself, if `is_to_pass_on`.
    ///
    /// # Errors
    /// When there is no answer.
    async fn hand_on(
        &self,
        channel: Channel,
        timeout: Duration,
        is_to_pass_on: bool,
    ) -> Result<Response<Body>, Status> {
        let mut request = Request::new(Body::new(Full::new(self.message.clone())));
        *request.method_mut() = http::Method::POST;
        *request.version_mut() = Version::HTTP_2;
        *request.uri_mut() = self.head.uri.clone();
        let headers = request.headers_mut();
        headers.extend(vouching::headers());
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        if is_to_pass_on {
            headers.insert(PASS_ON, HeaderValue::from_static("yes"));
        }
        let timeout = format!("{}m", timeout.as_millis());
        headers.extend(HeaderValue::try_from(timeout).map(|value| (TIMEOUT, value)));
        let no_answer = |error| Status::from_error(Box::new(error));
        let mut answer = channel.oneshot(request).await.map_err(no_answer)?;
        let note = self.head.extensions.get::<Note>();
        note.cloned().unwrap_or_default().take(answer.headers_mut());
        Ok(answer)
    }
}

/// Whether one node may pass on what another hands it: not what that one says of itself, since it would count as said by the
/// first.
fn may_go_round(uri: &Uri) -> bool {
    let method = access::method(uri.path());
    !method.is_some_and(|method| matches!(method.needed, Needed::NodeFor(_)))
}

/// Has an agent pass on what another one hands it, as if a person had asked.
const PASS_ON: http::HeaderName = http::HeaderName::from_static("hafleet-pass-on");

/// In milliseconds: what another agent may take (gRPC over HTTP/2, "Requests").
const TIMEOUT: http::HeaderName = http::HeaderName::from_static("grpc-timeout");

/// Why an answer is none.
fn refusal(answer: &Response<Body>) -> Option<Status> {
    Status::from_header_map(answer.headers()).filter(|status| status.code() != Code::Ok)
}

/// What it means that there is no answer of `leader`: that it never had the call, or that nobody knows.
fn not_answered(leader: &NodeId, status: &Status, telling: &str) -> Status {
    if let Some(error) = ConnectError::within(status) {
        let reason = error.to_string();
        return Failure::NoLeader { reason }.into();
    }
    let why = status.message();
    Failure::TimedOut(format!(
        "lost contact with leader {leader} during the call ({why}), so the outcome is unknown; check with `{telling}`"
    ))
    .into()
}

/// Messages whose first field is a node's name, without all others.
#[derive(Clone, PartialEq, prost::Message)]
struct First {
    #[prost(string, tag = "1")]
    node_id: String,
}

/// Messages whose second field is.
#[derive(Clone, PartialEq, prost::Message)]
struct Second {
    #[prost(string, tag = "2")]
    node_id: String,
}

/// The administration API as the agent itself calls it.
pub type OwnClient<A> = AdminClient<Inside<Relayed<AdminServer<A>>>>;

/// A client of `admin` in this agent, in the name of whoever asked for what it does. What another agent has to answer goes there
/// by `route`.
pub fn client<A: Admin>(admin: A, route: Arc<dyn Route>) -> OwnClient<A> {
    let service = Relay::new(route).layer(inside(admin));
    AdminClient::new(Inside(service))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// Services as an agent calls them itself, in the name of whoever asked for what it does.
#[derive(Clone)]
pub struct Inside<S>(pub S);

impl<S: Service<Request<Body>>> Service<Request<Body>> for Inside<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> S::Future {
        let extensions = request.extensions_mut();
        if let Some(caller) = vouching::caller() {
            // It is this agent that asks now, whoever handed on what it does.
            extensions.insert(Caller {
                via: None,
                ..Caller::clone(&caller)
            });
        }
        self.0.call(request)
    }
}

#[cfg(test)]
#[path = "relay_tests.rs"]
mod tests;
