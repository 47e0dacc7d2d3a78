//! Elastic IP failover: the time from losing a machine until moto's EC2 associates its address with another instance.

use std::time::{Duration, Instant};

use hafleet_tests::elastic_ip::ElasticIpFleet;
use hafleet_tests::wait_for;

use super::FAILOVER_TIMEOUT;
use crate::measurement::{Measurement, percentile_ms, progress};

/// Runs `rounds` failovers each from the leader and from a follower. The lost machine returns before the next round.
pub(super) fn measure(rounds: u32) -> Vec<Measurement> {
    let elastic = ElasticIpFleet::start(1);
    elastic.fleet.apply_and_wait(1, &elastic.spec());
    let measure_role = |label: &str, is_leader: bool, limit_s: f64| {
        let times = (1..=rounds).map(|round| {
            let elapsed = time_failover(&elastic, is_leader);
            progress(label, round, rounds, &format!("{elapsed:.2?}"));
            elapsed
        });
        let times: Vec<_> = times.collect();
        let percentile_s = |percent| percentile_ms(&times, percent) / 1e3;
        let note = format!("{rounds} rounds, median {:.2} s", percentile_s(50));
        Measurement::must_be_below(&format!("{label}, p99"), percentile_s(99), "s", limit_s)
            .with_note(note)
    };
    vec![
        measure_role("leader machine lost until its Elastic IP moves", true, 4.5),
        measure_role(
            "follower machine lost until its Elastic IP moves",
            false,
            2.5,
        ),
    ]
}

/// Steers the address to the leader or a follower, isolates that machine, and returns the time until the address moves.
fn time_failover(elastic: &ElasticIpFleet, is_leader: bool) -> Duration {
    let (fleet, id) = (&elastic.fleet, &elastic.allocation_ids[0]);
    let leader = fleet.wait_leader();
    let candidates = match is_leader {
        true => vec![leader],
        false => fleet.all_except(&[leader]),
    };
    let others: Vec<_> = fleet
        .node_numbers()
        .into_iter()
        .filter(|number| !candidates.contains(number))
        .collect();
    let run_on_others = |subcommand: &str| {
        for number in &others {
            let node = fleet.node(*number).id();
            fleet
                .client()
                .run(&["node", subcommand, node])
                .expect_code(0);
        }
    };
    // Draining all other nodes moves the address to a candidate.
    run_on_others("drain");
    let holder = elastic.wait_held_by(id, &candidates);
    run_on_others("undrain");
    fleet.wait_formed();
    let started = Instant::now();
    fleet.isolate(holder);
    wait_for("the Elastic IP moves", FAILOVER_TIMEOUT, || {
        let current = elastic.holder(id);
        let new_holder = current.filter(|current| *current != holder);
        new_holder.ok_or_else(|| format!("the holder is {current:?}"))
    });
    let elapsed = started.elapsed();
    fleet.reconnect(holder);
    fleet.wait_formed();
    elapsed
}
