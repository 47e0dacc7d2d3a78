//! Determines which discovery queries a spec needs, and which backend uses each query. A backend is defined either in
//! the spec or as a [service](crate::services) in etcd.

use std::collections::BTreeSet;

use hafleet_model::Spec;
use hafleet_model::endpoints::{Service, skipped_services};
use hafleet_model::spec::{DnsSource, ServicesSource, Source};

use crate::query::Query;

/// The association of a backend with one of its sources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SourceBinding {
    pub(crate) backend: String,
    pub(crate) query: Query,
    /// The source's settings in the spec, which control how the response is mapped to servers.
    pub(crate) source: Source,
}

/// Returns the bindings of the spec's backends in spec order, followed by those of the etcd services.
pub(crate) fn source_bindings(
    spec: &Spec,
    services: &[Service],
    fleet: &str,
) -> Vec<SourceBinding> {
    let from_spec = spec.backends.iter().flat_map(|backend| {
        backend.sources.iter().map(|source| SourceBinding {
            backend: backend.name.clone(),
            query: Query::from_source(source, &backend.name, spec, fleet),
            source: source.clone(),
        })
    });
    let from_services = usable_services(spec, services)
        .into_iter()
        .filter_map(|service| {
            let source = Source::Dns(dns_source(spec.discovery.services.as_ref()?, service)?);
            Some(SourceBinding {
                backend: service.name.clone(),
                query: Query::from_source(&source, &service.name, spec, fleet),
                source,
            })
        });
    from_spec.chain(from_services).collect()
}

pub(crate) fn queries(spec: &Spec, services: &[Service], fleet: &str) -> BTreeSet<Query> {
    let bindings = source_bindings(spec, services, fleet).into_iter();
    bindings
        .map(|binding| binding.query)
        .chain(Query::for_services(spec))
        .collect()
}

/// Returns the services that can become backends. For example, a service is skipped if a spec backend has its name.
pub(crate) fn usable_services<'s>(spec: &Spec, services: &'s [Service]) -> Vec<&'s Service> {
    let skipped = skipped_services(spec, services);
    let is_usable = |name: &str| {
        skipped
            .iter()
            .all(|skipped_service| skipped_service.service != name)
    };
    services
        .iter()
        .filter(|service| is_usable(&service.name))
        .collect()
}

/// Returns the DNS source for a service's servers, or `None` if the service lists its servers in `upstreams`.
fn dns_source(source: &ServicesSource, service: &Service) -> Option<DnsSource> {
    service.upstreams.is_empty().then(|| DnsSource {
        name: format!(
            "{}{}",
            service.name,
            source.domain_suffix.as_deref().unwrap_or_default()
        ),
        record: source.record,
        port: Some(service.port),
        weight: None,
        resolvers: source.resolvers.clone(),
        loopback: source.loopback,
    })
}
