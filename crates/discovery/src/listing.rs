//! Determines which servers one source lists for one backend.
//!
//! Only a response changes them. Until this leader has one, they come from the source's record in the endpoints.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use hafleet_model::endpoints::{Endpoint, Service, SourceRecord, sanitize_name};
use hafleet_model::spec::{Server, Source};

use crate::address_policy::AddressPolicy;
use crate::bindings::{DOCKER_SOURCE_PREFIX, DiscoveredBackend, Origin, SERVICES, SourceBinding};
use crate::evaluation::{Evaluation, Inputs};
use crate::mapping::{self, MappedServers};
use crate::query::Query;
use crate::response::SourceResponse;

/// The servers of one source of a backend, without those at forbidden addresses.
pub(crate) struct Listing<'a> {
    pub(crate) binding: &'a SourceBinding<'a>,
    /// The servers that the source lists.
    pub(crate) servers: Vec<Endpoint>,
    /// The servers in the source's previous record, including those whose removal was deferred.
    pub(crate) recorded: Vec<Endpoint>,
    /// Whether `recorded` dates from before a period in which the source was unused.
    was_remembered: bool,
    /// The remembered servers that may be gone by now. The first response removes them without confirmation.
    pub(crate) unguarded: BTreeSet<SocketAddr>,
    pub(crate) knowledge: Knowledge,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Knowledge {
    /// This leader has received a response.
    Response,
    /// Only an earlier leader has received a response.
    Record,
    /// The source has never responded, and this leader's first attempt is still in progress.
    Pending,
    /// The source has never responded, and there is no response to wait for.
    Failed,
}

/// The backend for which sources are listed.
pub(crate) struct ListingContext<'a> {
    pub(crate) backend: &'a DiscoveredBackend<'a>,
    pub(crate) policy: AddressPolicy<'a>,
    /// The servers that the backend has now.
    pub(crate) in_use: Vec<Endpoint>,
    pub(crate) inputs: Inputs<'a>,
}

impl<'a> ListingContext<'a> {
    pub(crate) fn list(
        &self,
        binding: &'a SourceBinding<'a>,
        evaluation: &mut Evaluation,
    ) -> Listing<'a> {
        let states = self.inputs.states;
        let state = states.by_query.get(&binding.query);
        let error = state.and_then(|state| state.error.as_ref());
        if let Some((_, error)) = error {
            evaluation
                .errors
                .insert(binding.id.clone(), error.to_string());
        }
        let record = self.inputs.previous.sources.get(&binding.id);
        let implied_record = record.map_or_else(|| self.implied_record(binding), |_| None);
        let record = record.or(implied_record.as_ref());
        let was_remembered = record.is_some_and(|record| record.is_remembered);
        let last_listed =
            record.map_or_else(Vec::new, |record| self.policy.usable(&record.servers));
        let deferred = record.map_or_else(Vec::new, |record| self.policy.usable(&record.deferred));

        let mut read = |name: &str, response: &SourceResponse, source: &Source| {
            evaluation.record_skipped(name, response.skipped.iter().cloned());
            let mapped = mapping::to_endpoints(source, self.backend.name, name, &response.servers);
            self.allowed(binding, name, mapped, evaluation)
        };
        let listed = match &binding.origin {
            Origin::Source(source) if binding.query == Query::Docker => {
                let (mut servers, mut reported) = (Vec::new(), BTreeSet::new());
                for (node, state) in &states.containers {
                    let name = format!("{DOCKER_SOURCE_PREFIX}{node}");
                    if let Some(response) = state.response() {
                        servers.extend(read(&name, response, source));
                        reported.insert(name);
                    }
                }
                // A node that has not reported to this leader keeps its recorded containers.
                let unreported = last_listed.iter();
                let unreported = unreported.filter(|server| !reported.contains(&server.source));
                servers.extend(unreported.filter(|_| !was_remembered).cloned());
                (!reported.is_empty()).then_some(servers)
            }
            Origin::Source(source) => {
                let response = states.response(&binding.query);
                response.map(|response| read(&binding.name, response, source))
            }
            Origin::Upstreams(service) => {
                Some(self.allowed(binding, &binding.name, upstreams(service), evaluation))
            }
        };

        let knowledge = match (&listed, record) {
            (Some(_), _) => Knowledge::Response,
            (None, Some(_)) => Knowledge::Record,
            // The fleet may have no Docker engine at all.
            (None, None) if error.is_some() || binding.query == Query::Docker => Knowledge::Failed,
            (None, None) => Knowledge::Pending,
        };
        let was_unused = was_remembered && !self.inputs.specs.superseded.has_source(&binding.id);
        let unguarded = match was_unused {
            true => &addresses(&last_listed) - &self.inherited_addresses(),
            false => BTreeSet::new(),
        };
        Listing {
            binding,
            unguarded,
            recorded: [&last_listed[..], &deferred].concat(),
            servers: listed.unwrap_or(last_listed),
            was_remembered,
            knowledge,
        }
    }

    /// If this backend is part of a proposed spec, returns the servers of the backends that it may replace: the one with
    /// its name, and those that the spec removes. These servers are in service now, so they cannot be outdated.
    fn inherited_addresses(&self) -> BTreeSet<SocketAddr> {
        let DiscoveredBackend { name, spec, .. } = self.backend;
        let (committed, previous) = (&self.inputs.specs.committed, self.inputs.previous);
        if std::ptr::eq(*spec, committed) {
            return BTreeSet::new();
        }
        let remaining: BTreeSet<_> = spec.backends.iter().map(|backend| &backend.name).collect();
        let backends = committed.backends.iter();
        let replaced = backends.filter(|old| old.name == *name || !remaining.contains(&old.name));
        addresses(replaced.flat_map(|old| previous.for_backend(&old.name)))
    }

    /// Derives the record of `binding` from the backend's servers, if an agent before 0.5.0 has written those.
    fn implied_record(&self, binding: &SourceBinding<'_>) -> Option<SourceRecord> {
        let backend = self.backend;
        // The servers name only their query. If several sources share it, they are attributed to the first.
        let mut bindings = backend.bindings.iter();
        let first = bindings.find(|other| other.query == binding.query)?;
        let has_records = self
            .inputs
            .previous
            .backend_sources
            .contains_key(&backend.label);
        if has_records || first.id != binding.id {
            return None;
        }
        let listed = self.inputs.previous.for_backend(&backend.label).iter();
        let servers: Vec<_> = listed
            .filter(|server| binding.has_discovered(server))
            .cloned()
            .collect();
        (!servers.is_empty()).then(|| SourceRecord {
            servers,
            ..SourceRecord::default()
        })
    }

    /// Returns the servers in `mapped` that the backend may use. Records the others as skipped, under `source_name`.
    fn allowed(
        &self,
        binding: &SourceBinding<'_>,
        source_name: &str,
        mut mapped: MappedServers,
        evaluation: &mut Evaluation,
    ) -> Vec<Endpoint> {
        let rejected = self.policy.enforce(&mut mapped, binding.allows_loopback);
        evaluation.rejected.extend(rejected);
        evaluation.record_skipped(source_name, mapped.skipped);
        mapped.endpoints
    }

    /// Returns the servers that Kubernetes lists for `binding`, but reports as not ready.
    pub(crate) fn unready(&self, binding: &SourceBinding<'_>) -> Vec<Endpoint> {
        let response = self.inputs.states.response(&binding.query);
        let (Some(source), Some(response)) = (binding.source(), response) else {
            return Vec::new();
        };
        let mut mapped =
            mapping::to_endpoints(source, self.backend.name, &binding.name, &response.unready);
        self.policy.enforce(&mut mapped, binding.allows_loopback);
        mapped.endpoints
    }
}

impl Listing<'_> {
    pub(crate) fn has_responded(&self) -> bool {
        matches!(self.knowledge, Knowledge::Response | Knowledge::Record)
    }

    /// Returns whether `servers` are remembered from an earlier use of the source.
    pub(crate) fn is_remembered(&self) -> bool {
        self.was_remembered && self.knowledge == Knowledge::Record
    }

    /// Returns the source's new record, or `None` if it has never responded. `in_use` holds the addresses of the
    /// backend's new servers, and `newcomers` those that are replacing deferred servers.
    pub(crate) fn into_record(
        self,
        in_use: &BTreeSet<SocketAddr>,
        newcomers: &BTreeSet<SocketAddr>,
    ) -> Option<SourceRecord> {
        if !self.has_responded() {
            return None;
        }
        let is_deferred = |server: &Endpoint| {
            let address = server.socket_addr();
            in_use.contains(&address) && !self.unguarded.contains(&address)
        };
        let listed = self.servers.iter().map(Endpoint::socket_addr);
        Some(SourceRecord {
            is_remembered: self.is_remembered(),
            newcomers: listed
                .filter(|address| newcomers.contains(address))
                .collect(),
            // `SourceRecord::extend` removes the servers that are still listed.
            deferred: self.recorded.into_iter().filter(is_deferred).collect(),
            servers: self.servers,

            ..SourceRecord::default()
        })
    }
}

pub(crate) fn addresses<'e>(
    servers: impl IntoIterator<Item = &'e Endpoint>,
) -> BTreeSet<SocketAddr> {
    servers.into_iter().map(Endpoint::socket_addr).collect()
}

fn upstreams(service: &Service) -> MappedServers {
    let upstreams = service.upstreams.iter().map(|upstream| Endpoint {
        name: sanitize_name(&upstream.to_string()),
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
