//! Events in a fleet that still has an agent of the previous release.

use hafleet_tests::Fleet;
use hafleet_tests::host::hafleet_binary;

use super::previous_hafleet;

#[test]
#[ignore = "needs root"]
fn agent_without_events_is_named_but_not_queried() {
    if previous_hafleet().is_none() {
        return;
    }
    let fleet = Fleet::builder().nodes(2).previous_version().start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    fleet.node(1).restart_agent_with_binary(&hafleet_binary());
    fleet.wait_formed();
    // The upgraded agent takes the earlier changes from its store.
    crate::events::wait_event(&fleet, "spec-changed", |_| true);
    let client = fleet.client_for(1);
    let events = client.run(&["events"]).expect_code(0);
    events.expect_stderr(&["events are missing from n2: agent ", "records no events"]);
    let audit = client.run(&["audit"]).expect_code(0);
    assert!(!audit.stdout.contains("ListEvents"), "{audit}");
}
