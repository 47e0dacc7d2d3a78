//! The discovery status that `hafleet source list` shows. A *source* is an external system, such as DNS or EC2, that
//! supplies a backend's servers. Each source is identified by the [`Query`] that is sent to it.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::Spec;
use tokio::time::Instant;

use crate::bindings;
use crate::evaluator::{BackendState, Evaluation, SERVICES};
use crate::query::Query;
use crate::response::{SkippedItem, SourceError};
use crate::states::{Change, SourceState, SourceStates};

#[derive(Debug, Clone, Default)]
pub struct Status {
    /// The sources, ordered by query.
    pub sources: Vec<SourceStatus>,
    /// The backends, sorted by name. One pseudo-backend, [`SERVICES`], represents all services defined in etcd.
    pub backends: Vec<BackendStatus>,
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

#[derive(Debug, Clone)]
pub struct BackendStatus {
    pub name: String,
    /// The number of discovered servers. For [`SERVICES`], this is the number of services.
    pub servers: usize,
    pub state: BackendState,
}

pub(crate) fn status(
    spec: &Spec,
    fleet_name: &str,
    states: &SourceStates,
    evaluation: &Evaluation,
) -> Status {
    let bindings = bindings::source_bindings(spec, &evaluation.endpoints.services, fleet_name);
    let mut backends_by_query: BTreeMap<&Query, BTreeSet<String>> = BTreeMap::new();
    for binding in &bindings {
        backends_by_query
            .entry(&binding.query)
            .or_default()
            .insert(binding.backend.clone());
    }
    let services_query = Query::for_services(spec);
    if let Some(query) = &services_query {
        backends_by_query
            .entry(query)
            .or_default()
            .insert(SERVICES.to_owned());
    }
    let empty_state = SourceState::default();
    let mut sources = Vec::new();
    for (query, backends) in backends_by_query {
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
            backends,
            state,
            evaluation,
        ));
    }
    let backends = evaluation
        .backends
        .iter()
        .map(|(name, state)| BackendStatus {
            name: name.clone(),
            servers: if name == SERVICES {
                evaluation.endpoints.services.len()
            } else {
                evaluation.endpoints.for_backend(name).len()
            },
            state: state.clone(),
        });
    Status {
        sources,
        backends: backends.collect(),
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
