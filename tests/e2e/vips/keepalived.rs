//! A supervisor that runs is no evidence that its keepalived does.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::symlink;
use std::time::{Duration, Instant};

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::site::is_installed;
use hafleet_tests::vip::FREE_ADDRESSES;
use hafleet_tests::{Fleet, repeat_for, wait_for};

use super::{ProblemState, check_failover_order, rank_of, wait_for_holder, wait_for_problem};
use crate::status_problems::{problems_seen_by, wait_problem};

#[test]
#[ignore = "needs root"]
fn keepalived_that_keeps_exiting_is_reported_but_one_crash_is_not() {
    if !is_installed("keepalived") {
        return;
    }
    let mut fleet = Fleet::builder().nodes(2).start();
    let broken = fleet.scratch().directory("broken");
    symlink("/bin/false", broken.join("keepalived")).unwrap();
    let path = format!("{}:{}", broken.display(), std::env::var("PATH").unwrap());
    fleet
        .node_mut(2)
        .settings_mut()
        .environment
        .insert("PATH".to_owned(), path);
    let vip = IpAddr::from(FREE_ADDRESSES[0]);
    fleet.apply_and_wait(
        1,
        &format!(
            "{}addresses: [{{ip: {vip}}}]\n",
            fleet
                .spec_on_ports("first", &[80])
                .replace("address: node, ", "")
        ),
    );
    for number in [1, 2] {
        drop(fleet.start_vrrp(number));
    }
    wait_for_holder(&fleet, vip, &[1]);
    let problem = wait_problem(&fleet, "address-not-served", |problem| {
        problem.cause == "keepalived keeps exiting (exit status: 1)"
    });
    assert_eq!(problem.node_ids, ["n2"]);
    repeat_for(Instant::now(), Duration::from_secs(5), || {
        assert!(
            rank_of(&fleet, 2, vip) <= Some(0),
            "n2 is in the failover order"
        );
    });

    fs::remove_file(broken.join("keepalived")).unwrap();
    wait_for_problem(&fleet, "address-not-served", ProblemState::Cleared);
    wait_for("n2 is a standby", FLEET_TIMEOUT, || {
        check_failover_order(&fleet, vip, &[1, 2])
    });

    let processes = fleet.node(2).namespace().processes();
    let keepalived = processes
        .iter()
        .find(|process| process.program == "keepalived");
    keepalived.unwrap().kill();
    repeat_for(Instant::now(), Duration::from_secs(12), || {
        assert_eq!(problems_seen_by(&fleet, "ada"), Ok(Vec::new()));
    });
}
