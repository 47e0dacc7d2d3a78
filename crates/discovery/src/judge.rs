//! The endpoints that the fleet may have, from the answers of all sources. Pure but for its memory; the time comes in.
//!
//! The rules, in their order: a source that failed is taken to say what it said last. A backend is left as it is until
//! all its sources have said something once, also when it had others before. What appears is believed, unless it is where no source
//! may have a server ([ground](crate::ground)); what disappears is [guarded](crate::guard).

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::endpoints::{Endpoint, OF_SPEC, Service, unplaced};
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::spec::Backend;
use hafleet_model::{AgentPorts, Endpoints, Reach, Spec};
use tokio::time::Instant;

use crate::answer::LeftOut;
use crate::ground::{Ground, cleared, on_loopback};
use crate::guard::{Guard, Held, Limits};
use crate::mapping::{self, Mapped, merged};
use crate::query::Query;
use crate::states::{SourceState, SourceStates};
use crate::wanted::{self, Part};

/// The name of all services, where they are guarded like the servers of a backend.
pub const SERVICES: &str = "services";

/// The endpoints that the fleet may have, and those that are held back.
#[derive(Debug, Clone, Default)]
pub struct Judgement {
    /// The endpoints to write.
    pub endpoints: Endpoints,
    /// Certificates that came with services.
    pub certificates: BTreeMap<CertificateName, Confidential>,
    /// Every backend that has sources, and the services as one, by name.
    pub backends: BTreeMap<String, BackendState>,
    /// Items that could not be used, by source.
    pub left_out: BTreeMap<String, BTreeSet<LeftOut>>,
    /// Those of them that are refused for their address.
    pub refused: BTreeSet<LeftOut>,
    /// Servers on loopback that stay though no source may have them there.
    pub on_loopback: BTreeSet<LeftOut>,
}

/// How far a backend follows its sources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackendState {
    /// It has what they say.
    Followed,
    /// It is as it was: these sources have not answered yet.
    Waiting(Vec<String>),
    /// It keeps what its sources do not have any more.
    Held(Held<String>),
}

/// Judges answers, with a memory of those before.
#[derive(Debug)]
pub(crate) struct Judge {
    fleet: String,
    guards: BTreeMap<String, BackendGuard>,
    /// Where agents of the fleet listen.
    pub(crate) agents: AgentPorts,
}

/// The guard of one backend, or of all services.
#[derive(Debug)]
struct BackendGuard {
    shrink: Guard<String>,
    /// How often each source had spoken at the last poll that was counted.
    counted: BTreeMap<Query, u64>,
}

/// The servers that a backend's sources have for it.
enum Wanted {
    Servers(Vec<Endpoint>),
    NotYet(Vec<String>),
}

impl Judge {
    pub(crate) fn new(fleet: impl Into<String>) -> Self {
        Self {
            fleet: fleet.into(),
            guards: BTreeMap::new(),
            agents: AgentPorts::default(),
        }
    }

    /// Lets through what is held back of `name`, a backend or [`SERVICES`], at the next judgement.
    pub(crate) fn confirm(&mut self, name: &str) {
        if let Some(guard) = self.guards.get_mut(name) {
            guard.shrink.confirm();
        }
    }

    /// The endpoints that may replace `before`, those that the fleet has.
    pub(crate) fn judge(
        &mut self,
        spec: &Spec,
        states: &SourceStates,
        before: &Endpoints,
        now: Instant,
    ) -> Judgement {
        let mut judgement = Judgement::default();
        let agents = self.agents.clone();
        let before = &*cleared(before, &agents);
        self.services(spec, states, before, now, &mut judgement);
        let services = judgement.endpoints.services.clone();
        let mut by_backend: BTreeMap<String, Vec<Part>> = BTreeMap::new();
        for part in wanted::parts(spec, &services, &self.fleet) {
            by_backend
                .entry(part.backend.clone())
                .or_default()
                .push(part);
        }
        for service in wanted::used(spec, &services) {
            by_backend.entry(service.name.clone()).or_default();
        }
        for (name, parts) in &by_backend {
            let service = services.iter().find(|service| service.name == *name);
            let known = before.of(name);
            let present = present(known, parts, service);
            let ground = Ground::new(&agents, known);
            let listed = match (service, Query::of_services(spec)) {
                (Some(service), Some(query)) => {
                    let (label, loopback) = (query.to_string(), may_loop_back(spec));
                    judgement.admit(&label, upstreams(service), &ground, loopback)
                }
                _ => Vec::new(),
            };
            let wanted = wanted_servers(states, parts, listed, &present, &ground, &mut judgement);
            let servers = match wanted {
                Wanted::NotYet(waiting) => {
                    judgement.note(name, BackendState::Waiting(waiting));
                    known.to_vec()
                }
                Wanted::Servers(mut found) => {
                    mapping::keep_names(&mut found, known);
                    let found = merged(found);
                    // That there is nothing is doubted, also when it is the first that a new source says.
                    let present = match found.is_empty() && present.is_empty() {
                        true => known.to_vec(),
                        false => present,
                    };
                    let names = |list: &[Endpoint]| list.iter().map(|e| e.name.clone()).collect();
                    let queries: Vec<_> = parts.iter().map(|part| &part.query).collect();
                    let (old, new) = (names(&present), names(&found));
                    let guard = self.guard(name, spec);
                    let kept = guard.rule(states, &queries, &old, &new, now);
                    let kept = judgement.rule(name, kept);
                    merged(found.into_iter().chain(keep(present, &kept)))
                }
            };
            judgement.note_loopback(spec, parts, &servers, &agents);
            judgement.endpoints.backends.insert(name.clone(), servers);
        }
        let others = spec.backends.iter();
        for backend in others.filter(|backend| !by_backend.contains_key(&backend.name)) {
            let copies = copies(before, backend);
            if !copies.is_empty() {
                judgement
                    .endpoints
                    .backends
                    .insert(backend.name.clone(), copies);
            }
        }
        self.guards
            .retain(|name, _| name == SERVICES || by_backend.contains_key(name));
        judgement
    }

    /// The services that the fleet may have.
    fn services(
        &mut self,
        spec: &Spec,
        states: &SourceStates,
        before: &Endpoints,
        now: Instant,
        judgement: &mut Judgement,
    ) {
        let Some(query) = Query::of_services(spec) else {
            self.guards.remove(SERVICES);
            return;
        };
        let Some(answer) = states.asked.get(&query).and_then(SourceState::answer) else {
            judgement.note(SERVICES, BackendState::Waiting(vec![query.to_string()]));
            judgement.endpoints.services.clone_from(&before.services);
            return;
        };
        judgement.certificates.clone_from(&answer.certificates);
        judgement.leave_out(&query.to_string(), answer.left_out.iter().cloned());
        let names = |list: &[Service]| list.iter().map(|service| service.name.clone()).collect();
        let (old, new) = (names(&before.services), names(&answer.services));
        let held = self
            .guard(SERVICES, spec)
            .rule(states, &[&query], &old, &new, now);
        let kept = judgement.rule(SERVICES, held);
        let mut services = answer.services.clone();
        let is_kept = |service: &&Service| kept.contains(&service.name);
        services.extend(before.services.iter().filter(is_kept).cloned());
        services.sort();
        let unplaced = unplaced(spec, &services).into_iter().map(|item| LeftOut {
            what: item.service,
            why: item.why,
        });
        judgement.leave_out(&query.to_string(), unplaced);
        judgement.endpoints.services = services;
    }

    fn guard(&mut self, name: &str, spec: &Spec) -> &mut BackendGuard {
        let limits = Limits {
            max_shrink: spec.discovery.max_shrink,
            confirm: spec.discovery.shrink_confirm,
            interval: spec.discovery.poll_interval.duration(),
        };
        let guard = self
            .guards
            .entry(name.to_owned())
            .or_insert_with(|| BackendGuard {
                shrink: Guard::new(limits),
                counted: BTreeMap::new(),
            });
        guard.shrink.set_limits(limits);
        guard
    }
}

impl BackendGuard {
    fn rule(
        &mut self,
        states: &SourceStates,
        queries: &[&Query],
        old: &BTreeSet<String>,
        new: &BTreeSet<String>,
        now: Instant,
    ) -> crate::guard::Ruling<String> {
        let mut is_poll = true;
        for query in queries {
            let (count, has_failed) = spoken(states, query);
            if has_failed {
                self.shrink.interrupt();
                is_poll = false;
            }
            is_poll &= self
                .counted
                .get(*query)
                .is_none_or(|counted| count > *counted);
        }
        if is_poll {
            let counts = queries
                .iter()
                .map(|query| ((*query).clone(), spoken(states, query).0));
            self.counted = counts.collect();
        }
        self.shrink.rule(old, new, is_poll, now)
    }
}

/// How often a source has spoken, and whether the last was an error.
fn spoken(states: &SourceStates, query: &Query) -> (u64, bool) {
    let of = |state: &SourceState| (state.count, state.error.is_some());
    if *query == Query::Docker {
        let asked = states.containers.values().map(of);
        return asked.fold((0, false), |sum, state| (sum.0 + state.0, sum.1 || state.1));
    }
    states.asked.get(query).map(of).unwrap_or_default()
}

impl Judgement {
    fn note(&mut self, name: &str, state: BackendState) {
        self.backends.insert(name.to_owned(), state);
    }

    fn rule(&mut self, name: &str, ruling: crate::guard::Ruling<String>) -> BTreeSet<String> {
        let state = ruling
            .held
            .map_or(BackendState::Followed, BackendState::Held);
        self.note(name, state);
        ruling.kept
    }

    /// The servers that a backend may have of those that the source `label` has for it. The others are left out.
    fn admit(
        &mut self,
        label: &str,
        mut mapped: Mapped,
        ground: &Ground<'_>,
        loopback: bool,
    ) -> Vec<Endpoint> {
        self.refused.extend(ground.admit(&mut mapped, loopback));
        self.leave_out(label, mapped.left_out);
        mapped.endpoints
    }

    /// Notes which of a backend's `servers` are on loopback without a person's word: they stay from before that was asked for.
    fn note_loopback(
        &mut self,
        spec: &Spec,
        parts: &[Part],
        servers: &[Endpoint],
        agents: &AgentPorts,
    ) {
        let is_meant = |endpoint: &Endpoint| match endpoint.source.as_str() {
            OF_SPEC => true,
            SERVICES => may_loop_back(spec),
            _ => {
                let mut parts = parts.iter().filter(|part| part.source.loopback());
                parts.any(|part| is_from(endpoint, &part.query))
            }
        };
        let stay = servers.iter().filter(|endpoint| {
            agents.judge(endpoint.place()) == Reach::Loopback && !is_meant(endpoint)
        });
        self.on_loopback.extend(stay.map(|endpoint| LeftOut {
            what: endpoint.name.clone(),
            why: on_loopback(endpoint.place()),
        }));
    }

    fn leave_out(&mut self, source: &str, items: impl IntoIterator<Item = LeftOut>) {
        self.left_out
            .entry(source.to_owned())
            .or_default()
            .extend(items);
    }
}

fn keep(present: Vec<Endpoint>, kept: &BTreeSet<String>) -> Vec<Endpoint> {
    present
        .into_iter()
        .filter(|endpoint| kept.contains(&endpoint.name))
        .collect()
}

/// The servers that a backend has from sources that it still names. What people took out of the spec goes at once.
fn present(before: &[Endpoint], parts: &[Part], service: Option<&Service>) -> Vec<Endpoint> {
    let is_named = |endpoint: &&Endpoint| {
        let is_of = |part: &Part| is_from(endpoint, &part.query);
        parts.iter().any(is_of) || service.is_some_and(|_| endpoint.source == SERVICES)
    };
    before.iter().filter(is_named).cloned().collect()
}

/// The copies of the spec's own servers of `backend`, which are there for the moment at which sources take their place.
fn copies(before: &Endpoints, backend: &Backend) -> Vec<Endpoint> {
    let is_copy = |endpoint: &&Endpoint| {
        let mut own = backend.servers.iter();
        endpoint.source == OF_SPEC && own.any(|server| server.name == endpoint.name)
    };
    before
        .of(&backend.name)
        .iter()
        .filter(is_copy)
        .cloned()
        .collect()
}

fn is_from(endpoint: &Endpoint, query: &Query) -> bool {
    if *query == Query::Docker {
        return endpoint.source.starts_with("docker ");
    }
    endpoint.source == query.to_string()
}

/// Whether services may have upstreams on loopback.
fn may_loop_back(spec: &Spec) -> bool {
    let services = spec.discovery.services.as_ref();
    services.is_some_and(|services| services.loopback)
}

/// The servers that a service lists itself.
fn upstreams(service: &Service) -> Mapped {
    let upstreams = service.upstreams.iter().map(|upstream| Endpoint {
        name: mapping::name_of(&upstream.to_string()),
        address: upstream.ip(),
        port: upstream.port(),
        weight: 100,
        zone: None,
        source: SERVICES.to_owned(),
    });
    Mapped {
        endpoints: upstreams.collect(),
        left_out: Vec::new(),
    }
}

/// All that a backend's sources have for it, besides the `servers` that it has otherwise, or which of them have said nothing yet.
fn wanted_servers(
    states: &SourceStates,
    parts: &[Part],
    mut servers: Vec<Endpoint>,
    present: &[Endpoint],
    ground: &Ground<'_>,
    judgement: &mut Judgement,
) -> Wanted {
    let mut waiting = Vec::new();
    for part in parts {
        let label = part.query.to_string();
        let mut map = |label: &str, state: &SourceState| {
            let answer = state.answer()?;
            judgement.leave_out(label, answer.left_out.iter().cloned());
            let mapped = mapping::endpoints(&part.source, &part.backend, label, &answer.found);
            Some(judgement.admit(label, mapped, ground, part.source.loopback()))
        };
        if part.query == Query::Docker {
            servers.extend(containers(states, present, map));
            continue;
        }
        let state = states.asked.get(&part.query);
        let known = || {
            present
                .iter()
                .filter(|endpoint| endpoint.source == label)
                .cloned()
        };
        match state.and_then(|state| map(&label, state)) {
            Some(mapped) => servers.extend(mapped),
            // It failed from the start, but an earlier leader had an answer: that stands.
            None if state.is_some_and(|state| state.error.is_some())
                && known().next().is_some() =>
            {
                servers.extend(known());
            }
            None => waiting.push(label),
        }
    }
    if waiting.is_empty() {
        Wanted::Servers(servers)
    } else {
        Wanted::NotYet(waiting)
    }
}

/// The containers of all nodes. Those of a node that has said nothing to this leader stand as they are.
fn containers(
    states: &SourceStates,
    present: &[Endpoint],
    mut map: impl FnMut(&str, &SourceState) -> Option<Vec<Endpoint>>,
) -> Vec<Endpoint> {
    let mut servers = Vec::new();
    let mut labels = BTreeSet::new();
    for (node, state) in &states.containers {
        let label = format!("docker {node}");
        if let Some(mapped) = map(&label, state) {
            servers.extend(mapped);
            labels.insert(label);
        }
    }
    let is_silent = |endpoint: &&Endpoint| {
        endpoint.source.starts_with("docker ") && !labels.contains(&endpoint.source)
    };
    servers.extend(present.iter().filter(is_silent).cloned());
    servers
}

#[cfg(test)]
#[path = "judge_tests.rs"]
mod tests;
