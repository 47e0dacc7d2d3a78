//! Sixty real agents with HAProxy, of which some are replaced while clients send requests and the spec changes.

use std::time::{Duration, Instant};

use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::{Fleet, wait_for};

use super::in_process::percentile_results;
use crate::measurement::{Measurement, progress};
use crate::neighbours;
use crate::reloads::{sleep_for, to_f64};

const MEMBERS: u8 = 60;
/// The number of agents that start at once. The handshakes of many more would saturate a small machine.
const START_BATCH: usize = 10;
/// The seeds are the first nodes. They stay, because each joining node must reach them.
const SEEDS: usize = 3;
const REQUESTS_PER_SECOND: u32 = 200;
const IDLE_TIME: Duration = Duration::from_secs(20);

/// Runs `rounds` rounds. In each, one node joins, one leaves, the leader's agent is killed, and the spec changes.
pub(super) fn measure(rounds: u32) -> Vec<Measurement> {
    let name = |label: &str| format!("{MEMBERS} agents: {label}");
    let machines = MEMBERS + u8::try_from(rounds).expect("too many rounds");
    if let Some(remedy) = neighbours::remedy_for(machines) {
        return vec![Measurement::missing(&name("failed requests"), "", &remedy)];
    }
    let builder = Fleet::builder().nodes(machines);
    let fleet = builder
        .settings(|settings| settings.seeds.truncate(SEEDS))
        .prepare();
    let mut members: Vec<usize> = (1..=MEMBERS.into()).collect();
    for number in &members {
        fleet.node(*number).start_agent();
        if number.is_multiple_of(START_BATCH) {
            wait_for_members(&fleet, &members[..*number]);
        }
    }
    apply_and_wait(&fleet, 1, "start");
    fleet.wait_served_by(&members, "start");
    let mut results = idle_cost(&fleet, &members, name);

    // Clients use the nodes that stay. The others leave, starting with the highest number.
    let staying = members.iter().take(members.len() - rounds as usize);
    let plan = LoadPlan {
        targets: staying
            .map(|number| fleet.node(*number).traffic_address())
            .collect(),
        rate: REQUESTS_PER_SECOND,
    };
    let load = Load::start(fleet.outside(), plan);
    let (mut joins, mut failovers, mut applies) = (Vec::new(), Vec::new(), Vec::new());
    let mut marker = "start".to_owned();
    for round in 1..=rounds {
        let joining = usize::from(MEMBERS) + round as usize;
        let started = Instant::now();
        fleet.node(joining).start_agent();
        fleet.wait_served_by(&[joining], &marker);
        joins.push(started.elapsed());

        let leaving = usize::from(MEMBERS) + 1 - round as usize;
        let leave = ["node", "leave", fleet.node(leaving).id(), "--now"];
        fleet.client_for(1).run(&leave).expect_code(0);
        members.retain(|number| *number != leaving);
        members.push(joining);

        let leader = fleet.wait_leader_among(&members);
        let witness = if leader == SEEDS { 1 } else { SEEDS };
        let started = Instant::now();
        fleet.kill_agent(leader);
        wait_for("there is a new leader", FLEET_TIMEOUT, || {
            let new_leader = fleet
                .status_of(witness)?
                .leadership
                .unwrap_or_default()
                .leader;
            let is_replaced = !new_leader.is_empty() && new_leader != fleet.node(leader).id();
            is_replaced.then_some(()).ok_or(new_leader)
        });
        failovers.push(started.elapsed());
        fleet.node(leader).start_agent();
        wait_for_members(&fleet, &members);

        marker = format!("round-{round}");
        let started = Instant::now();
        apply_and_wait(&fleet, joining, &marker);
        applies.push(started.elapsed());
        for number in &members {
            fleet.assert_serves(*number, &marker);
        }
        progress("replaced nodes", round, rounds, "served by all");
    }
    let stats = load.stop();
    let failed = Measurement::must_equal(&name("failed requests"), to_f64(stats.failed()), "", 0.0);
    results.push(failed.with_note(format!("of {}", stats.sent)));
    results.extend(percentile_results(
        &name("start until a new node serves"),
        &joins,
        None,
    ));
    results.extend(percentile_results(
        &name("killed leader replaced"),
        &failovers,
        None,
    ));
    results.extend(percentile_results(
        &name("apply --wait with a reload"),
        &applies,
        None,
    ));
    results
}

/// Unlike [`Fleet::apply_and_wait`], this ignores the machines that are not members.
fn apply_and_wait(fleet: &Fleet, via: usize, marker: &str) {
    let applied = fleet
        .client_for(via)
        .apply(&fleet.spec(marker), &["--wait", "60s"]);
    applied.expect_code(0);
}

/// Waits until each seed sees exactly `members` as live, and all agree on the leader.
fn wait_for_members(fleet: &Fleet, members: &[usize]) {
    for seed in 1..=SEEDS {
        wait_for("all members are live", FLEET_TIMEOUT * 3, || {
            let is_live = |node: &&v1::NodeStatus| node.liveness() == Liveness::Live;
            let live = fleet.status_of(seed)?.nodes.iter().filter(is_live).count();
            (live == members.len())
                .then_some(())
                .ok_or(format!("{live} are live"))
        });
    }
    fleet.wait_leader_among(members);
}

fn idle_cost(fleet: &Fleet, members: &[usize], name: impl Fn(&str) -> String) -> Vec<Measurement> {
    let leader = fleet.wait_leader_among(members);
    // IDs are compared as text, so node 47 is not a hub.
    let agents = [("the leader", leader), ("a follower", 47)];
    let agents = agents.map(|(role, number)| (role, fleet.node(number).agent_process()));
    let before = agents.each_ref().map(|(_, agent)| agent.cpu_time());
    sleep_for(IDLE_TIME);
    let measurements = agents.iter().zip(before).map(|((role, agent), before)| {
        let percent = agent
            .cpu_time()
            .saturating_sub(before)
            .div_duration_f64(IDLE_TIME)
            * 100.0;
        Measurement::without_limit(
            &name(&format!("idle CPU of {role}")),
            percent,
            "% of a core",
        )
    });
    measurements.collect()
}
