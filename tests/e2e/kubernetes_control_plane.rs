//! Tests discovery and sign-in against a real kube-apiserver and kube-controller-manager. Discovery authenticates as
//! the ServiceAccount from hafleet's manifests. Only `make test-kubernetes` runs these tests.
//!
//! `start_fleet` starts a fleet and the Kubernetes cluster `blue`, which has the Service `shop/web`. Pods respond with
//! their name. Fleet nodes have numbers (node 1), and Kubernetes nodes have names (`node-1`).

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::slice;

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::kubernetes::{
    Cluster, ControlPlane, Pod, fleet_builder, replace_pods_and_kill_leader, spec_with_sources,
    start_fleet,
};
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::oidc::{CA_FILE, merge};
use hafleet_tests::{Fleet, wait_for};
use serde_json::json;

use crate::EXIT_REFUSED;

fn wait_routes(fleet: &Fleet, names: &[&str]) {
    fleet.wait_routes_to_names(&fleet.node_numbers(), names);
}

fn wait_source_error(fleet: &Fleet, fragment: &str) {
    fleet.wait_sources(1, fragment, |list| {
        list.sources
            .iter()
            .any(|source| source.error.contains(fragment))
    });
}

fn wait_source_list_contains(fleet: &Fleet, fragment: &str) {
    wait_for(fragment, FLEET_TIMEOUT, || {
        let output = fleet.client().run(&["source", "list"]).to_string();
        if output.contains(fragment) {
            Ok(())
        } else {
            Err(output)
        }
    });
}

fn start_load(fleet: &Fleet) -> Load {
    let targets = fleet
        .node_numbers()
        .into_iter()
        .map(|number| fleet.node(number).traffic_address())
        .collect();
    Load::start(fleet.outside(), LoadPlan { targets, rate: 30 })
}

#[test]
#[ignore = "needs root"]
fn rolling_update_of_250_pods_survives_leader_loss() {
    let (fleet, cluster) = start_fleet();
    let pods = cluster.serve_pods(&fleet, 250);
    let slices =
        cluster
            .control_plane
            .kubectl(&["get", "endpointslices", "-n", "shop", "-o", "name"]);
    assert!(slices.lines().count() >= 3, "{slices}");

    let result = replace_pods_and_kill_leader(&fleet, &cluster, pods, 100);
    assert_eq!(
        (result.load.failed(), result.reloaded_nodes),
        (0, 0),
        "{}",
        result.load
    );
}

#[test]
#[ignore = "needs root"]
fn pods_stay_in_the_backend_while_the_api_server_fails() {
    let (fleet, mut cluster) = start_fleet();
    let mut pods = cluster.serve_pods(&fleet, 3);
    let load = start_load(&fleet);

    // No request fails while the API server hangs, and discovery resumes afterwards.
    cluster.control_plane.suspend_api_server();
    wait_source_error(&fleet, "cluster blue is unreachable");
    cluster.control_plane.resume_api_server();
    pods.extend(cluster.start_pods(1));
    load.stop_expecting_no_errors();
    wait_routes(&fleet, &Pod::names(&pods));

    // The pods change while the cluster is unreachable. Compact etcd's history and restart the API server, so that the
    // fleet leader's watch cannot resume where it stopped.
    fleet.network().unplug(cluster.address());
    cluster.remove(pods.remove(0));
    pods.extend(cluster.start_pods(1));
    cluster.control_plane.compact_etcd();
    cluster.control_plane.start_api_server();
    fleet.network().plug(cluster.address());
    wait_routes(&fleet, &Pod::names(&pods));
    fleet.wait_sources(1, "the deleted pod is removed", |list| {
        list.backends.iter().any(|backend| backend.servers == 4)
    });

    // The pods also stay in the backend when the API server dies.
    let load = start_load(&fleet);
    cluster.control_plane.kill_api_server();
    wait_source_error(&fleet, "cluster blue is unreachable");
    load.stop_expecting_no_errors();
    wait_routes(&fleet, &Pod::names(&pods));
}

#[test]
#[ignore = "needs root"]
fn revoked_permissions_and_a_misspelt_service_are_explained() {
    let (fleet, cluster) = start_fleet();
    let mut pods = cluster.serve_pods(&fleet, 2);

    // Without permissions, the discovery source keeps its servers, and `source list` shows the remedy.
    cluster
        .control_plane
        .kubectl(&["delete", "clusterrolebinding", "hafleet-reader"]);
    wait_source_list_contains(&fleet, "grant list and watch on");
    wait_routes(&fleet, &Pod::names(&pods));

    // Discovery resumes with a RoleBinding for one namespace, which the manual offers as a least-privilege setup.
    let binding = "create rolebinding hafleet-reader --namespace shop --clusterrole hafleet-reader --serviceaccount hafleet:hafleet-reader";
    cluster
        .control_plane
        .kubectl(&binding.split(' ').collect::<Vec<_>>());
    pods.extend(cluster.start_pods(1));
    wait_routes(&fleet, &Pod::names(&pods));

    let sources = [
        cluster.source("web", "via: pods"),
        cluster.source("wbe", "via: pods"),
    ];
    fleet.apply(1, &spec_with_sources(&[&sources[0], &sources[1]], &[]));
    wait_source_list_contains(
        &fleet,
        "Service shop/wbe does not exist; the namespace has web",
    );
}

#[test]
#[ignore = "needs root"]
fn leader_without_kubeconfig_transfers_leadership() {
    let (fleet, cluster) = start_fleet();
    let leader = fleet.wait_leader();
    fs::remove_file(cluster.kubeconfig_path(&fleet, leader)).unwrap();
    let _pods = cluster.serve_pods(&fleet, 1);
    assert_ne!(fleet.wait_leader(), leader);
}

#[test]
#[ignore = "needs root"]
fn follower_reports_an_invalid_token_until_it_is_replaced() {
    let (fleet, cluster) = start_fleet();
    let follower = fleet.wait_follower();
    let path = cluster.kubeconfig_path(&fleet, follower);
    let original = fs::read_to_string(&path).unwrap();
    let original_token = original
        .lines()
        .find_map(|line| line.trim().strip_prefix("token: "))
        .unwrap();
    let install_token = |options: &[&str]| {
        let token =
            cluster
                .control_plane
                .service_account_token("hafleet", "hafleet-reader", options);
        fs::write(&path, original.replace(original_token, &token)).unwrap();
    };
    let wait_reported = |expected: &[&str]| {
        wait_for(
            "the nodes without access are reported",
            2 * FLEET_TIMEOUT,
            || {
                let problems = fleet.status_of(follower)?.problems;
                let access = problems
                    .iter()
                    .filter(|problem| problem.id == "kubernetes-access");
                let nodes: Vec<_> = access.flat_map(|problem| &problem.node_ids).collect();
                if nodes == expected {
                    Ok(())
                } else {
                    Err(format!("{problems:#?}"))
                }
            },
        );
    };

    // The API server rejects a token for another audience.
    install_token(&["--audience", "other"]);
    let _pods = cluster.serve_pods(&fleet, 1);
    wait_reported(&[fleet.node(follower).id()]);
    install_token(&[]);
    wait_reported(&[]);
}

#[test]
#[ignore = "needs root"]
fn terminating_pod_drains_and_removal_of_all_pods_is_deferred() {
    let (fleet, cluster) = start_fleet();
    let mut pods = cluster.start_pods(1);
    let spec = spec_with_sources(
        &[&cluster.source("web", "via: pods")],
        &["cookie: { name: server }"],
    );
    fleet.apply_and_wait(1, &format!("{spec}discovery: {{ shrink_confirm: 100 }}\n"));
    wait_routes(&fleet, &Pod::names(&pods));
    let jar = fleet.scratch().new_path("cookies");
    let url = format!("http://{}/", fleet.node(1).traffic_address());
    let sticky_request = || {
        let mut curl = Command::new("curl");
        fleet.outside().output(
            curl.args(["-sf", "--noproxy", "*", &url, "-b"])
                .arg(&jar)
                .arg("-c")
                .arg(&jar),
        )
    };
    let old_pod = pods.remove(0);
    assert_eq!(sticky_request(), old_pod.name);

    // A terminating pod gets no new clients, but keeps its sticky sessions until it exits.
    cluster.terminate(&old_pod);
    let pods = cluster.start_pods(2);
    wait_routes(&fleet, &Pod::names(&pods));
    assert_eq!(sticky_request(), old_pod.name);
    cluster.remove(old_pod);
    fleet.wait_sources(1, "the exited pod is removed", |list| {
        list.backends.iter().any(|backend| backend.servers == 2)
    });

    // Both pods become unready, but still pass their health checks, so they stay in service.
    pods.iter().for_each(|pod| cluster.set_ready(pod, false));
    wait_source_list_contains(&fleet, "has no ready pods");
    wait_source_list_contains(&fleet, "health checks decide for 2 unready");
    fleet.wait_sources(1, "the kept pods are not listed as skipped", |list| {
        list.sources.iter().all(|source| source.left_out.is_empty())
    });
    for number in fleet.node_numbers() {
        let response = fleet.http_get(number).unwrap();
        assert!(
            Pod::names(&pods).contains(&response.body.as_str()),
            "{response:?}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn node_ports_and_pods_follow_zones_and_traffic_policy() {
    let mut fleet = fleet_builder(&["blue"]).prepare();
    fleet.node_mut(1).settings_mut().zone = Some("b".to_owned());
    let mut cluster = Cluster::start(&fleet, "blue", 1);
    fleet.start_agents();
    // The Kubernetes node `node-1` already exists. Add `node-2` in zone b, and `node-3` and `node-4` in zone c.
    cluster.add_node("b");
    cluster.add_node("c");
    cluster.add_node("c");
    let pods = [cluster.create_pod(), cluster.create_pod_on("node-2")];
    pods.iter().for_each(|pod| cluster.set_ready(pod, true));
    let apply = |fields: &str| {
        fleet.apply_and_wait(
            1,
            &spec_with_sources(
                &[&cluster.source("web", fields)],
                &["prefer_own_zone: true"],
            ),
        )
    };

    // By default, each ready Kubernetes node is a server, at the Service's NodePort. Fleet node 1 is in zone b, and
    // prefers the server in that zone. Fleet node 2 has no zone, so it uses all servers.
    apply("port: http");
    fleet.wait_routes_to_names(&[1], &["blue-node-2"]);
    fleet.wait_routes_to_names(
        &[2],
        &["blue-node-1", "blue-node-2", "blue-node-3", "blue-node-4"],
    );
    cluster.set_node_ready("node-4", false);
    fleet.wait_routes_to_names(&[2], &["blue-node-1", "blue-node-2", "blue-node-3"]);
    wait_source_list_contains(&fleet, "skipped blue.node-4: the Node is not ready");
    // With the traffic policy `Local`, only Kubernetes nodes that run a pod are used.
    cluster.api().patch(
        &Cluster::path("services/web"),
        &json!({"spec": {"externalTrafficPolicy": "Local"}}),
    );
    fleet.wait_routes_to_names(&[2], &["blue-node-1", "blue-node-2"]);

    apply("port: 80, via: pods");
    fleet.wait_routes_to_names(&[1], &[&pods[1].name]);
    fleet.wait_routes_to_names(&[2], &Pod::names(&pods));
}

#[test]
#[ignore = "needs root"]
fn nodes_are_selected_by_label_and_address_type() {
    let (fleet, mut cluster) = start_fleet();
    cluster.add_node("b");
    cluster.add_node("b");
    let _pods = cluster.start_pods(1);
    // The NodePort of `node-3` listens on the address that becomes its ExternalIP.
    let patch =
        json!([{"op": "replace", "path": "/status/addresses/1/type", "value": "ExternalIP"}]);
    let command = format!("patch node node-3 --subresource=status --type=json --patch={patch}");
    let arguments: Vec<_> = command.split(' ').collect();
    cluster.control_plane.kubectl(&arguments);
    let apply = |fields: &str| {
        let spec = spec_with_sources(&[&cluster.source("web", fields)], &[]);
        fleet.apply_and_wait(1, &spec)
    };

    apply("node_selector: { topology.kubernetes.io/zone: b }");
    wait_routes(&fleet, &["blue-node-2"]);
    wait_source_list_contains(&fleet, "skipped blue.node-1: `node_selector` requires");
    wait_source_list_contains(&fleet, "skipped blue.node-3: no IPv4 InternalIP");

    // A misspelt label selects no Node, so the previous servers stay.
    let load = start_load(&fleet);
    apply("node_selector: { zone: b }");
    wait_source_list_contains(&fleet, "no Node is eligible");
    wait_routes(&fleet, &["blue-node-2"]);
    apply("node_address: ExternalIP");
    wait_routes(&fleet, &["blue-node-3"]);
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn token_file_and_no_proxy_work_as_with_kubectl() {
    let mut fleet = fleet_builder(&["blue"]).nodes(1).prepare();
    let cluster = Cluster::start(&fleet, "blue", 1);
    // Nothing listens at the proxy's address.
    fleet.node_mut(1).settings_mut().environment.extend([
        ("HTTPS_PROXY".into(), "http://127.0.0.1:1".into()),
        ("NO_PROXY".into(), format!("{}/24,", cluster.address())),
    ]);
    let path = cluster.kubeconfig_path(&fleet, 1);
    let original = fs::read_to_string(&path).unwrap();
    let (before, rest) = original.split_once("token: ").unwrap();
    let (token, after) = rest.split_once('\n').unwrap();
    fs::write(path.with_file_name("token"), format!("{token}\n")).unwrap();
    fs::write(&path, format!("{before}tokenFile: token\n{after}")).unwrap();
    fleet.start_agents();
    let _pods = cluster.serve_pods(&fleet, 1);
}

/// Waits until node 1 splits requests among exactly the given servers, in roughly the given percentages.
fn wait_split(fleet: &Fleet, percentages: &[(&str, u32)]) {
    wait_for("requests are split by weight", FLEET_TIMEOUT, || {
        let mut counts = BTreeMap::<String, u32>::new();
        for _ in 0..100 {
            *counts
                .entry(fleet.http_get(1).expect("no request should fail").body)
                .or_default() += 1;
        }
        let is_close = |(name, percentage): &(&str, u32)| {
            counts
                .get(*name)
                .is_some_and(|count| count.abs_diff(*percentage) <= 3)
        };
        if counts.len() == percentages.len() && percentages.iter().all(is_close) {
            Ok(())
        } else {
            Err(format!("{counts:?}"))
        }
    });
}

#[test]
#[ignore = "needs root"]
fn weights_shift_traffic_between_vms_and_clusters() {
    let fleet = fleet_builder(&["blue", "green"]).prepare();
    let (blue, green) = (
        Cluster::start(&fleet, "blue", 1),
        Cluster::start(&fleet, "green", 2),
    );
    fleet.start_agents();
    let (_blue_pods, green_pods) = (blue.start_pods(1), green.start_pods(1));
    let vm = fleet.start_servers([8101]).remove(0);
    let vm_field = |weight: u32| {
        format!(
            "servers: [{{ name: vm, address: {}, port: 8101, weight: {weight} }}]",
            vm.address().ip()
        )
    };
    let blue_source = |weight: u32| blue.source("web", &format!("weight: {weight}"));
    let green_source = |weight: u32| green.source("web", &format!("via: pods, weight: {weight}"));
    let apply = |sources: &[&str], fields: &[&str]| {
        fleet.apply_and_wait(1, &spec_with_sources(sources, fields))
    };
    let (blue_name, green_name) = ("blue-node-1", green_pods[0].name.as_str());

    apply(&[&blue_source(0)], &[&vm_field(100)]);
    fleet.wait_routes_to(&fleet.node_numbers(), slice::from_ref(&vm));
    let haproxy = fleet.node(1).wait_single_haproxy();
    // Send no load to node 1, because extra requests would skew the round robin that `wait_split` measures there.
    let targets = vec![
        fleet.node(2).traffic_address(),
        fleet.node(3).traffic_address(),
    ];
    let load = Load::start(fleet.outside(), LoadPlan { targets, rate: 50 });

    // Shift the traffic from the VM to the cluster `blue`.
    apply(&[&blue_source(10)], &[&vm_field(90)]);
    wait_split(&fleet, &[("s8101", 90), (blue_name, 10)]);
    apply(&[&blue_source(100)], &[&vm_field(0)]);
    wait_split(&fleet, &[(blue_name, 100)]);

    // Shift the traffic from `blue` to `green`, and then shut `blue` down.
    apply(&[&blue_source(100), &green_source(0)], &[]);
    apply(&[&blue_source(75), &green_source(25)], &[]);
    wait_split(&fleet, &[(blue_name, 75), (green_name, 25)]);
    apply(&[&blue_source(0), &green_source(100)], &[]);
    wait_split(&fleet, &[(green_name, 100)]);
    apply(&[&green_source(100)], &[]);
    drop(blue);
    wait_routes(&fleet, &[green_name]);

    load.stop_expecting_no_errors();
    assert_eq!(
        fleet.node(1).wait_single_haproxy(),
        haproxy,
        "HAProxy must not reload"
    );
}

#[test]
#[ignore = "needs root"]
fn service_account_signs_in_with_its_token() {
    let fleet = Fleet::builder().nodes(1).start();
    let plane = ControlPlane::start(fleet.add_external_host(1), Fleet::external_address(1));
    for command in [
        "create serviceaccount deployer",
        "create serviceaccount other",
        "create clusterrolebinding discovery --clusterrole system:service-account-issuer-discovery --group system:unauthenticated",
    ] {
        plane.kubectl(&command.split(' ').collect::<Vec<_>>());
    }

    // For the OIDC provider `discovered`, the agent fetches the cluster's signing keys anonymously. The
    // ClusterRoleBinding above allows that.
    let claims = json!({"/kubernetes.io/namespace": "default", "/kubernetes.io/serviceaccount/name": "deployer"});
    let rules = json!([{"claims": claims, "user": "deployer", "role": "operator"}]);
    let provider = json!({"name": "discovered", "issuer": plane.url(), "audience": "hafleet-shop", "ca": CA_FILE, "rules": rules});
    // The provider `static` has the keys in the spec instead, for clusters that do not serve them anonymously.
    let with_keys = merge(
        provider.clone(),
        json!({"name": "static", "ca": null, "keys": "keys.json"}),
    );
    let keys = json!(plane.kubectl(&["get", "--raw", "/openid/v1/jwks"]));
    let ca_pem = fs::read_to_string(plane.ca_path()).unwrap();
    let spec = fleet.spec_with_sign_in(&[provider, with_keys], &ca_pem);
    fleet.enable_sign_in(&spec.replace("files: {", &format!("files: {{\"keys.json\": {keys}, ")));

    // With either provider, the token must have the configured audience, and its service account must match a rule.
    for provider in ["discovered", "static"] {
        let job = fleet.client_as(provider, &[1]);
        let login = |account: &str, options: &[&str]| {
            let token = plane.service_account_token("default", account, options);
            fleet.login_with_token(&job, provider, &token, &[])
        };
        let audience = ["--audience", "hafleet-shop"];
        login("deployer", &[]).expect_failure(EXIT_REFUSED, &["audience is"]);
        login("other", &audience).expect_failure(EXIT_REFUSED, &["no rule"]);
        login("deployer", &audience).expect_code(0);
        job.run(&["node", "reload", "n1"]).expect_code(0);
    }
}
