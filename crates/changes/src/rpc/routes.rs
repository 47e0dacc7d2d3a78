//! The `GetRoute` handler, which reports how HAProxy would route a request. It sends the request through a temporary
//! HAProxy process (a *dry run*). A witness node has no HAProxy, so it forwards the call.

use hafleet_api::call::{RpcResult, caller, validate_node_id};
use hafleet_api::relay::InProcessClient;
use hafleet_api::v1::admin_server::Admin;
use hafleet_api::{Failure, access, v1};
use hafleet_dataplane::SpecOrigin;
use hafleet_haproxy::dry_run::{DryRunDifference, RouteOutcome, RouteTrace};
use hafleet_model::spec::{Diagnostic, RouteTest};
use hafleet_state::Fleet;
use tonic::{Code, Request, Response};

use super::specs::audit_proposal;
use crate::apply::Changes;
use crate::validate::no_haproxy_error;

pub async fn get<A: Admin>(
    changes: &Changes,
    client: &InProcessClient<A>,
    request: Request<v1::GetRouteRequest>,
) -> RpcResult<v1::GetRouteResponse> {
    let caller = caller(&request)?;
    let permission = access::spec_permission(caller);
    audit_proposal(&request, &request.get_ref().spec);
    validate_node_id(&request.get_ref().node_id)?;
    if changes.local.renderer.is_witness {
        return forward_to_peer(&changes.fleet, client, request.into_inner()).await;
    }
    // Every caller needs a concurrency permit, because the dry run's HAProxy process may use a lot of memory.
    let permit = changes.permits.acquire(&caller.identity).await?;
    let mut request = request.into_inner();
    let files = std::mem::take(&mut request.files);
    let mut parsed_spec = match request.spec.as_str() {
        // An empty `spec` refers to the stored spec.
        "" => changes
            .local
            .renderer
            .read(changes.fleet.revision(None)?.body(), SpecOrigin::Stored)?,
        spec => {
            let resolved = changes
                .validator
                .files
                .resolve_proposal(spec, files, Some(&permit))
                .await?;
            changes
                .local
                .renderer
                .read(&resolved.text, SpecOrigin::Proposed(permission))?
        }
    };
    parsed_spec.permission = permission;
    let test = route_test(request)?;
    let routes = parsed_spec
        .trace_routes(&changes.local.renderer.inspector, &[test])
        .await?;
    let route = routes.into_iter().next();
    let route = route
        .ok_or_else(|| Failure::Internal("the HAProxy dry run returned no result".to_owned()))?;
    Ok(Response::new(route_message(
        route.map_err(|reason| invalid_field("url", reason))?,
    )))
}

/// Forwards the request, on behalf of the caller, to a node that runs HAProxy.
async fn forward_to_peer<A: Admin>(
    fleet: &Fleet,
    client: &InProcessClient<A>,
    request: v1::GetRouteRequest,
) -> RpcResult<v1::GetRouteResponse> {
    if !request.node_id.is_empty() {
        return Err(Failure::invalid(
            "node_id",
            format!("{} is a witness and does not run HAProxy", fleet.node),
        )
        .into());
    }
    let mut reasons = Vec::new();
    for node in fleet.live_peers_with_haproxy() {
        let request = v1::GetRouteRequest {
            node_id: node.to_string(),
            ..request.clone()
        };
        match client.clone().get_route(request).await {
            Err(status) if status.code() == Code::Unavailable => {
                reasons.push(format!("{node}: {}", status.message()));
            }
            response => return response,
        }
    }
    Err(no_haproxy_error(&reasons).into())
}

fn route_test(request: v1::GetRouteRequest) -> Result<RouteTest, Failure> {
    let address = |field, text: &str| match text {
        "" => Ok(None),
        text => text
            .parse()
            .map(Some)
            .map_err(|_| invalid_field(field, format!("{text:?} is not an IP address"))),
    };
    let test = RouteTest {
        from: address("from", &request.from)?,
        to: address("to", &request.to)?,
        url: request.url,
        method: Some(request.method).filter(|method| !method.is_empty()),
        headers: request.headers.into_iter().collect(),
        ..RouteTest::default()
    };
    match test.validate("").into_iter().next() {
        None => Ok(test),
        Some(error) => Err(invalid_field(&error.path, error.message)),
    }
}

/// Returns an error for the request field `name`, or for `url` if `name` is not a field of the request.
fn invalid_field(name: &str, problem: String) -> Failure {
    let mut fields = ["method", "headers", "from", "to"].into_iter();
    let field = fields.find(|field| *field == name);
    Failure::invalid(field.unwrap_or("url"), problem)
}

pub fn route_message(route: RouteTrace) -> v1::GetRouteResponse {
    let status = route.status().unwrap_or_default().into();
    let differences = route.differences.into_iter();
    let differences = differences.map(|(location, difference)| {
        let message = describe_difference(difference).to_owned();
        Diagnostic {
            message,
            ..location
        }
        .into()
    });
    v1::GetRouteResponse {
        frontend: route.frontend,
        backend: route.backend.unwrap_or_default(),
        served: route.outcome == RouteOutcome::Server,
        status,
        headers: match route.outcome {
            RouteOutcome::LocalResponse { headers, .. } => headers
                .iter()
                .map(|(name, value)| {
                    let value = String::from_utf8_lossy(value.as_bytes());
                    (name.to_string(), value.into_owned())
                })
                .collect(),
            RouteOutcome::Server | RouteOutcome::Closed => Default::default(),
        },
        rules: route.rules.into_iter().map(Into::into).collect(),
        differences: differences.collect(),
    }
}

/// Returns the reason why a rule may behave differently in the dry run than in production.
fn describe_difference(difference: DryRunDifference) -> &'static str {
    match difference {
        DryRunDifference::Percentage => "it matches a percentage of requests",
        DryRunDifference::Counter => "it counts clients or requests",
        DryRunDifference::ClientCertificate => "it requires a client certificate",
        DryRunDifference::ExternalLookup => "it queries an external service or a DNS server",
    }
}
