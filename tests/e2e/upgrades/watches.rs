//! Tests that the CLI reverts a failed change itself until every agent can do that.

use hafleet_tests::host::has_command;
use hafleet_tests::{Fleet, disk};

use super::previous_with;
use crate::EXIT_FAILED;
use crate::rollout_verdicts::spec;
use crate::watches::assert_failed_feed_is_reverted;

#[test]
#[ignore = "needs root"]
fn cli_reverts_a_failed_feed_update_on_previous_agents() {
    if previous_with("part").is_some() {
        assert_failed_feed_is_reverted(&Fleet::builder().nodes(1).previous_version().start());
    }
}

#[test]
#[ignore = "needs root"]
fn revert_that_no_quorum_stores_is_not_reported_as_done() {
    // Agents revert a change themselves since 0.5.0, which also added `hafleet maintenance`.
    let cli_reverts = previous_with("part").is_some_and(|old| !has_command(&old, "maintenance"));
    if !cli_reverts || !disk::supports_loop_devices() {
        eprintln!("skipped: needs loop devices, and a previous release whose CLI reverts changes");
        return;
    }
    let builder = Fleet::builder().nodes(2).breakable_disks();
    let fleet = builder.previous_version().start();
    fleet.apply_and_wait(1, &spec("", ""));
    let follower = fleet.node(fleet.wait_follower());
    let broken = spec("", "health_check: {type: tcp, port: 8199}");
    let file = fleet.scratch().file("broken.yaml", &broken);
    let path = file.to_str().unwrap();
    let apply = ["apply", path, "--wait=90s", "--rollback-on-failure"];
    let client = fleet.client_for(fleet.wait_leader());
    let output = client.run_with_fault(&apply, "is applied on", || {
        disk::abort_file_system(&follower.settings().data_dir());
    });
    output.expect_failure(EXIT_FAILED, &["could not roll back"]);
}
