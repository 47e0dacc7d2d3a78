//! The ELB-compatible API with 1,000 load balancers: how long boto3 takes to list them and to register an instance.

use std::fmt::Write as _;
use std::process::Command;

use hafleet_tests::host::{python, repository_root};
use hafleet_tests::{Fleet, elb};
use serde_json::Value;

use crate::measurement::Measurement;

const BALANCERS: u32 = 1_000;

pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Measurement> {
    let Some(python) = python() else {
        eprintln!("skipping the ELB benchmarks; run `make test-tools` to install boto3");
        return Vec::new();
    };
    let fleet = Fleet::builder()
        .nodes(1)
        .settings(elb::enable_listener)
        .start();
    let _server = fleet.start_servers([8101]);
    eprintln!("{BALANCERS} load balancers with 3 instances each");
    fleet.apply_and_wait(1, &spec());
    let key = elb::create_key(&fleet, "bench", "admin");
    let mut client = Command::new(python);
    client
        .arg("-B")
        .arg(repository_root().join("tests/python/bench_elb.py"))
        .env("INSTANCE", fleet.outside_address().to_string())
        .env("NODE", fleet.node(1).address().to_string())
        .env("ROUNDS", scale(50).to_string());
    let metrics: Value = elb::run_client(&fleet, 1, &key, client)
        .expect_code(0)
        .json();
    let metric = |name: &str| metrics[name].as_f64().unwrap_or(f64::INFINITY);
    vec![
        Measurement::must_be_below(
            "list a page of 400 of 1,000 load balancers, p50",
            metric("page"),
            "ms",
            50.0,
        ),
        Measurement::must_be_below(
            "register an instance with one of 1,000 load balancers, until its first response, p50",
            metric("register"),
            "ms",
            350.0,
        ),
    ]
}

/// Returns a spec with [`BALANCERS`] load balancers that have three instances each, plus an empty one named `shop`.
fn spec() -> String {
    let mut text = "version: 1\nload_balancers:\n".to_owned();
    for number in 0..BALANCERS {
        let balancers_per_subnet = 80;
        let (subnet, first_host) = (
            number / balancers_per_subnet,
            number % balancers_per_subnet * 3 + 1,
        );
        let instances: Vec<_> = (first_host..first_host + 3)
            .map(|host| format!("10.9.{subnet}.{host}"))
            .collect();
        writeln!(
            text,
            "- name: lb{number}\n  listeners: [{{port: {}, instance_port: 8101}}]\n  instances: [{}]",
            20_000 + number,
            instances.join(", ")
        )
        .expect("writing to a String cannot fail");
    }
    text.push_str("- name: shop\n  listeners: [{port: 8080, instance_port: 8101}]\n");
    text
}
