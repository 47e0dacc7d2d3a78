//! The record of the fleet ID outside the data directory, which stops a node that lost its data from founding a second
//! fleet.

use std::fs;

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::site::Site;
use hafleet_tests::{CommandOutput, Fleet, wait_for, wait_until};

use crate::EXIT_REFUSED;

const FORGET_FLEET: &str = "hafleet agent forget-fleet";

/// Starts a fleet whose only seed is node 1, as after `hafleet init`, and waits for that node's record.
fn start_fleet(nodes: u8) -> Fleet {
    let builder = Fleet::builder().nodes(nodes);
    let fleet = builder
        .settings(|settings| settings.seeds.truncate(1))
        .start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    wait_recorded(&fleet);
    fleet
}

fn wait_recorded(fleet: &Fleet) -> String {
    let record = fleet.node(1).settings().fleet_record();
    wait_for("the fleet ID is recorded", FLEET_TIMEOUT, || {
        fs::read_to_string(&record)
    })
}

fn forget_fleet(fleet: &Fleet) -> CommandOutput {
    let config = fleet.node(1).settings().config_path();
    let config = config.to_str().expect("a UTF-8 path");
    let client = fleet.client();
    client.run(&["agent", "forget-fleet", "--config", config])
}

/// Asserts that node 1 rejects writes, and that both the error and `status` name the command that founds a fleet.
fn assert_waits_for_its_fleet(fleet: &Fleet) {
    fleet.wait_leader_among(&[1]);
    let rejected = fleet.client_for(1).apply(&fleet.spec("rejected"), &[]);
    rejected.expect_failure(EXIT_REFUSED, &[FORGET_FLEET]);
    let problems = fleet.status_of(1).expect("a status").problems;
    let mut remedies = problems.iter().map(|problem| &problem.next_step);
    assert!(
        remedies.any(|remedy| remedy.contains(FORGET_FLEET)),
        "{problems:#?}"
    );
}

fn wait_accepts(fleet: &Fleet, marker: &str) {
    wait_until("the fleet accepts a spec", FLEET_TIMEOUT, || {
        fleet.client_for(1).apply(&fleet.spec(marker), &[]).code == Some(0)
    });
    fleet.wait_served(marker);
}

#[test]
#[ignore = "needs root"]
fn first_node_that_lost_its_store_waits_for_its_peers() {
    let fleet = start_fleet(3);
    let record = wait_recorded(&fleet);
    // The command does not affect a node that has documents.
    forget_fleet(&fleet).expect_failure(EXIT_REFUSED, &["keeps its fleet"]);
    fleet.wait_voters(&fleet.node_numbers());

    fleet.partition(1);
    fleet.kill_agent(1);
    let store = fleet.node(1).settings().data_dir().join("state.redb");
    fs::remove_file(store).expect("the stopped agent's store");
    fleet.node(1).start_agent();
    assert_waits_for_its_fleet(&fleet);
    fleet.assert_serves(1, "first");

    fleet.heal(1);
    fleet.wait_voters(&fleet.node_numbers());
    wait_accepts(&fleet, "second");
    assert_eq!(wait_recorded(&fleet), record);
}

#[test]
#[ignore = "needs root"]
fn single_node_that_lost_its_data_founds_again_on_request() {
    let fleet = start_fleet(1);
    for is_agent_running in [true, false] {
        let record = wait_recorded(&fleet);
        fleet.lose_data(1);
        fleet.node(1).start_agent();
        assert_waits_for_its_fleet(&fleet);

        if is_agent_running {
            forget_fleet(&fleet).expect_code(0);
        } else {
            fleet.node(1).terminate_agent();
            forget_fleet(&fleet).expect_code(0);
            fleet.node(1).start_agent();
        }
        wait_accepts(&fleet, "restored");
        assert_ne!(wait_recorded(&fleet), record);
    }
}

#[test]
#[ignore = "needs root"]
fn emptied_machine_joins_another_fleet_despite_its_record() {
    let fleet = Fleet::builder().nodes(3).prepare();
    fleet.start_with_seeds(1, &[1]);
    fleet.wait_leader_among(&[1]);
    fleet.apply(1, &fleet.spec("former"));
    let former = wait_recorded(&fleet);
    fleet.lose_data(1);

    for number in [2, 3] {
        fleet.start_with_seeds(number, &[2]);
    }
    fleet.wait_leader_among(&[2, 3]);
    fleet.apply(2, &fleet.spec("first"));
    fleet.start_with_seeds(1, &[2]);
    fleet.wait_served("first");
    wait_until("the record names the new fleet", FLEET_TIMEOUT, || {
        wait_recorded(&fleet) != former
    });
}

#[test]
#[ignore = "needs root"]
fn agent_runs_without_a_writable_record() {
    let fleet = Fleet::builder().nodes(1).prepare();
    let record = fleet.node(1).settings().fleet_record();
    let directory = record.parent().expect("a directory");
    fs::write(directory, "").expect("a file in place of the directory");
    fleet.start_agents();
    wait_accepts(&fleet, "first");
    fleet.node(1).wait_logged("may found a second fleet");
    wait_accepts(&fleet, "second");
}

#[test]
#[ignore = "needs root"]
fn init_removes_the_record_of_a_former_fleet() {
    let site = Site::new();
    let Some(machine) = site.boot_with_services(1, &[]) else {
        return;
    };
    let record = "/var/lib/hafleet-id/fleet-id";
    let script = format!("mkdir /var/lib/hafleet-id && printf 'fleet %032d\\n' 7 > {record}");
    machine.run("sh", &["-c", &script]).expect_code(0);
    machine.hafleet(&["init", "--no-start"]).expect_code(0);
    machine.run("test", &["!", "-e", record]).expect_code(0);
}
