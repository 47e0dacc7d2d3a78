use super::*;

fn endpoint(name: &str) -> Endpoint {
    Endpoint {
        name: name.into(),
        address: IpAddr::from([192, 0, 2, 1]),
        port: 80,
        weight: 100,
        zone: None,
        source: "dns app.test A".into(),
    }
}

fn endpoints(names: &[&str]) -> Endpoints {
    let servers = names.iter().copied().map(endpoint).collect();
    Endpoints {
        backends: [("app".to_owned(), servers)].into(),
        services: vec![Service {
            name: "db".into(),
            port: 5432,
            balance: None,
            upstreams: Vec::new(),
            kind: ServiceKind::Tcp {
                external_port: 15432,
            },
        }],
        ..Endpoints::default()
    }
}

#[test]
fn body_round_trips() {
    let endpoints = endpoints(&["a", "b"]);
    assert_eq!(Endpoints::parse(&endpoints.body()), Ok(endpoints));
}

#[test]
fn body_is_independent_of_discovery_order() {
    let (sorted, shuffled) = (endpoints(&["a", "b", "c"]), endpoints(&["c", "a", "b"]));
    assert_eq!(sorted.body(), shuffled.body());
}

#[test]
fn empty_backend_is_equivalent_to_absent_backend() {
    let absent = Endpoints {
        backends: BTreeMap::new(),
        ..endpoints(&[])
    };
    assert!(absent.is_equivalent(&endpoints(&[])));
    assert!(!absent.is_equivalent(&endpoints(&["a"])));
}

#[test]
fn invalid_body_is_rejected_with_reason() {
    for (body, expected) in [
        ("", "is malformed"),
        (r#"{"version":2}"#, "version 2"),
        (r#"{"version":1}"#, "backends"),
        (
            r#"{"version":1,"backends":{"a":[{"name":"x"}]}}"#,
            "address",
        ),
    ] {
        let error = Endpoints::parse(body).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
