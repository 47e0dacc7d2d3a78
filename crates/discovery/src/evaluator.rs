//! Computes the fleet's endpoints from the responses of all *sources*, such as EC2 or DNS. A [`Query`] identifies a
//! source, and a [`SourceBinding`] assigns it to a backend. This module does no I/O and reads no clock.
//!
//! The rules apply in this order:
//!
//! 1. A failed source is treated as if it had repeated its last response.
//! 2. A backend is left unchanged until each of its sources has responded once, even if its sources were replaced.
//!    The exception is a failing source that only adds to working sources: it must not block their updates.
//! 3. New servers are accepted immediately, unless their [address is forbidden](crate::address_policy).
//! 4. The [guard](crate::guard) defers suspicious removals until several polls agree or an operator approves them.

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

/// The name that stands for the list of all [etcd services](crate::services), which are backends defined in etcd.
///
/// The guard protects this list against removals as if it were one backend with this name. The servers that a service
/// lists also have this name as their source.
pub const SERVICES: &str = "services";

/// A container's source name is this prefix followed by the ID of its node.
const DOCKER_SOURCE_PREFIX: &str = "docker ";

/// The result of an evaluation: the new endpoints, and everything that was deferred or skipped.
#[derive(Debug, Clone, Default)]
pub struct Evaluation {
    pub endpoints: Endpoints,
    /// The certificates that etcd services include.
    pub certificates: BTreeMap<CertificateName, Confidential>,
    /// The state of every backend that has sources, and of [`SERVICES`].
    pub backends: BTreeMap<String, BackendState>,
    /// Unusable items, by source name.
    pub skipped: BTreeMap<String, BTreeSet<SkippedItem>>,
    /// The skipped servers that were rejected because of their address.
    pub rejected: BTreeSet<SkippedItem>,
    /// Existing loopback servers that are kept although their source does not allow loopback addresses.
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

/// The state that persists between evaluations, which is mainly the removal guard of each backend.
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
    /// The number of responses and errors of each source at the last poll. A higher number shows a new update.
    update_counts: BTreeMap<Query, u64>,
}

/// The inputs of one evaluation, which all backends share.
#[derive(Clone, Copy)]
struct Inputs<'a> {
    spec: &'a Spec,
    states: &'a SourceStates,
    /// The fleet's current endpoints, without those at forbidden addresses.
    previous: &'a Endpoints,
    agents: &'a AgentPorts,
    now: Instant,
}

/// The servers that a backend's sources report, before the guard is consulted.
struct DesiredServers {
    servers: Vec<Endpoint>,
    /// The names of the sources that have not responded yet.
    waiting: Vec<String>,
    /// Whether every source in `waiting` has reported an error.
    all_waiting_have_failed: bool,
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

    /// Computes the endpoints that should replace `previous`, the fleet's current endpoints.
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
        let inputs = Inputs {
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
            self.evaluate_backend(inputs, name, bindings, service, &mut evaluation);
        }

        // Backends without sources keep only the copies of their static servers.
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

    /// Returns the sources of each backend whose servers are discovered.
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
        // A service that lists its servers (upstreams) in etcd has no source, but is still a backend.
        for service in bindings::usable_services(spec, services) {
            by_backend.entry(service.name.clone()).or_default();
        }
        by_backend
    }

    /// Computes the servers and state of the backend `name`. If the backend is defined in etcd, `service` is set.
    fn evaluate_backend(
        &mut self,
        inputs: Inputs<'_>,
        name: &str,
        bindings: &[SourceBinding],
        service: Option<&Service>,
        evaluation: &mut Evaluation,
    ) {
        let Inputs {
            spec,
            states,
            previous,
            agents,
            ..
        } = inputs;
        let stored = previous.for_backend(name);
        let backend = spec.backends.iter().find(|backend| backend.name == *name);
        let team_policy = backend.and_then(|backend| ServerPolicy::for_backend(spec, backend));
        let policy = AddressPolicy::new(agents, stored, team_policy);
        // From here on, ignore stored servers that are outside the team's grant.
        let stored = &*policy.granted(stored);
        // The stored servers whose source has not been removed from the backend.
        let still_sourced = servers_with_current_source(stored, bindings, service);

        // Collect the servers that the service lists in etcd (its upstreams), and the servers that the sources report.
        let upstream_servers = match (service, Query::for_services(spec)) {
            (Some(service), Some(query)) => evaluation.filter_allowed(
                &query.to_string(),
                upstreams_as_servers(service),
                &policy,
                services_allow_loopback(spec),
            ),
            _ => Vec::new(),
        };
        let desired = desired_servers(
            states,
            bindings,
            upstream_servers,
            &still_sourced,
            &policy,
            evaluation,
        );

        // Rule 2: wait for all sources, unless the missing ones are failing and only add to working sources. For
        // example, a cluster that has no servers and is down must not freeze the servers of another cluster.
        let keeps_all_sources = !still_sourced.is_empty() && still_sourced.len() == stored.len();
        // If every stored server still has its source, then the missing sources do not replace a working one.
        let may_ignore_waiting = desired.all_waiting_have_failed && keeps_all_sources;
        let may_update = desired.waiting.is_empty() || may_ignore_waiting;
        let servers = if may_update {
            let mut discovered = desired.servers;
            if let Some(backend) = backend {
                pods::fall_back_to_terminating(&mut discovered, backend, bindings, states);
            }
            for (source, conflict) in pods::address_conflicts(&discovered) {
                evaluation.record_skipped(source, [conflict]);
            }
            mapping::keep_names(&mut discovered, stored);
            let discovered = merge(discovered);

            // `still_sourced` is empty if all of the backend's sources were replaced. An empty response would then
            // remove every stored server unchecked, so guard all stored servers instead.
            let mut guarded = match discovered.is_empty() && still_sourced.is_empty() {
                true => stored.to_vec(),
                false => still_sourced,
            };
            // A drained pod receives no new traffic, so its removal needs no confirmation.
            guarded.retain(|endpoint| !pods::is_drained(endpoint));
            self.guard_removals(inputs, name, bindings, guarded, discovered, evaluation)
        } else {
            stored.to_vec()
        };

        // A deferred removal may need an operator, so it is reported in preference to waiting sources.
        let is_deferred = matches!(
            evaluation.backends.get(name),
            Some(BackendState::Deferred(_))
        );
        if !desired.waiting.is_empty() && !is_deferred {
            evaluation.set_state(name, BackendState::Waiting(desired.waiting));
        }
        evaluation.record_loopback(spec, bindings, &servers, agents);
        evaluation
            .endpoints
            .backends
            .insert(name.to_owned(), servers);
    }

    /// Returns `discovered`, plus the servers in `guarded` whose removal the guard of the backend `name` defers.
    fn guard_removals(
        &mut self,
        inputs: Inputs<'_>,
        name: &str,
        bindings: &[SourceBinding],
        guarded: Vec<Endpoint>,
        discovered: Vec<Endpoint>,
        evaluation: &mut Evaluation,
    ) -> Vec<Endpoint> {
        let names = |list: &[Endpoint]| list.iter().map(|endpoint| endpoint.name.clone()).collect();
        // A service's upstreams have no binding, so the etcd query that lists them must confirm their removal.
        let uses_upstreams =
            bindings.is_empty() || guarded.iter().any(|endpoint| endpoint.source == SERVICES);
        let services_query = Query::for_services(inputs.spec).filter(|_| uses_upstreams);
        let queries = bindings.iter().map(|binding| &binding.query);
        let queries: Vec<_> = queries.chain(services_query.as_ref()).collect();
        let (current_names, desired_names) = (names(&guarded), names(&discovered));
        let guard = self.guard_for(name, inputs.spec);
        let decision = guard.check(
            inputs.states,
            &queries,
            &current_names,
            &desired_names,
            inputs.now,
        );
        let kept_names = evaluation.record_decision(name, decision);
        merge(
            discovered
                .into_iter()
                .chain(filter_by_name(guarded, &kept_names)),
        )
    }

    /// Computes the etcd services and their certificates, and passes removals of services through the guard.
    fn evaluate_services(&mut self, inputs: Inputs<'_>, evaluation: &mut Evaluation) {
        let Inputs {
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

    /// Returns the guard of `name`, creating it if necessary, with the limits that `spec` currently sets.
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

impl BackendGuard {
    /// Decides which names in `current` to keep although `desired` lacks them. The guard confirms removals by counting
    /// polls. This call counts as a poll only if every source has responded since the last poll.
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

/// Returns a source's update count and whether its latest update was an error. For Docker, the count is the sum over
/// all nodes, and an error on any node counts.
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

    /// Returns the servers in `mapped` that `policy` allows, and records the others as skipped by `source_name`.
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

    /// Records the loopback `servers` whose source lacks `loopback: true`. Older releases accepted such servers.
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
                bindings.any(|binding| is_from(endpoint, &binding.query))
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

fn filter_by_name(servers: Vec<Endpoint>, names: &BTreeSet<String>) -> Vec<Endpoint> {
    servers
        .into_iter()
        .filter(|endpoint| names.contains(&endpoint.name))
        .collect()
}

/// Returns the stored servers whose source the backend still has. Only these are protected by the guard.
fn servers_with_current_source(
    stored: &[Endpoint],
    bindings: &[SourceBinding],
    service: Option<&Service>,
) -> Vec<Endpoint> {
    let has_current_source = |endpoint: &&Endpoint| {
        let is_origin = |binding: &SourceBinding| is_from(endpoint, &binding.query);
        let is_listed_by_service = service.is_some() && endpoint.source == SERVICES;
        bindings.iter().any(is_origin) || is_listed_by_service
    };
    stored.iter().filter(has_current_source).cloned().collect()
}

/// Returns the stored copies of the static servers of `backend`. When a spec replaces static servers with sources, the
/// servers are copied into the endpoints, so that they stay in service until the sources have responded.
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

/// Returns whether `endpoint` was discovered by the source `query`.
fn is_from(endpoint: &Endpoint, query: &Query) -> bool {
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

/// Adds the servers of all of a backend's sources to `servers`, and lists the sources that have not responded yet.
fn desired_servers(
    states: &SourceStates,
    bindings: &[SourceBinding],
    mut servers: Vec<Endpoint>,
    stored: &[Endpoint],
    policy: &AddressPolicy<'_>,
    evaluation: &mut Evaluation,
) -> DesiredServers {
    let mut waiting = Vec::new();
    let mut all_waiting_have_failed = true;
    for binding in bindings {
        let source_name = binding.query.to_string();
        // Returns the allowed servers in a source's last response, or `None` if the source has never responded.
        let mut map_response = |source_name: &str, state: &SourceState| {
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
                policy,
                binding.source.allows_loopback(),
            ))
        };
        if binding.query == Query::Docker {
            servers.extend(containers(states, stored, map_response));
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
        match state.and_then(|state| map_response(&source_name, state)) {
            Some(mapped) => servers.extend(mapped),
            // This leader has only received errors from the source, so keep the servers that an earlier leader stored.
            None if has_failed && stored_servers().next().is_some() => {
                servers.extend(stored_servers());
            }
            None => {
                all_waiting_have_failed &= has_failed;
                waiting.push(source_name);
            }
        }
    }
    DesiredServers {
        servers,
        waiting,
        all_waiting_have_failed,
    }
}

/// Returns the containers of all nodes. A node that has not reported to this leader keeps its stored containers.
fn containers(
    states: &SourceStates,
    stored: &[Endpoint],
    mut map_response: impl FnMut(&str, &SourceState) -> Option<Vec<Endpoint>>,
) -> Vec<Endpoint> {
    let mut servers = Vec::new();
    let mut reported_sources = BTreeSet::new();
    for (node, state) in &states.containers {
        let source_name = format!("{DOCKER_SOURCE_PREFIX}{node}");
        if let Some(mapped) = map_response(&source_name, state) {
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
