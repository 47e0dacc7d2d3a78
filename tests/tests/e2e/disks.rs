//! Disk failures under an agent's open store.

use hafleet_tests::fault::{BrokenDisk, Fault};
use hafleet_tests::fleet::{PATIENCE, written};
use hafleet_tests::{Fleet, Trial, disk, wait_for};

fn boxed(fault: impl Fault + 'static) -> Box<dyn Fault> {
    Box::new(fault)
}

#[test]
#[ignore = "needs root"]
fn disk_failure_loses_neither_traffic_nor_writes() {
    if !disk::can_mount_files() {
        return;
    }
    let trial = Trial::of(Fleet::builder().breakable_disks().start());
    let (leader, follower) = (trial.fleet().leader(), trial.fleet().follower());
    trial.bear([
        boxed(BrokenDisk::of(leader)),
        boxed(BrokenDisk::of(follower).with_restart()),
    ]);
}

/// All nodes keep serving, and the fleet keeps a leader, because DNS publication and discovery need no disk.
#[test]
#[ignore = "needs root"]
fn fleet_keeps_a_leader_when_all_disks_fail() {
    if !disk::can_mount_files() {
        return;
    }
    let trial = Trial::of(Fleet::builder().breakable_disks().start());
    let fleet = trial.fleet();
    let data = |number: usize| fleet.node(number).settings().data();
    let verdict = trial.judge("all disks break down", [], || {
        fleet
            .numbers()
            .into_iter()
            .for_each(|number| disk::break_down(&data(number)));
        for number in fleet.numbers() {
            let drain = ["node", "drain", "n1", "-m", "a test", "--output", "json"];
            let rejected = fleet.client_of(number).run(&drain);
            assert_ne!(rejected.code, Some(0), "{rejected}");
            fleet.node(number).wait_logged("Read-only file system");
        }
        fleet.leader();
        fleet
            .numbers()
            .into_iter()
            .for_each(|number| disk::repair(&data(number)));
    });
    eprintln!("{verdict}");
    verdict.assert_kept();
}

/// The only node remains the leader, but rejects writes that it cannot persist.
#[test]
#[ignore = "needs root"]
fn single_node_serves_but_rejects_writes_until_its_disk_is_repaired() {
    if !disk::can_mount_files() {
        return;
    }
    let fleet = Fleet::builder().nodes(1).breakable_disks().start();
    let revision = fleet.apply_everywhere(1, &fleet.spec("first"));
    fleet.wait_served("first");
    let data = fleet.node(1).settings().data();
    let path = data.display().to_string();
    disk::break_down(&data);

    let rejected = fleet.client().apply(&fleet.spec("second"), &[]);
    assert_ne!(rejected.code, Some(0), "{rejected}");
    rejected.expect_complaint(&[&path, "Read-only file system", "mend it"]);
    // A drain needs no HAProxy validation, so it reaches the store. The second attempt finds the store closed.
    for _ in 0..2 {
        let drain = ["node", "drain", "n1", "-m", "a test", "--output", "json"];
        let rejected = fleet.client().run(&drain);
        assert_ne!(rejected.code, Some(0), "{rejected}");
        rejected.expect_complaint(&[&path, "Read-only file system", "mend it"]);
    }
    fleet.assert_serves(1, "first");
    assert_eq!(fleet.current(1), revision);
    let shown = fleet.client().run(&["spec", "get"]).expect_code(0);
    assert!(shown.stdout.contains("first"), "{shown}");
    // The agent retries several times per second, but logs the error only twice per minute.
    let log = fleet.node(1).log_tail(usize::MAX);
    let error_count = log
        .lines()
        .filter(|line| line.contains("could not be written down"))
        .count();
    assert!(error_count <= 6, "{error_count} errors were logged:\n{log}");

    disk::repair(&data);
    let revision = wait_for("writes succeed again", PATIENCE, || {
        let finished = fleet.client().apply(&fleet.spec("third"), &[]);
        match finished.code {
            Some(0) => Ok(written(&finished)),
            _ => Err(finished),
        }
    });
    fleet.wait_converged(&revision);
    fleet.wait_served("third");
    fleet.restart(1);
    fleet.wait_formed();
    assert_eq!(fleet.current(1), revision);
    fleet.wait_served("third");
}

/// The agent must not leave a partially created store, which it could never open.
#[test]
#[ignore = "needs root"]
fn first_start_on_a_full_disk_completes_once_space_is_freed() {
    if !disk::can_mount_files() {
        return;
    }
    let fleet = Fleet::builder().breakable_disks().start();
    let follower = fleet.follower();
    let data = fleet.node(follower).settings().data();
    fleet.kill_agent(follower);
    std::fs::remove_file(data.join("state.redb")).expect("the stopped agent's store");
    disk::fill(&data);
    fleet.node(follower).start_agent();
    fleet.node(follower).wait_logged("No space left on device");
    disk::empty(&data);
    fleet.apply_everywhere(fleet.leader(), &fleet.spec("room"));
}
