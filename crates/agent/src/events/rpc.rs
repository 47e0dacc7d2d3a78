//! The `ListEvents` handler, which merges the records of all nodes.

use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::Failure;
use hafleet_api::call::RpcResult;
use hafleet_api::events::{MERGE_WINDOW, merge, thin_out};
use hafleet_api::v1::{self, Event};
use hafleet_cluster::Member;
use hafleet_kit::block_in_place;
use hafleet_model::report::Capability;
use hafleet_state::{Fleet, Peer, now_ms};
use tonic::{Request, Response};

use super::RETENTION_MS;
use super::log::EventLog;

pub(crate) async fn list(
    fleet: &Fleet,
    log: &EventLog,
    request: Request<v1::ListEventsRequest>,
) -> RpcResult<v1::ListEventsResponse> {
    let request = request.into_inner();
    let max_age = max_age(&request)?;
    if request.this_node_only {
        return Ok(Response::new(local_records(log, &request, max_age)));
    }

    // Fetch more than was requested, so that events at the edges of the period and the limit also list all their nodes.
    let wider = v1::ListEventsRequest {
        since: Some((max_age + MERGE_WINDOW).into()),
        limit: request.limit.saturating_mul(2),
        this_node_only: true,
        backend: request.backend,
    };
    let cutoff_ms = cutoff_ms(max_age);
    let mut responses = vec![local_records(log, &wider, max_age + MERGE_WINDOW)];
    let view = fleet.view();
    let peers = view.members.iter().filter(|peer| !peer.is_self);
    let peers = peers.filter(|peer| peer.is_counted || peer.liveness.is_live());
    let mut missing = Vec::new();
    for response in join_all(peers.map(|peer| peer_records(fleet, peer, &wider))).await {
        match response {
            Ok(response) => responses.push(response),
            Err(reason) => missing.push(reason),
        }
    }

    let mut truncated = responses.iter().any(|response| response.truncated);
    let records = responses.into_iter().flat_map(|response| response.events);
    let events = block_in_place(|| {
        let mut events = merge(records.collect());
        events.retain(|event| event.at_ms() >= cutoff_ms);
        truncated |= apply_limit(&mut events, request.limit);
        events
    });
    Ok(Response::new(v1::ListEventsResponse {
        events,
        missing,
        truncated,
    }))
}

async fn peer_records(
    fleet: &Fleet,
    peer: &Member,
    request: &v1::ListEventsRequest,
) -> Result<v1::ListEventsResponse, String> {
    let (id, report) = (&peer.report.id, &peer.report);
    if !peer.liveness.is_live() {
        return Err(format!("{id}: the agent is unreachable"));
    }
    // An older agent would audit each call as a denied request. A starting agent lists no capabilities yet.
    if !report.capabilities.is_empty() && !report.supports(Capability::Events) {
        let version = &report.version;
        return Err(format!(
            "{id}: agent {version} records no events; upgrade it"
        ));
    }
    Peer::events(&fleet.cluster, id.clone(), request.clone()).await
}

fn max_age(request: &v1::ListEventsRequest) -> Result<Duration, Failure> {
    let retention = Duration::from_millis(RETENTION_MS.unsigned_abs());
    let Some(since) = request.since else {
        return Ok(retention);
    };
    let parts = u64::try_from(since.seconds)
        .ok()
        .zip(u64::try_from(since.nanos).ok());
    let (seconds, nanos) = parts.ok_or_else(|| {
        Failure::invalid(
            "since",
            "the duration is negative; specify an age such as 2h",
        )
    })?;
    let since = Duration::from_secs(seconds).saturating_add(Duration::from_nanos(nanos));
    Ok(since.min(retention))
}

fn cutoff_ms(max_age: Duration) -> i64 {
    now_ms().saturating_sub(i64::try_from(max_age.as_millis()).unwrap_or(i64::MAX))
}

fn local_records(
    log: &EventLog,
    request: &v1::ListEventsRequest,
    max_age: Duration,
) -> v1::ListEventsResponse {
    let (cutoff_ms, backend) = (cutoff_ms(max_age), &request.backend);
    let is_selected = |event: &&Event| {
        event.at_ms() >= cutoff_ms && (backend.is_empty() || event.concerns(backend))
    };
    block_in_place(|| {
        let mut events = Vec::from_iter(log.events().iter().filter(is_selected).cloned());
        events.sort_by_key(Event::at_ms);
        v1::ListEventsResponse {
            truncated: apply_limit(&mut events, request.limit),
            events,
            missing: Vec::new(),
        }
    })
}

/// Returns whether events were removed. A `limit` of 0 means no limit.
fn apply_limit(events: &mut Vec<Event>, limit: u32) -> bool {
    limit > 0 && thin_out(events, usize::try_from(limit).unwrap_or(usize::MAX))
}
