use proptest::prelude::*;

use super::*;
use crate::spec::load;

const WEB_FRONTEND: usize = 0;
const TLS_FRONTEND: usize = 1;

fn spec() -> Spec {
    let text = "
version: 1
discovery:
  etcd: {endpoints: ['http://192.0.2.1:2379']}
  services: {prefix: /haproxy-prod, frontend: web, tls_frontend: secure, strip_prefix: true}
frontends:
  - name: web
    binds: [{port: 80}]
    routes: [{host: Own.Test, path_prefix: /x/, backend: app}]
    default_backend: app
  - name: secure
    binds: [{port: 443, tls: {certificates: [default.pem]}}]
    default_backend: app
backends: [{name: app}]
";
    load(text).unwrap().spec
}

fn http(name: &str, domain: Option<&str>, path: Option<&str>) -> Service {
    Service {
        name: name.into(),
        port: 80,
        balance: None,
        upstreams: Vec::new(),
        kind: ServiceKind::Http {
            domain: domain.map(str::to_owned),
            path_prefix: path.map(str::to_owned),
            certificate: None,
        },
    }
}

fn with_certificate(mut service: Service, name: &str) -> Service {
    if let ServiceKind::Http { certificate, .. } = &mut service.kind {
        *certificate = Some(name.to_owned());
    }
    service
}

fn tcp(name: &str, external_port: u16) -> Service {
    Service {
        kind: ServiceKind::Tcp { external_port },
        ..http(name, None, None)
    }
}

fn route_backends(spec: &Spec, frontend_index: usize) -> Vec<&str> {
    let routes = spec.frontends[frontend_index].routes.iter();
    routes
        .map(|route| route.backend.as_deref().unwrap())
        .collect()
}

#[test]
fn service_routes_come_last_and_are_sorted_by_specificity() {
    let services = [
        http("a-any", None, Some("/")),
        http("b-path", None, Some("/long/path")),
        http("c-wildcard", Some("*.test"), None),
        http("d-longer-wildcard", Some("*.shop.test"), None),
        http("e-host", Some("shop.test"), None),
        http("f-host-path", Some("shop.test"), Some("/cart")),
        http("g-host-path", Some("shop.test"), Some("/cart/now/")),
    ];
    let mut merged = spec();
    assert_eq!(add_services(&mut merged, &services), []);
    let expected = [
        "app",
        "g-host-path",
        "f-host-path",
        "e-host",
        "d-longer-wildcard",
        "c-wildcard",
        "b-path",
        "a-any",
    ];
    assert_eq!(route_backends(&merged, WEB_FRONTEND), expected);
    let strip_prefix_flags: Vec<_> = merged.frontends[WEB_FRONTEND]
        .routes
        .iter()
        .map(|route| route.strip_prefix)
        .collect();
    // `strip_prefix` is set only on the service routes that have a path prefix.
    assert_eq!(
        strip_prefix_flags,
        [false, true, true, false, false, false, true, true]
    );
}

#[test]
fn service_with_certificate_is_added_to_tls_frontend() {
    let secured = with_certificate(http("shop", Some("shop.test"), None), "etcd-shop.pem");
    let mut merged = spec();
    assert_eq!(
        add_services(&mut merged, &[http("plain", Some("p.test"), None), secured]),
        []
    );
    assert_eq!(
        route_backends(&merged, WEB_FRONTEND),
        ["app", "plain", "shop"]
    );
    assert_eq!(route_backends(&merged, TLS_FRONTEND), ["shop"]);
    let tls = merged.frontends[TLS_FRONTEND].binds[0]
        .tls
        .as_ref()
        .unwrap();
    assert_eq!(tls.certificates, ["default.pem", "etcd-shop.pem"]);
}

#[test]
fn conflicting_services_are_skipped() {
    let services = [
        // The spec already has a backend named `app`, a route for the host and path of `own`, and a bind on port 80.
        // `a` and `b` use the same port, so only `a` is added.
        http("app", Some("app.test"), None),
        http("own", Some("own.test"), Some("/x")),
        tcp("port", 80),
        tcp("a", 15432),
        tcp("b", 15432),
    ];
    let skipped = skipped_services(&spec(), &services);
    let names: Vec<_> = skipped.iter().map(|item| item.service.as_str()).collect();
    assert_eq!(names, ["app", "b", "own", "port"]);
    assert!(skipped[0].reason.contains("has this name"));
    assert!(skipped[1].reason.contains("port 15432 is already in use"));
    assert!(
        skipped[2]
            .reason
            .contains("route for the same host and path")
    );
}

#[test]
fn http_service_needs_a_frontend() {
    let mut spec = spec();
    let services = [http("shop", Some("shop.test"), None), tcp("db", 15432)];
    spec.discovery.services.as_mut().unwrap().frontend = None;
    let skipped = skipped_services(&spec, &services);
    assert_eq!(skipped.len(), 1);
    assert!(skipped[0].reason.contains("discovery.services.frontend"));
    spec.discovery.services = None;
    assert_eq!(skipped_services(&spec, &services).len(), 2);
}

#[test]
fn services_that_conflict_with_raw_config_are_skipped() {
    let mut spec = spec();
    spec.raw = Some("listen stats\n  bind 127.0.0.1:9000,[::1]:9100-9101 tfo\n".into());
    spec.frontends[WEB_FRONTEND].raw = vec!["bind :9200".into(), "bind abns@x".into()];
    let services = [
        http("stats", Some("s.test"), None),
        tcp("a", 9000),
        tcp("b", 9101),
        tcp("c", 9200),
        tcp("d", 9102),
    ];
    let skipped = skipped_services(&spec, &services);
    let names: Vec<_> = skipped.iter().map(|item| item.service.as_str()).collect();
    assert_eq!(names, ["a", "b", "c", "stats"]);
}

proptest! {
    #[test]
    fn result_is_independent_of_service_order(
        inputs in prop::collection::vec(("[a-c]", prop::option::of("[a-b][.]test"), prop::option::of("/[a-b]{0,2}/?")), 0..6)
            .prop_flat_map(|inputs| (Just(inputs.clone()), Just(inputs).prop_shuffle()))
    ) {
        let merge = |inputs: &[(String, Option<String>, Option<String>)]| {
            let services = inputs.iter().map(|(name, domain, path)| http(name, domain.as_deref(), path.as_deref()));
            let mut merged = spec();
            let skipped = add_services(&mut merged, &services.collect::<Vec<_>>());
            (merged, skipped)
        };
        let (original, shuffled) = inputs;
        prop_assert_eq!(merge(&original), merge(&shuffled));
    }
}

#[test]
fn service_on_a_frontend_with_the_https_preset_causes_no_order() {
    let text = "
version: 1
discovery: {etcd: {endpoints: ['http://192.0.2.1:2379']}, services: {prefix: /s, frontend: web}}
frontends: [{name: web, https: auto, routes: [{host: www.example.com, respond: {}}]}]
";
    let mut spec = load(text).unwrap().spec;
    let service = http("blog", Some("blog.example.com"), None);
    assert_eq!(add_services(&mut spec, &[service]), []);
    assert_eq!(spec.frontends[0].routes.len(), 2);
    assert_eq!(spec.certificates.len(), 1);
}
