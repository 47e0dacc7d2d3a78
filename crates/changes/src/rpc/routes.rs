//! Which way requests take.

use hafleet_api::call::{Answer, caller, this_node};
use hafleet_api::relay::OwnClient;
use hafleet_api::v1::admin_server::Admin;
use hafleet_api::{Failure, access, v1};
use hafleet_dataplane::SpecOrigin;
use hafleet_haproxy::dry_run::{Difference, End, Way};
use hafleet_model::spec::{Finding, RouteTest};
use hafleet_state::Fleet;
use tonic::{Code, Request, Response};

use super::specs::audit_proposal;
use crate::apply::Changes;
use crate::validate::no_haproxy;

/// Handles `GetRoute`.
pub async fn get<A: Admin>(
    changes: &Changes,
    client: &OwnClient<A>,
    request: Request<v1::GetRouteRequest>,
) -> Answer<v1::GetRouteResponse> {
    let caller = caller(&request)?;
    let standing = access::standing(caller);
    audit_proposal(&request, &request.get_ref().spec);
    this_node(&request.get_ref().node_id)?;
    if changes.local.renderer.is_witness {
        return elsewhere(&changes.fleet, client, request.into_inner()).await;
    }
    // For all callers, since an HAProxy of its own may need much memory.
    let turn = changes.permits.take(&caller.identity).await?;
    let mut request = request.into_inner();
    let files = std::mem::take(&mut request.files);
    let mut candidate = match request.spec.as_str() {
        "" => changes
            .local
            .renderer
            .read(changes.fleet.revision(None)?.body(), SpecOrigin::Stored)?,
        spec => {
            let whole = changes
                .validator
                .files
                .proposal(spec, files, Some(&turn))
                .await?;
            changes
                .local
                .renderer
                .read(&whole.text, SpecOrigin::Proposed(standing))?
        }
    };
    candidate.standing = standing;
    let test = asked(request)?;
    let ways = candidate
        .ways(&changes.local.renderer.inspector, &[test])
        .await?;
    let way = ways.into_iter().next();
    let way = way.ok_or_else(|| Failure::Internal("the HAProxy dry run returned no result".to_owned()))?;
    Ok(Response::new(route_message(
        way.map_err(|reason| wrong("url", reason))?,
    )))
}

/// Has a node answer that has an HAProxy, in the caller's name.
async fn elsewhere<A: Admin>(
    fleet: &Fleet,
    client: &OwnClient<A>,
    request: v1::GetRouteRequest,
) -> Answer<v1::GetRouteResponse> {
    if !request.node_id.is_empty() {
        return Err(Failure::invalid(
            "node_id",
            format!("{} is a witness, which has no HAProxy", fleet.node),
        )
        .into());
    }
    let mut reasons = Vec::new();
    for node in fleet.others_with_haproxy() {
        let request = v1::GetRouteRequest {
            node_id: node.to_string(),
            ..request.clone()
        };
        match client.clone().get_route(request).await {
            Err(status) if status.code() == Code::Unavailable => {
                reasons.push(format!("{node}: {}", status.message()));
            }
            answer => return answer,
        }
    }
    Err(no_haproxy(&reasons).into())
}

/// What `request` asks for.
fn asked(request: v1::GetRouteRequest) -> Result<RouteTest, Failure> {
    let address = |field, text: &str| match text {
        "" => Ok(None),
        text => text
            .parse()
            .map(Some)
            .map_err(|_| wrong(field, format!("{text:?} is not an IP address"))),
    };
    let test = RouteTest {
        from: address("from", &request.from)?,
        to: address("to", &request.to)?,
        url: request.url,
        method: Some(request.method).filter(|method| !method.is_empty()),
        headers: request.headers.into_iter().collect(),
        ..RouteTest::default()
    };
    match test.faults("").into_iter().next() {
        None => Ok(test),
        Some(fault) => Err(wrong(&fault.path, fault.message)),
    }
}

/// That the field `named` of a request is wrong.
fn wrong(named: &str, problem: String) -> Failure {
    let mut fields = ["method", "headers", "from", "to"].into_iter();
    let field = fields.find(|field| *field == named);
    Failure::invalid(field.unwrap_or("url"), problem)
}

/// What the API says of `way`.
pub fn route_message(way: Way) -> v1::GetRouteResponse {
    let status = way.status().unwrap_or_default().into();
    let differences = way.differences.into_iter();
    let differences = differences.map(|(place, difference)| {
        let message = words(difference).to_owned();
        Finding { message, ..place }.into()
    });
    v1::GetRouteResponse {
        frontend: way.frontend,
        backend: way.backend.unwrap_or_default(),
        served: way.end == End::Server,
        status,
        headers: match way.end {
            End::Answer { headers, .. } => headers
                .iter()
                .map(|(name, value)| {
                    let value = String::from_utf8_lossy(value.as_bytes());
                    (name.to_string(), value.into_owned())
                })
                .collect(),
            End::Server | End::Refused => Default::default(),
        },
        rules: way.rules.into_iter().map(Into::into).collect(),
        differences: differences.collect(),
    }
}

fn words(difference: Difference) -> &'static str {
    match difference {
        Difference::Share => "it matches a percentage of requests",
        Difference::Count => "it counts clients or requests",
        Difference::ClientCertificate => "it requires a client certificate",
        Difference::Question => "it queries an external service or a DNS server",
    }
}
