//! Connection limits and rate limits that apply to the whole fleet.

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::{Fleet, wait_for};

/// Waits until the nodes `numbers` limit every server to `maxconn` connections (`slim` in HAProxy's statistics).
#[track_caller]
fn wait_per_node_limit(fleet: &Fleet, numbers: &[usize], maxconn: u32) {
    let expression = format!(
        "size(lbs) == {} && lbs.all(lb, size(lb.servers) > 0 && lb.servers.all(s, s.slim == {maxconn}))",
        numbers.len()
    );
    let client = fleet.client_as("ada", numbers);
    wait_for(
        "each node applies its portion of the limit",
        FLEET_TIMEOUT,
        || {
            let result = client.run(&["query", &expression, "--exit-code", "--allow-missing", "1"]);
            let is_applied = result.code == Some(0);
            is_applied.then_some(()).ok_or_else(|| result.to_string())
        },
    );
}

#[test]
#[ignore = "needs root"]
fn connection_and_rate_limits_are_shared_across_nodes() {
    let fleet = Fleet::builder().start();
    let spec = |connections: u32| {
        let limit =
            "default_backend: app\n    rate_limits: [{requests: 60, per: 1m, scope: fleet}]";
        let spec = fleet.spec("first").replace("default_backend: app", limit);
        let server = format!("{{ maxconn: {{fleet: {connections}}}, name: s");
        spec.replace("{ name: s", &server)
    };
    fleet.apply_and_wait(1, &spec(30));
    // The limit of 30 is divided among the live nodes: 10 each for three, and 15 each for two.
    wait_per_node_limit(&fleet, &fleet.node_numbers(), 10);

    // The rate limit is 60 requests for the whole fleet. If it applied per node, the three nodes would serve 180.
    let served = fleet.request_until_limited(200);
    assert!(
        served.before_any >= 60 && served.before_all < 120,
        "{served:?}"
    );

    let stopped = fleet.wait_follower();
    let remaining = fleet.all_except(&[stopped]);
    let processes_before: Vec<_> = remaining
        .iter()
        .map(|number| fleet.node(*number).wait_single_haproxy())
        .collect();
    fleet.node(stopped).terminate_agent();
    wait_per_node_limit(&fleet, &remaining, 15);
    fleet.node(stopped).start_agent();
    wait_per_node_limit(&fleet, &fleet.node_numbers(), 10);
    let processes_after: Vec<_> = remaining
        .iter()
        .map(|number| fleet.node(*number).wait_single_haproxy())
        .collect();
    assert_eq!(
        processes_before, processes_after,
        "changing the per-node limit needs no reload"
    );

    let warned = fleet.client().apply(&spec(2), &[]).expect_code(0);
    assert!(
        warned
            .to_string()
            .contains("a limit of 2 is too low for 3 load balancers"),
        "{warned}"
    );
}
