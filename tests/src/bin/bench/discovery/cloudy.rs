//! Fleets whose agents discover servers in a mock EC2, which they reach through a recording proxy.

use std::process::Command;
use std::time::Duration;

use hafleet_tests::Fleet;
use hafleet_tests::aws::{Call, Cloud, Gate, KEY, ManyInstances, REGION};
use hafleet_tests::listed::spec_of;

/// The range from which moto assigns private addresses to instances.
const INSTANCES: &str = "10.0.0.0/8";
/// The API action that a poll calls once per page.
pub(super) const POLL: &str = "DescribeInstances";

/// Starts the agents of a prepared fleet with environment variables that point the AWS SDK at `proxy`. Does not wait
/// for the fleet to form.
pub(super) fn start(mut fleet: Fleet, proxy: &Gate) -> Fleet {
    let environment = [
        ("AWS_ENDPOINT_URL", proxy.endpoint()),
        ("AWS_ACCESS_KEY_ID", KEY.to_owned()),
        ("AWS_SECRET_ACCESS_KEY", "nobody checks it".to_owned()),
        ("AWS_REGION", REGION.to_owned()),
        ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
        ("AWS_CONFIG_FILE", "/dev/null".to_owned()),
        ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null".to_owned()),
    ];
    let variables = environment.map(|(name, value)| (name.to_owned(), value));
    for number in fleet.numbers() {
        let settings = fleet.node_mut(number).settings_mut();
        settings.environment.extend(variables.clone());
        fleet.node(number).start_agent();
    }
    fleet
}

/// Starts moto in the outside namespace, and routes all instance addresses to that namespace.
pub(super) fn cloud(fleet: &Fleet) -> Cloud {
    let ip = |arguments: &[&str]| {
        let mut command = Command::new("ip");
        command.args(arguments);
        command
    };
    let local_route = [
        "route", "add", "local", INSTANCES, "dev", "lo", "table", "main",
    ];
    fleet.outside().output(&mut ip(&local_route));
    let outside = fleet.outside_address().to_string();
    for number in fleet.numbers() {
        let route = ["route", "add", INSTANCES, "via", &outside];
        fleet.node(number).namespace().output(&mut ip(&route));
    }
    let address = fleet.outside_address().into();
    fleet.outside().run(|| Cloud::start_at(address))
}

/// Starts a mock EC2 behind a proxy in the outside namespace. It lists `count` copies of one moto instance.
pub(super) fn many(fleet: &Fleet, count: usize) -> (ManyInstances, Gate) {
    let template = {
        let cloud = Cloud::start();
        let group = cloud.add_group("web");
        cloud.add(
            &group,
            &[("Name", "web"), ("port", "9000"), ("stage", "production")],
        );
        let parameters = [("Action", POLL), ("MaxResults", "1000")];
        cloud.moto().call(REGION, "ec2", &parameters)
    };
    let address = fleet.outside_address().into();
    fleet.outside().run(|| {
        let instances = ManyInstances::start(count, &template);
        let proxy = Gate::at(address, instances.address());
        (instances, proxy)
    })
}

/// Returns a spec that discovers the instances of the security group `web`, and reads their ports and weights from
/// tags.
pub(super) fn spec() -> String {
    let source = "ec2: { security_groups: [web], port_tag: port, weight_tag: weight }";
    spec_of(source, &[])
}

/// Returns the completed poll requests that passed through `proxy`, each with its response time.
pub(super) fn polls(proxy: &Gate) -> Vec<(Call, Duration)> {
    let calls = proxy.calls().into_iter();
    calls
        .filter(|call| call.action == POLL)
        .filter_map(|call| call.answered_after.map(|response_time| (call, response_time)))
        .collect()
}
