//! RPC handlers for `hafleet tail --since`. `ListFailedRequests` calls `ListNodeFailedRequests` on each node in the
//! caller's name, and merges the results.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hafleet_api::call::{RpcResult, audit_context, caller, validate_node_id};
use hafleet_api::convert::{timestamp_at, timestamp_order};
use hafleet_api::relay::InProcessClient;
use hafleet_api::traffic::Filter;
use hafleet_api::v1::admin_server::Admin;
use hafleet_api::{Failure, delegation, v1};
use hafleet_dataplane::LocalNode;
use hafleet_haproxy::capture::{CaptureState, MAX_FAILURES};
use hafleet_identity::Credentials;
use hafleet_model::NodeId;
use hafleet_state::Fleet;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

use super::access::Access;
use super::node_watch::to_message;
use super::{UNREACHABLE, selected_nodes, validate_nodes};

const DEFAULT_LIMIT: usize = 100;
const DEFAULT_MAX_AGE: Duration = Duration::from_secs(24 * 60 * 60);
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn list<A: Admin>(
    fleet: &Fleet,
    credentials: &Arc<Credentials>,
    client: &InProcessClient<A>,
    request: Request<v1::ListFailedRequestsRequest>,
) -> RpcResult<v1::FailedRequests> {
    let options = request.get_ref();
    let query = Query::authorize(fleet, credentials, &request, options)?;
    validate_nodes(fleet, &options.node_ids)?;
    let nodes = selected_nodes(fleet, &options.node_ids).into_iter();
    let mut parts: FuturesUnordered<_> = nodes
        .map(|node| query_node(client.clone(), node, options.clone()))
        .collect();
    let mut result = v1::FailedRequests {
        teams: query.access.teams,
        ..v1::FailedRequests::default()
    };
    let merge = async {
        while let Some(part) = parts.next().await {
            result.requests.extend(part.requests);
            result.nodes.extend(part.nodes);
            result.omitted = result.omitted.saturating_add(part.omitted);
            keep_latest(&mut result, query.limit);
        }
    };
    delegation::on_behalf_of(caller(&request)?.clone(), merge).await;
    result.nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    Ok(Response::new(result))
}

pub async fn list_node(
    local: &LocalNode,
    credentials: &Arc<Credentials>,
    request: Request<v1::ListNodeFailedRequestsRequest>,
) -> RpcResult<v1::FailedRequests> {
    validate_node_id(&request.get_ref().node_id)?;
    let options = request.get_ref().query.clone().unwrap_or_default();
    let query = Query::authorize(&local.fleet, credentials, &request, &options)?;
    let failures = local.renderer.inspector.recent_failures(query.max_age);
    let node_id = local.fleet.node.to_string();
    let records = failures.records.iter();
    let requests = (records.clone())
        .filter(|record| query.access.allows(record.backend.as_deref()))
        .map(|record| to_message(record, &node_id))
        .filter(|request| query.filter.matches(request))
        .filter(|request| options.request_id.is_empty() || request.request_id == options.request_id)
        .collect();
    let status = v1::FailureLogStatus {
        node_id,
        reason: match failures.state {
            CaptureState::Active => String::new(),
            state => state.to_string(),
        },
        incomplete_before: failures.incomplete_before.map(timestamp_at),
        one_in: records.map(|record| record.one_in).max().unwrap_or(1),
        uncovered_frontends: failures.uncovered_frontends,
    };
    let mut result = v1::FailedRequests {
        requests,
        omitted: 0,
        nodes: vec![status],
        teams: query.access.teams,
    };
    keep_latest(&mut result, query.limit);
    Ok(Response::new(result))
}

/// A validated request, with the caller's access.
struct Query {
    filter: Filter,
    max_age: Duration,
    limit: usize,
    access: Access,
}

impl Query {
    /// Validates `options`, describes them in the audit record, and authorizes the caller.
    fn authorize<T>(
        fleet: &Fleet,
        credentials: &Arc<Credentials>,
        request: &Request<T>,
        options: &v1::ListFailedRequestsRequest,
    ) -> Result<Self, Status> {
        let invalid = |field, problem: &str| Failure::InvalidArgument {
            field,
            problem: problem.to_owned(),
        };
        let filter = Filter::parse(options.filter.as_ref())?;
        if !filter.admits_failures() {
            let problem =
                "nodes keep only 5xx responses; select one of those, or watch live traffic";
            return Err(invalid("statuses", problem).into());
        }
        let max_age = options
            .max_age
            .map_or(Ok(DEFAULT_MAX_AGE), TryInto::try_into);
        let max_age: Duration = max_age.map_err(|_| invalid("max_age", "must not be negative"))?;

        let mut subject = vec![format!("since={max_age:?}")];
        subject.extend(filter.conditions());
        let id = &options.request_id;
        subject.extend((!id.is_empty()).then(|| format!("id={id}")));
        subject.extend(options.node_ids.iter().map(|id| format!("node={id}")));
        audit_context(request).set_subject(subject.join(" "));
        Ok(Self {
            filter,
            max_age,
            limit: match options.limit as usize {
                0 => DEFAULT_LIMIT,
                limit => limit.min(MAX_FAILURES),
            },
            access: Access::new(fleet, credentials, caller(request)?)?,
        })
    }
}

/// Returns the part of `node`, which has only a status if the call fails.
async fn query_node<A: Admin>(
    mut client: InProcessClient<A>,
    node: NodeId,
    query: v1::ListFailedRequestsRequest,
) -> v1::FailedRequests {
    let request = v1::ListNodeFailedRequestsRequest {
        node_id: node.to_string(),
        query: Some(query),
    };
    let call = Box::pin(client.list_node_failed_requests(request));
    let reason = match timeout(NODE_TIMEOUT, call).await {
        Ok(Ok(response)) => return response.into_inner(),
        Ok(Err(error)) if error.code() == Code::Unimplemented => {
            "the agent is too old to keep failed requests; upgrade it".to_owned()
        }
        Ok(Err(error)) if error.code() == Code::PermissionDenied => error.message().to_owned(),
        _ => UNREACHABLE.to_owned(),
    };
    let status = v1::FailureLogStatus {
        node_id: node.to_string(),
        reason,
        ..v1::FailureLogStatus::default()
    };
    v1::FailedRequests {
        nodes: vec![status],
        ..v1::FailedRequests::default()
    }
}

/// Sorts the requests by time, and counts all but the last `limit` as omitted.
fn keep_latest(result: &mut v1::FailedRequests, limit: usize) {
    let requests = &mut result.requests;
    requests.sort_by_key(|request| timestamp_order(request.time));
    let excess = requests.drain(..requests.len().saturating_sub(limit)).len();
    result.omitted = (result.omitted).saturating_add(excess.try_into().unwrap_or(u32::MAX));
}
