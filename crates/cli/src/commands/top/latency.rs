//! Fetches the latency histograms of all backends from the nodes, and merges them into percentiles.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::traffic::latency::{self, PERCENTILES};
use hafleet_api::v1;
use serde::Serialize;
use tokio::time::{Instant, timeout};

use crate::client::Client;

/// How long fetched percentiles are reused. Nodes update their histograms every 10 s.
const TTL: Duration = Duration::from_secs(3);
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// A backend's latency during the last minute. All fields are `None` if no node has a sample.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(super) struct Percentiles {
    pub(super) p50_ms: Option<f64>,
    pub(super) p95_ms: Option<f64>,
    pub(super) p99_ms: Option<f64>,
}

#[derive(Debug, Default)]
pub(super) struct LatencyCache {
    fetched_at: Option<Instant>,
    histograms: BTreeMap<String, Vec<v1::LatencyBucket>>,
}

impl LatencyCache {
    /// Queries the nodes with `node_ids`. Omits any node that does not respond, or whose agent is too old.
    pub(super) async fn refresh(&mut self, client: &Client, node_ids: Vec<String>) {
        if self.fetched_at.is_some_and(|at| at.elapsed() < TTL) {
            return;
        }
        let calls = node_ids.into_iter().map(|node_id| async move {
            let request = client.request(v1::GetNodeRequest {
                node_id,
                recent_traffic: true,
                ..Default::default()
            });
            let mut admin = client.admin.clone();
            let response = timeout(NODE_TIMEOUT, admin.get_node(request)).await;
            Some(response.ok()?.ok()?.into_inner().recent_traffic?.backends)
        });
        let responses = join_all(calls).await;
        self.histograms.clear();
        for (backend, traffic) in responses.into_iter().flatten().flatten() {
            let histogram = self.histograms.entry(backend).or_default();
            latency::merge(histogram, &traffic.latency);
        }
        self.fetched_at = Some(Instant::now());
    }

    pub(super) fn percentiles(&self, backend: &str) -> Percentiles {
        let histogram = self.histograms.get(backend);
        let [p50_ms, p95_ms, p99_ms] =
            PERCENTILES.map(|fraction| latency::percentile_ms(histogram?, fraction));
        Percentiles {
            p50_ms,
            p95_ms,
            p99_ms,
        }
    }
}
