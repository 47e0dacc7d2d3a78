//! Keeps a backend's static servers in service when a new spec replaces them with discovery sources.
//!
//! A source has no servers until it is first polled. The static servers are therefore copied into the endpoints
//! document before the new spec is written. The copies are removed once all sources have responded.

use std::collections::BTreeSet;
use std::future::ready;

use hafleet_model::endpoints::{Endpoint, STATIC_SOURCE};
use hafleet_model::spec::Backend;
use hafleet_model::{Endpoints, Spec};
use hafleet_state::Fleet;

/// Copies the static servers that the new spec, `text`, replaces with discovery. A failure is only logged.
pub(crate) async fn retain_static_servers(fleet: &Fleet, text: &str, author: &str) {
    let (Some(before), Ok(after)) = (fleet.specs.newest(), fleet.specs.read_text(text)) else {
        return;
    };
    let copied = fleet.endpoints.rewrite(author, |newest| {
        ready(with_static_servers(
            &before.spec,
            &after.spec,
            &newest.readable.endpoints,
        ))
    });
    if let Err(reason) = copied.await {
        tracing::warn!(
            reason,
            "failed to keep static servers in service until discovery responds"
        );
    }
}

/// Returns `endpoints` plus the static servers that discovery replaces, or `None` if there is nothing to copy.
fn with_static_servers(before: &Spec, after: &Spec, endpoints: &Endpoints) -> Option<Endpoints> {
    let copies = after.backends.iter().filter_map(|backend| {
        let existing = endpoints.for_backend(&backend.name);
        // No copies are needed if the backend has no discovery sources, or if a source has already found servers.
        if backend.sources.is_empty()
            || existing
                .iter()
                .any(|endpoint| endpoint.source != STATIC_SOURCE)
        {
            return None;
        }
        let old = before
            .backends
            .iter()
            .find(|old| old.name == backend.name)?;
        let copies = removed_servers(old, backend);
        let is_new = !copies.is_empty() && copies != existing;
        is_new.then(|| (backend.name.clone(), copies))
    });
    let copies: Vec<_> = copies.collect();
    // Most specs replace no static servers, so avoid cloning the endpoints, which may be large.
    if copies.is_empty() {
        return None;
    }
    let mut desired = endpoints.clone();
    desired.backends.extend(copies);
    Some(desired)
}

/// Returns an endpoint for each server that `after` no longer lists. Omits backup servers and servers with a DNS name.
fn removed_servers(before: &Backend, after: &Backend) -> Vec<Endpoint> {
    let remaining: BTreeSet<_> = after.servers.iter().map(|server| &server.name).collect();
    let servers = before.servers.iter();
    let removed = servers.filter(|server| !server.backup && !remaining.contains(&server.name));
    let mut copies: Vec<_> = removed
        .filter_map(|server| {
            Some(Endpoint {
                name: server.name.clone(),
                address: server.address.parse().ok()?,
                port: server.port,
                weight: server.weight,
                zone: server.zone.clone(),
                source: STATIC_SOURCE.to_owned(),
            })
        })
        .collect();
    copies.sort();
    copies
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec;

    use super::*;

    fn spec_with_backend(backend: &str) -> Spec {
        let text = format!("version: 1\nbackends: [{{name: app, {backend}}}]");
        spec::load(&text).unwrap().spec
    }

    fn names(endpoints: &Endpoints) -> Vec<&str> {
        let servers = endpoints.for_backend("app").iter();
        servers.map(|server| server.name.as_str()).collect()
    }

    #[test]
    fn replaced_static_servers_are_copied_once() {
        let static_spec = spec_with_backend(
            "servers: [{name: b, address: 192.0.2.2, port: 80}, {name: a, address: 192.0.2.1, port: 80}, \
             {name: spare, address: 192.0.2.3, port: 80, backup: true}]",
        );
        let source = "sources: [{file: {path: /etc/app.json}}]";
        let no_endpoints = Endpoints::default();
        let copied =
            with_static_servers(&static_spec, &spec_with_backend(source), &no_endpoints).unwrap();
        assert_eq!(names(&copied), ["a", "b"]);
        assert_eq!(
            with_static_servers(&static_spec, &spec_with_backend(source), &copied),
            None
        );

        let mixed = format!("servers: [{{name: a, address: 192.0.2.1, port: 80}}], {source}");
        let copied =
            with_static_servers(&static_spec, &spec_with_backend(&mixed), &no_endpoints).unwrap();
        assert_eq!(names(&copied), ["b"]);
    }

    #[test]
    fn nothing_is_copied_unless_discovery_replaces_servers() {
        let static_spec = spec_with_backend("servers: [{name: a, address: 192.0.2.1, port: 80}]");
        let no_endpoints = Endpoints::default();
        assert_eq!(
            with_static_servers(
                &static_spec,
                &spec_with_backend("servers: []"),
                &no_endpoints
            ),
            None
        );
        let source = spec_with_backend("sources: [{file: {path: /etc/app.json}}]");
        assert_eq!(with_static_servers(&source, &source, &no_endpoints), None);
        // A source has already discovered servers.
        let mut discovered = with_static_servers(&static_spec, &source, &no_endpoints).unwrap();
        for server in discovered.backends.values_mut().flatten() {
            server.source = "file".to_owned();
        }
        assert_eq!(
            with_static_servers(&static_spec, &source, &discovered),
            None
        );
    }
}
