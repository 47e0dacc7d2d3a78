//! Tests of the Kubernetes source: selection of pods and Nodes, shared watches, credentials, and API server faults.
//!
//! `Fake` is a fake API server for the cluster `blue`. It starts with the Service `shop/web`, whose port `http` (80)
//! has the NodePort 30080. A *slice* is an EndpointSlice of that Service.
//!
//! Tests inject faults by setting `state.failure` to `(text, status)`. The fake then responds with that HTTP status to
//! every request whose URL or headers contain `text`.

use hafleet_discovery::kubernetes::KubernetesQuery;
use hafleet_discovery::{SourceError, SourceResponse};
use hafleet_model::spec::{KubernetesAddress, ServicePort, Via};
use serde_json::{Value, json};

use crate::fixture::{Fixture as _, NO_POLLING, wait_until};
use crate::fixtures::KubernetesFixture as Fake;
use crate::watcher::SourceWatcher;

async fn first_result(fake: &Fake, query: KubernetesQuery) -> Result<SourceResponse, SourceError> {
    let mut watcher = SourceWatcher::spawn(fake.client().source(query, NO_POLLING));
    watcher.next().await.result
}

/// Returns each server as `ID ADDRESS:PORT ZONE READINESS`.
async fn servers(fake: &Fake, via: Via) -> Vec<String> {
    let response = first_result(fake, Fake::query(via)).await.unwrap();
    let lines = response.servers.iter().map(|server| {
        let (ip, port) = (server.addresses[0].ip, server.port.unwrap());
        let zone = server.zone.as_deref().unwrap_or("-");
        format!("{} {ip}:{port} {zone} {:?}", server.id, server.readiness)
    });
    lines.collect()
}

/// Returns a slice's entry for a pod in zone `a`. With empty `conditions`, the pod is ready.
fn pod(name: &str, ip: &str, node: &str, conditions: &Value) -> Value {
    json!({"addresses": [ip], "targetRef": {"name": name}, "nodeName": node, "zone": "a", "conditions": conditions})
}

#[tokio::test]
async fn slices_are_merged_into_pods_with_zones_and_readiness() {
    let fake = Fake::start().await.unwrap();
    let terminating = json!({"ready": false, "serving": true, "terminating": true});
    let first = json!([
        pod("old", "192.0.2.1", "n1", &terminating),
        pod("unready", "192.0.2.2", "n1", &json!({"ready": false})),
        pod("leaving", "192.0.2.3", "n1", &terminating),
        pod(
            "stopped",
            "192.0.2.4",
            "n1",
            &json!({"serving": false, "terminating": true})
        ),
    ]);
    fake.api.put_slice("a", 8080, &first);
    // The ready pod `new` has the same address as the terminating pod `old`, so only `new` is reported.
    fake.api.put_slice(
        "b",
        8080,
        &json!([pod("new", "192.0.2.1", "n1", &json!({}))]),
    );
    // If an endpoint refers to no pod, its server is named after its address.
    fake.api
        .put_slice("c", 9090, &json!([{"addresses": ["192.0.2.5"]}]));
    // The pod `new` also has an IPv6 address, but must appear only once.
    fake.api.put_slice(
        "d",
        8080,
        &json!([pod("new", "2001:db8::1", "n1", &json!({}))]),
    );
    fake.api.put_slice("empty", 8080, &Value::Null);

    let expected = [
        "blue.new 192.0.2.1:8080 a InService",
        "blue.leaving 192.0.2.3:8080 a Terminating",
        "blue.stopped 192.0.2.4:8080 a Draining",
        "blue.192.0.2.5 192.0.2.5:9090 - InService",
    ];
    assert_eq!(servers(&fake, Via::Pods).await, expected);
}

#[tokio::test]
async fn nodes_are_selected_by_readiness_and_traffic_policy() {
    let fake = Fake::start().await.unwrap();
    let zone = "topology.kubernetes.io/zone";
    let exclude = "node.kubernetes.io/exclude-from-external-load-balancers";
    // Only n1 and n2 are eligible: n3 is not ready, and n4 has the exclusion label.
    for (number, ready, label) in [
        (1, "True", zone),
        (2, "True", zone),
        (3, "Unknown", zone),
        (4, "True", exclude),
    ] {
        let addresses = json!([{"type": "InternalIP", "address": format!("198.51.100.{number}")}]);
        let status =
            json!({"conditions": [{"type": "Ready", "status": ready}], "addresses": addresses});
        let node = json!({"metadata": {"labels": {label: "b"}}, "status": status});
        fake.api.put("nodes", &format!("n{number}"), node);
    }

    // While the Service has no pods, the source reports no Nodes.
    assert!(servers(&fake, Via::Nodes).await.is_empty());

    // With the default traffic policy, any Node forwards to the pod, so the source reports all eligible Nodes.
    fake.api.put_slice(
        "a",
        8080,
        &json!([pod("web", "192.0.2.1", "n2", &json!({}))]),
    );
    let expected = [
        "blue.n1 198.51.100.1:30080 b InService",
        "blue.n2 198.51.100.2:30080 b InService",
    ];
    assert_eq!(servers(&fake, Via::Nodes).await, expected);

    // With `externalTrafficPolicy: Local`, only the pod's own Node remains.
    let ports = json!([{"name": "http", "port": 80, "nodePort": 30080}]);
    fake.api.put(
        "services",
        "web",
        json!({"spec": {"ports": ports, "externalTrafficPolicy": "Local"}}),
    );
    assert_eq!(servers(&fake, Via::Nodes).await, expected[1..]);
    let response = first_result(&fake, Fake::query(Via::Nodes)).await.unwrap();
    let expected = [
        format!("blue.n4: the Node has the label {exclude}"),
        "blue.n1: no pod on the Node, which `externalTrafficPolicy: Local` requires".to_owned(),
    ];
    assert_eq!(skipped(&response)[..2], expected);
}

#[tokio::test]
async fn mistakes_in_the_spec_are_explained() {
    let fake = Fake::start().await.unwrap();
    let query = |service: &str| KubernetesQuery {
        service: service.into(),
        ..Fake::query(Via::Nodes)
    };

    // A missing Service is only a warning, which lists the existing Services.
    let response = first_result(&fake, query("wbe")).await.unwrap();
    let warning = "Service shop/wbe does not exist; the namespace has web";
    assert_eq!(response.warnings, [warning.to_owned()].into());

    // Four mistakes are errors: no NodePort, an ExternalName Service, an unknown port and an unknown cluster.
    fake.api.put(
        "services",
        "internal",
        json!({"spec": {"ports": [{"port": 80}]}}),
    );
    fake.api.put(
        "services",
        "alias",
        json!({"spec": {"type": "ExternalName"}}),
    );
    let port = Some(ServicePort::Number(8080));
    for (query, expected) in [
        (query("internal"), "use `via: pods`"),
        (query("alias"), "ExternalName"),
        (
            KubernetesQuery {
                port,
                ..query("web")
            },
            "one of http (80)",
        ),
        (
            KubernetesQuery {
                cluster: "red".into(),
                ..query("web")
            },
            "add [kubernetes.red]",
        ),
    ] {
        let error = first_result(&fake, query).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn failed_page_or_missing_permission_is_an_error() {
    let mut fake = Fake::start().await.unwrap();
    // Add twelve slices, so that the list response has several pages.
    for number in 1..=12 {
        fake.add(number).await;
    }
    for (failure, expected) in [
        // A page after the first fails.
        (("continue=", 410), "cluster blue failed: 410"),
        // The status is 200, but the body is not a list.
        (("services", 200), "invalid response"),
        (
            ("endpointslices", 403),
            "grant list and watch on endpointslices in namespace shop",
        ),
        // Listing is allowed, but watching is not.
        (("watch=true", 403), "grant list and watch"),
    ] {
        fake.api
            .state
            .send_modify(|state| state.failure = Some(failure));
        let error = first_result(&fake, Fake::query(Via::Pods))
            .await
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }

    // The last failure above is still in effect: lists succeed, but watches fail. `check_access` must detect that.
    assert!(
        fake.client()
            .check_access(&Fake::query(Via::Pods))
            .await
            .is_err()
    );
}

#[tokio::test]
async fn access_check_rereads_the_kubeconfig_and_leaks_no_secrets() {
    let fake = Fake::start().await.unwrap();
    let (client, query) = (fake.client(), Fake::query(Via::Nodes));
    let check = async || {
        client
            .check_access(&query)
            .await
            .map_err(|error| error.to_string())
    };
    assert_eq!(check().await, Ok(()));

    // Make the API server reject `first-token`, the token in the initial kubeconfig.
    fake.api
        .state
        .send_modify(|state| state.failure = Some(("first-token", 401)));
    assert!(check().await.unwrap_err().contains("invalid or expired"));

    // The same client picks up a new kubeconfig, whose exec plugin provides a valid token.
    let plugin = |script: &str| json!({"exec": {"command": "sh", "args": ["-c", script]}});
    fake.write_kubeconfig(&plugin(r#"echo '{"status": {"token": "second-token"}}'"#));
    assert_eq!(check().await, Ok(()));

    // A failing plugin's stderr is reported, but not its stdout, which may contain credentials.
    fake.write_kubeconfig(&plugin("echo secret; echo no profile >&2; exit 1"));
    let error = check().await.unwrap_err();
    assert!(
        error.contains("no profile") && !error.contains("secret"),
        "{error}"
    );

    // The error for an invalid kubeconfig does not quote the file's content.
    std::fs::write(fake.kubeconfig(), "users: [token: secret").unwrap();
    let error = check().await.unwrap_err();
    assert!(
        error.contains("not a valid kubeconfig") && !error.contains("secret"),
        "{error}"
    );

    std::fs::remove_file(fake.kubeconfig()).unwrap();
    assert!(check().await.unwrap_err().contains("No such file"));
}

#[tokio::test]
async fn sources_share_watches_and_detect_a_frozen_api_server() {
    let fake = Fake::start().await.unwrap();
    let client = fake.client();
    let mut watchers = ["web", "api", "admin"].map(|service| {
        let query = KubernetesQuery {
            service: service.into(),
            ..Fake::query(Via::Nodes)
        };
        SourceWatcher::spawn(client.source(query, NO_POLLING))
    });
    for watcher in &mut watchers {
        watcher.next().await.result.unwrap();
    }
    // One series of watches each for Services, EndpointSlices and Nodes, regardless of the number of sources. Each
    // series starts with a watch of one second.
    let watches = fake.api.state.borrow().watches.clone();
    assert_eq!(watches.iter().filter(|seconds| **seconds == 1).count(), 3);

    // A frozen API server keeps the watches open but sends nothing, so only a timeout can detect the fault.
    fake.api.state.send_modify(|state| state.is_frozen = true);
    let error = watchers[0].wait_for_error().await.to_string();
    assert!(
        error.contains("unreachable") && error.contains("within 20s"),
        "{error}"
    );
    fake.api.state.send_modify(|state| state.is_frozen = false);
    watchers[0].wait_for(|update| update.result.is_ok()).await;
}

#[tokio::test]
async fn quiet_watch_works_through_a_proxy_that_withholds_its_headers() {
    let mut fake = Fake::start().await.unwrap();
    fake.api
        .state
        .send_modify(|state| state.withholds_headers = true);
    fake.add(1).await;
    let mut watcher = SourceWatcher::spawn(fake.source(NO_POLLING));
    assert_eq!(watcher.next().await.result.unwrap().servers.len(), 1);

    // Services and EndpointSlices each complete a short and a full watch without an event, and start a third.
    wait_until("the third watches", async || {
        fake.api.state.borrow().watches.len() >= 6
    })
    .await;
    let mut watches = fake.api.state.borrow().watches.clone();
    watches.sort_unstable();
    assert_eq!(watches, [1, 1, 15, 15, 15, 15]);
    fake.add(2).await;
    assert_eq!(watcher.next().await.result.unwrap().servers.len(), 2);
}

/// Returns each skipped item as `NAME: REASON`.
fn skipped(response: &SourceResponse) -> Vec<String> {
    let items = response.skipped.iter();
    let lines = items.map(|item| format!("{}: {}", item.name, item.reason));
    lines.collect()
}

#[tokio::test]
async fn unused_endpoints_are_listed_with_the_reason() {
    let fake = Fake::start().await.unwrap();
    let ready = |name, ip| pod(name, ip, "n1", &json!({}));
    let old = pod("old", "192.0.2.1", "n1", &json!({"terminating": true}));
    let ipv4 = json!([ready("dual", "192.0.2.1"), old]);
    fake.api.put_slice("ipv4", 8080, &ipv4);
    let ipv6 = json!([ready("dual", "2001:db8::1"), ready("six", "2001:db8::2")]);
    fake.api.put_slice("ipv6", 8080, &ipv6);
    let fqdn = json!([{"addresses": ["db.example.com"]}]);
    fake.api.put_slice("fqdn", 8080, &fqdn);
    let portless = json!([ready("portless", "192.0.2.3")]);
    fake.api.put_slice("portless", 0, &portless);

    let response = first_result(&fake, Fake::query(Via::Pods)).await.unwrap();
    let expected = [
        "blue.db.example.com: not an IP address: use a `dns` source",
        "blue.portless: its EndpointSlice lacks the Service's port \"http\"",
        "blue.old: another endpoint has the same address and port",
        "blue.six: no IPv4 address: only the first of the Service's `ipFamilies` is used",
    ];
    assert_eq!(skipped(&response), expected);

    // The warning must not claim that the Service has no ready pods, because `six` is ready.
    fake.api.delete("endpointslices", "ipv4");
    let response = first_result(&fake, Fake::query(Via::Pods)).await.unwrap();
    let warning = "Service shop/web has no usable endpoint that is ready";
    assert_eq!(response.warnings, [warning.to_owned()].into());
}

#[tokio::test]
async fn nodes_are_selected_by_label_and_address_type() {
    let mut fake = Fake::start().await.unwrap();
    fake.add(1).await;
    let put_node = |name: &str, pool: &str, external: &[&str], taint: &str| {
        let external = external
            .iter()
            .map(|ip| json!({"type": "ExternalIP", "address": ip}));
        let mut addresses = vec![json!({"type": "InternalIP", "address": "192.0.2.9"})];
        addresses.extend(external);
        let node = json!({
            "metadata": {"labels": {"pool": pool, "worker": ""}},
            "spec": {"taints": [{"key": taint, "effect": "NoSchedule"}]},
            "status": {"conditions": [{"type": "Ready", "status": "True"}], "addresses": addresses},
        });
        fake.api.put("nodes", name, node);
    };
    put_node("dual", "edge", &["2001:db8::1", "198.51.100.1"], "other");
    put_node("private", "edge", &[], "other");
    put_node("leaving", "edge", &[], "ToBeDeletedByClusterAutoscaler");
    for number in 10..33 {
        put_node(&format!("n{number}"), "batch", &["198.51.100.2"], "other");
    }
    let labels = [("pool", "edge"), ("worker", "")];
    let query = KubernetesQuery {
        node_selector: labels.map(|(key, value)| (key.into(), value.into())).into(),
        node_address: KubernetesAddress::External,
        ..Fake::query(Via::Nodes)
    };
    let name = " blue/shop/web via nodes pool=edge worker= at ExternalIP";
    assert_eq!(query.to_string(), name);

    let mut watcher = SourceWatcher::spawn(fake.client().source(query, NO_POLLING));
    let response = watcher.next().await.result.unwrap();
    assert_eq!(response.servers.len(), 1);
    assert_eq!(
        response.servers[0].addresses[0].ip.to_string(),
        "198.51.100.1"
    );
    let expected = [
        "blue.n29: `node_selector` requires the label pool=edge",
        "3 more: `node_selector` requires the label pool=edge",
        "blue.leaving: the cluster autoscaler is deleting the Node",
        "blue.private: no IPv4 ExternalIP: check `node_address` and the Service's `ipFamilies`",
    ];
    assert_eq!(skipped(&response)[19..], expected);

    put_node("n10", "edge", &["198.51.100.2"], "other");
    assert_eq!(watcher.next().await.result.unwrap().servers.len(), 2);
}
