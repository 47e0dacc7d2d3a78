//! Discovery of EC2 instances and Docker containers in a complete fleet. The `discovery` crate tests each source in
//! isolation.

use std::net::SocketAddr;
use std::process::Command;

use hafleet_api::v1;
use hafleet_tests::Fleet;
use hafleet_tests::aws::Cloud;
use hafleet_tests::backend::Backend;
use hafleet_tests::docker::{CONTAINERS, Docker};
use hafleet_tests::listed::spec_of;

fn ip(args: &[&str]) -> Command {
    let mut command = Command::new("ip");
    command.args(args);
    command
}

/// Launches an emulated instance and starts a server on it. Returns the instance ID and the server.
fn instance(fleet: &Fleet, cloud: &Cloud, group: &str, port: u16) -> (String, Backend) {
    let (id, address) = fleet.outside().run(|| {
        let id = cloud.add(group, &[("port", &port.to_string())]);
        let address = cloud.private_ip(&id);
        (id, address)
    });
    let address = SocketAddr::new(address.parse().expect("an address"), port);
    let server = Backend::start(fleet.outside(), address, &format!("s{port}"));
    (id, server)
}

fn fails(sources: &v1::ListSourcesResponse) -> bool {
    sources
        .sources
        .iter()
        .any(|source| !source.error.is_empty())
}

#[test]
#[ignore = "needs root"]
fn instances_are_discovered_and_survive_an_ec2_outage() {
    let (fleet, cloud) = Fleet::builder().start_beside_ec2();
    let group = fleet.outside().run(|| cloud.add_group("app"));
    let (ids, mut servers): (Vec<_>, Vec<_>) = (8101..8104)
        .map(|port| instance(&fleet, &cloud, &group, port))
        .unzip();
    fleet.apply(
        1,
        &spec_of("ec2: { security_groups: [app], port_tag: port }", &[]),
    );
    fleet.wait_served_from(&fleet.numbers(), &servers);
    servers.push(instance(&fleet, &cloud, &group, 8104).1);
    fleet.wait_served_from(&fleet.numbers(), &servers);
    fleet.outside().run(|| cloud.remove(&[&ids[0]]));
    fleet.wait_served_from(&fleet.numbers(), &servers[1..]);

    let before = fleet.endpoints(fleet.follower());
    cloud.break_down();
    fleet.wait_sources(fleet.follower(), "the error is reported", fails);
    let leader = fleet.leader();
    fleet.kill_agent(leader);
    let next = fleet.leader();
    fleet.wait_sources(next, "the new leader has polled EC2", fails);
    for number in fleet.numbers() {
        fleet.assert_served_from(number, &servers[1..]);
    }
    assert_eq!(fleet.endpoints(next), before);
    cloud.mend();
    fleet.wait_sources(next, "EC2 recovers", |sources| !fails(sources));
    assert_eq!(fleet.endpoints(next), before);
}

#[test]
#[ignore = "needs root"]
fn replacing_elb_instances_takes_effect_immediately() {
    let (fleet, cloud) = Fleet::builder().start_beside_ec2();
    let group = fleet.outside().run(|| cloud.add_group("app"));
    let (first, old) = instance(&fleet, &cloud, &group, 8101);
    let (second, new) = instance(&fleet, &cloud, &group, 8102);
    let spec = |id: &str, port: u16| {
        format!(
            "version: 1\nload_balancers:\n- name: shop\n  listeners: [{{port: 8080, instance_port: {port}}}]\n  instances: [{id}]\n"
        )
    };
    fleet.apply(1, &spec(&first, 8101));
    fleet.wait_served_from(&fleet.numbers(), &[old]);
    // This removes every previous server, which `shrink_confirm` would delay for an ordinary source.
    let started = std::time::Instant::now();
    fleet.apply(1, &spec(&second, 8102));
    fleet.wait_served_from(&fleet.numbers(), &[new]);
    let elapsed = started.elapsed();
    assert!(elapsed.as_secs() < 8, "{elapsed:?}");
}

/// Returns a predicate that holds when the source on node `id` is healthy and reports `count` containers.
fn containers(id: &str, count: u32) -> impl Fn(&v1::ListSourcesResponse) -> bool {
    move |sources| {
        let mut node_sources = sources.sources.iter().filter(|source| source.node_id == id);
        node_sources.any(|source| source.found == count && source.error.is_empty())
    }
}

#[test]
#[ignore = "needs root"]
fn containers_serve_all_nodes_and_outlive_their_hosts_agent() {
    let mut fleet = Fleet::builder().start();
    let host = fleet.follower();
    let docker = match Docker::start(fleet.node(host).namespace()) {
        Ok(docker) => docker,
        Err(reason) => {
            eprintln!("skipped: {reason}");
            return;
        }
    };
    let docker_config = format!("[docker]\nendpoint = {:?}", docker.endpoint());
    fleet.node_mut(host).settings_mut().parts.push(docker_config);
    fleet.restart(host);
    fleet.wait_formed();
    let gateway = fleet.node(host).address().to_string();
    for number in fleet.numbers().into_iter().filter(|number| *number != host) {
        let route = ["route", "add", CONTAINERS, "via", &gateway];
        fleet.node(number).namespace().output(&mut ip(&route));
    }
    for name in ["s1", "s2"] {
        docker.run(name, &["hafleet.backend=app"]);
    }
    fleet.apply(1, &spec_of("docker: { port: 80 }", &[]));
    fleet.wait_answered_by(&fleet.numbers(), &["s1", "s2"]);
    docker.run("s3", &["hafleet.backend=app"]);
    fleet.wait_answered_by(&fleet.numbers(), &["s1", "s2", "s3"]);

    // The host also reports its containers to a new leader, which keeps them until that report arrives.
    let (leader, before) = (fleet.leader(), fleet.endpoints(host));
    fleet.kill_agent(leader);
    let next = fleet.leader();
    let id = fleet.node(host).id().to_owned();
    fleet.wait_sources(next, "the new leader receives the containers", containers(&id, 3));
    assert_eq!(fleet.endpoints(next), before);
    fleet.restart(leader);
    fleet.wait_formed();

    // The containers remain servers while their host's agent is down.
    fleet.kill_agent(host);
    let leader = fleet.leader();
    docker.remove("s3");
    fleet.wait_sources(leader, "the containers remain servers", |sources| {
        let app = sources.backends.iter().find(|state| state.backend == "app");
        app.is_some_and(|state| state.servers == 3)
    });
    assert_eq!(fleet.endpoints(leader), before);
    fleet.restart(host);
    fleet.wait_answered_by(&fleet.numbers(), &["s1", "s2"]);
}
