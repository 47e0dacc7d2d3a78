//! The tower layer that forwards a call to the node that has to handle it.
//!
//! The [`crate::access`] table specifies that node for each method. The relay runs after the [`crate::Gate`]. It
//! forwards the encoded message unchanged and decodes at most a node ID, so fields that this agent does not know are
//! preserved.
//!
//! During a partition, a call may take one *extra hop* through another node, the *intermediary*.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hafleet_identity::{Caller, ConnectError};
use hafleet_kit::transfer;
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

use crate::access::{self, AccessRule, HandledBy};
use crate::gate::{AuditContext, ResponseFuture};
use crate::service::{MAX_MESSAGE_BYTES, ungated_server};
use crate::v1::admin_client::AdminClient;
use crate::v1::admin_server::{Admin, AdminServer};
use crate::{Failure, delegation, failure};

/// How long a call waits for a leader to be elected. The sum of this and [`LEADER_TIMEOUT`] must stay below the
/// clients' 30 s timeout.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(12);
/// The delay between attempts while leadership is changing.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The timeout for a call that is forwarded to the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(12);
/// The timeout for `RestoreBackup`, which validates and replicates all of a fleet's state in one call.
pub const RESTORE_TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout for a call that is forwarded to a named node. `LeaveFleet` takes longest: the node steps down, waits for
/// a new leader, and then waits for that leader's write.
const NODE_TIMEOUT: Duration = Duration::from_secs(27);
/// The size of a gRPC message prefix: a compression flag, which is unused here, and a four-byte length (gRPC over
/// HTTP/2, "Requests").
const FRAME_HEADER_BYTES: usize = 5;

/// Resolves the destination of a call from the agent's view of the cluster.
pub trait NodeLocator: Send + Sync + 'static {
    /// # Errors
    /// Returns [`Failure::NoLeader`] if there is no leader or no route to it.
    fn leader(&self) -> Result<CallDestination, Failure>;

    /// # Errors
    /// Fails if the node is unknown.
    fn locate(&self, node: &NodeId) -> Result<CallDestination, Failure>;

    /// Waits until this node is ready to handle a call as the leader. A new leader may have to fetch revisions first.
    fn ready_to_lead(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {})
    }
}

/// The node that handles a call, and the route to it.
#[derive(Debug)]
pub enum CallDestination {
    Local,
    /// Another node that is directly reachable.
    Direct(NodeId, Channel),
    /// Another node that is unreachable from this one, with channels to intermediaries that may reach it.
    Indirect(NodeId, Vec<Channel>),
}

/// The forwarding layer for a tonic server.
#[derive(Clone)]
pub struct Relay {
    locator: Arc<dyn NodeLocator>,
}

impl Relay {
    pub fn new(locator: Arc<dyn NodeLocator>) -> Self {
        Self { locator }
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

/// A service behind a [`Relay`]. The service receives only the calls that this node has to handle.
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
    type Future = ResponseFuture<S::Error>;

    /// Always reports readiness. The destination depends on the request, so `call` waits for that destination instead.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let method = access::method(request.uri().path());
        let handled_by = method.map_or(HandledBy::ThisNode, |method| method.handled_by);
        let caller = request.extensions().get::<Caller>();
        // Another node may have sent this call because it considers this node the leader. That node either forwarded a
        // user's call or made its own. Do not forward such a call again: it would loop if two nodes each considered the
        // other the leader.
        let allows_nodes =
            method.is_some_and(|method| matches!(method.rule, AccessRule::NodeOrRole(_)));
        let is_already_routed = caller.is_some_and(|caller| {
            let is_forwarded = caller.via.is_some();
            let is_nodes_own_call = allows_nodes && caller.identity.node_id().is_some();
            is_forwarded || is_nodes_own_call
        });
        // The exception is a call whose sender has chosen this node as an intermediary. That call is forwarded again.
        let is_intermediary = request.headers().contains_key(EXTRA_HOP_HEADER)
            && allows_indirect_route(request.uri());
        let inner = self.inner.clone();
        let locator = Arc::clone(&self.relay.locator);
        match handled_by {
            HandledBy::Leader { .. } if is_already_routed && !is_intermediary => {
                Box::pin(async move {
                    locator.ready_to_lead().await;
                    inner.oneshot(request).await
                })
            }
            HandledBy::Leader { verify_command } => Box::pin(async move {
                match BufferedCall::read(request).await {
                    Ok(call) => call.send_to_leader(&*locator, inner, verify_command).await,
                    Err(status) => Ok(status.into_http()),
                }
            }),
            HandledBy::NamedNode { field } => Box::pin(async move {
                match BufferedCall::read(request).await {
                    Ok(call) => call.send_to_named_node(&*locator, inner, field).await,
                    Err(status) => Ok(status.into_http()),
                }
            }),
            HandledBy::ThisNode => Box::pin(inner.oneshot(request)),
        }
    }
}

/// The kind of node to which a call is forwarded. Only an intermediary may forward the call again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ForwardTo {
    Destination,
    Intermediary,
}

/// A call whose body is buffered, so that it can be retried.
struct BufferedCall {
    head: request::Parts,
    message: Bytes,
}

impl BufferedCall {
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

    /// Decodes the node ID in protobuf field `field`. Returns `None` if the ID is missing or invalid. The call then
    /// goes to the local handler, which reports an invalid ID.
    fn target_node(&self, field: u32) -> Option<NodeId> {
        let message = self.message.get(FRAME_HEADER_BYTES..)?;
        let node_id = match field {
            1 => NodeIdInField1::decode(message).ok()?.node_id,
            _ => NodeIdInField2::decode(message).ok()?.node_id,
        };
        node_id.parse().ok()
    }

    async fn send_to_named_node<S>(
        &self,
        locator: &dyn NodeLocator,
        local: S,
        field: u32,
    ) -> Result<Response<Body>, S::Error>
    where
        S: Service<Request<Body>, Response = Response<Body>>,
    {
        let destination = match self.target_node(field) {
            Some(node) => locator.locate(&node),
            None => Ok(CallDestination::Local),
        };
        let response = match destination {
            Ok(CallDestination::Local) => return local.oneshot(self.request()).await,
            Ok(CallDestination::Direct(_, channel)) => {
                self.forward(channel, NODE_TIMEOUT, ForwardTo::Destination)
                    .await
            }
            Ok(CallDestination::Indirect(node, intermediaries)) => {
                self.forward_indirectly(&node, intermediaries, NODE_TIMEOUT)
                    .await
            }
            Err(failure) => Err(Status::from(failure)),
        };
        Ok(response.unwrap_or_else(Status::into_http))
    }

    /// Sends the call to the leader, which may be this node, and waits for an election if necessary.
    ///
    /// The call is retried only if it cannot have been executed. If its outcome is unknown, the error suggests
    /// `verify_command`, a CLI command with which the user can check the outcome.
    async fn send_to_leader<S>(
        &self,
        locator: &dyn NodeLocator,
        local: S,
        verify_command: &str,
    ) -> Result<Response<Body>, S::Error>
    where
        S: Service<Request<Body>, Response = Response<Body>> + Clone,
    {
        let deadline = Instant::now() + LEADER_WAIT_TIMEOUT;
        let timeout = match self.head.uri.path() {
            "/hafleet.v1.Admin/RestoreBackup" => RESTORE_TIMEOUT,
            _ => LEADER_TIMEOUT + transfer::slowest_time(self.message.len()),
        };
        loop {
            let response = match locator.leader() {
                Ok(CallDestination::Local) => {
                    locator.ready_to_lead().await;
                    local.clone().oneshot(self.request()).await?
                }
                Ok(CallDestination::Direct(leader, channel)) => {
                    match self.forward(channel, timeout, ForwardTo::Destination).await {
                        Ok(response) => response,
                        Err(status) => {
                            no_response_status(&leader, &status, verify_command).into_http()
                        }
                    }
                }
                Ok(CallDestination::Indirect(leader, intermediaries)) => {
                    match self
                        .forward_indirectly(&leader, intermediaries, timeout)
                        .await
                    {
                        Ok(response) => response,
                        // The call was not executed, and another leader may be elected soon.
                        Err(status) if failure::is_no_leader(&status) => status.into_http(),
                        Err(status) => {
                            no_response_status(&leader, &status, verify_command).into_http()
                        }
                    }
                }
                Err(failure) => Status::from(failure).into_http(),
            };
            if !is_no_leader_response(&response) || Instant::now() >= deadline {
                return Ok(response);
            }
            tokio::time::sleep(LEADER_RETRY_DELAY).await;
        }
    }

    /// Sends the call to `node` through the first of `intermediaries` that can reach it.
    ///
    /// # Errors
    /// Fails if there is no response.
    async fn forward_indirectly(
        &self,
        node: &NodeId,
        intermediaries: Vec<Channel>,
        timeout: Duration,
    ) -> Result<Response<Body>, Status> {
        // Return this error if no intermediary can be tried. `NoLeader` tells the caller that the call was not
        // delivered and is safe to retry, so it is used even if `node` is not the leader.
        let partitioned = Failure::NoLeader {
            reason: format!(
                "{node} is unreachable from this node, and no other node could forward the call: \
                 the network is partitioned"
            ),
        };
        let mut last_result = Err(Status::from(partitioned));
        let may_take_extra_hop = !self.head.headers.contains_key(EXTRA_HOP_HEADER)
            && allows_indirect_route(&self.head.uri);
        if !may_take_extra_hop {
            return last_result;
        }
        for intermediary in intermediaries {
            last_result = self
                .forward(intermediary, timeout, ForwardTo::Intermediary)
                .await;
            let is_undelivered = match &last_result {
                Ok(response) => is_no_leader_response(response),
                Err(status) => ConnectError::find_in(status).is_some(),
            };
            if !is_undelivered {
                break;
            }
        }
        last_result
    }

    /// Forwards the call on behalf of the current caller, and copies the audit details from the response.
    ///
    /// # Errors
    /// Fails if there is no response.
    async fn forward(
        &self,
        channel: Channel,
        timeout: Duration,
        forward_to: ForwardTo,
    ) -> Result<Response<Body>, Status> {
        let mut request = Request::new(Body::new(Full::new(self.message.clone())));
        *request.method_mut() = http::Method::POST;
        *request.version_mut() = Version::HTTP_2;
        *request.uri_mut() = self.head.uri.clone();
        let headers = request.headers_mut();
        headers.extend(delegation::headers());
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        if forward_to == ForwardTo::Intermediary {
            headers.insert(EXTRA_HOP_HEADER, HeaderValue::from_static("yes"));
        }
        // In this header, the unit `m` means milliseconds.
        let timeout_text = format!("{}m", timeout.as_millis());
        headers.extend(HeaderValue::try_from(timeout_text).map(|value| (TIMEOUT_HEADER, value)));
        let transport_error = |error| Status::from_error(Box::new(error));
        let mut response = channel.oneshot(request).await.map_err(transport_error)?;
        // The response's headers carry details for the audit log. Move them into the call's audit context, or discard
        // them if the call has no such context.
        let audit = self.head.extensions.get::<AuditContext>();
        audit
            .cloned()
            .unwrap_or_default()
            .take_from_headers(response.headers_mut());
        Ok(response)
    }
}

/// Returns whether the method may pass through an intermediary. Methods such as `AcceptLeave` act on the calling node,
/// so they must be sent directly. Otherwise the receiver would take the intermediary for the calling node.
fn allows_indirect_route(uri: &Uri) -> bool {
    let method = access::method(uri.path());
    !method.is_some_and(|method| matches!(method.rule, AccessRule::NodeOnBehalfOf(_)))
}

/// Marks the receiver as an intermediary, which must forward the call although it has been forwarded once already.
const EXTRA_HOP_HEADER: http::HeaderName = http::HeaderName::from_static("hafleet-pass-on");

/// The deadline for the receiver, which is sent in milliseconds (gRPC over HTTP/2, "Requests").
const TIMEOUT_HEADER: http::HeaderName = http::HeaderName::from_static("grpc-timeout");

fn error_status(response: &Response<Body>) -> Option<Status> {
    Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok)
}

/// Returns whether `response` is a [`Failure::NoLeader`], which means that the call was not executed.
fn is_no_leader_response(response: &Response<Body>) -> bool {
    error_status(response).is_some_and(|status| failure::is_no_leader(&status))
}

/// Returns the error for a call to which `leader` did not respond. If connecting failed, the call is safe to retry.
/// Otherwise the call's outcome is unknown.
fn no_response_status(leader: &NodeId, status: &Status, verify_command: &str) -> Status {
    if let Some(error) = ConnectError::find_in(status) {
        let reason = error.to_string();
        return Failure::NoLeader { reason }.into();
    }
    let cause = status.message();
    Failure::TimedOut(format!(
        "lost contact with leader {leader} during the call ({cause}), so the outcome is unknown; check with `{verify_command}`"
    ))
    .into()
}

/// A partial view of any message that has a node ID in field 1.
#[derive(Clone, PartialEq, prost::Message)]
struct NodeIdInField1 {
    #[prost(string, tag = "1")]
    node_id: String,
}

/// A partial view of any message that has a node ID in field 2.
#[derive(Clone, PartialEq, prost::Message)]
struct NodeIdInField2 {
    #[prost(string, tag = "2")]
    node_id: String,
}

pub type InProcessClient<A> = AdminClient<WithCaller<Relayed<AdminServer<A>>>>;

/// Creates an in-process client of `admin` that acts on behalf of the current task's caller. It uses `locator` to
/// forward the calls that another node has to handle.
pub fn client<A: Admin>(admin: A, locator: Arc<dyn NodeLocator>) -> InProcessClient<A> {
    let service = Relay::new(locator).layer(ungated_server(admin));
    AdminClient::new(WithCaller(service))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// A service wrapper that attaches the current task's caller to in-process requests.
#[derive(Clone)]
pub struct WithCaller<S>(pub S);

impl<S: Service<Request<Body>>> Service<Request<Body>> for WithCaller<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> S::Future {
        let extensions = request.extensions_mut();
        if let Some(caller) = delegation::current_caller() {
            // `via` is the node that forwarded the original call. Clear it, so that this new call can be forwarded.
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
