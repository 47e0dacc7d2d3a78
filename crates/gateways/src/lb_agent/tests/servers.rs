//! Tests of `/getBackends` in the lb-agent API. Despite its name, the endpoint lists servers: here, those of the
//! backend `app`.

use super::*;

/// Statistics rows: backend, server, type (1 = backend, 2 = server), status, weight, check description, check result.
const ALL_UP: &str =
    "app,BACKEND,1,UP,2,,\napp,i-1,2,UP,1,Layer7 check passed,OK\napp,web,2,no check,1,,\n";

/// Posts to `path` as a viewer. The response has HAProxy's state names, and only servers that start with `prefix`.
async fn get_backends_as_viewer(
    agent: MockAgent,
    prefix: &str,
    path: &str,
) -> (StatusCode, serde_json::Value) {
    backends_with_format(StateFormat::Haproxy, agent, prefix, path).await
}

async fn backends_with_format(
    state_format: StateFormat,
    agent: MockAgent,
    prefix: &str,
    path: &str,
) -> (StatusCode, serde_json::Value) {
    let mut fixture = Fixture::new(agent);
    fixture.settings.states = state_format;
    fixture.settings.only_prefix = prefix.to_owned();
    let auth_config = fixture.loopback_auth(Role::Viewer);
    fixture.send(auth_config, post(path, "ignored")).await
}

#[tokio::test]
async fn every_haproxy_status_maps_to_elb_state() {
    // HAProxy's status, the server's weight and the expected ELB state.
    let rows = [
        ("UP", "1", "InService"),
        ("UP 1/3", "1", "InService"),
        ("no check", "1", "InService"),
        ("UP", "0", "OutOfService"),
        ("DOWN", "1", "OutOfService"),
        ("DOWN 1/2", "1", "OutOfService"),
        ("DRAIN", "0", "OutOfService"),
        ("NOLB", "1", "OutOfService"),
        ("MAINT", "1", "OutOfService"),
        ("MAINT (via app/x)", "1", "OutOfService"),
        ("UNRECOGNIZED", "1", "Unknown"),
    ];
    for (status, weight, expected_state) in rows {
        let csv = format!("app,BACKEND,1,UP,1,,\napp,s,2,{status},{weight},,\n");
        let agent = MockAgent {
            stats_by_node: vec![("n1", csv.leak())],
            ..MockAgent::default()
        };

        // In HAProxy's format, the response's `state` field holds HAProxy's status.
        let haproxy_format_agent = MockAgent {
            stats_by_node: agent.stats_by_node.clone(),
            ..MockAgent::default()
        };
        let (_, haproxy_response) =
            get_backends_as_viewer(haproxy_format_agent, "", "/getBackends").await;
        let haproxy_state = haproxy_response["message"][0]["state"].as_str().unwrap();
        assert!(haproxy_state.starts_with(status), "{haproxy_response}");

        // In ELB's format, the state is an ELB state, and HAProxy's status appears in the description.
        let (_, response) = backends_with_format(StateFormat::Elb, agent, "", "/getBackends").await;
        let server = &response["message"][0];
        assert_eq!(
            server["state"], expected_state,
            "{status} at {weight}: {response}"
        );
        let description = server["description"].as_str().unwrap();
        assert!(description.starts_with(status), "{response}");
    }
}

#[tokio::test]
async fn response_matches_lb_agent_format_and_order() {
    let agent = || MockAgent {
        stats_by_node: vec![("n1", ALL_UP)],
        ..MockAgent::default()
    };
    let (status, response) = get_backends_as_viewer(agent(), "", "/getBackends").await;
    let first = serde_json::json!({
        "instance_id": "i-1", "state": "UP", "description": "Layer7 check passed, OK",
    });
    let second = serde_json::json!({
        "instance_id": "web", "state": "no check", "description": "",
    });
    let expected = serde_json::json!({"success": true, "message": [first, second]});
    assert_eq!((status, response), (StatusCode::OK, expected));

    // With `only_prefix = "i-"`, the server `web` is omitted.
    let (_, response) = get_backends_as_viewer(agent(), "i-", "/getBackends").await;
    assert_eq!(response["message"], serde_json::json!([first]));
}

#[tokio::test]
async fn server_is_up_only_if_all_nodes_agree() {
    // On n2, `i-1` is down and `web` does not exist. The worst state wins, and the description lists each node's view.
    let down = "app,BACKEND,1,UP,1,,\napp,i-1,2,DOWN,1,Layer4 timeout,\n";
    let agent = MockAgent {
        stats_by_node: vec![("n1", ALL_UP), ("n2", down), ("n3", ALL_UP)],
        ..MockAgent::default()
    };
    let (status, response) = get_backends_as_viewer(agent, "", "/getBackends?scope=fleet").await;
    assert_eq!(status, StatusCode::OK);
    let server = |id: &str, state: &str, description: &str| serde_json::json!({"instance_id": id, "state": state, "description": description});
    let first = server(
        "i-1",
        "DOWN",
        "n2: DOWN: Layer4 timeout; n1, n3: UP: Layer7 check passed, OK",
    );
    let second = server("web", "not there", "n2: not there; n1, n3: no check");
    assert_eq!(response["message"], serde_json::json!([first, second]));

    // If all nodes agree, the description names no node.
    let agent = MockAgent {
        stats_by_node: vec![("n1", ALL_UP), ("n2", ALL_UP)],
        ..MockAgent::default()
    };
    let (_, response) = get_backends_as_viewer(agent, "", "/getBackends?scope=fleet").await;
    let first = &response["message"][0];
    assert_eq!(first["state"], "UP");
    assert_eq!(first["description"], "Layer7 check passed, OK");
}

#[tokio::test]
async fn unresponsive_node_or_missing_backend_is_an_error() {
    let missing = Missing {
        node_id: "n2".to_owned(),
        reason: "it did not answer within 2000 ms".to_owned(),
    };
    let agent = MockAgent {
        stats_by_node: vec![("n1", ALL_UP)],
        missing: vec![missing],
        ..MockAgent::default()
    };
    let (status, response) = get_backends_as_viewer(agent, "", "/getBackends?scope=fleet").await;
    let error = response["error"].as_str().unwrap();
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(error.contains("n2: it did not answer"), "{response}");

    let agent = MockAgent {
        stats_by_node: vec![("n1", "other,BACKEND,1,UP,1,,\n")],
        ..MockAgent::default()
    };
    let (status, response) = get_backends_as_viewer(agent, "", "/getBackends").await;
    let error = response["error"].as_str().unwrap();
    assert!(
        status == StatusCode::NOT_FOUND && error.contains("\"app\""),
        "{response}"
    );
}
