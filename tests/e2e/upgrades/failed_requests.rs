//! `hafleet tail --since` and `request_id` while the fleet still has an agent of the previous release.

use std::path::Path;

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::{hafleet_binary, previous_hafleet};
use hafleet_tests::{Fleet, wait_for};

use super::wait_configured;
use crate::EXIT_REFUSED;

#[test]
#[ignore = "needs root"]
fn older_agents_are_named_and_block_request_ids() {
    let Some(previous) = previous_hafleet() else {
        return;
    };
    let fleet = Fleet::builder().nodes(2).start();
    let spec = fleet.spec("first").replace(
        "    raw:\n",
        "    raw:\n      - http-request deny deny_status 502\n",
    );
    fleet.apply_and_wait(1, &spec);
    let switch = |binary: &Path| {
        fleet.node(2).restart_agent_with_binary(binary);
        fleet.wait_formed();
        wait_configured(&fleet, 2);
    };
    let wait_tail = |expected: &str| {
        wait_for(expected, FLEET_TIMEOUT, || {
            fleet.send_request(2, "192.0.2.1", "shop.test", "/fails");
            let output = fleet
                .client_for(1)
                .run(&["tail", "--since", "1h"])
                .to_string();
            output.contains(expected).then_some(()).ok_or(output)
        });
    };

    switch(&previous);
    wait_tail("n2: the agent is too old");
    fleet
        .client_for(2)
        .run(&["tail", "--since", "1h"])
        .expect_code(EXIT_REFUSED);
    let with_ids = spec.replace("    raw:\n", "    request_id: true\n    raw:\n");
    let rejected = fleet.client_for(1).apply(&with_ids, &[]);
    assert!(
        rejected.code != Some(0) && rejected.stderr.contains("upgrade n2 first"),
        "{rejected}"
    );

    let current = hafleet_binary();
    switch(&current);
    wait_tail("GET shop.test/fails");
    fleet.apply_and_wait(1, &with_ids);
}
