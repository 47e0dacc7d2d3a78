//! The `GetTrace` handler. Each node records the steps in which it processed a revision, with their timings.
//! The handler combines the steps of all nodes into one trace.

use hafleet_api::call::{RpcResult, optional};
use hafleet_api::v1;
use hafleet_state::{Fleet, Peer, TraceId, Traces, step_start_time};
use tonic::{Request, Response};

pub(crate) async fn get(
    fleet: &Fleet,
    traces: &Traces,
    request: Request<v1::GetTraceRequest>,
) -> RpcResult<v1::GetTraceResponse> {
    let request = request.into_inner();
    let document = fleet.revision(optional("revision", &request.revision)?)?;
    let header = document.header();
    let revision = header.id.revision.to_string();
    let mut segments = traces.segments_for(header);
    let mut missing = Vec::new();
    if !request.this_node_only {
        let fetch_segments = |node| Peer::trace(&fleet.cluster, node, &revision);
        missing = fleet.query_peers(fetch_segments, &mut segments).await;
        segments.sort_by_key(|segment| segment.steps.first().map(step_start_time));
    }
    Ok(Response::new(v1::GetTraceResponse {
        revision,
        trace_id: TraceId::from_header(header).to_string(),
        parts: segments,
        missing,
    }))
}
