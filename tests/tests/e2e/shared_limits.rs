//! Limits that hold for all load balancers together.

use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::{Fleet, wait_for};

/// Waits until each load balancer lets its servers have `most` connections at once.
#[track_caller]
fn wait_share(fleet: &Fleet, numbers: &[usize], most: u32) {
    let expression = format!(
        "size(lbs) == {} && lbs.all(lb, size(lb.servers) > 0 && lb.servers.all(s, s.slim == {most}))",
        numbers.len()
    );
    let client = fleet.client_as("ada", numbers);
    wait_for("each node applies its share of the limit", PATIENCE, || {
        let answer = client.run(&["query", &expression, "--exit-code", "--allow-missing", "1"]);
        let is_so = answer.code == Some(0);
        is_so.then_some(()).ok_or_else(|| answer.to_string())
    });
}

#[test]
#[ignore = "needs root"]
fn load_balancers_share_connections_and_count_clients_together() {
    let fleet = Fleet::builder().start();
    let spec = |connections: u32| {
        let limit =
            "default_backend: app\n    rate_limits: [{requests: 60, per: 1m, scope: fleet}]";
        let spec = fleet.spec("first").replace("default_backend: app", limit);
        let server = format!("{{ maxconn: {{fleet: {connections}}}, name: s");
        spec.replace("{ name: s", &server)
    };
    fleet.apply_everywhere(1, &spec(30));
    wait_share(&fleet, &fleet.numbers(), 10);

    // Alone, each would serve 60.
    let served = fleet.ask_until_refused(200);
    assert!(
        served.before_any >= 60 && served.before_all < 120,
        "{served:?}"
    );

    let gone = fleet.follower();
    let left = fleet.but(&[gone]);
    let before: Vec<_> = left.iter().map(|one| fleet.node(*one).haproxy()).collect();
    fleet.node(gone).terminate_agent();
    wait_share(&fleet, &left, 15);
    fleet.node(gone).start_agent();
    wait_share(&fleet, &fleet.numbers(), 10);
    let after: Vec<_> = left.iter().map(|one| fleet.node(*one).haproxy()).collect();
    assert_eq!(before, after, "changing the share needs no reload");

    let small = fleet.client().apply(&spec(2), &[]).expect_code(0);
    assert!(
        small.to_string().contains("2 for 3 load balancers"),
        "{small}"
    );
}
