//! Injects faults while clients send requests and write specs. After each fault, the fleet must converge without losing
//! an acknowledged write. A request may fail only if the fault targeted the HAProxy that received it.

use std::collections::BTreeSet;
use std::env;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_tests::fault::{
    ClockSkew, CorruptStore, Corruption, Direction, Fault, FdExhaustion, KilledAgents,
    KilledHaproxy, NetworkDelay, OneWayPartition, PacketLoss, Partition, ReadOnlyDisk, SlowUplink,
    SuspendedAgent, SuspendedHaproxy,
};
use hafleet_tests::fleet::{FLEET_TIMEOUT, expect_committed};
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::{FaultRunner, Fleet, wait_for};

use crate::EXIT_INVALID;

const SECONDS_PER_HOUR: i64 = 3_600;
const PACKET_LOSS_PERCENT: u8 = 30;
const SECONDS_PER_DAY: i64 = 86_400;
const FIVE_MEGABYTES: usize = 5_000_000;

fn boxed(fault: impl Fault + 'static) -> Box<dyn Fault> {
    Box::new(fault)
}

#[test]
#[ignore = "needs root"]
fn tolerates_partitions_packet_loss_and_delay() {
    let runner = FaultRunner::start();
    let leader = runner.fleet().wait_leader();
    runner.assert_survives([
        boxed(OneWayPartition::new(leader, Direction::Outbound)),
        boxed(PacketLoss::new(PACKET_LOSS_PERCENT)),
        boxed(NetworkDelay::new(Duration::from_millis(500))),
    ]);
    // The previous faults may have changed the leader.
    let leader = runner.fleet().wait_leader();
    runner.assert_survives([boxed(Partition::new(&[leader]).with_forced_writes())]);
}

#[test]
#[ignore = "needs root"]
fn tolerates_killed_and_paused_processes() {
    let runner = FaultRunner::start();
    let (leader, follower) = (runner.fleet().wait_leader(), runner.fleet().wait_follower());
    runner.assert_survives([
        boxed(KilledHaproxy::new(follower)),
        boxed(SuspendedHaproxy::new(leader)),
        boxed(FdExhaustion::new(leader)),
    ]);
    let leader = runner.fleet().wait_leader();
    runner.assert_survives([boxed(SuspendedAgent::new(leader))]);
    let leader = runner.fleet().wait_leader();
    runner.assert_survives([boxed(KilledAgents::new(&[leader]))]);
}

#[test]
#[ignore = "needs root"]
fn tolerates_disk_and_clock_faults() {
    let runner = FaultRunner::start();
    let (leader, follower) = (runner.fleet().wait_leader(), runner.fleet().wait_follower());
    let (flipped_bits, seed) = (1_000, 1);
    runner.assert_survives([
        boxed(ReadOnlyDisk::new(follower)),
        boxed(CorruptStore::new(
            follower,
            Corruption::Flipped(flipped_bits, seed),
        )),
        boxed(ClockSkew::new(leader, -SECONDS_PER_HOUR)),
        boxed(ClockSkew::new(follower, -2 * SECONDS_PER_DAY)),
        boxed(ClockSkew::new(follower, 800 * SECONDS_PER_DAY).with_restart()),
    ]);
}

/// Upgrades one node at a time, with the leader last, as the manual recommends. After each upgrade, the test writes the
/// spec and the overrides through every node, so that agents of both versions handle writes.
#[test]
#[ignore = "needs root"]
fn rolling_upgrade_loses_no_requests_or_writes() {
    let fleet = Fleet::builder().previous_version().start();
    let runner = FaultRunner::new(fleet);
    // Each write of the overrides gives one server a higher weight, so the final weight identifies the last write.
    let mut weight = 0;
    // The second argument lists the nodes that may lose requests. It is empty, so no request may fail.
    let verdict = runner.run_scenario("a rolling upgrade", [], || {
        let mut outdated: BTreeSet<_> = runner.fleet().node_numbers().into_iter().collect();
        while let Some(number) = next_to_upgrade(runner.fleet(), &outdated) {
            outdated.remove(&number);
            let node = runner.fleet().node(number);
            node.restart_agent_with_binary(&hafleet_binary());
            for via_node in runner.fleet().node_numbers() {
                runner.write_with_retry(&[via_node], &[]);
                weight += 1;
                set_weight(runner.fleet(), via_node, weight);
            }
        }
    });
    eprintln!("{verdict}");
    verdict.assert_no_violations();
    for number in runner.fleet().node_numbers() {
        wait_for("the node has the last weight", FLEET_TIMEOUT, || {
            let client = runner.fleet().client_for(number);
            let listed = client
                .run(&["overrides", "--output", "json"])
                .expect_code(0);
            let overrides: v1::ListOverridesResponse = listed.json();
            let servers = overrides.servers.iter();
            let weights: Vec<_> = servers.map(|server| server.weight).collect();
            let is_expected = weights == [Some(weight)];
            is_expected
                .then_some(())
                .ok_or_else(|| format!("{weights:?}"))
        });
    }
}

fn set_weight(fleet: &Fleet, via_node: usize, weight: u32) {
    let weight = weight.to_string();
    wait_for("the weight is accepted", FLEET_TIMEOUT, || {
        let client = fleet.client_for(via_node);
        let output = client.run(&["server", "weight", "app/s0", &weight]);
        (output.code == Some(0)).then_some(()).ok_or(output)
    });
}

fn next_to_upgrade(fleet: &Fleet, outdated: &BTreeSet<usize>) -> Option<usize> {
    let leader = fleet.wait_leader();
    let follower = outdated.iter().find(|number| **number != leader);
    follower.or_else(|| outdated.first()).copied()
}

/// Applies 20 specs, or the number in `HAFLEET_APPLIES` (`make apply-test`).
#[test]
#[ignore = "needs root"]
fn consecutive_applies_lose_no_requests() {
    let runner = FaultRunner::new(Fleet::builder().start());
    let count = env::var("HAFLEET_APPLIES").map_or(20, |count| count.parse().expect("a number"));
    let verdict = runner.run_scenario("consecutive applies", [], || {
        for _ in 0..count {
            runner.write_with_retry(&runner.fleet().node_numbers(), &[]);
        }
    });
    eprintln!("{verdict}");
    verdict.assert_no_violations();
    assert!(verdict.writes.acknowledged >= count);
}

#[test]
#[ignore = "needs root"]
fn large_write_over_a_slow_uplink_succeeds_without_an_election() {
    let (fleet, _) = Fleet::start_serving();
    let leader = fleet.wait_leader();
    let term = || fleet.status_of(leader).unwrap().leadership.unwrap().term;
    let term_before = term();
    SlowUplink::new(leader).apply_to(&fleet);

    // Random text, so that compression does not shorten the transfer.
    let comment = |_| format!("# {:032x}\n", rand::random::<u128>());
    let spec = fleet.spec("slow") + &(0..68_000).map(comment).collect::<String>();
    let client = fleet.client_for(fleet.wait_follower());
    fleet.wait_converged(&expect_committed(
        &client.apply(&spec, &["--timeout", "80s"]),
    ));
    fleet.wait_served("slow");

    assert_eq!(term(), term_before);
    let log = fleet.node(leader).log_tail(1_000);
    assert!(!log.contains("did not store"), "{log}");
}

#[test]
#[ignore = "needs root"]
fn replicates_a_five_megabyte_spec() {
    let (fleet, _) = Fleet::start_serving();
    let revision = apply_with_retries(
        &fleet,
        fleet.wait_follower(),
        &padded(&fleet.spec("large"), FIVE_MEGABYTES),
    );
    fleet.wait_converged(&revision);
    fleet.wait_served("large");

    // A node that misses the push fetches the spec when it returns.
    let offline = fleet.wait_follower();
    fleet.kill_agent(offline);
    let spec = padded(&fleet.spec("larger"), FIVE_MEGABYTES);
    let revision = apply_with_retries(&fleet, fleet.all_except(&[offline])[0], &spec);
    fleet.restart_agent(offline);
    fleet.wait_converged(&revision);
    fleet.wait_served("larger");

    // The size limit is 16 MiB.
    let too_large = padded(&fleet.spec("too-large"), 17_000_000);
    let rejected = fleet
        .client()
        .apply(&too_large, &[])
        .expect_code(EXIT_INVALID);
    rejected.expect_stderr(&["16777216"]);
}

/// Applies `spec` through node `number`, and returns the revision. Retries are needed because a large spec can delay
/// the leader's heartbeats, which briefly makes writes fail.
fn apply_with_retries(fleet: &Fleet, number: usize, spec: &str) -> String {
    wait_for("the write is accepted", FLEET_TIMEOUT, || {
        let output = fleet.client_for(number).apply(spec, &[]);
        if output.code == Some(0) {
            Ok(expect_committed(&output))
        } else {
            Err(output)
        }
    })
}

/// Pads `spec` with routes and comments to a size of `bytes`.
fn padded(spec: &str, bytes: usize) -> String {
    let route = |number| format!("      - {{ path_prefix: /area-{number}, backend: app }}\n");
    let routes: String = (0..200).map(route).collect();
    let routes = format!("    routes:\n{routes}    default_backend:");
    let text = spec.replacen("    default_backend:", &routes, 1);
    let comment_line = format!("# {}\n", "-".repeat(97));
    let comment_count = bytes
        .saturating_sub(text.len())
        .div_ceil(comment_line.len());
    text + &comment_line.repeat(comment_count)
}
