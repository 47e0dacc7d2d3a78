//! The inputs and the result of one run of the [evaluator](crate::evaluator).

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::endpoints::SourceId;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::{AgentPorts, Endpoints};
use tokio::time::Instant;

use crate::bindings::Specs;
use crate::checks::Checks;
use crate::guard::{DeferredRemoval, GuardLimits};
use crate::query::Query;
use crate::response::SkippedItem;
use crate::states::SourceStates;

#[derive(Clone, Copy)]
pub(crate) struct Inputs<'a> {
    pub(crate) specs: &'a Specs,
    pub(crate) states: &'a SourceStates,
    /// The fleet's current endpoints.
    pub(crate) previous: &'a Endpoints,
    /// The addresses at which the fleet's agents listen.
    pub(crate) agents: &'a AgentPorts,
    pub(crate) checks: &'a Checks,
    pub(crate) has_quorum: bool,
    pub(crate) now: Instant,
    /// The Unix time, which only determines how long unused sources are remembered.
    pub(crate) now_ms: i64,
}

impl Inputs<'_> {
    pub(crate) fn guard_limits(&self) -> GuardLimits {
        let settings = &self.specs.committed.discovery;
        GuardLimits {
            max_shrink: settings.max_shrink,
            required_polls: settings.shrink_confirm,
            interval: settings.poll_interval.duration(),
        }
    }
}

/// The new endpoints, and everything that was deferred or skipped.
#[derive(Debug, Clone, Default)]
pub struct Evaluation {
    pub endpoints: Endpoints,
    /// The TLS certificates that the services define in etcd.
    pub certificates: BTreeMap<CertificateName, Confidential>,
    /// The status of every backend that has sources, and of [`SERVICES`](crate::SERVICES).
    pub backends: BTreeMap<String, BackendStatus>,
    /// The queries that must run, each with the backends that use it.
    pub queries: BTreeMap<Query, BTreeSet<String>>,
    /// The backends whose servers depend on the results of health checks. The caller should pass those results to the
    /// engine, and evaluate again.
    pub awaited_checks: BTreeSet<String>,
    /// The error of each failing source.
    pub errors: BTreeMap<SourceId, String>,
    /// The servers and services that cannot be used, by source name.
    pub skipped: BTreeMap<String, BTreeSet<SkippedItem>>,
    /// The subset of `skipped` that has a forbidden address.
    pub rejected: BTreeSet<SkippedItem>,
    /// Stored servers on loopback addresses that the spec does not allow. They are kept, but reported.
    pub on_loopback: BTreeSet<SkippedItem>,
}

#[derive(Debug, Clone)]
pub struct BackendStatus {
    /// The number of discovered servers. For [`SERVICES`](crate::SERVICES), this is the number of services.
    pub servers: usize,
    pub state: BackendState,
}

/// Whether a backend's servers match its sources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackendState {
    /// The backend has exactly the servers that its sources report.
    InSync,
    /// The named sources have not responded yet.
    Waiting(Vec<String>),
    /// The backend keeps servers that its sources no longer report.
    Deferred(DeferredRemoval<String>),
    /// Kubernetes reports no server as ready, so the backend keeps this number of unready servers.
    Unready(usize),
}

impl Evaluation {
    pub(crate) fn require_query(&mut self, query: &Query, backend: &str) {
        let backends = self.queries.entry(query.clone()).or_default();
        backends.insert(backend.to_owned());
    }

    pub(crate) fn record_skipped(
        &mut self,
        source: &str,
        items: impl IntoIterator<Item = SkippedItem>,
    ) {
        let skipped = self.skipped.entry(source.to_owned()).or_default();
        skipped.extend(items);
    }
}
