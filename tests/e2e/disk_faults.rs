//! Tests how agents behave when the disk that holds their store fails or fills up.
//!
//! A [`FaultRunner`] injects faults under traffic, and checks that no request and no acknowledged write is lost.
//! `disk::abort_file_system` makes a node's file system read-only until `disk::repair`.

use std::fs;
use std::path::Path;

use hafleet_tests::fault::{BrokenDisk, Fault};
use hafleet_tests::fleet::{FLEET_TIMEOUT, expect_committed};
use hafleet_tests::{FaultRunner, Fleet, disk, wait_for};

use crate::{EXIT_OUTCOME_UNKNOWN, EXIT_REFUSED};

fn boxed(fault: impl Fault + 'static) -> Box<dyn Fault> {
    Box::new(fault)
}

#[test]
#[ignore = "needs root"]
fn disk_failure_loses_neither_traffic_nor_writes() {
    if !disk::supports_loop_devices() {
        return;
    }
    let runner = FaultRunner::new(Fleet::builder().breakable_disks().start());
    let (leader, follower) = (runner.fleet().wait_leader(), runner.fleet().wait_follower());
    runner.assert_survives([
        boxed(BrokenDisk::new(leader)),
        boxed(BrokenDisk::new(follower).with_restart()),
    ]);
}

#[test]
#[ignore = "needs root"]
fn rollback_fails_if_no_quorum_stores_the_end_of_the_canary() {
    if !disk::supports_loop_devices() {
        return;
    }
    let fleet = Fleet::builder().nodes(2).breakable_disks().start();
    let revision = fleet.apply_and_wait(1, &fleet.spec("first"));
    let follower = fleet.wait_follower();
    let client = fleet.client_for(fleet.wait_leader());
    let canary = format!("--nodes=n{follower}");
    client
        .apply(&fleet.spec("second"), &[&canary])
        .expect_code(0);
    fleet.wait_served_by(&[follower], "second");
    disk::abort_file_system(&fleet.node(follower).settings().data_dir());
    // For the second attempt, the leader no longer has a canary, and writes nothing.
    for _ in 0..2 {
        let output = client.run(&["rollback", &revision, "--yes"]);
        assert!(
            matches!(output.code, Some(EXIT_OUTCOME_UNKNOWN | EXIT_REFUSED)),
            "{output}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn pause_and_resume_fail_if_no_quorum_stores_them() {
    if !disk::supports_loop_devices() {
        return;
    }
    let fleet = Fleet::builder().nodes(2).breakable_disks().start();
    let spec = |marker| fleet.spec(marker) + "rollout: {waves: [1, 100%], settle: 10m}\n";
    fleet.apply_and_wait(1, &spec("first"));
    let client = fleet.client_for(fleet.wait_leader());
    client.apply(&spec("second"), &[]).expect_code(0);
    disk::abort_file_system(&fleet.node(fleet.wait_follower()).settings().data_dir());
    for command in ["pause", "resume"] {
        let output = client.run(&["rollout", command]);
        output.expect_failure(EXIT_OUTCOME_UNKNOWN, &["can still take effect"]);
    }
}

/// All nodes keep serving. The fleet also keeps a leader, because DNS publication and discovery need no disk.
#[test]
#[ignore = "needs root"]
fn fleet_keeps_a_leader_when_all_disks_fail() {
    if !disk::supports_loop_devices() {
        return;
    }
    let runner = FaultRunner::new(Fleet::builder().breakable_disks().start());
    let fleet = runner.fleet();
    let data_dir = |number: usize| fleet.node(number).settings().data_dir();
    // The empty list (`disrupted_nodes`) means that no node may lose a request.
    let verdict = runner.run_scenario("all disks fail", [], || {
        fleet
            .node_numbers()
            .into_iter()
            .for_each(|number| disk::abort_file_system(&data_dir(number)));
        for number in fleet.node_numbers() {
            let drain = ["node", "drain", "n1", "-m", "a test", "--output", "json"];
            let rejected = fleet.client_for(number).run(&drain);
            assert_ne!(rejected.code, Some(0), "{rejected}");
            fleet.node(number).wait_logged("Read-only file system");
        }
        fleet.wait_leader();
        fleet
            .node_numbers()
            .into_iter()
            .for_each(|number| disk::repair(&data_dir(number)));
    });
    eprintln!("{verdict}");
    verdict.assert_no_violations();
}

#[test]
#[ignore = "needs root"]
fn single_node_serves_but_rejects_writes_until_its_disk_is_repaired() {
    if !disk::supports_loop_devices() {
        return;
    }
    let fleet = Fleet::builder().nodes(1).breakable_disks().start();
    let revision = fleet.apply_and_wait(1, &fleet.spec("first"));
    fleet.wait_served("first");
    let data_dir = fleet.node(1).settings().data_dir();
    let path = data_dir.display().to_string();
    disk::abort_file_system(&data_dir);

    let rejected = fleet.client().apply(&fleet.spec("second"), &[]);
    assert_ne!(rejected.code, Some(0), "{rejected}");
    rejected.expect_stderr(&[&path, "Read-only file system", "repair "]);
    // The apply failed during HAProxy validation, so it never wrote to the store. A drain needs no such validation. The
    // first drain fails to write, which closes the store. The second drain tests the error message of the closed store.
    for _ in 0..2 {
        let drain = ["node", "drain", "n1", "-m", "a test", "--output", "json"];
        let failed = fleet.client().run(&drain);
        failed.expect_failure(
            EXIT_OUTCOME_UNKNOWN,
            &[&path, "Read-only file system", "repair "],
        );
    }
    fleet.assert_serves(1, "first");
    assert_eq!(fleet.spec_revision(1), revision);
    let shown = fleet.client().run(&["spec", "get"]).expect_code(0);
    assert!(shown.stdout.contains("first"), "{shown}");
    // The agent retries several times per second, but logs the error only twice per minute.
    let log = fleet.node(1).log_tail(usize::MAX);
    let error_count = log
        .lines()
        .filter(|line| line.contains("failed to persist"))
        .count();
    assert!(error_count <= 6, "{error_count} errors were logged:\n{log}");

    // After the repair, the same agent accepts a write, which then survives a restart.
    disk::repair(&data_dir);
    let revision = wait_for("writes succeed again", FLEET_TIMEOUT, || {
        let output = fleet.client().apply(&fleet.spec("third"), &[]);
        match output.code {
            Some(0) => Ok(expect_committed(&output)),
            _ => Err(output),
        }
    });
    fleet.wait_converged(&revision);
    fleet.wait_served("third");
    fleet.restart_agent(1);
    fleet.wait_formed();
    assert_eq!(fleet.spec_revision(1), revision);
    fleet.wait_served("third");
}

/// The agent must not leave a partially created store behind, because no later start could open that store.
#[test]
#[ignore = "needs root"]
fn first_start_on_a_full_disk_completes_once_space_is_freed() {
    if !disk::supports_loop_devices() {
        return;
    }
    let fleet = Fleet::builder().breakable_disks().start();
    let follower = fleet.wait_follower();
    let data_dir = fleet.node(follower).settings().data_dir();
    fleet.kill_agent(follower);
    fs::remove_file(data_dir.join("state.redb")).expect("the stopped agent's store");
    disk::fill(&data_dir);
    fleet.node(follower).start_agent();
    fleet.node(follower).wait_logged("No space left on device");
    disk::free_space(&data_dir);
    fleet.apply_and_wait(fleet.wait_leader(), &fleet.spec("space-freed"));
}

fn check_restart_after_an_interrupted_apply(break_disk: impl FnOnce(&Path)) {
    let fleet = Fleet::builder().nodes(1).small_disks().start();
    fleet.apply_and_wait(1, &fleet.spec("recorded"));
    let node = fleet.node(1);
    let data_dir = node.settings().data_dir();
    fleet.kill_agent(1);
    node.wait_single_haproxy().kill();

    // Recreate the files of an agent that died after writing a new configuration.
    let config = data_dir.join("haproxy/haproxy.cfg");
    let text = fs::read_to_string(&config).expect("the configuration exists");
    fs::rename(&config, config.with_extension("cfg.previous")).expect("the disk works");
    fs::write(&config, text.replace("recorded", "interrupted")).expect("the disk works");
    // The agent would free some space by deleting this file.
    fs::remove_file(data_dir.join("haproxy/haproxy-1.pid")).expect("the PID file exists");
    break_disk(&data_dir);

    node.start_agent();
    fleet.wait_served("recorded");
    // The next agent must find that process, and restart it too.
    fleet.restart_agent(1);
    let haproxy = node.wait_single_haproxy();
    haproxy.kill();
    wait_for("HAProxy has exited", FLEET_TIMEOUT, || {
        let has_exited = !haproxy.is_running();
        has_exited.then_some(()).ok_or("it runs".to_owned())
    });
    fleet.wait_served("recorded");
}

#[test]
#[ignore = "needs root"]
fn haproxy_restarts_on_a_full_disk_after_an_interrupted_apply() {
    check_restart_after_an_interrupted_apply(|data_dir| {
        disk::fill(data_dir);
    });
}

#[test]
#[ignore = "needs root"]
fn haproxy_restarts_on_a_read_only_disk_after_an_interrupted_apply() {
    check_restart_after_an_interrupted_apply(disk::make_read_only);
}
