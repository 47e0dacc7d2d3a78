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

fn known() -> Known {
    let agent = ("lb1".parse().unwrap(), "192.0.2.11:6666".parse().unwrap());
    let names = [
        ("app.example.com", Some([192, 0, 2, 7])),
        ("lb1.example.com", Some([192, 0, 2, 11])),
        ("here.example.com", Some([127, 0, 0, 1])),
        ("127.1", Some([127, 0, 0, 1])),
        ("nobody.example.com", None),
    ];
    let names = names.map(|(name, address)| (name.to_owned(), address.map(IpAddr::from)));
    Known {
        agents: [agent].into_iter().collect(),
        names: names.into(),
    }
}

/// Where HAProxy has the instance, and what is told of it.
fn placed(instance: &str, port: u16) -> (Option<String>, String) {
    let (spec, endpoints) = (spec(instance, port), Endpoints::default());
    let whole = compose(&spec, &endpoints, None, &known());
    let server = whole.backends.last().unwrap().servers.first();
    let told = misplaced(&spec, &endpoints, &known());
    (
        server.map(|server| server.address.clone()),
        told.first().map(ToString::to_string).unwrap_or_default(),
    )
}

#[test]
fn instances_are_where_applications_are() {
    let fine = |address: &str| (Some(address.to_owned()), String::new());
    assert_eq!(placed("192.0.2.7", 6666), fine("192.0.2.7"));
    assert_eq!(placed("192.0.2.11", 8080), fine("192.0.2.11"));
    assert_eq!(placed("app.example.com", 80), fine("192.0.2.7"));
    // A backend has it at that port.
    assert_eq!(placed("127.0.0.21", 9000), fine("127.0.0.21"));
    assert_eq!(placed("web1", 9000), fine("127.0.0.21"));
}

#[test]
fn none_is_at_the_port_of_an_agent() {
    for instance in [
        "127.0.0.11",
        "192.0.2.11",
        "web2",
        "lb1.example.com",
        "here.example.com",
        "127.1",
    ] {
        let (address, told) = placed(instance, 6666);
        assert_eq!(address, None, "{instance}");
        assert!(told.contains("a port of the agent of lb1"), "{told}");
        assert!(
            told.starts_with(&format!("instance {instance} of shop")),
            "{told}"
        );
    }
}

#[test]
fn checks_lead_no_further_than_clients() {
    let told = |instance: &str, port: u16, target: &str| {
        let mut checked = spec(instance, port);
        let mut check = checked.load_balancers[0].check();
        check.target = target.to_owned();
        checked.load_balancers[0].health_check = Some(check);
        let told = misplaced(&checked, &Endpoints::default(), &known());
        told.first().map(ToString::to_string).unwrap_or_default()
    };
    assert_eq!(told("192.0.2.11", 80, "HTTP:81/"), "");
    assert_eq!(told("web1", 9000, "HTTP:9000/"), "");
    assert!(told("192.0.2.11", 80, "HTTP:6666/").contains("192.0.2.11:6666"));
    assert!(told("web1", 9000, "HTTP:2375/").contains("127.0.0.21:2375"));
}

#[test]
fn loopback_stays_where_it_was_written_and_is_told_and_no_name_leads_there() {
    let (address, told) = placed("127.0.0.5", 8080);
    assert_eq!(address.as_deref(), Some("127.0.0.5"));
    assert!(told.contains("127.0.0.5:8080 is on each"), "{told}");
    // Another port than that of the backend.
    assert!(placed("web1", 8080).1.contains("127.0.0.21:8080"));
    for (name, words) in [
        ("here.example.com", "127.0.0.1:8080 is on each"),
        ("127.1", "127.0.0.1:8080 is on each"),
        ("nobody.example.com", "finds an address"),
    ] {
        let (address, told) = placed(name, 8080);
        assert!(address.is_none() && told.contains(words), "{told}");
    }
}

#[test]
fn a_server_that_a_source_has_moved_is_judged_where_it_is() {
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
    let whole = compose(&spec("web3", 6666), &endpoints, None, &known());
    assert!(whole.backends.last().unwrap().servers.is_empty());
    assert_eq!(host_names(&spec("web3", 80)), BTreeSet::new());
    assert_eq!(
        host_names(&spec("a.example", 80)),
        ["a.example".to_owned()].into()
    );
}

#[test]
fn a_load_balancer_has_no_instance_that_is_taken_out() {
    let text = "version: 1\nload_balancers:\n- {name: shop, listeners: [{port: 80, instance_port: 80}], auto_scaling_group: web, \
                except_instances: [i-1], except_zones: [b], except_subnets: [subnet-1]}\n";
    let spec = load(text).unwrap().spec;
    let found = [
        ("i-1", "a", 7),
        ("i-2", "a", 7),
        ("i-3", "b", 7),
        ("i-4", "a", 0),
    ];
    let servers = found.map(|(name, zone, weight)| Endpoint {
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
    let effective = compose(&spec, &endpoints, None, &Known::default());
    let servers = effective.backends[0].servers.iter();
    let names: Vec<_> = servers.map(|server| server.name.as_str()).collect();
    assert_eq!(names, ["i-2"]);
}
