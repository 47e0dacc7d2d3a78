//! Computes the fleet's endpoints from the responses of all *sources*, such as EC2 or DNS. A [`Query`] identifies a
//! source, and a [`SourceBinding`] assigns it to a backend. This module does no I/O and reads no clock.
//!
//! The rules apply in this order:
//!
//! 1. A failed source is treated as if it had repeated its last response.
//! 2. A backend is left unchanged until each of its sources has responded once, even if its sources were replaced.
//! 3. New servers are accepted immediately, unless their [address is forbidden](crate::address_policy).
//! 4. The [guard](crate::guard) defers suspicious removals until several polls agree or an operator approves them.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::endpoints::{Endpoint, STATIC_SOURCE, Service, skipped_services};
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::spec::{Backend, Server};
use hafleet_model::{AddressVerdict, AgentPorts, Endpoints, Spec};
use tokio::time::Instant;

use crate::address_policy::{AddressPolicy, loopback_message, without_forbidden};
use crate::bindings::{self, SourceBinding};
use crate::guard::{DeferredRemoval, GuardLimits, RemovalGuard};
use crate::mapping::{self, MappedServers, merge};
use crate::query::Query;
use crate::response::SkippedItem;
use crate::states::{SourceState, SourceStates};

/// The name under which the list of [etcd services](crate::services) (backends defined in etcd) is guarded, as if it
/// were a backend. It is also the source name of the servers that a service lists.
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
    /// The backend is unchanged, because the named sources have not responded yet.
    Waiting(Vec<String>),
    /// The backend keeps servers that its sources no longer report.
    Deferred(DeferredRemoval<String>),
}

/// The state that persists between evaluations, which is mainly the removal guard of each backend.
#[derive(Debug)]
pub(crate) struct Evaluator {
    fleet: String,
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

enum DesiredServers {
    Ready(Vec<Endpoint>),
    /// The names of the sources that have not responded yet.
    Waiting(Vec<String>),
}

impl Evaluator {
    pub(crate) fn new(fleet: impl Into<String>) -> Self {
        Self {
            fleet: fleet.into(),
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
        self.evaluate_services(spec, states, previous, now, &mut evaluation);
        let services = evaluation.endpoints.services.clone();
        let mut by_backend: BTreeMap<String, Vec<SourceBinding>> = BTreeMap::new();
        for binding in bindings::source_bindings(spec, &services, &self.fleet) {
            by_backend
                .entry(binding.backend.clone())
                .or_default()
                .push(binding);
        }
        // A service that lists its servers (upstreams) in etcd has no source, but is still a backend.
        for service in bindings::usable_services(spec, &services) {
            by_backend.entry(service.name.clone()).or_default();
        }
        // Compute the servers that each backend's sources report, and pass any removals through the guard.
        for (name, bindings) in &by_backend {
            let service = services.iter().find(|service| service.name == *name);
            let stored = previous.for_backend(name);
            let current = current_servers(stored, bindings, service);
            let policy = AddressPolicy::new(&agents, stored);
            let upstream_servers = match (service, Query::for_services(spec)) {
                (Some(service), Some(query)) => {
                    let (source_name, allow_loopback) =
                        (query.to_string(), services_allow_loopback(spec));
                    evaluation.filter_allowed(
                        &source_name,
                        upstreams_as_servers(service),
                        &policy,
                        allow_loopback,
                    )
                }
                _ => Vec::new(),
            };
            let desired = desired_servers(
                states,
                bindings,
                upstream_servers,
                &current,
                &policy,
                &mut evaluation,
            );
            let servers = match desired {
                DesiredServers::Waiting(waiting) => {
                    evaluation.set_state(name, BackendState::Waiting(waiting));
                    stored.to_vec()
                }
                DesiredServers::Ready(mut discovered) => {
                    mapping::keep_names(&mut discovered, stored);
                    let discovered = merge(discovered);
                    // After the sources were replaced, no server is guarded, so an empty response would empty the
                    // backend. Guard all stored servers in that case.
                    let current = match discovered.is_empty() && current.is_empty() {
                        true => stored.to_vec(),
                        false => current,
                    };
                    let names = |list: &[Endpoint]| {
                        list.iter().map(|endpoint| endpoint.name.clone()).collect()
                    };
                    let queries: Vec<_> = bindings.iter().map(|binding| &binding.query).collect();
                    let (current_names, desired_names) = (names(&current), names(&discovered));
                    let guard = self.guard_for(name, spec);
                    let decision =
                        guard.check(states, &queries, &current_names, &desired_names, now);
                    let kept_names = evaluation.record_decision(name, decision);
                    merge(
                        discovered
                            .into_iter()
                            .chain(filter_by_name(current, &kept_names)),
                    )
                }
            };
            evaluation.record_loopback(spec, bindings, &servers, &agents);
            evaluation.endpoints.backends.insert(name.clone(), servers);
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

    fn evaluate_services(
        &mut self,
        spec: &Spec,
        states: &SourceStates,
        previous: &Endpoints,
        now: Instant,
        evaluation: &mut Evaluation,
    ) {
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
    ) -> crate::guard::GuardDecision<String> {
        let mut counts_as_poll = true;
        for query in queries {
            let SourceProgress { count, has_failed } = source_progress(states, query);
            if has_failed {
                self.removals.reset_polls();
                counts_as_poll = false;
            }
            counts_as_poll &= self
                .update_counts
                .get(*query)
                .is_none_or(|last_count| count > *last_count);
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
    count: u64,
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
    fn record_decision(
        &mut self,
        name: &str,
        decision: crate::guard::GuardDecision<String>,
    ) -> BTreeSet<String> {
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
fn current_servers(
    stored: &[Endpoint],
    bindings: &[SourceBinding],
    service: Option<&Service>,
) -> Vec<Endpoint> {
    let has_current_source = |endpoint: &&Endpoint| {
        let is_origin = |binding: &SourceBinding| is_from(endpoint, &binding.query);
        bindings.iter().any(is_origin) || service.is_some_and(|_| endpoint.source == SERVICES)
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

/// Adds the servers of all of a backend's sources to `servers`, or returns the sources that have not responded yet.
fn desired_servers(
    states: &SourceStates,
    bindings: &[SourceBinding],
    mut servers: Vec<Endpoint>,
    current: &[Endpoint],
    policy: &AddressPolicy<'_>,
    evaluation: &mut Evaluation,
) -> DesiredServers {
    let mut waiting = Vec::new();
    for binding in bindings {
        let source_name = binding.query.to_string();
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
            servers.extend(containers(states, current, map_response));
            continue;
        }
        let state = states.by_query.get(&binding.query);
        let stored_servers = || {
            current
                .iter()
                .filter(|endpoint| endpoint.source == source_name)
                .cloned()
        };
        match state.and_then(|state| map_response(&source_name, state)) {
            Some(mapped) => servers.extend(mapped),
            // This leader has only received errors from the source, so keep the servers that an earlier leader stored.
            None if state.is_some_and(|state| state.error.is_some())
                && stored_servers().next().is_some() =>
            {
                servers.extend(stored_servers());
            }
            None => waiting.push(source_name),
        }
    }
    if waiting.is_empty() {
        DesiredServers::Ready(servers)
    } else {
        DesiredServers::Waiting(waiting)
    }
}

/// Returns the containers of all nodes. A node that has not reported to this leader keeps its stored containers.
fn containers(
    states: &SourceStates,
    current: &[Endpoint],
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
    servers.extend(current.iter().filter(is_unreported).cloned());
    servers
}

#[cfg(test)]
#[path = "evaluator_tests.rs"]
mod tests;
