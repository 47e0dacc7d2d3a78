//! Tests how the instances of an ELB load balancer become HAProxy servers. An instance is given as an IP address, a
//! host name, or the name of a server in one of the spec's backends.
//!
//! An instance is *invalid* if it points at an agent port or at a loopback socket that no backend uses, or if its host
//! name does not resolve. An invalid instance is reported, and gets no server. As an exception, an instance with a
//! literal loopback address is reported but keeps its server, unless it points at an agent port.

use hafleet_model::spec::load;

use super::*;

const SPEC: &str = "
version: 1
backends:
  - {name: app, servers: [{name: web1, address: 127.0.0.21, port: 9000}, {name: web2, address: 192.0.2.11, port: 80}]}
load_balancers:
  - name: shop
    listeners: [{port: 80, instance_port: PORT}]
    instances: ['INSTANCE']
";

fn spec(instance: &str, port: u16) -> Spec {
    let text = SPEC.replace("PORT", &port.to_string());
    load(&text.replace("INSTANCE", instance)).unwrap().spec
}

/// Returns a context with fixed DNS results, in which the agent of lb1 listens on 192.0.2.11:6666.
fn address_context() -> AddressContext {
    let agent = ("lb1".parse().unwrap(), "192.0.2.11:6666".parse().unwrap());
    let names = [
        ("app.example.com", Some([192, 0, 2, 7])),
        ("lb1.example.com", Some([192, 0, 2, 11])),
        ("here.example.com", Some([127, 0, 0, 1])),
        ("127.1", Some([127, 0, 0, 1])),
        ("nobody.example.com", None),
    ];
    let names = names.map(|(name, address)| (name.to_owned(), address.map(IpAddr::from)));
    AddressContext {
        agents: [agent].into_iter().collect(),
        names: names.into(),
    }
}

/// Registers `instance` on `port`, and returns `(server address, error message)`. The address is `None` if the instance
/// gets no server. The message is empty if the instance is valid.
fn compose_instance(instance: &str, port: u16) -> (Option<String>, String) {
    let (spec, endpoints) = (spec(instance, port), Endpoints::default());
    let effective = compose(&spec, &endpoints, None, &address_context());
    let server = effective.backends.last().unwrap().servers.first();
    let errors = invalid_instances(&spec, &endpoints, &address_context());
    (
        server.map(|server| server.address.clone()),
        errors.first().map(ToString::to_string).unwrap_or_default(),
    )
}

#[test]
fn instances_that_point_at_applications_are_allowed() {
    let allowed = |address: &str| (Some(address.to_owned()), String::new());
    assert_eq!(compose_instance("192.0.2.7", 6666), allowed("192.0.2.7"));
    assert_eq!(compose_instance("192.0.2.11", 8080), allowed("192.0.2.11"));
    assert_eq!(
        compose_instance("app.example.com", 80),
        allowed("192.0.2.7")
    );
    // Loopback is allowed if a backend has a server with the same address and port.
    assert_eq!(compose_instance("127.0.0.21", 9000), allowed("127.0.0.21"));
    assert_eq!(compose_instance("web1", 9000), allowed("127.0.0.21"));
}

#[test]
fn agent_ports_are_forbidden() {
    for instance in [
        "127.0.0.11",
        "192.0.2.11",
        "web2",
        "lb1.example.com",
        "here.example.com",
        "127.1",
    ] {
        let (address, error) = compose_instance(instance, 6666);
        assert_eq!(address, None, "{instance}");
        assert!(error.contains("an agent port of lb1"), "{error}");
        assert!(
            error.starts_with(&format!("instance {instance} of shop")),
            "{error}"
        );
    }
}

#[test]
fn health_check_port_is_validated() {
    let error_for = |instance: &str, port: u16, check_target: &str| {
        let mut spec_with_check = spec(instance, port);
        let mut check = spec_with_check.load_balancers[0].effective_health_check();
        check.target = check_target.to_owned();
        spec_with_check.load_balancers[0].health_check = Some(check);
        let errors = invalid_instances(&spec_with_check, &Endpoints::default(), &address_context());
        errors.first().map(ToString::to_string).unwrap_or_default()
    };
    assert_eq!(error_for("192.0.2.11", 80, "HTTP:81/"), "");
    assert_eq!(error_for("web1", 9000, "HTTP:9000/"), "");
    assert!(error_for("192.0.2.11", 80, "HTTP:6666/").contains("192.0.2.11:6666"));
    assert!(error_for("web1", 9000, "HTTP:2375/").contains("127.0.0.21:2375"));
}

#[test]
fn literal_loopback_is_kept_but_resolved_loopback_is_removed() {
    let (address, error) = compose_instance("127.0.0.5", 8080);
    assert_eq!(address.as_deref(), Some("127.0.0.5"));
    assert!(error.contains("127.0.0.5:8080 is a loopback"), "{error}");
    // `web1` has a loopback address, which is allowed only with `web1`'s own port, 9000.
    assert!(compose_instance("web1", 8080).1.contains("127.0.0.21:8080"));
    for (name, expected) in [
        ("here.example.com", "127.0.0.1:8080 is a loopback"),
        ("127.1", "127.0.0.1:8080 is a loopback"),
        ("nobody.example.com", "can resolve its host name"),
    ] {
        let (address, error) = compose_instance(name, 8080);
        assert!(address.is_none() && error.contains(expected), "{error}");
    }
}

#[test]
fn agent_ports_are_forbidden_for_discovered_servers() {
    let endpoint = Endpoint {
        name: "web3".into(),
        address: [192, 0, 2, 11].into(),
        port: 80,
        weight: 100,
        zone: None,
        source: "etcd /x".into(),
    };
    let endpoints = Endpoints {
        backends: [("app".to_owned(), vec![endpoint])].into(),
        ..Endpoints::default()
    };
    let effective = compose(&spec("web3", 6666), &endpoints, None, &address_context());
    assert!(effective.backends.last().unwrap().servers.is_empty());
    assert_eq!(host_names(&spec("web3", 80)), BTreeSet::new());
    assert_eq!(
        host_names(&spec("a.example", 80)),
        ["a.example".to_owned()].into()
    );
}

#[test]
fn host_names_lists_only_names_that_instances_use() {
    let names = |instance: &str| {
        let text = SPEC.replace("192.0.2.11", "web2.example");
        let text = text.replace("PORT", "80").replace("INSTANCE", instance);
        Vec::from_iter(host_names(&load(&text).unwrap().spec))
    };
    assert_eq!(names("web2"), ["web2.example"]);
    for instance in ["web1", "192.0.2.7", "2001:db8::7", "i-0123456789abcdef0"] {
        assert!(names(instance).is_empty(), "{instance}");
    }
}

#[test]
fn excluded_instances_are_removed() {
    let text = "version: 1\nload_balancers:\n- {name: shop, listeners: [{port: 80, instance_port: 80}], auto_scaling_group: web, \
                except_instances: [i-1], except_zones: [b], except_subnets: [subnet-1]}\n";
    let spec = load(text).unwrap().spec;
    // Each row is a name, a zone and a weight. Discovery gives weight 0 to instances in excluded subnets.
    let discovered = [
        ("i-1", "a", 7),
        ("i-2", "a", 7),
        ("i-3", "b", 7),
        ("i-4", "a", 0),
    ];
    let servers = discovered.map(|(name, zone, weight)| Endpoint {
        name: name.into(),
        address: [192, 0, 2, 1].into(),
        port: 8080,
        weight,
        zone: Some(zone.into()),
        source: String::new(),
    });
    let endpoints = Endpoints {
        backends: [("elb-shop-80".to_owned(), servers.into())].into(),
        ..Endpoints::default()
    };
    let effective = compose(&spec, &endpoints, None, &AddressContext::default());
    let servers = effective.backends[0].servers.iter();
    let names: Vec<_> = servers.map(|server| server.name.as_str()).collect();
    assert_eq!(names, ["i-2"]);
}
