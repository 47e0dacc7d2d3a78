//! Determines the backends that discovery provides servers for, and the queries that each of them needs. A backend is
//! defined either in a spec or as a [service](crate::services) in etcd.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_model::Spec;
use hafleet_model::endpoints::{Endpoint, Service, SourceId, skipped_services};
use hafleet_model::spec::{Backend, DnsSource, HealthCheck, Server, Source};

use crate::query::Query;

/// A reserved name with two uses:
///
/// - In place of a backend name, it identifies the list of all services. That list has its own removal guard.
/// - In `Endpoint::source`, it marks a server as an *upstream*: an address that a service lists in etcd.
pub const SERVICES: &str = "services";

/// Each node has its own Docker source, whose name is this prefix followed by the node's ID.
pub(crate) const DOCKER_SOURCE_PREFIX: &str = "docker ";

/// The specs whose sources are read.
#[derive(Debug, Default)]
pub(crate) struct Specs {
    /// The fleet's spec. Its `discovery` section applies to all backends.
    pub(crate) committed: Spec,
    /// The proposed specs and a rollout's candidate.
    pub(crate) upcoming: Vec<Spec>,
    pub(crate) superseded: SupersededSpecs,
}

/// The superseded specs that some nodes may still run.
#[derive(Debug, Default)]
pub(crate) struct SupersededSpecs {
    specs: Vec<Spec>,
    sources: BTreeSet<SourceId>,
}

impl SupersededSpecs {
    pub(crate) fn new(specs: Vec<Spec>) -> Self {
        let sources = specs.iter().flat_map(SourceId::of_backends).collect();
        Self { specs, sources }
    }

    pub(crate) fn has_source(&self, id: &SourceId) -> bool {
        self.sources.contains(id)
    }
}

/// A backend that has sources.
pub(crate) struct DiscoveredBackend<'a> {
    pub(crate) name: &'a str,
    /// The name, followed by a number if an earlier spec has a backend with that name but other sources.
    pub(crate) label: String,
    pub(crate) spec: &'a Spec,
    /// `None` for a service.
    pub(crate) definition: Option<&'a Backend>,
    pub(crate) bindings: Vec<SourceBinding<'a>>,
}

/// One source of a backend.
pub(crate) struct SourceBinding<'a> {
    pub(crate) id: SourceId,
    pub(crate) query: Query,
    /// The query's name, as it appears in `Endpoint::source` and the status.
    pub(crate) name: String,
    pub(crate) origin: Origin<'a>,
    pub(crate) allows_loopback: bool,
}

pub(crate) enum Origin<'a> {
    /// The servers in the query's response, mapped with these settings.
    Source(Box<Source>),
    /// The upstreams of this service.
    Upstreams(&'a Service),
}

impl DiscoveredBackend<'_> {
    pub(crate) fn source_ids(&self) -> Vec<SourceId> {
        let bindings = self.bindings.iter();
        bindings.map(|binding| binding.id.clone()).collect()
    }

    pub(crate) fn health_check(&self) -> Option<&HealthCheck> {
        self.definition?.health_check.as_ref()
    }

    /// Returns the static servers that get requests while other servers are up.
    pub(crate) fn active_static_servers(&self) -> impl Iterator<Item = &Arc<Server>> {
        let servers = self
            .definition
            .iter()
            .flat_map(|definition| &definition.servers);
        servers.filter(|server| server.weight > 0 && !server.backup)
    }

    pub(crate) fn has_active_static_server(&self) -> bool {
        self.active_static_servers().next().is_some()
    }

    /// Returns whether the endpoints list this backend's servers under its name. Otherwise, nodes compose that list
    /// from the records of its sources.
    pub(crate) fn owns_name(&self) -> bool {
        self.label == self.name
    }
}

impl SourceBinding<'_> {
    fn new(id: SourceId, query: Query, source: Source) -> Self {
        Self {
            id,
            name: query.to_string(),
            query,
            allows_loopback: source.allows_loopback(),
            origin: Origin::Source(Box::new(source)),
        }
    }

    pub(crate) fn source(&self) -> Option<&Source> {
        match &self.origin {
            Origin::Source(source) => Some(source),
            Origin::Upstreams(_) => None,
        }
    }

    /// Returns whether `endpoint` comes from this binding's query.
    pub(crate) fn has_discovered(&self, endpoint: &Endpoint) -> bool {
        match self.query {
            Query::Docker => endpoint.source.starts_with(DOCKER_SOURCE_PREFIX),
            Query::Services(_) => endpoint.source == SERVICES,
            _ => endpoint.source == self.name,
        }
    }
}

/// Returns the backends of the committed spec, then those of the usable `services`, and then those backends of the
/// other specs that add a name or a source.
pub(crate) fn discovered_backends<'a>(
    specs: &'a Specs,
    services: &'a [Service],
    fleet: &str,
) -> Vec<DiscoveredBackend<'a>> {
    let spec = &specs.committed;
    let mut backends: Vec<_> = spec_backends(spec, fleet).collect();
    let skipped = skipped_services(spec, services);
    let is_usable = |service: &&Service| skipped.iter().all(|item| item.service != service.name);
    let usable = services.iter().filter(is_usable);
    backends.extend(usable.filter_map(|service| service_backend(spec, service, fleet)));
    if specs.upcoming.is_empty() && specs.superseded.specs.is_empty() {
        return backends;
    }

    let mut names: BTreeSet<_> = backends.iter().map(|backend| backend.name).collect();
    let mut ids: BTreeSet<_> = backends
        .iter()
        .flat_map(DiscoveredBackend::source_ids)
        .collect();
    let others = specs.upcoming.iter().chain(&specs.superseded.specs);
    for (other, number) in others.zip(2..) {
        for mut backend in spec_backends(other, fleet) {
            let id_count = ids.len();
            ids.extend(backend.source_ids());
            if names.insert(backend.name) {
                backends.push(backend);
            } else if ids.len() > id_count {
                backend.label = format!("{}#{number}", backend.name);
                backends.push(backend);
            }
        }
    }
    backends
}

fn spec_backends<'a>(spec: &'a Spec, fleet: &str) -> impl Iterator<Item = DiscoveredBackend<'a>> {
    let backends = spec.backends.iter();
    let backends = backends.filter(|backend| !backend.sources.is_empty());
    backends.map(move |backend| {
        let sources = backend.sources.iter();
        let bindings = sources.zip(SourceId::of_backend(spec, backend));
        let bindings = bindings.map(|(source, id)| {
            let query = Query::from_source(source, &backend.name, spec, fleet);
            SourceBinding::new(id, query, source.clone())
        });
        DiscoveredBackend {
            name: &backend.name,
            label: backend.name.clone(),
            spec,
            definition: Some(backend),
            bindings: bindings.collect(),
        }
    })
}

/// Returns the backend for `service`. Its servers are its upstreams or, if it has none, the addresses of its DNS name.
fn service_backend<'a>(
    spec: &'a Spec,
    service: &'a Service,
    fleet: &str,
) -> Option<DiscoveredBackend<'a>> {
    let settings = spec.discovery.services.as_ref()?;
    let id = SourceId::of_service(spec, &service.name);
    let binding = if service.upstreams.is_empty() {
        let suffix = settings.domain_suffix.as_deref().unwrap_or_default();
        let source = Source::Dns(DnsSource {
            name: format!("{}{suffix}", service.name),
            record: settings.record,
            port: Some(service.port),
            weight: None,
            resolvers: settings.resolvers.clone(),
            loopback: settings.loopback,
        });
        let query = Query::from_source(&source, &service.name, spec, fleet);
        SourceBinding::new(id, query, source)
    } else {
        let query = Query::for_services(spec)?;
        SourceBinding {
            id,
            name: query.to_string(),
            query,
            origin: Origin::Upstreams(service),
            allows_loopback: settings.loopback,
        }
    };
    Some(DiscoveredBackend {
        name: &service.name,
        label: service.name.clone(),
        spec,
        definition: None,
        bindings: vec![binding],
    })
}
