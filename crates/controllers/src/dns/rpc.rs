//! RPC handlers for DNS records. All of them run on the leader.
#![expect(missing_docs, reason = "admin.proto documents the RPCs")]

use std::time::Duration;

use hafleet_api::call::{Answer, author, note, required};
use hafleet_api::{Failure, v1};
use hafleet_dns::publisher::OperateError;
use hafleet_state::Fleet;
use tonic::{Request, Response};

use super::requests::{DnsHandle, Undone};
use super::status::plan_of;
use crate::task_handle::has_just_begun;

/// How long to wait for the DNS providers. It is shorter than the timeout of an agent that forwards the call.
const PROVIDERS_TIMEOUT: Duration = Duration::from_secs(11);

pub async fn list(
    fleet: &Fleet,
    dns: &DnsHandle,
    _: Request<v1::ListDnsRequest>,
) -> Answer<v1::ListDnsResponse> {
    fleet.expect_leader()?;
    let status = dns.status().ok_or_else(has_just_begun)?;
    Ok(Response::new(status))
}

pub async fn plan(
    fleet: &Fleet,
    dns: &DnsHandle,
    _: Request<v1::PlanDnsRequest>,
) -> Answer<v1::PlanDnsResponse> {
    fleet.expect_leader()?;
    let plan = done(dns.plan()).await?;
    Ok(Response::new(plan_of(plan)))
}

pub async fn adopt(
    fleet: &Fleet,
    dns: &DnsHandle,
    request: Request<v1::AdoptDnsRequest>,
) -> Answer<v1::AdoptDnsResponse> {
    let author = author(&request)?;
    note(&request).about(request.get_ref().name.as_str());
    let name: String = required("name", &request.get_ref().name)?;
    fleet.expect_leader()?;
    done(dns.adopt(name.clone())).await?;
    tracing::info!(name, author, "adopted a DNS name");
    Ok(Response::new(v1::AdoptDnsResponse {}))
}

pub async fn release(
    fleet: &Fleet,
    dns: &DnsHandle,
    request: Request<v1::ReleaseDnsRequest>,
) -> Answer<v1::ReleaseDnsResponse> {
    let author = author(&request)?;
    note(&request).about(request.get_ref().names.join(", "));
    fleet.expect_leader()?;
    let names = done(dns.release(request.into_inner().names)).await?;
    tracing::info!(?names, author, "released DNS names");
    Ok(Response::new(v1::ReleaseDnsResponse { names }))
}

/// Awaits a request to the DNS controller with a timeout, and converts its error.
async fn done<T>(request: impl Future<Output = Result<T, Undone>>) -> Result<T, Failure> {
    let timed_out = |_| {
        let message = "timed out waiting for the DNS provider; check the result with `hafleet dns`";
        Failure::TimedOut(message.to_owned())
    };
    let result = tokio::time::timeout(PROVIDERS_TIMEOUT, request).await;
    result.map_err(timed_out)?.map_err(|request_error| match request_error {
        Undone::NotLeading => has_just_begun(),
        Undone::NothingPublished => Failure::invalid("name", "the spec has no DNS records"),
        Undone::Refused(OperateError::Provider(error)) => Failure::Internal(error.to_string()),
        Undone::Refused(error) => Failure::invalid("name", error.to_string()),
    })
}
