//! Servers get clients, and count as up, when they have passed their first health check.

#![allow(
    clippy::disallowed_methods,
    reason = "simulates the boot time of an instance"
)]

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use hafleet_tests::backend::Backend;
use hafleet_tests::elb::{self, Key};
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::load::{Load, Plan};
use hafleet_tests::machine::python;
use hafleet_tests::request::ask_from;
use hafleet_tests::{Fleet, wait_for};

/// How long the new instance takes until it answers. The command of AWS looks every 15 s whether it does.
const STARTS: Duration = Duration::from_secs(8);
/// The port of the load balancer, and that of its instances.
const PORTS: (u16, u16) = (8080, 8101);

/// Does `action` with the command of AWS, as people do who replace an instance.
fn aws(fleet: &Fleet, key: &Key, action: &str, instance: Option<Ipv4Addr>, more: &[&str]) {
    let program = python().expect("Python is installed");
    let mut command = Command::new(program.with_file_name("aws"));
    command.arg("elb").args(action.split(' '));
    command.args(["--load-balancer-name", "shop"]).args(more);
    command.args(instance.map(|address| format!("--instances={address}")));
    elb::call(fleet, 1, key, command).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn an_instance_that_takes_long_to_start_costs_no_request() {
    if python().is_none() {
        return;
    }
    let fleet = Fleet::builder().settings(elb::listen).start();
    let key = elb::key(&fleet, "deploy", "admin");
    let (port, instances) = PORTS;
    let _old_server = fleet.start_servers([instances]);
    let old = fleet.outside_address();
    let listener = format!("Protocol=HTTP,LoadBalancerPort={port},InstancePort={instances}");
    let zones = ["--availability-zones=a", "--listeners", &listener];
    aws(&fleet, &key, "create-load-balancer", None, &zones);
    let check = format!(
        "Target=HTTP:{instances}/,Interval=5,Timeout=2,UnhealthyThreshold=2,HealthyThreshold=10"
    );
    aws(
        &fleet,
        &key,
        "configure-health-check",
        None,
        &["--health-check", &check],
    );
    aws(
        &fleet,
        &key,
        "register-instances-with-load-balancer",
        Some(old),
        &[],
    );
    let place = |number: &usize| SocketAddr::from((fleet.node(*number).address(), port));
    let targets: Vec<_> = fleet.numbers().iter().map(place).collect();
    for target in &targets {
        wait_for("the first instance serves", PATIENCE, || {
            ask_from(fleet.outside(), *target, PATIENCE)
        });
    }

    let load = Load::start(
        fleet.outside(),
        Plan {
            targets: targets.clone(),
            rate: 150,
        },
    );
    let machine = fleet.bystander(1);
    let new = Ipv4Addr::new(10, 77, 0, 201);
    aws(
        &fleet,
        &key,
        "register-instances-with-load-balancer",
        Some(new),
        &[],
    );
    let _new_server = std::thread::scope(|scope| {
        let starting = scope.spawn(|| {
            std::thread::sleep(STARTS);
            Backend::start(&machine, (new, instances).into(), "new")
        });
        aws(&fleet, &key, "wait instance-in-service", Some(new), &[]);
        assert!(starting.is_finished(), "the instance was in service before it responded");
        starting.join().expect("the new instance starts")
    });
    aws(
        &fleet,
        &key,
        "deregister-instances-from-load-balancer",
        Some(old),
        &[],
    );
    for target in &targets {
        wait_for("only the new instance serves", PATIENCE, || {
            let answer = ask_from(fleet.outside(), *target, PATIENCE);
            match answer {
                Ok(answer) if answer.body.ends_with("new") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
    load.stop_whole();
}
