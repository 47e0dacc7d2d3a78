//! Detects what a spec change takes out of service, so that the user can be asked to confirm it.

use std::collections::{BTreeSet, HashMap, HashSet};

use hafleet_haproxy_text::raw_binds;

use super::{Backend, Conditions, Server, Spec};
use crate::overrides::ServerPath;

/// Describes the ports, backends and DNS names that `before` serves and `after` does not.
///
/// Backends are not compared if either spec uses `template` or `haproxy_cfg`. Those fields hold HAProxy configuration
/// text, and this module does not parse the servers in that text.
pub fn service_losses(before: &Spec, after: &Spec) -> Vec<String> {
    let mut lost = Vec::new();
    if let (Some(old_ports), Some(new_ports)) = (listening_ports(before), listening_ports(after)) {
        let ports = old_ports.difference(&new_ports);
        lost.extend(ports.map(|port| format!("port {port}")));
    }
    lost.extend(lost_backends(before, after));
    let (old_names, new_names) = (dns_names(before), dns_names(after));
    let names = old_names.difference(&new_names);
    lost.extend(names.map(|name| format!("the DNS name {name}")));
    lost
}

/// Returns the listening ports, or `None` if the spec generates `haproxy.cfg` from its own Jinja `template`.
fn listening_ports(spec: &Spec) -> Option<BTreeSet<u16>> {
    if spec.template.is_some() {
        return None;
    }
    let mut ports = BTreeSet::new();
    for frontend in &spec.frontends {
        ports.extend(frontend.binds.iter().map(|bind| bind.port));
    }
    for balancer in &spec.load_balancers {
        ports.extend(balancer.listeners.iter().map(|listener| listener.port));
    }
    let frontend_raw = spec.frontends.iter().flat_map(|frontend| &frontend.raw);
    for text in frontend_raw.chain(&spec.raw).chain(&spec.haproxy_cfg) {
        for bind in raw_binds(text) {
            ports.extend(bind.ports);
        }
    }
    Some(ports)
}

fn dns_names(spec: &Spec) -> BTreeSet<&str> {
    let records = spec.dns.records.iter();
    let names = records.flat_map(|record| {
        let aliases = record.aliases.iter().map(|alias| alias.name.as_str());
        aliases.chain([record.name.as_str()])
    });
    names.collect()
}

/// Describes the backends of `before` that lose their traffic. A backend is not lost if a backend that `after` uses
/// has the same name, or has a server address or a discovery source in common with it.
fn lost_backends(before: &Spec, after: &Spec) -> Vec<String> {
    let has_unknown_servers = |spec: &Spec| spec.template.is_some() || spec.haproxy_cfg.is_some();
    if has_unknown_servers(before) || has_unknown_servers(after) {
        return Vec::new();
    }
    let remaining = backends_in_use(after);
    let names: HashSet<_> = remaining.iter().map(|backend| &backend.name).collect();
    let addresses: HashSet<_> = remaining
        .iter()
        .flat_map(|backend| active_addresses(backend))
        .collect();
    let survives = |backend: &&Backend| {
        names.contains(&backend.name)
            || !addresses.is_disjoint(&active_addresses(backend))
            || remaining.iter().any(|other| {
                let mut sources = backend.sources.iter();
                sources.any(|source| other.sources.contains(source))
            })
    };
    let lost = backends_in_use(before)
        .into_iter()
        .filter(|backend| !survives(backend));
    lost.map(|backend| format!("the servers of {}", backend.name))
        .collect()
}

/// Returns the backends that have servers, and that a frontend or raw configuration refers to.
fn backends_in_use(spec: &Spec) -> Vec<&Backend> {
    let referenced = referenced_backend_names(spec);
    spec.backends
        .iter()
        .filter(|backend| has_servers(backend) && referenced.contains(backend.name.as_str()))
        .collect()
}

fn referenced_backend_names(spec: &Spec) -> HashSet<&str> {
    let mut names: HashSet<&str> = HashSet::new();
    for frontend in &spec.frontends {
        names.extend(frontend.backends());
    }
    // Raw lines are not parsed: any word in them counts as a reference to the backend of that name.
    let frontend_raw = spec.frontends.iter().flat_map(|frontend| &frontend.raw);
    for text in frontend_raw.chain(&spec.raw) {
        names.extend(text.split_whitespace());
    }
    names
}

fn has_servers(backend: &Backend) -> bool {
    let mut raw_lines = backend.raw.iter().flat_map(|text| text.lines());
    !active_addresses(backend).is_empty()
        || !backend.sources.is_empty()
        || raw_lines.any(|line| line.trim_start().starts_with("server"))
}

/// Returns the address and port of each active server. A server is active if its weight is not 0.
fn active_addresses(backend: &Backend) -> HashSet<(&str, u16)> {
    let active_servers = backend.servers.iter().filter(|server| server.weight > 0);
    active_servers
        .map(|server| server_address(server))
        .collect()
}

fn server_address(server: &Server) -> (&str, u16) {
    (&server.address, server.port)
}

/// Returns the pairs of backends `(from, to)` for which a route selects `from` in `before`, and newly selects `to` in
/// `after`. A route is identified by its frontend and its conditions, and a default backend counts as a route.
pub fn switched_backends<'a>(before: &'a Spec, after: &'a Spec) -> BTreeSet<(&'a str, &'a str)> {
    let (old_routes, mut switches) = (backends_by_route(before), BTreeSet::new());
    for (route, new) in backends_by_route(after) {
        if let Some(old) = old_routes.get(&route) {
            for to in new.difference(old) {
                switches.extend(old.iter().map(|from| (*from, *to)));
            }
        }
    }
    switches
}

fn backends_by_route(spec: &Spec) -> HashMap<(&str, Conditions<'_>), BTreeSet<&str>> {
    let mut backends: HashMap<_, BTreeSet<_>> = HashMap::new();
    for frontend in &spec.frontends {
        let name = frontend.name.as_str();
        for route in &frontend.routes {
            let active = (route.backends()).filter(|backend| route.split.get(*backend) != Some(&0));
            backends
                .entry((name, route.conditions()))
                .or_default()
                .extend(active);
        }
        let default = backends.entry((name, Conditions::default())).or_default();
        default.extend(frontend.default_backend.as_deref());
    }
    backends
}

/// Returns the servers that `after` removes without replacement. If a backend gains a new active address, all its
/// removed servers count as replaced.
///
/// Skips a backend that has no active server left, because [`service_losses`] checks for lost backends.
pub fn removed_servers(before: &Spec, after: &Spec) -> Vec<ServerPath> {
    let new_backends: HashMap<_, _> = after
        .backends
        .iter()
        .map(|backend| (&backend.name, backend))
        .collect();
    let mut removed = Vec::new();
    for backend in &before.backends {
        let Some(new_backend) = new_backends.get(&backend.name) else {
            continue;
        };
        let still_active = active_addresses(new_backend);
        // Skip a backend that has no active server left, or that gains an active address.
        if still_active.is_empty() || !still_active.is_subset(&active_addresses(backend)) {
            continue;
        }
        let still_listed = new_backend.servers.iter();
        let still_listed: HashSet<_> = still_listed.map(|server| server_address(server)).collect();
        for server in &backend.servers {
            // An active server counts as removed if `after` deletes it or sets its weight to 0. A server that already
            // had weight 0 counts as removed only if `after` deletes it.
            let kept = if server.weight > 0 {
                &still_active
            } else {
                &still_listed
            };
            if !kept.contains(&server_address(server)) {
                removed.push(ServerPath {
                    backend: backend.name.clone(),
                    server: server.name.clone(),
                });
            }
        }
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::load;

    const BASE_SPEC: &str = "version: 1
frontends:
- {name: web, binds: [{port: 80}, {port: 443}], routes: [{path_prefix: /api, backend: api}], default_backend: app}
backends:
- {name: app, servers: [{name: s1, address: 192.0.2.1, port: 80}]}
- {name: api, servers: [{name: s1, address: 192.0.2.2, port: 80}, {name: s2, address: 192.0.2.3, port: 80}]}
- {name: spare, servers: [{name: s1, address: 192.0.2.4, port: 80}]}
dns: {records: [{zone: example.com, name: www.example.com, aliases: [{name: shop.example.com}]}]}
";

    const NONE: [&str; 0] = [];

    fn losses(after: &str) -> Vec<String> {
        let spec = |text| load(text).unwrap().spec;
        service_losses(&spec(BASE_SPEC), &spec(after))
    }

    #[test]
    fn removed_ports_backends_and_names_are_losses() {
        assert_eq!(
            losses("version: 1"),
            [
                "port 80",
                "port 443",
                "the servers of app",
                "the servers of api",
                "the DNS name shop.example.com",
                "the DNS name www.example.com"
            ]
        );
        // A backend is also lost if all its servers have weight 0, or if no route leads to it.
        let weight_0 = BASE_SPEC.replace("192.0.2.1, port: 80", "192.0.2.1, port: 80, weight: 0");
        assert_eq!(losses(&weight_0), ["the servers of app"]);
        let route = "routes: [{path_prefix: /api, backend: api}], ";
        assert_eq!(
            losses(&BASE_SPEC.replace(route, "")),
            ["the servers of api"]
        );
    }

    #[test]
    fn changes_that_keep_serving_are_not_losses() {
        assert_eq!(losses(BASE_SPEC), NONE);
        let renamed = BASE_SPEC.replace("name: api,", "name: api2,");
        assert_eq!(
            losses(&renamed.replace("backend: api}", "backend: api2}")),
            NONE
        );
        // Removing the backend `spare` is not a loss, because no frontend uses it.
        let spare = BASE_SPEC.find("- {name: spare").unwrap()..BASE_SPEC.find("dns:").unwrap();
        assert_eq!(losses(&BASE_SPEC.replace(&BASE_SPEC[spare], "")), NONE);
        let raw_server = "raw: [server s1 192.0.2.1:80]";
        let structured_server = "servers: [{name: s1, address: 192.0.2.1, port: 80}]";
        assert_eq!(
            losses(&BASE_SPEC.replace(structured_server, raw_server)),
            NONE
        );
        let extra_port = BASE_SPEC.replace("port: 443}", "port: 443}, {port: 8080}");
        assert_eq!(losses(&extra_port), NONE);
    }

    #[test]
    fn ports_in_haproxy_cfg_are_compared() {
        let dns_section = "dns: {records: [{zone: example.com, name: www.example.com}, {zone: example.com, name: shop.example.com}]}";
        let haproxy_cfg =
            |text: &str| format!("version: 1\nhaproxy_cfg: \"{text}\"\n{dns_section}\n");
        let both_binds = "frontend web\\n bind :80\\n bind :443\\n";
        assert_eq!(losses(&haproxy_cfg(both_binds)), NONE);
        assert_eq!(
            losses(&haproxy_cfg("frontend web\\n bind :80\\n")),
            ["port 443"]
        );
    }

    #[test]
    fn server_counts_as_removed_only_without_replacement() {
        let removed = |after: &str| {
            let spec = |text| load(text).unwrap().spec;
            let removed = removed_servers(&spec(BASE_SPEC), &spec(after)).into_iter();
            removed.map(|server| server.to_string()).collect::<Vec<_>>()
        };
        let second_server = ", {name: s2, address: 192.0.2.3, port: 80}";
        assert_eq!(removed(&BASE_SPEC.replace(second_server, "")), ["api/s2"]);
        assert_eq!(removed(&BASE_SPEC.replace("192.0.2.3", "192.0.2.5")), NONE);
        // Only `service_losses` reports the removal of a whole backend.
        assert_eq!(removed("version: 1"), NONE);
    }

    #[test]
    fn unchanged_server_with_weight_zero_is_not_removed() {
        let spec = |text: &str| load(text).unwrap().spec;
        let weight_0 = BASE_SPEC.replace("192.0.2.3, port: 80", "192.0.2.3, port: 80, weight: 0");
        let weight_0 = spec(&weight_0);
        assert_eq!(removed_servers(&weight_0, &weight_0), []);
        assert_eq!(removed_servers(&spec(BASE_SPEC), &weight_0).len(), 1);
        // Deleting a server with weight 0 counts as a removal, because an override may have raised its weight.
        let deleted = BASE_SPEC.replace(", {name: s2, address: 192.0.2.3, port: 80}", "");
        assert_eq!(removed_servers(&weight_0, &spec(&deleted)).len(), 1);
    }
}
