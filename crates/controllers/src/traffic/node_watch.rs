//! One node's side of a traffic stream. The node filters and counts the requests that its HAProxy captures.
//!
//! Matching requests are forwarded as they arrive. Once per second, the node also sends a *report*: an update with the
//! capture status and, if the caller wants a ranking, the request counts. A busy node samples its traffic: if `one_in`
//! is N, it captures one in N requests.

use std::time::{Duration, UNIX_EPOCH};

use hafleet_api::convert::precise_timestamp;
use hafleet_api::traffic::{Filter, host_name};
use hafleet_api::v1;
use hafleet_dataplane::LocalNode;
use hafleet_haproxy::capture::{
    CaptureBatch, CaptureState, CaptureSubscription, RequestRecord, Sampling,
};
use hafleet_model::spec::Network;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tonic::Status;

use super::access::Access;
use super::request_queue::RequestQueue;
use super::top_keys::TopKeys;
use super::{FLUSH_INTERVAL, REPORT_INTERVAL};

/// The state of one `WatchNodeTraffic` stream.
pub(super) struct NodeWatch {
    subscription: CaptureSubscription,
    access: Access,
    filter: Filter,
    rank_by: v1::TrafficKey,
    queue: RequestQueue,
    top_keys: TopKeys,
    status: v1::CaptureStatus,
    next_report: Instant,
    /// Counts this stream against the node's limit on concurrent watches.
    _permit: OwnedSemaphorePermit,
}

impl NodeWatch {
    pub(super) fn start(
        local: &LocalNode,
        options: &v1::WatchTrafficRequest,
        filter: Filter,
        access: Access,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        let sampling = if options.unsampled {
            Sampling::All
        } else {
            Sampling::Adaptive
        };
        let now = Instant::now();
        Self {
            subscription: local.renderer.inspector.capture(sampling),
            access,
            filter,
            rank_by: options.rank_by(),
            queue: RequestQueue::new(options.max_requests_per_second),
            top_keys: TopKeys::new(now),
            status: v1::CaptureStatus {
                node_id: local.fleet.node.to_string(),
                ..v1::CaptureStatus::default()
            },
            next_report: now,
            _permit: permit,
        }
    }

    /// Returns the next update as soon as a request matches the filter or a report is due.
    pub(super) async fn next(&mut self) -> Result<v1::NodeTrafficUpdate, Status> {
        loop {
            let batch = self.subscription.next().await;
            let now = Instant::now();
            // Send the report up to `FLUSH_INTERVAL` early. Without traffic, batches arrive only about once per
            // `REPORT_INTERVAL`, so waiting for the next batch would make the report a whole interval late.
            let is_report_due = now + FLUSH_INTERVAL >= self.next_report;
            if is_report_due {
                self.access.refresh()?;
                self.next_report = now + REPORT_INTERVAL;
            }
            self.process(&batch);
            let requests = self.queue.take();
            if is_report_due || !requests.is_empty() {
                let has_summary = is_report_due && self.rank_by != v1::TrafficKey::Unspecified;
                return Ok(v1::NodeTrafficUpdate {
                    requests,
                    summary: has_summary.then(|| self.top_keys.summarize(now)),
                    status: Some(self.status.clone()),
                });
            }
        }
    }

    fn process(&mut self, batch: &CaptureBatch) {
        let status = &mut self.status;
        status.capturing = batch.status.state == CaptureState::Active;
        status.reason = if status.capturing {
            String::new()
        } else {
            batch.status.state.to_string()
        };
        status.one_in = batch.status.one_in;
        status
            .uncovered_frontends
            .clone_from(&batch.status.uncovered_frontends);
        status.lost += batch.lost;
        status.gap_ms = status
            .gap_ms
            .saturating_add(batch.gap.as_millis().try_into().unwrap_or(u32::MAX));

        for record in batch.records.iter() {
            let request = to_message(record, &status.node_id);
            if !self.access.allows(record.backend.as_deref()) || !self.filter.matches(&request) {
                continue;
            }
            if let Some(key) = ranking_key(self.rank_by, &request) {
                self.top_keys.add(key, &request);
            }
            self.queue.push(request, status);
        }
    }
}

/// Returns the key under which `request` is counted, or `None` if the caller wants no ranking. IPv6 clients are grouped
/// by their /64.
fn ranking_key(rank_by: v1::TrafficKey, request: &v1::CapturedRequest) -> Option<String> {
    match rank_by {
        v1::TrafficKey::Unspecified => None,
        v1::TrafficKey::Client => {
            let client = request.client.parse().map(Network::widen_to_client);
            Some(client.map(|client| client.to_string()).unwrap_or_default())
        }
        v1::TrafficKey::Path => Some([&host_name(&request.host), request.path.as_str()].concat()),
        v1::TrafficKey::Host => Some(host_name(&request.host)),
        v1::TrafficKey::UserAgent => Some(request.user_agent.clone()),
    }
}

pub(super) fn to_message(record: &RequestRecord, node_id: &str) -> v1::CapturedRequest {
    let started_at = UNIX_EPOCH + Duration::from_micros(record.started_at_us);
    v1::CapturedRequest {
        time: Some(precise_timestamp(started_at)),
        node_id: node_id.to_owned(),
        client: record
            .client
            .map(|client| client.to_string())
            .unwrap_or_default(),
        method: record.method.clone(),
        host: record.host.clone(),
        path: record.path.clone(),
        user_agent: record.user_agent.clone(),
        status: record.status.into(),
        duration_ms: record.duration.as_micros() as f64 / 1e3,
        frontend: record.frontend.clone(),
        backend: record.backend.clone().unwrap_or_default(),
        server: record.server.clone().unwrap_or_default(),
        content_length: record.content_length,
        grpc_status: record.grpc_status,
        request_id: record.request_id.clone().unwrap_or_default(),
        one_in: record.one_in,
        queue_ms: record.queue_ms,
        connect_ms: record.connect_ms,
        response_ms: record.response_ms,
        retries: record.retries,
        termination_state: record.termination_state.clone(),
    }
}
