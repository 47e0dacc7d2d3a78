//! What clients lose when one spec takes the place of another.

use std::collections::{BTreeSet, HashMap, HashSet};

use hafleet_haproxy_text::raw_binds;

use super::{Backend, Server, Spec};
use crate::overrides::ServerPath;

/// What `before` serves and `after` does not, each in words: ports, backends whose servers get no requests any more, and names in
/// DNS. What a template or a whole haproxy.cfg does with servers is not known, and no loss.
pub fn losses(before: &Spec, after: &Spec) -> Vec<String> {
    let mut lost = Vec::new();
    if let (Some(before), Some(after)) = (ports(before), ports(after)) {
        let ports = before.difference(&after);
        lost.extend(ports.map(|port| format!("port {port}")));
    }
    lost.extend(backends(before, after));
    let (before, after) = (names(before), names(after));
    let names = before.difference(&after);
    lost.extend(names.map(|name| format!("the DNS name {name}")));
    lost
}

/// Where clients are served; none where a template decides that.
fn ports(spec: &Spec) -> Option<BTreeSet<u16>> {
    if spec.template.is_some() {
        return None;
    }
    let binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
    let listeners = spec.load_balancers.iter().flat_map(|one| &one.listeners);
    let fields = binds
        .map(|bind| bind.port)
        .chain(listeners.map(|listener| listener.port));
    let lines = spec.frontends.iter().flat_map(|frontend| &frontend.raw);
    let texts = lines.chain(&spec.raw).chain(&spec.haproxy_cfg);
    let raw = texts.flat_map(|text| raw_binds(text));
    Some(fields.chain(raw.flat_map(|bind| bind.ports)).collect())
}

fn names(spec: &Spec) -> BTreeSet<&str> {
    let records = spec.dns.records.iter();
    let names = records.flat_map(|record| {
        let aliases = record.aliases.iter().map(|alias| alias.name.as_str());
        aliases.chain([record.name.as_str()])
    });
    names.collect()
}

/// One that goes by another name, or that shares a server with another, is no loss.
fn backends(before: &Spec, after: &Spec) -> Vec<String> {
    let is_unknown = |spec: &Spec| spec.template.is_some() || spec.haproxy_cfg.is_some();
    if is_unknown(before) || is_unknown(after) {
        return Vec::new();
    }
    let still = asked(after);
    let names: HashSet<_> = still.iter().map(|backend| &backend.name).collect();
    let reached: HashSet<_> = still.iter().flat_map(|backend| places(backend)).collect();
    let is_kept = |backend: &&Backend| {
        names.contains(&backend.name)
            || !reached.is_disjoint(&places(backend))
            || still.iter().any(|other| {
                let mut sources = backend.sources.iter();
                sources.any(|source| other.sources.contains(source))
            })
    };
    let lost = asked(before)
        .into_iter()
        .filter(|backend| !is_kept(backend));
    lost.map(|backend| format!("the servers of {}", backend.name))
        .collect()
}

/// The backends that have servers, and to which a frontend leads or text in HAProxy's own words.
fn asked(spec: &Spec) -> Vec<&Backend> {
    let frontends = spec.frontends.iter();
    let led_to = frontends.flat_map(|frontend| {
        let routes = frontend.routes.iter().map(|route| &route.backend);
        let names = routes.chain(&frontend.default_backend).map(String::as_str);
        names.chain(frontend.raw.iter().flat_map(|text| text.split_whitespace()))
    });
    let words = spec.raw.iter().flat_map(|text| text.split_whitespace());
    let led_to: HashSet<&str> = led_to.chain(words).collect();
    let has_servers = |backend: &&Backend| {
        let mut lines = backend.raw.iter().flat_map(|text| text.lines());
        !places(backend).is_empty()
            || !backend.sources.is_empty()
            || lines.any(|line| line.trim_start().starts_with("server"))
    };
    let backends = spec.backends.iter().filter(has_servers);
    backends
        .filter(|backend| led_to.contains(backend.name.as_str()))
        .collect()
}

/// Where the servers of `backend` are that get a share of the load.
fn places(backend: &Backend) -> HashSet<(&str, u16)> {
    let used = backend.servers.iter().filter(|server| server.weight > 0);
    used.map(|server| place(server)).collect()
}

fn place(server: &Server) -> (&str, u16) {
    (&server.address, server.port)
}

/// The servers that `after` takes out of backends that have others left, without any in their place.
pub fn taken(before: &Spec, after: &Spec) -> Vec<ServerPath> {
    let after: HashMap<_, _> = after.backends.iter().map(|one| (&one.name, one)).collect();
    let taken = before.backends.iter().flat_map(|backend| {
        let left = after.get(&backend.name).map(|after| places(after));
        let left = left.filter(|left| !left.is_empty() && left.is_subset(&places(backend)));
        let servers = backend.servers.iter().filter(move |server| {
            left.as_ref()
                .is_some_and(|left| !left.contains(&place(server)))
        });
        servers.map(|server| ServerPath {
            backend: backend.name.clone(),
            server: server.name.clone(),
        })
    });
    taken.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::load;

    const SERVING: &str = "version: 1
frontends:
- {name: web, binds: [{port: 80}, {port: 443}], routes: [{path_prefix: /api, backend: api}], default_backend: app}
backends:
- {name: app, servers: [{name: s1, address: 192.0.2.1, port: 80}]}
- {name: api, servers: [{name: s1, address: 192.0.2.2, port: 80}, {name: s2, address: 192.0.2.3, port: 80}]}
- {name: spare, servers: [{name: s1, address: 192.0.2.4, port: 80}]}
dns: {records: [{zone: example.com, name: www.example.com, aliases: [{name: shop.example.com}]}]}
";

    fn lost(after: &str) -> Vec<String> {
        let spec = |text| load(text).unwrap().spec;
        losses(&spec(SERVING), &spec(after))
    }

    #[test]
    fn what_clients_are_served_no_more_is_a_loss() {
        assert_eq!(
            lost("version: 1"),
            [
                "port 80",
                "port 443",
                "the servers of app",
                "the servers of api",
                "the DNS name shop.example.com",
                "the DNS name www.example.com"
            ]
        );
        let weightless = SERVING.replace("192.0.2.1, port: 80", "192.0.2.1, port: 80, weight: 0");
        assert_eq!(lost(&weightless), ["the servers of app"]);
        let route = "routes: [{path_prefix: /api, backend: api}], ";
        assert_eq!(lost(&SERVING.replace(route, "")), ["the servers of api"]);
    }

    #[test]
    fn what_is_only_called_or_written_otherwise_is_none() {
        assert_eq!(lost(SERVING), [""; 0]);
        let renamed = SERVING.replace("name: api,", "name: api2,");
        assert_eq!(
            lost(&renamed.replace("backend: api}", "backend: api2}")),
            [""; 0]
        );
        let spare = SERVING.find("- {name: spare").unwrap()..SERVING.find("dns:").unwrap();
        assert_eq!(lost(&SERVING.replace(&SERVING[spare], "")), [""; 0]);
        let raw = "raw: [server s1 192.0.2.1:80]";
        let listed = "servers: [{name: s1, address: 192.0.2.1, port: 80}]";
        assert_eq!(lost(&SERVING.replace(listed, raw)), [""; 0]);
        let more = SERVING.replace("port: 443}", "port: 443}, {port: 8080}");
        assert_eq!(lost(&more), [""; 0]);
        let names = "dns: {records: [{zone: example.com, name: www.example.com}, {zone: example.com, name: shop.example.com}]}";
        let whole = |text: &str| format!("version: 1\nhaproxy_cfg: \"{text}\"\n{names}\n");
        let listens = "frontend web\\n bind :80\\n bind :443\\n";
        assert_eq!(lost(&whole(listens)), [""; 0]);
        assert_eq!(lost(&whole("frontend web\\n bind :80\\n")), ["port 443"]);
    }

    #[test]
    fn a_server_is_taken_where_others_are_left_and_none_comes() {
        let taken = |after: &str| {
            let spec = |text| load(text).unwrap().spec;
            let taken = taken(&spec(SERVING), &spec(after)).into_iter();
            taken.map(|server| server.to_string()).collect::<Vec<_>>()
        };
        let second = ", {name: s2, address: 192.0.2.3, port: 80}";
        assert_eq!(taken(&SERVING.replace(second, "")), ["api/s2"]);
        assert_eq!(taken(&SERVING.replace("192.0.2.3", "192.0.2.5")), [""; 0]);
        assert_eq!(taken("version: 1"), [""; 0]);
    }
}
