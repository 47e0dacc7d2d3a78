//! The discovery status that `hafleet source list` shows. A *source* is an external system, such as DNS or EC2, that
//! supplies a backend's servers. Each source is identified by the [`Query`] that is sent to it.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use crate::evaluation::{BackendStatus, Evaluation};
use crate::query::Query;
use crate::response::{SkippedItem, SourceError};
use crate::states::{Change, SourceState, SourceStates};

#[derive(Debug, Clone, Default)]
pub struct Status {
    /// The sources, ordered by query.
    pub sources: Vec<SourceStatus>,
    /// The backends by name. One pseudo-backend, [`crate::SERVICES`], represents all services defined in etcd.
    pub backends: BTreeMap<String, BackendStatus>,
    /// Servers that were rejected because of their address.
    pub rejected: BTreeSet<SkippedItem>,
    /// Servers on loopback addresses that the spec does not allow. They are kept because they were already in use.
    pub on_loopback: BTreeSet<SkippedItem>,
}

#[derive(Debug, Clone)]
pub struct SourceStatus {
    /// The query, as it appears in the endpoints document.
    pub name: String,
    /// The kind of source, as spelled in the spec.
    pub kind: &'static str,
    pub backends: BTreeSet<String>,
    /// The time of the latest response, or `None` if the source has never responded.
    pub responded_at: Option<Instant>,
    /// The number of servers and services in the latest response.
    pub item_count: usize,
    /// The most recent difference between consecutive responses.
    pub change: Option<Change>,
    /// The time since which the source has been failing, and its latest error.
    pub error: Option<(Instant, SourceError)>,
    pub skipped: BTreeSet<SkippedItem>,
    pub warnings: BTreeSet<String>,
}

pub(crate) fn status(states: &SourceStates, evaluation: &Evaluation) -> Status {
    let empty_state = SourceState::default();
    let mut sources = Vec::new();
    for (query, backends) in &evaluation.queries {
        // Each node runs its own Docker source, so each node gets its own entry.
        if *query == Query::Docker {
            let per_node = states.containers.iter().map(|(node, state)| {
                source_status(
                    format!("docker {node}"),
                    query,
                    backends.clone(),
                    state,
                    evaluation,
                )
            });
            sources.extend(per_node);
            continue;
        }
        let state = states.by_query.get(query).unwrap_or(&empty_state);
        sources.push(source_status(
            query.to_string(),
            query,
            backends.clone(),
            state,
            evaluation,
        ));
    }
    Status {
        sources,
        backends: evaluation.backends.clone(),
        rejected: evaluation.rejected.clone(),
        on_loopback: evaluation.on_loopback.clone(),
    }
}

fn source_status(
    name: String,
    query: &Query,
    backends: BTreeSet<String>,
    state: &SourceState,
    evaluation: &Evaluation,
) -> SourceStatus {
    let response = state.response();
    SourceStatus {
        kind: query.kind(),
        backends,
        responded_at: state.response.as_ref().map(|(at, _)| *at),
        item_count: response.map_or(0, |response| {
            response.servers.len() + response.services.len()
        }),
        change: state.change,
        error: state.error.clone(),
        skipped: evaluation.skipped.get(&name).cloned().unwrap_or_default(),
        warnings: response
            .map(|response| response.warnings.clone())
            .unwrap_or_default(),
        name,
    }
}
