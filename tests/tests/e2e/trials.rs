//! Fault injection under traffic and concurrent writes. After each fault the fleet must converge, with no acknowledged
//! write lost, and no failed request except at an HAProxy that was itself the target.

use std::collections::BTreeSet;
use std::env;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_tests::fault::{
    Damage, DamagedStore, Delay, Fault, FewDescriptors, KilledAgents, KilledHaproxy, Loss, OneWay,
    Partition, ReadOnlyDisk, StoppedAgent, StoppedHaproxy, Way, WrongClock,
};
use hafleet_tests::fleet::{PATIENCE, written};
use hafleet_tests::machine::hafleet;
use hafleet_tests::{Fleet, Trial, wait_for};

/// A day, in seconds.
const DAY: i64 = 86_400;
const FIVE_MEGABYTES: usize = 5_000_000;

fn boxed(fault: impl Fault + 'static) -> Box<dyn Fault> {
    Box::new(fault)
}

#[test]
#[ignore = "needs root"]
fn tolerates_partitions_packet_loss_and_delay() {
    let trial = Trial::begin();
    let leader = trial.fleet().leader();
    trial.bear([
        boxed(OneWay::of(leader, Way::Out)),
        boxed(Loss::of(30)),
        boxed(Delay::of(Duration::from_millis(500))),
    ]);
    let leader = trial.fleet().leader();
    trial.bear([boxed(Partition::of(&[leader]).forced())]);
}

#[test]
#[ignore = "needs root"]
fn tolerates_killed_and_paused_processes() {
    let trial = Trial::begin();
    let (leader, follower) = (trial.fleet().leader(), trial.fleet().follower());
    trial.bear([
        boxed(KilledHaproxy::of(follower)),
        boxed(StoppedHaproxy::of(leader)),
        boxed(FewDescriptors::of(leader)),
    ]);
    let leader = trial.fleet().leader();
    trial.bear([boxed(StoppedAgent::of(leader))]);
    let leader = trial.fleet().leader();
    trial.bear([boxed(KilledAgents::of(&[leader]))]);
}

#[test]
#[ignore = "needs root"]
fn tolerates_disk_and_clock_faults() {
    let trial = Trial::begin();
    let (leader, follower) = (trial.fleet().leader(), trial.fleet().follower());
    trial.bear([
        boxed(ReadOnlyDisk::of(follower)),
        boxed(DamagedStore::of(follower, Damage::Flipped(1_000, 1))),
        boxed(WrongClock::of(leader, -3_600)),
        boxed(WrongClock::of(follower, -2 * DAY)),
        boxed(WrongClock::of(follower, 800 * DAY).with_restart()),
    ]);
}

/// Upgrades the leader last, as the manual recommends. Agents of both versions accept every kind of write during the
/// upgrade, and all those writes reach every node.
#[test]
#[ignore = "needs root"]
fn rolling_upgrade_loses_no_requests_or_writes() {
    let fleet = Fleet::builder().of_previous_version().start();
    let trial = Trial::of(fleet);
    let mut weight = 0;
    let upgrade = trial.judge("a rolling upgrade", [], || {
        let mut outdated: BTreeSet<_> = trial.fleet().numbers().into_iter().collect();
        while let Some(number) = next_to_upgrade(trial.fleet(), &outdated) {
            outdated.remove(&number);
            let node = trial.fleet().node(number);
            let mut settings = node.settings().clone();
            settings.program = hafleet();
            node.terminate_agent();
            node.start_agent_as(&settings);
            for entry_node in trial.fleet().numbers() {
                trial.write_when_taken(&[entry_node], &[]);
                weight += 1;
                weigh(trial.fleet(), entry_node, weight);
            }
        }
    });
    eprintln!("{upgrade}");
    upgrade.assert_kept();
    for number in trial.fleet().numbers() {
        wait_for("the node has the last weight", PATIENCE, || {
            let listed = trial.fleet().client_of(number);
            let listed = listed
                .run(&["overrides", "--output", "json"])
                .expect_code(0);
            let overrides: v1::ListOverridesResponse = listed.json();
            let servers = overrides.servers.iter();
            let weights: Vec<_> = servers.map(|server| server.weight).collect();
            let is_expected = weights == [Some(weight)];
            is_expected.then_some(()).ok_or_else(|| format!("{weights:?}"))
        });
    }
}

/// Overrides a server's weight through `entry_node`, retrying until the write is accepted.
fn weigh(fleet: &Fleet, entry_node: usize, weight: u32) {
    let weight = weight.to_string();
    wait_for("the weight is accepted", PATIENCE, || {
        let client = fleet.client_of(entry_node);
        let finished = client.run(&["server", "weight", "app/s0", &weight]);
        (finished.code == Some(0)).then_some(()).ok_or(finished)
    });
}

/// Returns one of the `outdated` nodes, and the leader only if no other is left.
fn next_to_upgrade(fleet: &Fleet, outdated: &BTreeSet<usize>) -> Option<usize> {
    let leader = fleet.leader();
    let others = outdated.iter().find(|number| **number != leader);
    others.or_else(|| outdated.first()).copied()
}

/// Applies 20 specs, or the number in `HAFLEET_APPLIES` (`make apply-test`).
#[test]
#[ignore = "needs root"]
fn consecutive_applies_lose_no_requests() {
    let trial = Trial::of(Fleet::builder().start());
    let count = env::var("HAFLEET_APPLIES").map_or(20, |count| count.parse().expect("a number"));
    let applies = trial.judge("consecutive applies", [], || {
        for _ in 0..count {
            trial.write_when_taken(&trial.fleet().numbers(), &[]);
        }
    });
    eprintln!("{applies}");
    applies.assert_kept();
    assert!(applies.writes.acknowledged >= count);
}

#[test]
#[ignore = "needs root"]
fn replicates_a_five_megabyte_spec() {
    let (fleet, _) = Fleet::serving();
    let revision = apply_when_taken(
        &fleet,
        fleet.follower(),
        &large(&fleet.spec("large"), FIVE_MEGABYTES),
    );
    fleet.wait_converged(&revision);
    fleet.wait_served("large");

    let offline = fleet.follower();
    fleet.kill_agent(offline);
    let spec = large(&fleet.spec("larger"), FIVE_MEGABYTES);
    let revision = apply_when_taken(&fleet, fleet.but(&[offline])[0], &spec);
    fleet.restart(offline);
    fleet.wait_converged(&revision);
    fleet.wait_served("larger");

    let too_large = large(&fleet.spec("too-large"), 17_000_000);
    let rejected = fleet.client().apply(&too_large, &[]).expect_code(2);
    rejected.expect_complaint(&["16777216"]);
}

/// Applies `spec` through node `number`. Retries, because processing a large spec can delay the leader's heartbeats.
fn apply_when_taken(fleet: &Fleet, number: usize, spec: &str) -> String {
    wait_for("the write is accepted", PATIENCE, || {
        let finished = fleet.client_of(number).apply(spec, &[]);
        if finished.code == Some(0) {
            Ok(written(&finished))
        } else {
            Err(finished)
        }
    })
}

/// Pads `spec` with routes and comments to a size of `bytes`.
fn large(spec: &str, bytes: usize) -> String {
    let route = |number| format!("      - {{ path_prefix: /area-{number}, backend: app }}\n");
    let routes: String = (0..200).map(route).collect();
    let routes = format!("    routes:\n{routes}    default_backend:");
    let text = spec.replacen("    default_backend:", &routes, 1);
    let comment = format!("# {}\n", "-".repeat(97));
    let comments = bytes.saturating_sub(text.len()).div_ceil(comment.len());
    text + &comment.repeat(comments)
}
