//! Names in DNS: what callers are told of them and may do to them; all of it is the leader's.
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

/// How long providers may take. Less than what who forwards a call waits.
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

/// What the loop that publishes did, in good time.
async fn done<T>(work: impl Future<Output = Result<T, Undone>>) -> Result<T, Failure> {
    let late = |_| {
        let words = "timed out waiting for the DNS provider; check the result with `hafleet dns`";
        Failure::TimedOut(words.to_owned())
    };
    let done = tokio::time::timeout(PROVIDERS_TIMEOUT, work).await;
    done.map_err(late)?.map_err(|undone| match undone {
        Undone::NotLeading => has_just_begun(),
        Undone::NothingPublished => Failure::invalid("name", "the spec has no DNS records"),
        Undone::Refused(OperateError::Provider(error)) => Failure::Internal(error.to_string()),
        Undone::Refused(error) => Failure::invalid("name", error.to_string()),
    })
}
