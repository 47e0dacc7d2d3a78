//! Allocates HAProxy's *sticky counters*, the slots `sc0` to `sc2` in which a request tracks stick table entries.
//!
//! A request's frontend and backend share the three counters, and HAProxy silently ignores a rule that tracks a counter
//! which is already in use. A counter that a `raw` line mentions is therefore never allocated. Frontends allocate
//! upwards from `sc0`, and backends downwards from `sc2`, so that a change to one rarely affects the other.
//!
//! Settings can share a counter if no request reaches both, because they have different hosts, backends or routes.
//! Teams get their counters last, so a part never takes one that the admin's settings need.

use std::collections::BTreeMap;

use hafleet_model::Spec;
use hafleet_model::spec::{Backend, Frontend, host_covers};

use super::lines::Lines;
use super::rate_limits::Limit;
use super::resilience;
use super::route_actions::TaggedRoutes;
use super::scope::Scope;

/// The index of a sticky counter, from 0 to 2.
pub(super) type StickyCounter = usize;

const NAMES: [&str; 3] = ["sc0", "sc1", "sc2"];
const UPWARDS: [StickyCounter; 3] = [0, 1, 2];
const DOWNWARDS: [StickyCounter; 3] = [2, 1, 0];

/// The spec field that uses each counter, or `None` for a free counter.
#[derive(Debug, Clone, Default)]
struct StickyCounters([Option<String>; 3]);

/// The settings of one frontend or backend that need counters.
#[derive(Debug, Default)]
pub(super) struct SectionCounters<'a> {
    /// The counter for a frontend's `connections_per_client`, or for a backend's retry budget.
    pub(super) own: Option<StickyCounter>,
    pub(super) limits: Vec<Limit<'a>>,
}

/// The counters of all sections, by name.
#[derive(Debug, Default)]
pub(super) struct Allocation<'a>(BTreeMap<&'a str, SectionCounters<'a>>);

impl<'a> Allocation<'a> {
    /// Allocates the counters of `spec`, and reports each setting for which none is left.
    pub(super) fn new(
        lines: &mut Lines,
        spec: &'a Spec,
        routes: &'a BTreeMap<String, TaggedRoutes<'a>>,
    ) -> Self {
        let mut allocator = Allocator {
            lines,
            spec,
            entrances: entrances(spec),
            upstream: BTreeMap::new(),
            downstream: BTreeMap::new(),
            sections: BTreeMap::new(),
        };
        for (index, frontend) in spec.frontends.iter().enumerate() {
            allocator.add_frontend(&format!("frontends[{index}]"), frontend);
        }
        for is_of_team in [false, true] {
            for frontend in &spec.frontends {
                allocator.allocate_frontend_limits(frontend, is_of_team);
            }
            for (index, backend) in spec.backends.iter().enumerate() {
                if backend.part.is_some() == is_of_team {
                    allocator.add_backend(index, backend, routes.get(&backend.name));
                }
            }
        }
        // The remaining routes lead to fixed responses.
        for (backend, routes) in routes {
            if !allocator.sections.contains_key(backend.as_str()) {
                let limits = allocator.allocate_route_limits(routes, &StickyCounters::default());
                allocator
                    .sections
                    .insert(backend, SectionCounters { own: None, limits });
            }
        }
        Self(allocator.sections)
    }

    pub(super) fn own_counter(&self, section: &str) -> Option<StickyCounter> {
        self.0.get(section)?.own
    }

    pub(super) fn limits(&self, section: &str) -> &[Limit<'a>] {
        self.0.get(section).map_or(&[], |counters| &counters.limits)
    }

    /// Returns each limit once, although the backends of a `split` all enforce their route's limits.
    pub(super) fn distinct_limits(&self) -> impl Iterator<Item = &Limit<'a>> {
        let limits = self.0.values().flat_map(|counters| &counters.limits);
        limits
            .map(|limit| (&limit.origin, limit))
            .collect::<BTreeMap<_, _>>()
            .into_values()
    }
}

/// A frontend, and the hosts for which it selects a backend. An empty list means all hosts.
type Entrance<'a> = (&'a str, &'a [String]);

/// The counters in use for some hosts, by frontend. An empty list of hosts means all hosts.
type Usage<'a> = BTreeMap<&'a str, Vec<(&'a [String], StickyCounters)>>;

fn entrances(spec: &Spec) -> BTreeMap<&str, Vec<Entrance<'_>>> {
    let mut entrances: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for frontend in &spec.frontends {
        let mut add = |backend, hosts| {
            entrances
                .entry(backend)
                .or_default()
                .push((frontend.name.as_str(), hosts));
        };
        for route in &frontend.routes {
            route
                .backends()
                .for_each(|backend| add(backend, route.conditions().hosts()));
        }
        frontend
            .default_backend
            .iter()
            .for_each(|backend| add(backend, &[]));
        if frontend.raw.iter().any(|text| selects_backend(text)) {
            spec.backends
                .iter()
                .for_each(|backend| add(&backend.name, &[]));
        }
    }
    entrances
}

/// Returns the counters that a request through `entrance` may meet in `usage`.
fn used_at(usage: &Usage<'_>, (frontend, hosts): Entrance<'_>) -> StickyCounters {
    let overlaps = |a: &String, b: &String| host_covers(a, b) || host_covers(b, a);
    let mut used = StickyCounters::default();
    for (others, counters) in usage.get(frontend).into_iter().flatten() {
        if hosts.is_empty()
            || others.is_empty()
            || hosts.iter().any(|a| others.iter().any(|b| overlaps(a, b)))
        {
            used.merge(counters);
        }
    }
    used
}

struct Allocator<'a, 'l> {
    lines: &'l mut Lines,
    spec: &'a Spec,
    entrances: BTreeMap<&'a str, Vec<Entrance<'a>>>,
    /// The counters that frontends use.
    upstream: Usage<'a>,
    /// The counters that the admin's backends and routes use, which teams' host policies must leave free.
    downstream: Usage<'a>,
    sections: BTreeMap<&'a str, SectionCounters<'a>>,
}

impl<'a> Allocator<'a, '_> {
    fn add_frontend(&mut self, path: &str, frontend: &'a Frontend) {
        let mut used = StickyCounters::default();
        used.reserve_raw(&format!("{path}.raw"), &frontend.raw);
        // This counter stays in use for the whole connection. It comes first, because the blocklist borrows the last.
        let own = (frontend.connections_per_client).and_then(|_| {
            used.allocate(
                self.lines,
                format!("{path}.connections_per_client"),
                UPWARDS,
                "",
            )
        });
        let mut limits = Limit::for_frontend(path, frontend);
        // The frontend's own limits never share a counter, because their deny rules do not test the host.
        let own_limits = limits
            .iter_mut()
            .filter(|limit| limit.scope == Scope::Section);
        for limit in own_limits {
            limit.counter = used.allocate(self.lines, limit.origin.clone(), UPWARDS, "");
        }
        self.upstream.insert(&frontend.name, vec![(&[], used)]);
        self.sections
            .insert(&frontend.name, SectionCounters { own, limits });
    }

    /// Allocates the counters for the host policies of either the admin or the teams.
    fn allocate_frontend_limits(&mut self, frontend: &'a Frontend, is_of_team: bool) {
        let section = self.sections.get_mut(frontend.name.as_str());
        let limits = section.into_iter().flat_map(|section| &mut section.limits);
        for limit in
            limits.filter(|limit| limit.scope != Scope::Section && limit.is_of_team == is_of_team)
        {
            let entrance = (frontend.name.as_str(), limit.hosts);
            let mut used = used_at(&self.upstream, entrance);
            used.merge(&used_at(&self.downstream, entrance));
            limit.counter = used.allocate(self.lines, limit.origin.clone(), UPWARDS, "");
            // Routes see the host that the frontend's `request_headers` set.
            let hosts = if frontend.request_headers.changes_host() {
                &[]
            } else {
                limit.hosts
            };
            self.upstream
                .entry(&frontend.name)
                .or_default()
                .push((hosts, StickyCounters::of(limit)));
        }
    }

    fn add_backend(
        &mut self,
        index: usize,
        backend: &'a Backend,
        routes: Option<&TaggedRoutes<'a>>,
    ) {
        let is_resilient = resilience::needs_counter(&self.spec.resilience(backend));
        if !is_resilient
            && backend.rate_limits.is_empty()
            && backend.raw.is_empty()
            && routes.is_none()
        {
            return;
        }
        let path = format!("backends[{index}]");
        let entrances = self
            .entrances
            .remove(backend.name.as_str())
            .unwrap_or_default();
        let mut local = StickyCounters::default();
        local.reserve_raw("the backend's `raw`", &backend.raw);
        if self.spec.raw.as_deref().is_some_and(selects_backend) {
            local.reserve_raw("the top-level `raw`", self.spec.raw.as_slice());
        }
        let mut used = local.clone();
        for entrance in &entrances {
            used.merge(&used_at(&self.upstream, *entrance));
        }

        let alternative = ", or set `retries: {on: [connect]}` on this backend";
        let own = is_resilient
            .then(|| used.allocate(self.lines, path.clone(), DOWNWARDS, alternative))
            .flatten();
        local.reserve(own, &path);
        let mut limits = Limit::for_backend(&path, backend);
        for limit in &mut limits {
            limit.counter = used.allocate(self.lines, limit.origin.clone(), DOWNWARDS, "");
            local.merge(&StickyCounters::of(limit));
        }
        let route_limits = routes
            .map(|routes| self.allocate_route_limits(routes, &local))
            .unwrap_or_default();
        if backend.part.is_none() {
            let own_usage = entrances
                .into_iter()
                .map(|entrance| (entrance, local.clone()));
            let route_usage = route_limits
                .iter()
                .map(|limit| ((limit.owner, limit.hosts), StickyCounters::of(limit)));
            for ((frontend, hosts), counters) in own_usage.chain(route_usage) {
                self.downstream
                    .entry(frontend)
                    .or_default()
                    .push((hosts, counters));
            }
        }
        limits.extend(route_limits);
        self.sections
            .insert(&backend.name, SectionCounters { own, limits });
    }

    /// Allocates the counters of the `routes` to a backend that uses the counters `local` for all requests.
    fn allocate_route_limits(
        &mut self,
        routes: &TaggedRoutes<'a>,
        local: &StickyCounters,
    ) -> Vec<Limit<'a>> {
        let mut limits = Limit::for_routes(routes);
        for route_limits in limits.chunk_by_mut(|a, b| a.scope == b.scope) {
            let mut used = local.clone();
            for limit in route_limits {
                used.merge(&used_at(&self.upstream, (limit.owner, limit.hosts)));
                limit.counter = used.allocate(self.lines, limit.origin.clone(), DOWNWARDS, "");
            }
        }
        limits
    }
}

fn selects_backend(raw: &str) -> bool {
    raw.contains("use_backend") || raw.contains("default_backend")
}

impl StickyCounters {
    fn of(limit: &Limit<'_>) -> Self {
        let mut used = Self::default();
        used.reserve(limit.counter, &limit.origin);
        used
    }

    fn reserve(&mut self, counter: Option<StickyCounter>, field: &str) {
        if let Some(counter) = counter {
            self.0[counter] = Some(field.to_owned());
        }
    }

    fn reserve_raw(&mut self, field: &str, raw: &[String]) {
        let is_mentioned = |name| raw.iter().any(|text| text.contains(name));
        self.merge(&Self(
            NAMES.map(|name| is_mentioned(name).then(|| field.to_owned())),
        ));
    }

    fn merge(&mut self, other: &Self) {
        for (user, other_user) in self.0.iter_mut().zip(&other.0) {
            if user.is_none() {
                user.clone_from(other_user);
            }
        }
    }

    /// Assigns the first free counter in `order` to `field`. If none is free, reports which fields use them.
    fn allocate(
        &mut self,
        lines: &mut Lines,
        field: String,
        order: [StickyCounter; 3],
        alternative: &str,
    ) -> Option<StickyCounter> {
        let free = order.into_iter().find(|counter| self.0[*counter].is_none());
        if let Some(counter) = free {
            self.0[counter] = Some(field);
        } else {
            let users = NAMES.iter().zip(self.0.iter().flatten());
            let users = Vec::from_iter(users.map(|(name, user)| format!("{name} by {user}")));
            let message = format!(
                "this needs one of HAProxy's three sticky counters, but all are in use ({}): remove one of those \
                 settings{alternative}",
                users.join(", ")
            );
            lines.report_error(&field, message);
        }
        free
    }
}
