//! Computes the fleet's endpoints from the responses of all *sources*, such as EC2 or DNS. This module does no I/O and
//! reads no clock.
//!
//! The list of etcd services comes first, because each service adds a backend. [`crate::backend`] then computes each
//! backend's servers, and the records of its sources.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::endpoints::{
    Endpoint, STATIC_SOURCE, Service, SourceId, SourceRecord, skipped_services,
};
use hafleet_model::spec::Backend;
use hafleet_model::{Endpoints, NodeId};

use crate::backend::BackendEvaluator;
use crate::bindings::{SERVICES, discovered_backends};
use crate::evaluation::{BackendState, BackendStatus, Evaluation, Inputs};
use crate::guard::{Observation, RemovalGuard};
use crate::query::Query;
use crate::response::SkippedItem;

/// Computes endpoints, and keeps the state that one evaluation passes to the next.
#[derive(Debug)]
pub(crate) struct Evaluator {
    fleet_name: String,
    /// The node that writes the endpoints.
    node: NodeId,
    /// The state of each backend, by label.
    backends: BTreeMap<String, BackendEvaluator>,
    services_guard: RemovalGuard<String>,
}

impl Evaluator {
    pub(crate) fn new(fleet_name: impl Into<String>, node: NodeId) -> Self {
        Self {
            fleet_name: fleet_name.into(),
            node,
            backends: BTreeMap::new(),
            services_guard: RemovalGuard::default(),
        }
    }

    /// Approves the deferred removals of `name`, a backend or [`SERVICES`], for the next evaluation.
    pub(crate) fn approve(&mut self, name: &str) {
        match self.backends.get_mut(name) {
            Some(backend) => backend.approve(),
            None => self.services_guard.approve(),
        }
    }

    pub(crate) fn evaluate(&mut self, inputs: Inputs<'_>) -> Evaluation {
        let mut evaluation = Evaluation::default();
        self.evaluate_services(inputs, &mut evaluation);

        let services = evaluation.endpoints.services.clone();
        let mut evaluators = std::mem::take(&mut self.backends);
        for backend in discovered_backends(inputs.specs, &services, &self.fleet_name) {
            let mut evaluator = evaluators.remove(&backend.label).unwrap_or_default();
            let servers = evaluator.evaluate(&backend, inputs, &mut evaluation);
            if backend.owns_name() {
                let (endpoints, name) = (&mut evaluation.endpoints, &backend.label);
                endpoints.backends.insert(name.clone(), servers);
                endpoints
                    .backend_sources
                    .insert(name.clone(), backend.source_ids());
            }
            self.backends.insert(backend.label, evaluator);
        }

        // Just before a backend switches from static servers to discovery, the leader copies the static servers into
        // the endpoints. Keep those copies. The loop above skipped such a backend, because it has no sources yet.
        let endpoints = &mut evaluation.endpoints;
        for backend in &inputs.specs.committed.backends {
            let copies = static_server_copies(inputs.previous, backend);
            if !copies.is_empty() {
                endpoints
                    .backends
                    .entry(backend.name.clone())
                    .or_insert(copies);
            }
        }

        endpoints.succeed(inputs.previous, &self.node, inputs.now_ms);
        evaluation
    }

    fn evaluate_services(&mut self, inputs: Inputs<'_>, evaluation: &mut Evaluation) {
        let spec = &inputs.specs.committed;
        let (Some(query), Some(id)) = (Query::for_services(spec), SourceId::of_services(spec))
        else {
            self.services_guard = RemovalGuard::default();
            return;
        };
        evaluation.require_query(&query, SERVICES);
        let previous = inputs.previous.services_of(spec);
        let old_record = inputs.previous.sources.get(&id);
        let is_remembered = old_record.is_some_and(|record| record.is_remembered);
        let source_name = query.to_string();

        let response = inputs.states.response(&query);
        let (services, state) = match response {
            None => (
                previous.to_vec(),
                BackendState::Waiting(vec![source_name.clone()]),
            ),
            Some(response) => {
                evaluation.certificates.clone_from(&response.certificates);
                evaluation.record_skipped(&source_name, response.skipped.iter().cloned());
                let guarded = if is_remembered { &[] } else { previous };
                self.guard_services(inputs, &query, guarded, &response.services)
            }
        };

        // Report the services that cannot become backends.
        let skipped = skipped_services(spec, &services).into_iter();
        let skipped = skipped.map(|item| SkippedItem {
            name: item.service,
            reason: item.reason,
        });
        evaluation.record_skipped(&source_name, skipped);
        if response.is_some() || old_record.is_some() {
            let record = SourceRecord {
                services: services.clone(),
                is_remembered: is_remembered && response.is_none(),
                ..SourceRecord::default()
            };
            evaluation.endpoints.sources.insert(id, record);
        }
        let status = BackendStatus {
            servers: services.len(),
            state,
        };
        evaluation.backends.insert(SERVICES.to_owned(), status);
        evaluation.endpoints.services = services;
    }

    /// Returns the `listed` services, plus those of `previous` whose removal the guard defers.
    fn guard_services(
        &mut self,
        inputs: Inputs<'_>,
        query: &Query,
        previous: &[Service],
        listed: &[Service],
    ) -> (Vec<Service>, BackendState) {
        let names = |list: &[Service]| list.iter().map(|service| service.name.clone()).collect();
        let observation = Observation {
            current: &names(previous),
            desired: &names(listed),
            // A new service never takes over the requests of another.
            passing: &BTreeSet::new(),
            failing: &BTreeSet::new(),
            progress: &|_| inputs.states.progress(query),
            limits: inputs.guard_limits(),
            now: inputs.now,
        };
        let deferred = self.services_guard.check(&observation);
        let mut services = listed.to_vec();
        if let Some(deferred) = &deferred {
            let is_kept = |service: &&Service| deferred.items.contains(&service.name);
            services.extend(previous.iter().filter(is_kept).cloned());
        }
        services.sort();
        (
            services,
            deferred.map_or(BackendState::InSync, BackendState::Deferred),
        )
    }
}

/// Returns the stored copies of the backend's static servers. When sources replace the static servers, these copies
/// stay in service until the sources have responded.
fn static_server_copies(previous: &Endpoints, backend: &Backend) -> Vec<Endpoint> {
    let is_copy = |endpoint: &&Endpoint| {
        let mut static_servers = backend.servers.iter();
        endpoint.source == STATIC_SOURCE
            && static_servers.any(|server| server.name == endpoint.name)
    };
    previous
        .for_backend(&backend.name)
        .iter()
        .filter(is_copy)
        .cloned()
        .collect()
}

#[cfg(test)]
#[path = "evaluator_tests.rs"]
mod tests;
