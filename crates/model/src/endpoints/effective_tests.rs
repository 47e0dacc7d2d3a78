use std::net::IpAddr;

use super::*;
use crate::endpoints::{Service, ServiceKind, SourceRecord};
use crate::spec::{ServerLimit, load};

fn spec() -> Spec {
    let text = "
version: 1
discovery:
  etcd: {endpoints: ['http://192.0.2.1:2379']}
  services: {prefix: /haproxy-prod, frontend: web, strip_prefix: true}
frontends:
  - name: web
    binds: [{port: 80}]
    default_backend: app
backends:
  - name: app
    discovered: {maxconn: 9, prefer_own_zone: true}
    sources: [{dns: {name: app.test, port: 80}}]
    servers: [{name: fixed, address: 192.0.2.9, port: 80}]
  - name: other
";
    load(text).unwrap().spec
}

/// Returns [`spec`] with `endpoints` merged in, as a node in `zone` would run it.
fn effective(endpoints: &Endpoints, zone: Option<&str>) -> Spec {
    effective_spec(spec(), endpoints, zone, &AgentPorts::default())
}

fn endpoint(name: &str, zone: &str) -> Endpoint {
    Endpoint {
        name: name.into(),
        address: IpAddr::from([192, 0, 2, 1]),
        port: 8080,
        weight: 7,
        zone: Some(zone.into()),
        source: String::new(),
    }
}

fn http_service(name: &str) -> Service {
    Service {
        name: name.into(),
        port: 80,
        balance: Some("leastconn".into()),
        upstreams: Vec::new(),
        kind: ServiceKind::Http {
            domain: Some("shop.test".into()),
            path_prefix: Some("/shop".into()),
            certificate: None,
        },
    }
}

fn endpoints_for(backend: &str, servers: Vec<Endpoint>) -> Endpoints {
    Endpoints {
        backends: [(backend.to_owned(), servers)].into(),
        ..Endpoints::default()
    }
}

#[test]
fn server_with_a_deferred_removal_is_marked_as_unlisted() {
    let listed = Endpoint {
        port: 8081,
        ..endpoint("listed", "a")
    };
    let (deferred, spec) = (endpoint("deferred", "a"), spec());
    let mut endpoints = endpoints_for("app", vec![deferred.clone(), listed.clone()]);
    let ids = SourceId::of_backend(&spec, &spec.backends[0]);
    let record = SourceRecord {
        servers: vec![listed],
        deferred: vec![deferred],
        ..SourceRecord::default()
    };
    endpoints.sources.insert(ids[0].clone(), record);
    endpoints.backend_sources.insert("app".to_owned(), ids);
    let servers = effective(&endpoints, None).backends.remove(0).servers;
    let unlisted = servers.iter().filter(|server| server.is_unlisted);
    assert_eq!(
        Vec::from_iter(unlisted.map(|server| &server.name)),
        ["deferred"]
    );
}

#[test]
fn discovered_servers_never_replace_static_servers() {
    let endpoints = endpoints_for("app", vec![endpoint("fixed", "a"), endpoint("i-1", "a")]);
    let effective = effective(&endpoints, None);
    let servers = &effective.backends[0].servers;
    let names: Vec<_> = servers.iter().map(|server| server.name.as_str()).collect();
    assert_eq!(names, ["fixed", "i-1"]);
    assert_eq!(servers[0].address, "192.0.2.9");
    assert_eq!(
        (servers[1].weight, servers[1].maxconn),
        (7, Some(ServerLimit::Each(9)))
    );
}

#[test]
fn backend_without_sources_ignores_endpoints() {
    let endpoints = endpoints_for("other", vec![endpoint("i-1", "a")]);
    assert_eq!(effective(&endpoints, None), spec());
}

#[test]
fn servers_in_other_zones_are_backups_only_if_own_zone_has_servers() {
    let endpoints = endpoints_for("app", vec![endpoint("i-1", "a"), endpoint("i-2", "b")]);
    let backup_flags_in_zone = |zone| {
        let effective = effective(&endpoints, zone);
        // Skip the static server. The remaining two are `i-1` in zone a and `i-2` in zone b.
        let servers = effective.backends[0].servers.iter().skip(1);
        servers.map(|server| server.backup).collect::<Vec<_>>()
    };
    assert_eq!(backup_flags_in_zone(Some("a")), [false, true]);
    assert_eq!(backup_flags_in_zone(Some("c")), [false, false]);
    assert_eq!(backup_flags_in_zone(None), [false, false]);
}

#[test]
fn static_servers_in_other_zones_become_backups() {
    let text = "
version: 1
backends:
  - name: app
    prefer_own_zone: true
    servers:
      - {name: a, address: 192.0.2.1, port: 80, zone: a}
      - {name: b, address: 192.0.2.2, port: 80, zone: b}
      - {name: anywhere, address: 192.0.2.3, port: 80}
      - {name: sorry, address: 192.0.2.4, port: 80, zone: c, backup: true}
";
    // Returns the servers that a node in `zone` turns into backups because they are in another zone.
    let zone_backups_in = |zone| {
        let (spec, endpoints) = (load(text).unwrap().spec, Endpoints::default());
        let effective = effective_spec(spec, &endpoints, zone, &AgentPorts::default());
        let servers = effective.backends[0].servers.iter();
        let backups = servers.filter(|server| server.backup && server.is_zone_backup);
        backups
            .map(|server| server.name.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(zone_backups_in(Some("a")), ["b"]);
    assert_eq!(zone_backups_in(Some("b")), ["a"]);
    // The only server in zone c is already a backup, so a node in that zone keeps using the other zones.
    assert!(zone_backups_in(Some("c")).is_empty());
    assert!(zone_backups_in(None).is_empty());
    let error = load(&text.replace("zone: b", "zone: 'b b'")).unwrap_err();
    assert!(error.to_string().contains("servers[1].zone"), "{error}");
}

#[test]
fn http_service_becomes_backend_and_route() {
    let endpoints = Endpoints {
        services: vec![http_service("shop"), http_service("app")],
        ..endpoints_for("shop", vec![endpoint("shop-1", "a")])
    };
    let effective = effective(&endpoints, None);
    let routes = &effective.frontends[0].routes;
    assert_eq!(
        routes.len(),
        1,
        "the service `app` conflicts with the spec's backend"
    );
    assert!(routes[0].strip_prefix);
    let backend = effective.backends.last().unwrap();
    assert_eq!(
        (backend.name.as_str(), backend.configured_balance()),
        ("shop", "leastconn")
    );
    let mut with_preset = effective.clone();
    with_preset.defaults.resilient = true;
    assert_eq!(with_preset.resilience(backend).retries, None);
    assert_eq!(backend.servers.len(), 1);
}

#[test]
fn tcp_service_gets_frontend_unless_port_is_in_use() {
    let tcp = |external_port| Service {
        kind: ServiceKind::Tcp { external_port },
        ..http_service("db")
    };
    let with_service = |service| Endpoints {
        services: vec![service],
        ..Endpoints::default()
    };
    assert_eq!(effective(&with_service(tcp(80)), None), spec());
    let effective = effective(&with_service(tcp(5432)), None);
    let frontend = effective.frontends.last().unwrap();
    assert_eq!(frontend.default_backend.as_deref(), Some("db"));
}

#[test]
fn endpoints_at_agent_ports_or_the_unspecified_address_are_dropped() {
    let agent = ("lb1".parse().unwrap(), "192.0.2.1:8081".parse().unwrap());
    let agents = [agent].into_iter().collect();
    let endpoint_at = |name: &str, address: &str, port| Endpoint {
        address: address.parse().unwrap(),
        port,
        ..endpoint(name, "a")
    };
    let forbidden = [("127.0.0.1", 8081), ("192.0.2.1", 8081), ("0.0.0.0", 80)];
    let forbidden = forbidden.map(|(address, port)| endpoint_at(address, address, port));
    let allowed = [
        endpoint_at("good", "192.0.2.1", 8080),
        endpoint_at("loopback", "127.0.0.1", 80),
    ];
    let endpoints = endpoints_for("app", forbidden.into_iter().chain(allowed).collect());
    let effective = effective_spec(spec(), &endpoints, None, &agents);
    let servers = effective.backends[0].servers.iter();
    let names: Vec<_> = servers.map(|server| server.name.as_str()).collect();
    assert_eq!(names, ["fixed", "good", "loopback"]);
}

#[test]
fn narrower_grant_warns_about_the_servers_that_it_drops() {
    let merged = |network: &str| {
        let text = format!(
            "version: 1
frontends: [{{name: web, binds: [{{port: 80}}], default_response: {{}}}}]
teams: [{{name: shop, frontend: web, hosts: [shop.test], networks: [{network}]}}]"
        );
        let part = "version: 1\npart: shop/a\nbackends: [{name: shop.a, sources: [{dns: {name: a.test, port: 80}}]}]";
        let part = crate::spec::load_part(part).unwrap();
        load(&text).unwrap().with_parts([part.into()]).unwrap()
    };
    let (current, agents) = (merged("192.0.2.0/24"), AgentPorts::default());
    let endpoints = endpoints_for("shop.a", vec![endpoint("s1", "a")]);
    let warnings = |proposed: crate::spec::LoadedSpec| -> Vec<_> {
        let found = crate::spec::dropped_server_warnings(
            &proposed.spec,
            &current.spec,
            &endpoints,
            &agents,
        );
        found
            .into_iter()
            .map(|warning| proposed.locate(warning))
            .collect()
    };
    assert_eq!(warnings(merged("192.0.2.0/25")), []);
    let found = warnings(merged("192.0.2.128/25"));
    assert_eq!(found[0].part.as_ref().unwrap().as_str(), "shop/a");
    assert!(
        found[0]
            .message
            .contains("1 of the 1 discovered servers of shop.a (192.0.2.1:8080)"),
        "{found:?}"
    );
}
