//! The `GetTrace` handler, which combines each node's timings for a revision into one trace.

use hafleet_api::call::{Answer, optional};
use hafleet_api::v1;
use hafleet_state::{Fleet, Peer, TraceId, Traces, begun};
use tonic::{Request, Response};

pub(crate) async fn get(
    fleet: &Fleet,
    traces: &Traces,
    request: Request<v1::GetTraceRequest>,
) -> Answer<v1::GetTraceResponse> {
    let request = request.into_inner();
    let document = fleet.revision(optional("revision", &request.revision)?)?;
    let header = document.header();
    let revision = header.stamp.revision.to_string();
    let mut parts = traces.of(header);
    let mut missing = Vec::new();
    if !request.this_node_only {
        let fetch_parts = |node| Peer::trace(&fleet.cluster, node, &revision);
        missing = fleet.ask_others(fetch_parts, &mut parts).await;
        parts.sort_by_key(|part| part.steps.first().map(begun));
    }
    Ok(Response::new(v1::GetTraceResponse {
        revision,
        trace_id: TraceId::of(header).to_string(),
        parts,
        missing,
    }))
}
