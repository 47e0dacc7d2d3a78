//! A fleet says when its clients get errors, and which change or which load balancer it is.

use std::process::Command;
use std::time::{Duration, Instant};

use hafleet_api::v1::{Problem, problem};
use hafleet_tests::fleet::{PATIENCE, written};
use hafleet_tests::load::{Load, Plan};
use hafleet_tests::{Fleet, wait_for};

/// A spec that leads to the server on `port` what begins with `path`, and nothing else.
fn routed(fleet: &Fleet, path: &str, port: u16) -> String {
    let server = fleet.outside_address();
    format!(
        "version: 1\nfrontends:\n- name: web\n  binds: [{{address: node, port: 8080}}]\n  routes:\n\
         \x20 - {{path_prefix: {path}, backend: app}}\nbackends:\n- name: app\n  servers:\n\
         \x20 - {{name: s1, address: {server}, port: {port}}}\n"
    )
}

/// Steady requests for `/` to all nodes.
fn load(fleet: &Fleet) -> Load {
    let targets = fleet.numbers().into_iter();
    let targets = targets.map(|number| fleet.node(number).traffic()).collect();
    Load::start(fleet.outside(), Plan { targets, rate: 60 })
}

/// Waits until the fleet tells the problem `id`, or until it does not.
fn wait_told(fleet: &Fleet, id: &str, is_told: bool) -> Option<Problem> {
    let what = format!("{id} is reported: {is_told}");
    wait_for(&what, PATIENCE + PATIENCE, || {
        let status = fleet.status_of(1)?;
        let told = status.problems.iter().find(|problem| problem.id == id);
        match told.is_some() == is_told {
            true => Ok(told.cloned()),
            false => Err(format!("{:?}", status.problems)),
        }
    })
}

#[test]
#[ignore = "needs root"]
fn requests_that_fit_no_route_since_a_change_are_told_and_take_it_back() {
    let fleet = Fleet::builder().start();
    let _server = fleet.start_servers([8101]);
    let client = fleet.client();
    let good = client.apply(&routed(&fleet, "/", 8101), &["--wait", "30s"]);
    let good = written(&good);
    let load = load(&fleet);
    wait_for("all nodes have served requests", PATIENCE, || {
        let query = "lbs.all(lb, sum(lb.frontends.map(f, f.hrsp_2xx)) > 100)";
        let asked = client.run(&["query", query]);
        match asked.stdout.trim() {
            "true" => Ok(()),
            _ => Err(asked),
        }
    });

    let options = ["--wait", "60s", "--rollback-on-failure"];
    let bad = client.apply(&routed(&fleet, "/shop", 8101), &options);
    assert_eq!(bad.code, Some(1), "{bad}");
    assert!(bad.stderr.contains("no route"), "{bad}");
    assert!(
        bad.stderr.contains(&format!("rolled back to {good}")),
        "{bad}"
    );
    wait_told(&fleet, "requests-unanswered", false);

    // A server that does not listen: no health check says so.
    let bad = client.apply(&routed(&fleet, "/", 8199), &options);
    assert_eq!(bad.code, Some(1), "{bad}");
    assert!(bad.stderr.contains("backend app"), "{bad}");
    wait_told(&fleet, "requests-unanswered", false);

    // What changes nothing for clients is let pass.
    let fine = format!("{}# said otherwise\n", routed(&fleet, "/", 8101));
    client.apply(&fine, &options).expect_code(0);

    // Without the option somebody else has to see it.
    let typed = routed(&fleet, "/shop", 8101);
    let typed = written(&client.apply(&typed, &["--wait", "30s"]));
    let told = wait_told(&fleet, "requests-unanswered", true).expect("a problem");
    assert_eq!(told.level(), problem::Level::Critical, "{told:?}");
    assert_eq!(told.subject, "web");
    assert!(told.cause.contains(&typed), "{told:?}");
    let command: Vec<_> = told.next_step.split(' ').skip(1).collect();
    assert_eq!(command[0], "rollback", "{told:?}");
    client.run(&command).expect_code(0);
    wait_told(&fleet, "requests-unanswered", false);
    drop(load);
}

#[test]
#[ignore = "needs root"]
fn the_load_balancer_is_named_whose_connections_fail_behind_retries() {
    let fleet = Fleet::builder().start();
    let _server = fleet.start_servers([8101]);
    let client = fleet.client();
    let spec = routed(&fleet, "/", 8101);
    client.apply(&spec, &["--wait", "30s"]).expect_code(0);
    let load = load(&fleet);

    let sick = fleet.node(3).namespace();
    let nft = |rule: &str| sick.output(Command::new("nft").arg(rule));
    nft("add table ip sick");
    nft("add chain ip sick out { type filter hook output priority 0; }");
    nft(
        "add rule ip sick out tcp dport 8101 tcp flags syn numgen random mod 100 < 5 reject with tcp reset",
    );
    let begun = Instant::now();
    let told = wait_told(&fleet, "lb-worse", true).expect("a problem");
    let took = begun.elapsed();
    assert!(took < Duration::from_secs(60), "reported after {took:?}");
    assert_eq!(told.node_ids, ["n3"], "{told:?}");
    assert_eq!(told.next_step, "hafleet node drain n3");

    let outcome = load.stop();
    assert!(
        outcome.failed() * 100 < outcome.sent,
        "retries should hide the failures: {outcome}"
    );
    assert!(
        outcome.percentile(50.0) < Duration::from_secs(1),
        "{outcome}"
    );
}
