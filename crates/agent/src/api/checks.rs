//! Gives discovery the results of HAProxy's health checks.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use hafleet_changes::NodeStatistics;
use hafleet_controllers::discovery::checks::CheckReader;
use hafleet_discovery::checks::{CheckState, Checks};
use hafleet_query::statistics::Columns;
use hafleet_query::{PartialResultRequest, RowKind, Selection};

use super::query::QueryApi;

/// The number of nodes to ask. The best result counts, so that one node's network fault does not remove a server.
const NODES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(1);

impl CheckReader for QueryApi {
    fn read<'a>(&'a self, backends: &'a BTreeSet<String>) -> BoxFuture<'a, Checks> {
        let columns = ["addr", "status", "check_status", "weight"].map(str::to_owned);
        let request = PartialResultRequest {
            table: Some(Selection {
                kinds: [RowKind::Server].into(),
                columns: Columns::Some(columns.into()),
                proxies: Some(backends.clone()),
            }),
            ..PartialResultRequest::default()
        };
        Box::pin(async move {
            let view = self.fleet.view();
            let serving = view
                .live()
                .filter(|member| member.report.data_plane.pid.is_some());
            let queries = serving
                .take(NODES)
                .map(|member| self.query(&member.report.id, &request, TIMEOUT));
            let queries: Vec<_> = queries.collect();
            let mut checks = Checks::new();
            for table in join_all(queries)
                .await
                .into_iter()
                .filter_map(|result| result.ok()?.table)
            {
                for row in table.rows() {
                    let Some(address) = row.field("addr").and_then(|text| text.parse().ok()) else {
                        continue;
                    };
                    let check_status = row.field("check_status").unwrap_or_default();
                    let weight = row.number("weight").unwrap_or_default();
                    let state = CheckState::from_statistics(row.status(), check_status, weight);
                    let backend = checks.entry(row.proxy().to_owned()).or_default();
                    let best = backend.entry(address).or_insert(state);
                    *best = state.max(*best);
                }
            }
            checks
        })
    }
}
