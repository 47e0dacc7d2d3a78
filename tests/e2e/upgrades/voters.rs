//! An upgrade, a downgrade, a join and another upgrade under writes. The previous release does not maintain the list of
//! voters, so the list that it hands back lacks the node that joined.

use std::path::Path;

use hafleet_tests::Fleet;
use hafleet_tests::agent::AgentSettings;
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::writers::Writers;

use super::previous_hafleet;

const FOUNDERS: [usize; 3] = [1, 2, 3];
const JOINER: usize = 4;

fn start(fleet: &Fleet, number: usize, binary: &Path) {
    let node = fleet.node(number);
    node.start_agent_with(&AgentSettings {
        binary: binary.to_owned(),
        seeds: FOUNDERS.map(|seed| fleet.node(seed).endpoint()).into(),
        ..node.settings().clone()
    });
}

/// Restarts the agents of `members` with `binary`. The fleet must accept writes after each restart.
fn switch_one_by_one(fleet: &Fleet, writers: &Writers<'_>, members: &[usize], binary: &Path) {
    for number in members {
        fleet.node(*number).terminate_agent();
        start(fleet, *number, binary);
        fleet.wait_voters(members);
        writers.wait_progress();
    }
}

fn check_round_trip(downgrade: impl FnOnce(&Fleet, &Writers<'_>, &Path)) {
    let Some(previous) = previous_hafleet() else {
        return;
    };
    let fleet = Fleet::builder().nodes(4).prepare();
    for number in FOUNDERS {
        start(&fleet, number, &previous);
    }
    fleet.wait_leader_among(&FOUNDERS);
    fleet.apply(1, &fleet.spec("first"));
    fleet.wait_voters(&FOUNDERS);

    let all = fleet.node_numbers();
    let writers = Writers::during(&fleet, |writers| {
        writers.wait_progress();
        switch_one_by_one(&fleet, writers, &FOUNDERS, &hafleet_binary());
        downgrade(&fleet, writers, &previous);

        start(&fleet, JOINER, &previous);
        fleet.wait_voters(&all);
        writers.wait_progress();
        switch_one_by_one(&fleet, writers, &all, &hafleet_binary());

        // The remaining nodes are a quorum only if the new node votes.
        fleet.kill_agent(1);
        writers.wait_progress();
        start(&fleet, 1, &hafleet_binary());
        fleet.wait_voters(&all);
    });
    eprintln!("writes by exit status: {:?}", writers.verify(&all));
}

#[test]
#[ignore = "needs root"]
fn join_after_a_rolling_downgrade_loses_no_write() {
    check_round_trip(|fleet, writers, previous| {
        switch_one_by_one(fleet, writers, &FOUNDERS, previous);
    });
}

#[test]
#[ignore = "needs root"]
fn join_after_a_downgrade_of_stopped_agents_loses_no_write() {
    check_round_trip(|fleet, writers, previous| {
        for number in FOUNDERS {
            fleet.node(number).terminate_agent();
        }
        for number in FOUNDERS {
            start(fleet, number, previous);
        }
        fleet.wait_voters(&FOUNDERS);
        writers.wait_progress();
    });
}
