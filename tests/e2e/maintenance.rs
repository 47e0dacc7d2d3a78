//! `hafleet maintenance` makes a backend or host respond with status 503, which is not a failure.

use hafleet_api::v1::problem::Level;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::request::{KeepAliveConnection, RequestError};
use hafleet_tests::spec::marked_spec;
use hafleet_tests::{Fleet, wait_until};

use crate::EXIT_INVALID;

fn status_of(fleet: &Fleet, node: usize, host: &str) -> u16 {
    let mut connection =
        KeepAliveConnection::open(fleet.outside(), fleet.node(node).traffic_address()).unwrap();
    match connection.get_at(host, "/") {
        Ok(_) => 200,
        Err(RequestError::Status(status)) => status,
        Err(error) => panic!("{error}"),
    }
}

#[test]
#[ignore = "needs root"]
fn maintenance_needs_no_reload_fails_no_change_and_expires() {
    let (fleet, _) = Fleet::start_serving();
    let run = |line: &str| fleet.client().run(&Vec::from_iter(line.split(' ')));
    let nodes = fleet.node_numbers();
    let statuses = |host| Vec::from_iter(nodes.iter().map(|node| status_of(&fleet, *node, host)));
    let processes = || {
        Vec::from_iter(
            nodes
                .iter()
                .map(|node| fleet.node(*node).wait_single_haproxy()),
        )
    };
    let processes_before = processes();

    let unknown = run("maintenance start --backend ap").expect_code(EXIT_INVALID);
    assert!(unknown.stderr.contains("known backends: app"), "{unknown}");
    run("maintenance start --host Shop.example -m migration --wait").expect_code(0);
    assert_eq!(
        (statuses("shop.example"), statuses("blog.example")),
        (vec![503; 3], vec![200; 3])
    );
    assert!(run("overrides list").stdout.contains("host:shop.example"));
    run(&format!(
        "maintenance start --host shop.example --except {} --wait",
        fleet.outside_address()
    ))
    .expect_code(0);
    assert_eq!(statuses("shop.example"), [200; 3]);
    run("maintenance end --host shop.example --wait").expect_code(0);
    assert_eq!(processes(), processes_before, "HAProxy must not reload");

    // A maintenance that starts together with a watched change must not revert that change.
    let load = Load::start(
        fleet.outside(),
        LoadPlan {
            targets: vec![fleet.node(1).traffic_address()],
            rate: 100,
        },
    );
    std::thread::scope(|scope| {
        let applied = scope.spawn(|| {
            fleet.client().apply(
                &fleet.spec("second"),
                &["--wait", "12s", "--rollback-on-failure"],
            )
        });
        fleet.wait_served("second");
        run("maintenance start --backend app --wait").expect_code(0);
        applied.join().unwrap().expect_code(0);
    });
    let problems = fleet.status_of(1).unwrap().problems;
    let is_planned = |id: &str, level| id == "maintenance" && level == Level::Information;
    assert!(
        problems
            .iter()
            .any(|problem| is_planned(&problem.id, problem.level())),
        "{problems:?}"
    );
    assert!(
        problems
            .iter()
            .all(|problem| !problem.id.starts_with("backend")),
        "{problems:?}"
    );
    assert!(load.stop().failed() > 100);

    run("maintenance start --backend app --for 1s").expect_code(0);
    wait_until("the maintenance expires", FLEET_TIMEOUT, || {
        statuses("shop.example") == [200; 3]
    });
    fleet.assert_serves(1, "second");
}

#[test]
#[ignore = "needs root"]
fn servers_that_stop_during_maintenance_fail_no_change() {
    let fleet = Fleet::builder().nodes(1).start();
    let servers = fleet.start_servers([8101]);
    let address = servers[0].address();
    let spec = |marker, fall| {
        let check = format!("    health_check: {{type: tcp, interval: 200ms, fall: {fall}}}\n");
        marked_spec(marker, &[address]) + &check
    };
    fleet.apply_and_wait(1, &spec("first", 1));
    let options = ["--wait", "12s", "--rollback-on-failure"];
    std::thread::scope(|scope| {
        let applied = scope.spawn(|| fleet.client().apply(&spec("second", 2), &options));
        fleet.wait_served("second");
        let start = ["maintenance", "start", "--backend", "app", "--wait"];
        fleet.client().run(&start).expect_code(0);
        drop(servers);
        applied.join().unwrap().expect_code(0);
    });
}
