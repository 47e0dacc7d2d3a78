//! Computes the fleet's endpoints from the responses of all *sources*, such as EC2 or DNS. A [`Query`] identifies a
//! source, and a [`SourceBinding`] assigns a source to a backend. This module does no I/O and reads no clock.
//!
//! The rules apply in this order:
//!
//! 1. If a source fails, the servers from its last response remain in use.
//! 2. A backend keeps its *stored* servers (the servers in the current endpoints) until each of its sources has
//!    responded. As an exception, the backend does not wait for a failing source that was added beside existing ones.
//! 3. New servers are accepted immediately, unless their [address is forbidden](crate::address_policy).
//! 4. The [guard](crate::guard) defers a suspiciously large removal until repeated responses confirm it or an operator
//!    approves it.
//!
//! Backends are defined in the spec or in etcd. A backend that is defined in etcd is a [*service*](crate::services).
//! The server addresses that a service lists in etcd are its *upstreams*.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::endpoints::{Endpoint, STATIC_SOURCE, Service, skipped_services};
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::spec::{Backend, Server, ServerPolicy};
use hafleet_model::{AddressVerdict, AgentPorts, Endpoints, Spec};
use tokio::time::Instant;

use crate::address_policy::{AddressPolicy, loopback_message, without_forbidden};
use crate::bindings::{self, SourceBinding};
use crate::guard::{DeferredRemoval, GuardDecision, GuardLimits, RemovalGuard};
use crate::mapping::{self, MappedServers, merge};
use crate::pods;
use crate::query::Query;
use crate::response::SkippedItem;
use crate::states::{SourceState, SourceStates};

/// A reserved name with two uses:
///
/// - In place of a backend name, it identifies the list of all services. That list has its own removal guard.
/// - In `Endpoint::source`, it marks a server as an upstream.
pub const SERVICES: &str = "services";

/// Each node has its own Docker source, whose name is this prefix followed by the node's ID.
const DOCKER_SOURCE_PREFIX: &str = "docker ";

/// The result of an evaluation: the new endpoints, and everything that was deferred or skipped.
#[derive(Debug, Clone, Default)]
pub struct Evaluation {
    pub endpoints: Endpoints,
    /// The TLS certificates that the services define in etcd.
    pub certificates: BTreeMap<CertificateName, Confidential>,
    /// The state of every backend that has sources, and of [`SERVICES`].
    pub backends: BTreeMap<String, BackendState>,
    /// The servers and services that cannot be used, by source name.
    pub skipped: BTreeMap<String, BTreeSet<SkippedItem>>,
    /// The subset of `skipped` that has a forbidden address.
    pub rejected: BTreeSet<SkippedItem>,
    /// Stored servers on loopback addresses that the spec does not allow. They are kept, but reported.
    pub on_loopback: BTreeSet<SkippedItem>,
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
}

/// Computes endpoints, and keeps each backend's removal guard from one evaluation to the next.
#[derive(Debug)]
pub(crate) struct Evaluator {
    fleet_name: String,
    guards: BTreeMap<String, BackendGuard>,
    /// The addresses at which the fleet's agents listen.
    pub(crate) agents: AgentPorts,
}

/// The removal guard of one backend, or of all services.
#[derive(Debug)]
struct BackendGuard {
    removals: RemovalGuard<String>,
    /// Each source's [`SourceProgress::count`] at the last check that counted as a poll (see [`Self::check`]).
    update_counts: BTreeMap<Query, u64>,
}

/// The inputs of one evaluation, which all backends share.
#[derive(Clone, Copy)]
struct FleetInputs<'a> {
    spec: &'a Spec,
    states: &'a SourceStates,
    /// The fleet's current endpoints, without the servers at forbidden addresses.
    previous: &'a Endpoints,
    agents: &'a AgentPorts,
    now: Instant,
}

struct BackendInputs<'a> {
    name: &'a str,
    bindings: &'a [SourceBinding],
    spec_backend: Option<&'a Backend>,
    etcd_service: Option<&'a Service>,
    address_policy: AddressPolicy<'a>,
    /// The stored servers, except those at addresses that the backend's team is not allowed to use.
    stored: Vec<Endpoint>,
    /// The subset of `stored` whose source is still configured for the backend.
    stored_with_source: Vec<Endpoint>,
}

/// The servers that a backend's sources report, before the guard is consulted.
struct DesiredServers {
    servers: Vec<Endpoint>,
    /// The sources that have not responded yet.
    pending_sources: Vec<String>,
    all_pending_have_failed: bool,
}

impl Evaluator {
    pub(crate) fn new(fleet_name: impl Into<String>) -> Self {
        Self {
            fleet_name: fleet_name.into(),
            guards: BTreeMap::new(),
            agents: AgentPorts::default(),
        }
    }

    /// Approves the deferred removals of `name`, a backend or [`SERVICES`], for the next evaluation.
    pub(crate) fn approve(&mut self, name: &str) {
        if let Some(guard) = self.guards.get_mut(name) {
            guard.removals.approve();
        }
    }

    pub(crate) fn evaluate(
        &mut self,
        spec: &Spec,
        states: &SourceStates,
        previous: &Endpoints,
        now: Instant,
    ) -> Evaluation {
        let mut evaluation = Evaluation::default();
        let agents = self.agents.clone();
        let previous = &*without_forbidden(previous, &agents);
        let inputs = FleetInputs {
            spec,
            states,
            previous,
            agents: &agents,
            now,
        };

        // Services come first, because each usable service adds a backend.
        self.evaluate_services(inputs, &mut evaluation);
        let services = evaluation.endpoints.services.clone();
        let by_backend = self.bindings_by_backend(spec, &services);
        for (name, bindings) in &by_backend {
            let service = services.iter().find(|service| service.name == *name);
            let backend = BackendInputs::new(inputs, name, bindings, service);
            self.evaluate_backend(inputs, &backend, &mut evaluation);
        }

        // Just before a backend switches from static servers to discovery, the leader copies the static servers into
        // the endpoints. Keep those copies. The loop above skipped such a backend, because it has no sources yet.
        let spec_backends = spec.backends.iter();
        for backend in spec_backends.filter(|backend| !by_backend.contains_key(&backend.name)) {
            let copies = static_server_copies(previous, backend);
            if !copies.is_empty() {
                evaluation
                    .endpoints
                    .backends
                    .insert(backend.name.clone(), copies);
            }
        }

        self.guards
            .retain(|name, _| name == SERVICES || by_backend.contains_key(name));
        evaluation
    }

    fn bindings_by_backend(
        &self,
        spec: &Spec,
        services: &[Service],
    ) -> BTreeMap<String, Vec<SourceBinding>> {
        let mut by_backend: BTreeMap<String, Vec<SourceBinding>> = BTreeMap::new();
        for binding in bindings::source_bindings(spec, services, &self.fleet_name) {
            by_backend
                .entry(binding.backend.clone())
                .or_default()
                .push(binding);
        }
        // A service with only upstreams has no source binding, but is still a backend.
        for service in bindings::usable_services(spec, services) {
            by_backend.entry(service.name.clone()).or_default();
        }
        by_backend
    }

    fn evaluate_backend(
        &mut self,
        inputs: FleetInputs<'_>,
        backend: &BackendInputs<'_>,
        evaluation: &mut Evaluation,
    ) {
        let desired = desired_servers(inputs, backend, evaluation);
        let servers = if backend.must_wait_for_sources(&desired) {
            backend.stored.clone()
        } else {
            let discovered = merge_sources(inputs, backend, desired.servers, evaluation);
            self.guard_removals(inputs, backend, discovered, evaluation)
        };

        // `Deferred` takes precedence over `Waiting`, because a deferred removal may need an operator's approval.
        let is_deferred = matches!(
            evaluation.backends.get(backend.name),
            Some(BackendState::Deferred(_))
        );
        if !desired.pending_sources.is_empty() && !is_deferred {
            evaluation.set_state(backend.name, BackendState::Waiting(desired.pending_sources));
        }
        evaluation.record_loopback(inputs.spec, backend.bindings, &servers, inputs.agents);
        evaluation
            .endpoints
            .backends
            .insert(backend.name.to_owned(), servers);
    }

    /// Returns `discovered`, plus the stored servers whose removal the guard defers (rule 4).
    fn guard_removals(
        &mut self,
        inputs: FleetInputs<'_>,
        backend: &BackendInputs<'_>,
        discovered: Vec<Endpoint>,
        evaluation: &mut Evaluation,
    ) -> Vec<Endpoint> {
        let guarded = backend.servers_to_guard(&discovered);

        // The guard confirms a removal only after new responses to all `confirming_queries`. If the backend has
        // upstreams, these must include the etcd query for services. That query has no `SourceBinding`, so add it here.
        let uses_upstreams = backend.bindings.is_empty()
            || guarded.iter().any(|endpoint| endpoint.source == SERVICES);
        let services_query = Query::for_services(inputs.spec).filter(|_| uses_upstreams);
        let source_queries = backend.bindings.iter().map(|binding| &binding.query);
        let confirming_queries: Vec<_> = source_queries.chain(services_query.as_ref()).collect();

        let decision = self.guard_for(backend.name, inputs.spec).check(
            inputs.states,
            &confirming_queries,
            &server_names(&guarded),
            &server_names(&discovered),
            inputs.now,
        );
        let kept_names = evaluation.record_decision(backend.name, decision);
        let kept = guarded
            .into_iter()
            .filter(|server| kept_names.contains(&server.name));
        merge(discovered.into_iter().chain(kept))
    }

    fn evaluate_services(&mut self, inputs: FleetInputs<'_>, evaluation: &mut Evaluation) {
        let FleetInputs {
            spec,
            states,
            previous,
            now,
            ..
        } = inputs;
        let Some(query) = Query::for_services(spec) else {
            self.guards.remove(SERVICES);
            return;
        };
        let Some(response) = states.by_query.get(&query).and_then(SourceState::response) else {
            evaluation.set_state(SERVICES, BackendState::Waiting(vec![query.to_string()]));
            evaluation.endpoints.services.clone_from(&previous.services);
            return;
        };
        evaluation.certificates.clone_from(&response.certificates);
        evaluation.record_skipped(&query.to_string(), response.skipped.iter().cloned());

        // Keep the previous services that are missing from the response, if the guard defers their removal.
        let names = |list: &[Service]| list.iter().map(|service| service.name.clone()).collect();
        let (current_names, desired_names) = (names(&previous.services), names(&response.services));
        let decision = self.guard_for(SERVICES, spec).check(
            states,
            &[&query],
            &current_names,
            &desired_names,
            now,
        );
        let kept_names = evaluation.record_decision(SERVICES, decision);
        let mut services = response.services.clone();
        let is_kept = |service: &&Service| kept_names.contains(&service.name);
        services.extend(previous.services.iter().filter(is_kept).cloned());
        services.sort();

        // Report the services that cannot become backends.
        let skipped = skipped_services(spec, &services)
            .into_iter()
            .map(|item| SkippedItem {
                name: item.service,
                reason: item.reason,
            });
        evaluation.record_skipped(&query.to_string(), skipped);
        evaluation.endpoints.services = services;
    }

    fn guard_for(&mut self, name: &str, spec: &Spec) -> &mut BackendGuard {
        let limits = GuardLimits {
            max_shrink: spec.discovery.max_shrink,
            required_polls: spec.discovery.shrink_confirm,
            interval: spec.discovery.poll_interval.duration(),
        };
        let guard = self
            .guards
            .entry(name.to_owned())
            .or_insert_with(|| BackendGuard {
                removals: RemovalGuard::new(limits),
                update_counts: BTreeMap::new(),
            });
        guard.removals.set_limits(limits);
        guard
    }
}

impl<'a> BackendInputs<'a> {
    fn new(
        inputs: FleetInputs<'a>,
        name: &'a str,
        bindings: &'a [SourceBinding],
        etcd_service: Option<&'a Service>,
    ) -> Self {
        let spec = inputs.spec;
        let spec_backend = spec.backends.iter().find(|backend| backend.name == *name);
        let team_policy = spec_backend.and_then(|backend| ServerPolicy::for_backend(spec, backend));
        let all_stored = inputs.previous.for_backend(name);
        let address_policy = AddressPolicy::new(inputs.agents, all_stored, team_policy);
        let stored = address_policy.granted(all_stored);
        let stored_with_source = servers_with_configured_source(&stored, bindings, etcd_service);
        Self {
            name,
            bindings,
            spec_backend,
            etcd_service,
            address_policy,
            stored,
            stored_with_source,
        }
    }

    /// Returns whether the backend must keep its stored servers because some sources have not responded yet (rule 2).
    ///
    /// The backend does not wait if the pending sources were added beside existing sources and have all failed. For
    /// example, a newly added Kubernetes cluster that is unreachable must not block updates from a working cluster.
    fn must_wait_for_sources(&self, desired: &DesiredServers) -> bool {
        if desired.pending_sources.is_empty() {
            return false;
        }
        // If every stored server's source is still configured, the pending sources are additions, not replacements.
        let pending_are_additions =
            !self.stored.is_empty() && self.stored_with_source.len() == self.stored.len();
        let may_ignore_pending = pending_are_additions && desired.all_pending_have_failed;
        !may_ignore_pending
    }

    /// Returns the stored servers whose removal the guard may defer. These are normally only the servers whose source
    /// is still configured.
    fn servers_to_guard(&self, discovered: &[Endpoint]) -> Vec<Endpoint> {
        let all_sources_replaced = self.stored_with_source.is_empty();
        let mut guarded = if all_sources_replaced && discovered.is_empty() {
            // The spec has replaced all sources, and the new ones report no servers. Guard the old sources' servers, so
            // that the backend does not become empty immediately.
            self.stored.clone()
        } else {
            self.stored_with_source.clone()
        };
        // A drained Kubernetes pod receives no new traffic, so its removal needs no confirmation.
        guarded.retain(|endpoint| !pods::is_drained(endpoint));
        guarded
    }
}

impl BackendGuard {
    /// Decides which names to keep among those that are in `current` but not in `desired`.
    ///
    /// Several *polls* must confirm a deferred removal. A call of this method counts as a poll only if every source in
    /// `queries` has sent a new response since the last poll. A source error resets the number of polls.
    fn check(
        &mut self,
        states: &SourceStates,
        queries: &[&Query],
        current: &BTreeSet<String>,
        desired: &BTreeSet<String>,
        now: Instant,
    ) -> GuardDecision<String> {
        let mut counts_as_poll = true;
        for query in queries {
            let SourceProgress { count, has_failed } = source_progress(states, query);
            if has_failed {
                self.removals.reset_polls();
                counts_as_poll = false;
            }
            let has_new_update = self
                .update_counts
                .get(*query)
                .is_none_or(|last_count| count > *last_count);
            counts_as_poll &= has_new_update;
        }
        if counts_as_poll {
            let counts = queries
                .iter()
                .map(|query| ((*query).clone(), source_progress(states, query).count));
            self.update_counts = counts.collect();
        }
        self.removals.check(current, desired, counts_as_poll, now)
    }
}

#[derive(Default)]
struct SourceProgress {
    /// The number of responses and errors so far.
    count: u64,
    /// Whether the latest update was an error.
    has_failed: bool,
}

/// Returns the progress of a source. The Docker sources of all nodes are combined into one.
fn source_progress(states: &SourceStates, query: &Query) -> SourceProgress {
    let progress = |state: &SourceState| SourceProgress {
        count: state.count,
        has_failed: state.error.is_some(),
    };
    if *query == Query::Docker {
        let nodes = &states.containers;
        return SourceProgress {
            count: nodes.values().map(|state| state.count).sum(),
            has_failed: nodes.values().any(|state| state.error.is_some()),
        };
    }
    states.by_query.get(query).map(progress).unwrap_or_default()
}

impl Evaluation {
    fn set_state(&mut self, name: &str, state: BackendState) {
        self.backends.insert(name.to_owned(), state);
    }

    /// Records the guard's decision for `name`, and returns the names whose removal is deferred.
    fn record_decision(&mut self, name: &str, decision: GuardDecision<String>) -> BTreeSet<String> {
        let state = decision
            .deferred
            .map_or(BackendState::InSync, BackendState::Deferred);
        self.set_state(name, state);
        decision.kept
    }

    /// Returns the servers in `mapped` that `policy` allows. Records the other servers as skipped, under `source_name`.
    fn filter_allowed(
        &mut self,
        source_name: &str,
        mut mapped: MappedServers,
        policy: &AddressPolicy<'_>,
        allow_loopback: bool,
    ) -> Vec<Endpoint> {
        self.rejected
            .extend(policy.enforce(&mut mapped, allow_loopback));
        self.record_skipped(source_name, mapped.skipped);
        mapped.endpoints
    }

    /// Records each server that has a loopback address although its source lacks `loopback: true`. Older releases
    /// accepted such servers, so the endpoints may still contain some.
    fn record_loopback(
        &mut self,
        spec: &Spec,
        bindings: &[SourceBinding],
        servers: &[Endpoint],
        agents: &AgentPorts,
    ) {
        let is_allowed = |endpoint: &Endpoint| match endpoint.source.as_str() {
            STATIC_SOURCE => true,
            SERVICES => services_allow_loopback(spec),
            _ => {
                let mut bindings = bindings
                    .iter()
                    .filter(|binding| binding.source.allows_loopback());
                bindings.any(|binding| is_discovered_by(endpoint, &binding.query))
            }
        };
        let unapproved = servers.iter().filter(|endpoint| {
            agents.check(endpoint.socket_addr()) == AddressVerdict::Loopback
                && !is_allowed(endpoint)
        });
        self.on_loopback
            .extend(unapproved.map(|endpoint| SkippedItem {
                name: endpoint.name.clone(),
                reason: loopback_message(endpoint.socket_addr()),
            }));
    }

    fn record_skipped(&mut self, source: &str, items: impl IntoIterator<Item = SkippedItem>) {
        self.skipped
            .entry(source.to_owned())
            .or_default()
            .extend(items);
    }
}

fn server_names(servers: &[Endpoint]) -> BTreeSet<String> {
    servers.iter().map(|server| server.name.clone()).collect()
}

fn servers_with_configured_source(
    stored: &[Endpoint],
    bindings: &[SourceBinding],
    service: Option<&Service>,
) -> Vec<Endpoint> {
    let has_configured_source = |endpoint: &&Endpoint| {
        let is_origin = |binding: &SourceBinding| is_discovered_by(endpoint, &binding.query);
        let is_listed_by_service = service.is_some() && endpoint.source == SERVICES;
        bindings.iter().any(is_origin) || is_listed_by_service
    };
    stored
        .iter()
        .filter(has_configured_source)
        .cloned()
        .collect()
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

fn is_discovered_by(endpoint: &Endpoint, query: &Query) -> bool {
    if *query == Query::Docker {
        return endpoint.source.starts_with(DOCKER_SOURCE_PREFIX);
    }
    endpoint.source == query.to_string()
}

fn services_allow_loopback(spec: &Spec) -> bool {
    let services = spec.discovery.services.as_ref();
    services.is_some_and(|services| services.loopback)
}

fn upstreams_as_servers(service: &Service) -> MappedServers {
    let upstreams = service.upstreams.iter().map(|upstream| Endpoint {
        name: mapping::sanitize_name(&upstream.to_string()),
        address: upstream.ip(),
        port: upstream.port(),
        weight: Server::DEFAULT_WEIGHT,
        zone: None,
        source: SERVICES.to_owned(),
    });
    MappedServers {
        endpoints: upstreams.collect(),
        skipped: Vec::new(),
    }
}

fn allowed_upstreams(
    spec: &Spec,
    backend: &BackendInputs<'_>,
    evaluation: &mut Evaluation,
) -> Vec<Endpoint> {
    let (Some(service), Some(query)) = (backend.etcd_service, Query::for_services(spec)) else {
        return Vec::new();
    };
    evaluation.filter_allowed(
        &query.to_string(),
        upstreams_as_servers(service),
        &backend.address_policy,
        services_allow_loopback(spec),
    )
}

/// Collects the allowed servers from the backend's upstreams and from each source's last response (rules 1 and 3).
fn desired_servers(
    inputs: FleetInputs<'_>,
    backend: &BackendInputs<'_>,
    evaluation: &mut Evaluation,
) -> DesiredServers {
    let states = inputs.states;
    let stored = &backend.stored_with_source;
    let mut servers = allowed_upstreams(inputs.spec, backend, evaluation);
    let mut pending_sources = Vec::new();
    let mut all_pending_have_failed = true;
    for binding in backend.bindings {
        let source_name = binding.query.to_string();
        // Returns the allowed servers in a source's last response, or `None` if the source has never responded.
        let mut last_reported_servers = |source_name: &str, state: &SourceState| {
            let response = state.response()?;
            evaluation.record_skipped(source_name, response.skipped.iter().cloned());
            let mapped = mapping::to_endpoints(
                &binding.source,
                &binding.backend,
                source_name,
                &response.servers,
            );
            Some(evaluation.filter_allowed(
                source_name,
                mapped,
                &backend.address_policy,
                binding.source.allows_loopback(),
            ))
        };
        if binding.query == Query::Docker {
            servers.extend(docker_servers(states, stored, last_reported_servers));
            continue;
        }

        let state = states.by_query.get(&binding.query);
        let has_failed = state.is_some_and(|state| state.error.is_some());
        let stored_servers = || {
            stored
                .iter()
                .filter(|endpoint| endpoint.source == source_name)
                .cloned()
        };
        match state.and_then(|state| last_reported_servers(&source_name, state)) {
            Some(mapped) => servers.extend(mapped),
            // This leader has only received errors from the source, so keep the servers that an earlier leader stored.
            None if has_failed && stored_servers().next().is_some() => {
                servers.extend(stored_servers());
            }
            None => {
                all_pending_have_failed &= has_failed;
                pending_sources.push(source_name);
            }
        }
    }
    DesiredServers {
        servers,
        pending_sources,
        all_pending_have_failed,
    }
}

/// Merges the `servers` of all of the backend's sources into one list, without duplicates and with stable names.
fn merge_sources(
    inputs: FleetInputs<'_>,
    backend: &BackendInputs<'_>,
    mut servers: Vec<Endpoint>,
    evaluation: &mut Evaluation,
) -> Vec<Endpoint> {
    if let Some(spec_backend) = backend.spec_backend {
        pods::fall_back_to_terminating(&mut servers, spec_backend, backend.bindings, inputs.states);
    }
    for (source, conflict) in pods::address_conflicts(&servers) {
        evaluation.record_skipped(source, [conflict]);
    }
    mapping::keep_names(&mut servers, &backend.stored);
    merge(servers)
}

/// Returns the containers of all nodes. If a node has not reported to this leader yet, its stored containers are used.
fn docker_servers(
    states: &SourceStates,
    stored: &[Endpoint],
    mut last_reported_servers: impl FnMut(&str, &SourceState) -> Option<Vec<Endpoint>>,
) -> Vec<Endpoint> {
    let mut servers = Vec::new();
    let mut reported_sources = BTreeSet::new();
    for (node, state) in &states.containers {
        let source_name = format!("{DOCKER_SOURCE_PREFIX}{node}");
        if let Some(mapped) = last_reported_servers(&source_name, state) {
            servers.extend(mapped);
            reported_sources.insert(source_name);
        }
    }
    let is_unreported = |endpoint: &&Endpoint| {
        endpoint.source.starts_with(DOCKER_SOURCE_PREFIX)
            && !reported_sources.contains(&endpoint.source)
    };
    servers.extend(stored.iter().filter(is_unreported).cloned());
    servers
}

#[cfg(test)]
#[path = "evaluator_tests.rs"]
mod tests;
