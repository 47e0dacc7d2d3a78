//! A client for the RPCs that this agent itself sends to other agents. Requests that are only forwarded go through
//! `hafleet_api::Relay` instead.

mod trust;

use std::collections::HashMap;
use std::time::Duration;

use hafleet_api::v1::admin_client::AdminClient;
use hafleet_api::{Failure, delegation, failure, v1};
use hafleet_cluster::Cluster;
use hafleet_identity::ConnectError;
use hafleet_model::NodeId;
use hafleet_model::spec::Diagnostic;
use hafleet_query::{PartialResult, PartialResultRequest};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// The timeout for publishing discovery results, and for fetching a peer's DNS or blocklist status.
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for [`Peer::share_counts`].
const COUNTS_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for [`Peer::events`]. It is short, because users read events while nodes are failing.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(3);
/// The default timeout, which [`default_request`] sets.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// A failed call to a peer, classified by whether it can be retried.
pub enum PeerCallError {
    /// The call had no effect or is safe to repeat, so it can be retried on any node.
    Retryable(String),
    /// The call must not be retried, because the peer rejected it or may already have executed it.
    Final(Failure),
}

pub struct Peer {
    node: NodeId,
    channel: Channel,
    admin: AdminClient<Channel>,
}

/// Returns the channel to `node`. Any error is reported as [`Failure::NoLeader`], whether or not `node` is the leader.
pub(crate) fn channel(cluster: &Cluster, node: &NodeId) -> Result<Channel, Failure> {
    cluster.channel(node).map_err(|error| Failure::NoLeader {
        reason: error.to_string(),
    })
}

/// The reason why a node did not return its [`PartialResult`] for a fleet-wide query.
#[derive(Debug)]
pub struct PartialResultError {
    pub message: String,
    /// `true` if the node responded with an error, and `false` if the node was unreachable.
    pub is_reported: bool,
}

impl PartialResultError {
    pub fn reported(message: String) -> Self {
        Self {
            message,
            is_reported: true,
        }
    }

    pub fn no_response(message: String) -> Self {
        Self {
            message,
            is_reported: false,
        }
    }
}

impl Peer {
    pub fn new(cluster: &Cluster, node: &NodeId) -> Result<Self, Failure> {
        let channel = channel(cluster, node)?;
        let admin = hafleet_api::client(channel.clone());
        Ok(Self {
            node: node.clone(),
            channel,
            admin,
        })
    }

    /// Fetches the plan for applying `spec` on `node`. Sends the spec's `files` too, in case the node lacks them.
    /// A failure is returned in the plan's `error` field.
    pub async fn plan(
        cluster: &Cluster,
        node: NodeId,
        spec: &str,
        files: &HashMap<String, String>,
    ) -> v1::NodePlan {
        let message = v1::PlanSpecRequest {
            spec: spec.to_owned(),
            this_node_only: true,
            files: files.clone(),
            ..v1::PlanSpecRequest::default()
        };
        let call = async {
            let mut peer = Self::new(cluster, &node).map_err(|failure| failure.to_string())?;
            let response = peer.admin.plan_spec(default_request(message));
            let response = response
                .await
                .map_err(|status| status_message(&status))?
                .into_inner();
            let plan = response.nodes.into_iter().next();
            plan.ok_or_else(|| "the node returned no plan".to_owned())
        };
        let plan = call.await.unwrap_or_else(|error| v1::NodePlan {
            error,
            ..v1::NodePlan::default()
        });
        v1::NodePlan {
            node_id: node.to_string(),
            ..plan
        }
    }

    /// Validates `spec` with the peer's HAProxy and returns the warnings. Sends `files` in case the peer lacks them.
    pub async fn check(
        mut self,
        spec: &str,
        files: HashMap<String, String>,
        skip_tests: bool,
    ) -> Result<Vec<Diagnostic>, PeerCallError> {
        let message = v1::CheckSpecRequest {
            spec: spec.to_owned(),
            files,
            without_tests: skip_tests,
            this_node_only: true,
            ..v1::CheckSpecRequest::default()
        };
        let request = default_request(message);
        match self.admin.check_spec(request).await {
            Ok(response) => {
                let warnings = response.into_inner().warnings.into_iter();
                Ok(warnings.map(Into::into).collect())
            }
            Err(status) if lacks_response(&status) => {
                Err(PeerCallError::Retryable(status_message(&status)))
            }
            Err(status) => Err(PeerCallError::Final(Failure::Remote(Box::new(status)))),
        }
    }

    /// Sends the servers that this node has discovered in its container engine. The peer must be the leader.
    /// The protobuf type of `report` keeps its old name, `Said`, for compatibility.
    pub async fn publish(
        mut self,
        report: v1::publish_found_request::Said,
    ) -> Result<(), PeerCallError> {
        let message = v1::PublishFoundRequest { said: Some(report) };
        let response = self
            .admin
            .publish_found(request_with_timeout(message, SHORT_TIMEOUT))
            .await;
        response
            .map(|_| ())
            .map_err(|status| PeerCallError::Retryable(status_message(&status)))
    }

    /// Sends this node's rate limit counters to `leader`, and returns the totals of all other nodes.
    pub async fn share_counts(
        cluster: &Cluster,
        leader: &NodeId,
        counters: Vec<v1::CountedClients>,
    ) -> Result<Vec<v1::CountedClients>, String> {
        let request =
            request_with_timeout(v1::ShareCountsRequest { limits: counters }, COUNTS_TIMEOUT);
        let mut peer = Self::for_node(cluster, leader)?;
        let response = peer.admin.share_counts(request).await;
        Ok(peer.unpack(response)?.limits)
    }

    /// Fetches the timing records of the steps that `node` performed for `revision`.
    pub async fn trace(
        cluster: &Cluster,
        node: NodeId,
        revision: &str,
    ) -> Result<Vec<v1::TracePart>, String> {
        let message = v1::GetTraceRequest {
            revision: revision.to_owned(),
            this_node_only: true,
        };
        let mut peer = Self::for_node(cluster, &node)?;
        let response = peer.admin.get_trace(default_request(message)).await;
        peer.unpack(response).map(|trace| trace.parts)
    }

    pub async fn audit(
        cluster: &Cluster,
        node: NodeId,
        limit: u32,
    ) -> Result<Vec<v1::AuditRecord>, String> {
        let message = v1::ListAuditRequest {
            limit,
            this_node_only: true,
        };
        let mut peer = Self::for_node(cluster, &node)?;
        let response = peer.admin.list_audit(default_request(message)).await;
        peer.unpack(response).map(|log| log.records)
    }

    /// Fetches the events that `node` has recorded.
    pub async fn events(
        cluster: &Cluster,
        node: NodeId,
        message: v1::ListEventsRequest,
    ) -> Result<v1::ListEventsResponse, String> {
        let mut peer = Self::for_node(cluster, &node)?;
        let request = request_with_timeout(message, EVENTS_TIMEOUT);
        let response = peer.admin.list_events(request).await;
        peer.unpack(response)
    }

    /// Fetches the DNS status of the peer, which must be the leader.
    pub async fn dns_status(mut self) -> Result<v1::ListDnsResponse, Status> {
        let request = request_with_timeout(v1::ListDnsRequest {}, SHORT_TIMEOUT);
        Ok(self.admin.list_dns(request).await?.into_inner())
    }

    /// Fetches the blocklist status of `node`. The node responds once its HAProxy has applied the blocklist `revision`.
    pub async fn blocks(
        cluster: &Cluster,
        node: &NodeId,
        revision: &str,
    ) -> Result<v1::ListBlocksResponse, String> {
        let message = v1::ListBlocksRequest {
            this_node_only: true,
            revision: revision.to_owned(),
        };
        let mut peer = Self::new(cluster, node).map_err(|failure| failure.to_string())?;
        let response = peer
            .admin
            .list_blocks(request_with_timeout(message, SHORT_TIMEOUT))
            .await;
        let response = response.map_err(|status| status_message(&status));
        response.map(Response::into_inner)
    }

    /// Like [`Self::new`], but returns the error as a message prefixed with the node ID.
    fn for_node(cluster: &Cluster, node: &NodeId) -> Result<Self, String> {
        Self::new(cluster, node).map_err(|failure| format!("{node}: {failure}"))
    }

    /// Extracts the response message, or formats the error with the node ID as a prefix.
    fn unpack<T>(&self, response: Result<Response<T>, Status>) -> Result<T, String> {
        let response = response.map(Response::into_inner);
        response.map_err(|status| format!("{}: {}", self.node, status_message(&status)))
    }

    /// Fetches the peer's partial result of a fleet-wide query.
    pub async fn partial_result(
        self,
        partial_result_request: &PartialResultRequest,
        timeout: Duration,
    ) -> Result<PartialResult, PartialResultError> {
        let request = request_with_timeout(
            v1::GetPartRequest::from(partial_result_request.clone()),
            timeout,
        );
        let mut query = hafleet_api::query::client(self.channel);
        let response = query.get_part(request).await;
        let response = response.map_err(|status| PartialResultError {
            message: status_message(&status),
            is_reported: !lacks_response(&status),
        })?;
        let partial = response.into_inner().try_into();
        partial.map_err(|error: hafleet_query::InvalidResponseError| {
            PartialResultError::reported(error.to_string())
        })
    }
}

/// Builds a request with a timeout. If this task is handling a user's RPC, the request carries that user's identity.
fn request_with_timeout<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    delegation::attach_caller(&mut request);
    request
}

fn default_request<T>(message: T) -> Request<T> {
    request_with_timeout(message, REQUEST_TIMEOUT)
}

/// Returns whether the peer did not respond at all, as opposed to responding with an error.
fn lacks_response(status: &Status) -> bool {
    is_transport_failure(status) || ConnectError::find_in(status).is_some()
}

/// Returns whether the connection failed or the call timed out, which leaves its outcome unknown.
fn is_transport_failure(status: &Status) -> bool {
    use tonic::Code;
    // The peer's RPC handlers can also return the codes below, but they always attach details to the status.
    // A transport error has no details.
    let has_details = !status.details().is_empty();
    matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded
    ) && !has_details
}

/// Returns the most specific description that `status` contains.
fn status_message(status: &Status) -> String {
    let diagnostics = failure::diagnostics(status);
    if diagnostics.is_empty() {
        let cause = ConnectError::find_in(status).map(ToString::to_string);
        return cause.unwrap_or_else(|| status.message().to_owned());
    }
    diagnostics
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("; ")
}
