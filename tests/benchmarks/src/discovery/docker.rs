//! The time from a container's start until all three nodes serve it.
//!
//! Docker runs on a follower, which is the slowest case: the follower must report each container to the leader, and the
//! leader replicates the change. The clock starts at Docker's `start` event, so Docker's startup time does not count.

use std::process::Command;
use std::time::Duration;

use hafleet_tests::Fleet;
use hafleet_tests::docker::{CONTAINER_SUBNET, Docker};
use hafleet_tests::server_list::spec_with_source;

use super::first_response::{ServerPoller, percentile_results};
use crate::measurement::{Measurement, progress};
use crate::reloads::sleep_for;

/// The labels by which the agent discovers the containers.
const LABELS: [&str; 1] = ["hafleet.backend=app"];
/// The delay that lets the fleet become idle between changes.
const ROUND_DELAY: Duration = Duration::from_millis(1500);
const P99_LIMIT_MS: f64 = 1000.0;

pub(super) fn measure(rounds: u32) -> Vec<Measurement> {
    let name = "container start until served by all nodes";
    match run_rounds(rounds) {
        Ok(times) => percentile_results(name, &times, P99_LIMIT_MS, "from Docker's start event"),
        Err(reason) => vec![Measurement::missing(name, "ms", &reason)],
    }
}

/// Returns the latency of each round. A round starts and removes one container. A permanent container keeps running.
fn run_rounds(rounds: u32) -> Result<Vec<Duration>, String> {
    let mut fleet = Fleet::builder().start();
    let docker_node = fleet.wait_follower();
    let docker = Docker::start(fleet.node(docker_node).namespace())?;
    let section = format!("[docker]\nendpoint = {:?}", docker.endpoint());
    fleet
        .node_mut(docker_node)
        .settings_mut()
        .extra_sections
        .push(section);
    fleet.restart_agent(docker_node);
    fleet.wait_formed();

    let gateway = fleet.node(docker_node).address().to_string();
    for number in fleet.all_except(&[docker_node]) {
        let mut ip = Command::new("ip");
        ip.args(["route", "add", CONTAINER_SUBNET, "via", &gateway]);
        fleet.node(number).namespace().output(&mut ip);
    }
    // Each round removes one of two servers, which reaches the default `max_shrink` of 50%. The spec raises that limit,
    // so that no removal has to wait for confirmation.
    fleet.apply(
        1,
        &spec_with_source("docker: { port: 80 }", &["max_shrink: 90"]),
    );

    let mut times = Vec::new();
    for round in 0..=rounds {
        // Docker's filters would also match a hexadecimal name against the start of other containers' IDs.
        let name = format!("web{round}");
        let poller = ServerPoller::start(&fleet, &name);
        docker.run(&name, &LABELS);
        let served = poller.wait()?;
        let time = served.wall.duration_since(docker.started_at(&name));
        // Round 0 starts the permanent container.
        if round > 0 {
            let time = time.unwrap_or_default();
            times.push(time);
            let detail = format!("{:.0} ms", time.as_secs_f64() * 1e3);
            progress(
                "container start until served by all nodes",
                round,
                rounds,
                &detail,
            );
            docker.remove(&name);
        }
        sleep_for(ROUND_DELAY);
    }
    Ok(times)
}
