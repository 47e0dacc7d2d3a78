//! The change of a backend from servers in the spec to sources. A source that was not asked yet has no servers, and the backend must
//! not be empty meanwhile. So copies of the old servers stand among the endpoints before the new spec is written. They go when all
//! sources have answered.

use std::collections::BTreeSet;
use std::future::ready;

use hafleet_model::endpoints::{Endpoint, OF_SPEC};
use hafleet_model::spec::Backend;
use hafleet_model::{Endpoints, Spec};
use hafleet_state::Fleet;

/// Copies the static servers that the spec `text` leaves to discovery into the endpoints. A failure does not stop the commit.
pub(crate) async fn keep_serving(fleet: &Fleet, text: &str, author: &str) {
    let (Some(before), Ok(after)) = (fleet.specs.newest(), fleet.specs.read_text(text)) else {
        return;
    };
    let copied = fleet.endpoints.rewrite(author, |newest| {
        ready(with_servers_of(
            &before.spec,
            &after.spec,
            &newest.found.endpoints,
        ))
    });
    if let Err(reason) = copied.await {
        tracing::warn!(
            reason,
            "failed to keep static servers in service until discovery responds"
        );
    }
}

/// `endpoints` with copies of the servers that would go; none where nothing has to be copied.
fn with_servers_of(before: &Spec, after: &Spec, endpoints: &Endpoints) -> Option<Endpoints> {
    let copies = after.backends.iter().filter_map(|backend| {
        let there = endpoints.of(&backend.name);
        if backend.sources.is_empty() || there.iter().any(|one| one.source != OF_SPEC) {
            return None;
        }
        let old = before
            .backends
            .iter()
            .find(|old| old.name == backend.name)?;
        let copies = leaving(old, backend);
        let is_new = !copies.is_empty() && copies != there;
        is_new.then(|| (backend.name.clone(), copies))
    });
    let copies: Vec<_> = copies.collect();
    // Most specs leave nothing to sources, and there may be many endpoints.
    if copies.is_empty() {
        return None;
    }
    let mut wanted = endpoints.clone();
    wanted.backends.extend(copies);
    Some(wanted)
}

/// The servers that `after` does not list any more, as endpoints. One by host name has no address here, and goes.
fn leaving(before: &Backend, after: &Backend) -> Vec<Endpoint> {
    let staying: BTreeSet<_> = after.servers.iter().map(|server| &server.name).collect();
    let servers = before.servers.iter();
    let leaving = servers.filter(|server| !server.backup && !staying.contains(&server.name));
    let mut copies: Vec<_> = leaving
        .filter_map(|server| {
            Some(Endpoint {
                name: server.name.clone(),
                address: server.address.parse().ok()?,
                port: server.port,
                weight: server.weight,
                zone: None,
                source: OF_SPEC.to_owned(),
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

    fn read(backend: &str) -> Spec {
        let text = format!("version: 1\nbackends: [{{name: app, {backend}}}]");
        spec::load(&text).unwrap().spec
    }

    fn names(endpoints: &Endpoints) -> Vec<&str> {
        let servers = endpoints.of("app").iter();
        servers.map(|server| server.name.as_str()).collect()
    }

    #[test]
    fn what_a_source_takes_the_place_of_is_copied_once() {
        let own = read(
            "servers: [{name: b, address: 192.0.2.2, port: 80}, {name: a, address: 192.0.2.1, port: 80}, \
             {name: spare, address: 192.0.2.3, port: 80, backup: true}]",
        );
        let source = "sources: [{file: {path: /etc/app.json}}]";
        let found = Endpoints::default();
        let copied = with_servers_of(&own, &read(source), &found).unwrap();
        assert_eq!(names(&copied), ["a", "b"]);
        assert_eq!(with_servers_of(&own, &read(source), &copied), None);

        let beside = format!("servers: [{{name: a, address: 192.0.2.1, port: 80}}], {source}");
        let copied = with_servers_of(&own, &read(&beside), &found).unwrap();
        assert_eq!(names(&copied), ["b"]);
    }

    #[test]
    fn nothing_is_copied_where_nothing_would_be_missed() {
        let own = read("servers: [{name: a, address: 192.0.2.1, port: 80}]");
        let found = Endpoints::default();
        assert_eq!(with_servers_of(&own, &read("servers: []"), &found), None);
        let source = read("sources: [{file: {path: /etc/app.json}}]");
        assert_eq!(with_servers_of(&source, &source, &found), None);
        // Another source has found some already.
        let mut found = with_servers_of(&own, &source, &found).unwrap();
        for server in found.backends.values_mut().flatten() {
            server.source = "file".to_owned();
        }
        assert_eq!(with_servers_of(&own, &source, &found), None);
    }
}
