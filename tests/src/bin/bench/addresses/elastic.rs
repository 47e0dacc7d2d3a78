//! Elastic IP failover: the time from losing a machine until moto's EC2 associates its address with another instance.

use std::time::{Duration, Instant};

use hafleet_tests::elastic::Elastic;
use hafleet_tests::wait_for;

use super::LIMIT;
use crate::figure::{Figure, percentile_ms, progress};

/// Runs `rounds` failovers each from the leader and from a follower. The lost machine returns before the next round.
pub(super) fn measure(rounds: u32) -> Vec<Figure> {
    let elastic = Elastic::start(1);
    elastic.fleet.apply_everywhere(1, &elastic.spec());
    let measure_role = |label: &str, is_leader: bool, limit: f64| {
        let times = (1..=rounds).map(|round| {
            let elapsed = gone(&elastic, is_leader);
            progress(label, round, rounds, &format!("{elapsed:.2?}"));
            elapsed
        });
        let times: Vec<_> = times.collect();
        let percentile_s = |percent| percentile_ms(&times, percent) / 1e3;
        let note = format!("{rounds} rounds, median {:.2} s", percentile_s(50));
        Figure::under(&format!("{label}, p99"), percentile_s(99), "s", limit).beside(note)
    };
    vec![
        measure_role(
            "leader machine lost until its Elastic IP moves",
            true,
            4.5,
        ),
        measure_role(
            "follower machine lost until its Elastic IP moves",
            false,
            2.5,
        ),
    ]
}

/// Steers the address to the leader or a follower, disconnects that machine silently, and returns the time until the
/// address moves.
fn gone(elastic: &Elastic, is_leader: bool) -> Duration {
    let (fleet, id) = (&elastic.fleet, &elastic.addresses[0]);
    let leader = fleet.leader();
    let candidates = match is_leader {
        true => vec![leader],
        false => fleet.but(&[leader]),
    };
    let others: Vec<_> = fleet
        .numbers()
        .into_iter()
        .filter(|number| !candidates.contains(number))
        .collect();
    let run_on_others = |subcommand: &str| {
        for number in &others {
            let node = fleet.node(*number).id();
            fleet.client().run(&["node", subcommand, node]).expect_code(0);
        }
    };
    run_on_others("drain");
    let holder = elastic.wait_at(id, &candidates);
    run_on_others("undrain");
    fleet.wait_formed();
    let started = Instant::now();
    fleet.cut_off(holder);
    wait_for("the Elastic IP moves", LIMIT, || {
        let current = elastic.holder(id);
        let new_holder = current.filter(|current| *current != holder);
        new_holder.ok_or_else(|| format!("the holder is {current:?}"))
    });
    let elapsed = started.elapsed();
    fleet.rejoin(holder);
    fleet.wait_formed();
    elapsed
}
