//! Pure functions that compare current and desired endpoints. A *service* is a backend that is defined in etcd.

use std::collections::BTreeSet;

use hafleet_kit::abridged;
use hafleet_model::Endpoints;
use hafleet_model::endpoints::{Service, ServiceKind};
use hafleet_model::secrets::CertificateName;

/// Reverts each service whose certificate is in `missing` to its definition in `before`. Drops such a service if
/// `before` does not have it.
pub fn revert_services_missing_certs(
    mut endpoints: Endpoints,
    missing: &BTreeSet<CertificateName>,
    before: &Endpoints,
) -> Endpoints {
    let lacks_certificate = |service: &Service| match &service.kind {
        ServiceKind::Http { certificate, .. } => certificate
            .as_deref()
            .is_some_and(|name| missing.iter().any(|candidate| candidate.as_str() == name)),
        ServiceKind::Tcp { .. } => false,
    };
    let revert = |service: Service| match lacks_certificate(&service) {
        true => before
            .services
            .iter()
            .find(|previous| previous.name == service.name)
            .cloned(),
        false => Some(service),
    };
    endpoints.services = endpoints.services.into_iter().filter_map(revert).collect();
    let mut records = endpoints.sources.values_mut();
    if let Some(record) =
        records.find(|record| !record.is_remembered && !record.services.is_empty())
    {
        record.services.clone_from(&endpoints.services);
    }
    endpoints
}

const MAX_LISTED_BACKENDS: usize = 5;

/// Summarizes the added and removed servers per backend, such as `app +2 -1`.
pub(crate) fn summarize_change(before: &Endpoints, after: &Endpoints) -> String {
    let names: BTreeSet<_> = before
        .backends
        .keys()
        .chain(after.backends.keys())
        .collect();
    let mut parts = Vec::new();
    for name in names {
        let (old, new) = (before.for_backend(name), after.for_backend(name));
        let old_names: BTreeSet<_> = old.iter().map(|server| &server.name).collect();
        let new_names: BTreeSet<_> = new.iter().map(|server| &server.name).collect();
        let added = new_names.difference(&old_names).count();
        let removed = old_names.difference(&new_names).count();
        if old != new {
            parts.push(format!("{name} +{added} -{removed}"));
        }
    }
    if before.services != after.services {
        parts.push(format!("{} services", after.services.len()));
    }
    abridged(parts, MAX_LISTED_BACKENDS)
}

#[cfg(test)]
#[path = "endpoints_diff_tests.rs"]
mod tests;
