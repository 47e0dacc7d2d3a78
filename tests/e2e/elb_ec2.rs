//! Tests the ELB-compatible API with EC2 instances. The AWS SDK's *waiters* poll the API until an instance reaches a
//! state, so the API must report each instance's actual state.

use std::process::Command;

use hafleet_tests::elb::{self, AccessKeyPair};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::{python, repository_root};
use hafleet_tests::{Fleet, wait_for};

const SPEC: &str = "version: 1\ndiscovery: {poll_interval: 1s}\n";

#[test]
#[ignore = "needs root"]
fn waiters_track_instance_registration_and_removal() {
    let Some(python) = python() else { return };
    let (fleet, cloud) = Fleet::builder()
        .settings(elb::enable_listener)
        .start_with_ec2();
    fleet.apply(1, SPEC);
    let key = elb::create_key(&fleet, "deploy", "admin");
    let mut command = Command::new(python);
    command
        .arg("-B")
        .arg(repository_root().join("tests/python/test_elb_ec2.py"))
        .env("CLOUD", cloud.endpoint())
        .env("NODE", fleet.node(1).address().to_string());
    elb::run_client(&fleet, 2, &key, command).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn registration_succeeds_during_an_ec2_outage_and_status_reports_it() {
    let Some(python) = python() else { return };
    let (fleet, cloud) = Fleet::builder()
        .nodes(1)
        .settings(elb::enable_listener)
        .start_with_ec2();
    let load_balancers =
        "load_balancers: [{name: shop, listeners: [{port: 8080, instance_port: 80}]}]\n";
    fleet.apply(1, &format!("{SPEC}{load_balancers}"));
    let key = elb::create_key(&fleet, "deploy", "admin");
    let register = |key: &AccessKeyPair, id: &str| {
        let mut aws = Command::new(python.with_file_name("aws"));
        aws.args(["elb", "register-instances-with-load-balancer"]);
        aws.args(["--load-balancer-name", "shop", "--instances", id]);
        elb::run_client(&fleet, 1, key, aws)
    };
    // On a busy machine, the emulator's first response can be slow enough to count as an outage.
    let mut ids = (3..).map(|number| format!("i-{number:017}"));
    wait_for("an unknown instance is rejected", FLEET_TIMEOUT, || {
        let output = register(&key, &ids.next().unwrap());
        let is_rejected = output.stderr.contains("(InvalidInstance)");
        is_rejected.then_some(()).ok_or(output.to_string())
    });
    cloud.start_outage();
    register(&key, "i-00000000000000002").expect_code(0);
    wait_for("the status names the failing source", FLEET_TIMEOUT, || {
        let status = fleet.client().run(&["status"]).stdout;
        let is_reported = status.contains("instance-id=") && status.contains("i-00000000000000002");
        is_reported.then_some(()).ok_or(status)
    });
}
