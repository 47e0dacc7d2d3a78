//! What this agent asks of others itself. Calls that another agent has to answer go there by `hafleet_api::Relay`.

mod trust;

use std::collections::HashMap;
use std::time::Duration;

use hafleet_api::v1::admin_client::AdminClient;
use hafleet_api::{Failure, failure, v1, vouching};
use hafleet_cluster::Cluster;
use hafleet_identity::ConnectError;
use hafleet_model::NodeId;
use hafleet_model::spec::Finding;
use hafleet_query::{Part, Wanted};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// How long the leader may take to take down what a node published.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the leader may take to add up what load balancers have counted.
const COUNTS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long another agent may take to answer for itself.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a call did not come back with an answer.
pub enum Unanswered {
    /// The other agent never had it, so it may be sent again, there or elsewhere.
    NotSent(String),
    /// The other agent refused it, or may have done it.
    Final(Failure),
}

/// Another agent.
pub struct Peer {
    node: NodeId,
    channel: Channel,
    admin: AdminClient<Channel>,
}

/// The connection to another agent.
pub(crate) fn channel(cluster: &Cluster, node: &NodeId) -> Result<Channel, Failure> {
    cluster.channel(node).map_err(|error| Failure::NoLeader {
        reason: error.to_string(),
    })
}

/// Why a node contributes nothing to an answer.
#[derive(Debug)]
pub struct NoPart {
    /// The reason, as a message.
    pub words: String,
    /// Whether its agent says so. It does not answer otherwise.
    pub is_answer: bool,
}

impl NoPart {
    /// Returns an error that the node reported itself.
    pub fn answered(words: String) -> Self {
        Self {
            words,
            is_answer: true,
        }
    }

    /// Returns an error for a node that did not respond.
    pub fn silent(words: String) -> Self {
        Self {
            words,
            is_answer: false,
        }
    }
}

impl Peer {
    /// Returns a client of the agent on `node`.
    pub fn to(cluster: &Cluster, node: &NodeId) -> Result<Self, Failure> {
        let channel = channel(cluster, node)?;
        let admin = hafleet_api::client(channel.clone());
        Ok(Self {
            node: node.clone(),
            channel,
            admin,
        })
    }

    /// What `node` would do with `spec`, which has `files` that it may not know. A failure is its answer too.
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
        };
        let asked = async {
            let mut peer = Self::to(cluster, &node).map_err(|failure| failure.to_string())?;
            let answer = peer.admin.plan_spec(question(message));
            let answer = answer.await.map_err(|status| words(&status))?.into_inner();
            let plan = answer.nodes.into_iter().next();
            plan.ok_or_else(|| "the node returned no plan".to_owned())
        };
        let plan = asked.await.unwrap_or_else(|error| v1::NodePlan {
            error,
            ..v1::NodePlan::default()
        });
        v1::NodePlan {
            node_id: node.to_string(),
            ..plan
        }
    }

    /// Has the other agent's HAProxy check a spec, which has `files` that it may not know, with its tests or without.
    pub async fn check(
        mut self,
        spec: &str,
        files: HashMap<String, String>,
        without_tests: bool,
    ) -> Result<Vec<Finding>, Unanswered> {
        let message = v1::CheckSpecRequest {
            spec: spec.to_owned(),
            files,
            without_tests,
            this_node_only: true,
        };
        let request = within(message, QUESTION_TIMEOUT);
        match self.admin.check_spec(request).await {
            Ok(answer) => {
                let warnings = answer.into_inner().warnings.into_iter();
                Ok(warnings.map(Into::into).collect())
            }
            Err(status) if was_lost(&status) || ConnectError::within(&status).is_some() => {
                Err(Unanswered::NotSent(words(&status)))
            }
            Err(status) => Err(Unanswered::Final(Failure::Answered(Box::new(status)))),
        }
    }

    /// Tells the other agent, which should lead, what this node's own engine has.
    pub async fn publish(
        mut self,
        said: v1::publish_found_request::Said,
    ) -> Result<(), Unanswered> {
        let message = v1::PublishFoundRequest { said: Some(said) };
        let answer = self
            .admin
            .publish_found(within(message, PUBLISH_TIMEOUT))
            .await;
        answer
            .map(|_| ())
            .map_err(|status| Unanswered::NotSent(words(&status)))
    }

    /// Sends this node's rate limit counters to `leader`, and returns the totals of all other nodes.
    pub async fn share_counts(
        cluster: &Cluster,
        leader: &NodeId,
        limits: Vec<v1::CountedClients>,
    ) -> Result<Vec<v1::CountedClients>, String> {
        let request = within(v1::ShareCountsRequest { limits }, COUNTS_TIMEOUT);
        let mut peer = Self::named(cluster, leader)?;
        let response = peer.admin.share_counts(request).await;
        Ok(peer.said(response)?.limits)
    }

    /// What `node` did for `revision`, or why nobody knows.
    pub async fn trace(
        cluster: &Cluster,
        node: NodeId,
        revision: &str,
    ) -> Result<Vec<v1::TracePart>, String> {
        let message = v1::GetTraceRequest {
            revision: revision.to_owned(),
            this_node_only: true,
        };
        let mut peer = Self::named(cluster, &node)?;
        let answer = peer.admin.get_trace(question(message)).await;
        peer.said(answer).map(|trace| trace.parts)
    }

    /// The newest `limit` records of the audit log of `node`, or why they are missing.
    pub async fn audit(
        cluster: &Cluster,
        node: NodeId,
        limit: u32,
    ) -> Result<Vec<v1::AuditRecord>, String> {
        let message = v1::ListAuditRequest {
            limit,
            this_node_only: true,
        };
        let mut peer = Self::named(cluster, &node)?;
        let answer = peer.admin.list_audit(question(message)).await;
        peer.said(answer).map(|log| log.records)
    }

    /// What the agent of `node` says of the blocks, as soon as its HAProxy has those of `revision`; or why it says nothing.
    pub async fn blocks(
        cluster: &Cluster,
        node: &NodeId,
        revision: &str,
    ) -> Result<v1::ListBlocksResponse, String> {
        let message = v1::ListBlocksRequest {
            this_node_only: true,
            revision: revision.to_owned(),
        };
        let mut peer = Self::to(cluster, node).map_err(|failure| failure.to_string())?;
        let answer = peer
            .admin
            .list_blocks(within(message, PUBLISH_TIMEOUT))
            .await;
        let answer = answer.map_err(|status| match status.code() {
            tonic::Code::Unimplemented => {
                "the agent is too old to enforce the blocklist; upgrade it".to_owned()
            }
            _ => words(&status),
        });
        answer.map(Response::into_inner)
    }

    /// The agent of `node`, or why it cannot be asked, with its name.
    fn named(cluster: &Cluster, node: &NodeId) -> Result<Self, String> {
        Self::to(cluster, node).map_err(|failure| format!("{node}: {failure}"))
    }

    /// What it answered, or why it did not, with its name.
    fn said<T>(&self, answer: Result<Response<T>, Status>) -> Result<T, String> {
        let answer = answer.map(Response::into_inner);
        answer.map_err(|status| format!("{}: {}", self.node, words(&status)))
    }

    /// What the other node contributes to an answer, or why it does not, in words.
    pub async fn part(self, wanted: &Wanted, timeout: Duration) -> Result<Part, NoPart> {
        let request = within(v1::GetPartRequest::from(wanted.clone()), timeout);
        let mut query = hafleet_api::query::client(self.channel);
        let answer = query.get_part(request).await;
        let answer = answer.map_err(|status| NoPart {
            words: words(&status),
            is_answer: !was_lost(&status) && ConnectError::within(&status).is_none(),
        })?;
        let part = answer.into_inner().try_into();
        part.map_err(|error: hafleet_query::BadAnswer| NoPart::answered(error.to_string()))
    }
}

/// A call in the name of whoever asked for it.
fn within<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    vouching::vouch(&mut request);
    request
}

/// A call that another agent answers for itself.
fn question<T>(message: T) -> Request<T> {
    within(message, QUESTION_TIMEOUT)
}

/// Whether the connection broke or time ran out, so that nobody knows what became of the call.
fn was_lost(status: &Status) -> bool {
    use tonic::Code;
    let has_details = !status.details().is_empty();
    matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded
    ) && !has_details
}

fn words(status: &Status) -> String {
    let findings = failure::findings(status);
    if findings.is_empty() {
        let cause = ConnectError::within(status).map(ToString::to_string);
        return cause.unwrap_or_else(|| status.message().to_owned());
    }
    findings
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("; ")
}
