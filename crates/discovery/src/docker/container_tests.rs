use serde_json::{Value, json};

use super::*;

/// Converts a container with `labels` and `state` that is attached to the `bridge` network.
fn convert(labels: &Value, state: &Value) -> Option<Result<DiscoveredServer, SkippedItem>> {
    convert_with_networks(
        labels,
        state,
        &json!({"bridge": {"IPAddress": "192.0.2.7"}}),
    )
}

fn convert_with_networks(
    labels: &Value,
    state: &Value,
    networks: &Value,
) -> Option<Result<DiscoveredServer, SkippedItem>> {
    let inspected = json!({
        "Id": "0123", "Name": "/web-1", "State": state, "Config": {"Labels": labels},
        "NetworkSettings": {"Networks": networks},
    });
    to_server(serde_json::from_value(inspected).unwrap())
}

fn running() -> Value {
    json!({"Running": true})
}

#[test]
fn labels_set_port_and_weight() {
    let labels = json!({
        "hafleet.backend": "web", "hafleet.port": "8080", "hafleet.weight": "7", "maintainer": "x",
    });
    let server = convert(&labels, &running()).unwrap().unwrap();
    assert_eq!(server.id, "web-1");
    assert_eq!((server.port, server.weight), (Some(8080), Some(7)));
    assert_eq!(server.addresses[0].ip, IpAddr::from([192, 0, 2, 7]));
    assert_eq!(
        server.addresses[0].kind,
        AddressKind::Network("bridge".into())
    );
    assert!(!server.labels.contains_key("maintainer"));
}

#[test]
fn container_with_an_invalid_label_is_skipped() {
    for (label, value, expected_in_reason) in [
        ("hafleet.port", "0", "1 to 65535"),
        ("hafleet.port", "http", "\"http\""),
        ("hafleet.weight", "257", "0 to 256"),
        ("hafleet.network", "front", "bridge"),
        ("hafleet.backend", " ", "empty"),
    ] {
        let mut labels = json!({"hafleet.backend": "web"});
        labels[label] = value.into();
        let skipped = convert(&labels, &running()).unwrap().unwrap_err();
        assert_eq!(skipped.name, "web-1");
        assert!(
            skipped.reason.contains(expected_in_reason),
            "{}",
            skipped.reason
        );
    }
}

#[test]
fn only_running_healthy_containers_are_in_service() {
    let labels = || json!({"hafleet.backend": "web"});
    let readiness_for = |health: &str| {
        let state = json!({"Running": true, "Health": {"Status": health}});
        convert(&labels(), &state).unwrap().unwrap().readiness
    };
    assert_eq!(readiness_for("healthy"), Readiness::InService);
    assert_eq!(readiness_for("none"), Readiness::InService);
    assert_eq!(readiness_for("starting"), Readiness::OutOfService);
    assert_eq!(readiness_for("unhealthy"), Readiness::OutOfService);
    let paused = json!({"Running": true, "Paused": true});
    let reason = convert(&labels(), &paused).unwrap().unwrap_err().reason;
    assert!(reason.contains("paused"));
    for state in [
        json!({"Running": false}),
        json!({"Running": true, "Restarting": true}),
    ] {
        assert_eq!(convert(&labels(), &state), None);
    }
}

#[test]
fn each_network_except_host_provides_an_address() {
    let labels = || json!({"hafleet.backend": "web"});
    let networks = json!({
        "b": {"IPAddress": "192.0.2.8", "GlobalIPv6Address": "2001:db8::8"},
        "a": {"IPAddress": "", "GlobalIPv6Address": "2001:db8::7"},
        "c": {"IPAddress": ""},
    });
    let server = convert_with_networks(&labels(), &running(), &networks)
        .unwrap()
        .unwrap();
    let ips: Vec<_> = server
        .addresses
        .iter()
        .map(|address| address.ip.to_string())
        .collect();
    assert_eq!(ips, ["2001:db8::7", "192.0.2.8"]);
    let host = convert_with_networks(&labels(), &running(), &json!({"host": {"IPAddress": ""}}));
    assert!(host.unwrap().unwrap_err().reason.contains("host"));
}
