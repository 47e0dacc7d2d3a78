//! The leader watches no forced write, so the CLI reverts such a write itself if it fails.

use hafleet_tests::{Fleet, disk};

use crate::EXIT_FAILED;
use crate::rollout_verdicts::spec;

const FAILING_CHECK: &str = "health_check: {type: tcp, port: 8199}";
const OPTIONS: [&str; 4] = [
    "--force-without-majority",
    "--yes",
    "--wait=90s",
    "--rollback-on-failure",
];

#[test]
#[ignore = "needs root"]
fn failed_forced_write_is_reverted() {
    let fleet = Fleet::builder().nodes(1).start();
    fleet.apply_and_wait(1, &spec("", ""));
    let output = fleet.client().apply(&spec("", FAILING_CHECK), &OPTIONS);
    output.expect_failure(EXIT_FAILED, &["rolled back to"]);
    let stored = fleet.client().run(&["spec", "get"]).expect_code(0);
    assert!(!stored.stdout.contains("8199"), "{stored}");
}

#[test]
#[ignore = "needs root"]
fn revert_that_no_quorum_stores_is_not_reported_as_done() {
    if !disk::supports_loop_devices() {
        return;
    }
    let fleet = Fleet::builder().nodes(2).breakable_disks().start();
    fleet.apply_and_wait(1, &spec("", ""));
    let follower = fleet.node(fleet.wait_follower());
    let broken = spec("", FAILING_CHECK);
    let file = fleet.scratch().file("broken.yaml", &broken);
    let apply = [&["apply", file.to_str().unwrap()], OPTIONS.as_slice()].concat();
    let client = fleet.client_for(fleet.wait_leader());
    let output = client.run_with_fault(&apply, "is applied on", || {
        disk::abort_file_system(&follower.settings().data_dir());
    });
    output.expect_failure(EXIT_FAILED, &["could not roll back"]);
}
