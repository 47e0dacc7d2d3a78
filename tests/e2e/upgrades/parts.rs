//! Tests that a part cannot use fields which an agent of the previous release would reject.

use hafleet_tests::Fleet;
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::teams::Service;

use super::previous_hafleet;

#[test]
#[ignore = "needs root"]
fn part_with_new_fields_waits_for_the_last_upgrade() {
    let Some(previous) = previous_hafleet() else {
        return;
    };
    let fleet = Fleet::builder().start();
    fleet.apply_and_wait(1, &fleet.spec_with_teams("first", &["shop"]));
    let old_node = fleet.node(fleet.wait_follower());
    old_node.restart_agent_with_binary(&previous);
    fleet.wait_formed();

    let (member, part) = (
        fleet.member_of("shop"),
        Service::new("shop", "cart").part(&fleet, 8101),
    );
    member.apply(&part, &[]).expect_code(0);
    let part = part.replace(
        "    servers:",
        "    proto: h2\n    websocket_proto: h1\n    servers:",
    );
    let rejected = member.apply(&part, &[]);
    assert!(
        rejected.code != Some(0) && rejected.stderr.contains("upgrade"),
        "{rejected}"
    );

    old_node.restart_agent_with_binary(&hafleet_binary());
    fleet.wait_formed();
    member.apply(&part, &[]).expect_code(0);
}
