//! The leader's DNS RPCs. `adopt` takes over a name that already has records, and `release` stops publishing names.

use std::time::Duration;

use hafleet_api::call::{RpcResult, audit_context, author, required};
use hafleet_api::{Failure, v1};
use hafleet_dns::publisher::OperationError;
use hafleet_state::Fleet;
use tonic::{Request, Response};

use super::requests::{DnsHandle, DnsRequestError};
use super::status::plan_response;
use crate::task_handle::leader_not_ready;

/// How long to wait for the DNS providers. It must be shorter than the timeout of an agent that forwards the call.
const PROVIDERS_TIMEOUT: Duration = Duration::from_secs(11);

pub async fn list(
    fleet: &Fleet,
    dns: &DnsHandle,
    _: Request<v1::ListDnsRequest>,
) -> RpcResult<v1::ListDnsResponse> {
    fleet.require_leader()?;
    let status = dns.status().ok_or_else(|| leader_not_ready(fleet))?;
    Ok(Response::new(status))
}

pub async fn plan(
    fleet: &Fleet,
    dns: &DnsHandle,
    _: Request<v1::PlanDnsRequest>,
) -> RpcResult<v1::PlanDnsResponse> {
    fleet.require_leader()?;
    fleet.require_no_hold()?;
    let plan = await_request(fleet, dns.plan()).await?;
    Ok(Response::new(plan_response(plan)))
}

pub async fn adopt(
    fleet: &Fleet,
    dns: &DnsHandle,
    request: Request<v1::AdoptDnsRequest>,
) -> RpcResult<v1::AdoptDnsResponse> {
    let author = author(&request)?;
    audit_context(&request).set_subject(request.get_ref().name.as_str());
    let name: String = required("name", &request.get_ref().name)?;
    fleet.require_leader()?;
    fleet.require_no_hold()?;
    await_request(fleet, dns.adopt(name.clone())).await?;
    tracing::info!(name, author, "adopted a DNS name");
    Ok(Response::new(v1::AdoptDnsResponse {}))
}

pub async fn release(
    fleet: &Fleet,
    dns: &DnsHandle,
    request: Request<v1::ReleaseDnsRequest>,
) -> RpcResult<v1::ReleaseDnsResponse> {
    let author = author(&request)?;
    audit_context(&request).set_subject(request.get_ref().names.join(", "));
    fleet.require_leader()?;
    fleet.require_no_hold()?;
    let names = await_request(fleet, dns.release(request.into_inner().names)).await?;
    tracing::info!(?names, author, "released DNS names");
    Ok(Response::new(v1::ReleaseDnsResponse { names }))
}

/// After a restore, takes over the spec's DNS names from the fleet that made the backup. Returns those DNS names.
pub async fn take_over(fleet: &Fleet, dns: &DnsHandle) -> Result<Vec<String>, Failure> {
    let spec = fleet.specs.newest();
    if spec.is_none_or(|loaded| loaded.spec.dns.records.is_empty()) {
        return Ok(Vec::new());
    }
    await_request(fleet, dns.take_over()).await
}

async fn await_request<T>(
    fleet: &Fleet,
    request: impl Future<Output = Result<T, DnsRequestError>>,
) -> Result<T, Failure> {
    let timed_out = |_| {
        let message = "timed out waiting for the DNS provider; check the result with `hafleet dns`";
        Failure::TimedOut(message.to_owned())
    };
    let result = tokio::time::timeout(PROVIDERS_TIMEOUT, request).await;
    result
        .map_err(timed_out)?
        .map_err(|request_error| match request_error {
            DnsRequestError::NotLeader => leader_not_ready(fleet),
            DnsRequestError::NothingPublished => {
                Failure::invalid("name", "the spec has no DNS records")
            }
            DnsRequestError::Publisher(
                error @ (OperationError::Provider(_) | OperationError::ZoneUnavailable { .. }),
            ) => Failure::Internal(error.to_string()),
            DnsRequestError::Publisher(error) => Failure::invalid("name", error.to_string()),
        })
}
