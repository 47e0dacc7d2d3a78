//! Elastic IPs: from a machine's end to the association with another, in moto's EC2.

use std::time::{Duration, Instant};

use hafleet_tests::elastic::Elastic;
use hafleet_tests::wait_for;

use super::LIMIT;
use crate::figure::{Figure, percentile_ms, progress};

/// So many machines that lead are lost, and so many others; each has the address, and is back before the next.
pub(super) fn measure(rounds: u32) -> Vec<Figure> {
    let elastic = Elastic::start(1);
    elastic.fleet.apply_everywhere(1, &elastic.spec());
    let of = |what: &str, is_leader: bool, limit: f64| {
        let times = (1..=rounds).map(|round| {
            let took = gone(&elastic, is_leader);
            progress(what, round, rounds, &format!("{took:.2?}"));
            took
        });
        let times: Vec<_> = times.collect();
        let of = |percent| percentile_ms(&times, percent) / 1e3;
        let beside = format!("{rounds} rounds, median {:.2} s", of(50));
        Figure::under(&format!("{what}, p99"), of(99), "s", limit).beside(beside)
    };
    vec![
        of(
            "leader machine lost until its Elastic IP moves",
            true,
            4.5,
        ),
        of(
            "follower machine lost until its Elastic IP moves",
            false,
            2.5,
        ),
    ]
}

/// The machine that has the address is gone, without a word to anybody, until another has it.
fn gone(elastic: &Elastic, is_leader: bool) -> Duration {
    let (fleet, id) = (&elastic.fleet, &elastic.addresses[0]);
    let leader = fleet.leader();
    let wanted = match is_leader {
        true => vec![leader],
        false => fleet.but(&[leader]),
    };
    let others: Vec<_> = fleet
        .numbers()
        .into_iter()
        .filter(|number| !wanted.contains(number))
        .collect();
    let each = |word: &str| {
        for number in &others {
            let node = fleet.node(*number).id();
            fleet.client().run(&["node", word, node]).expect_code(0);
        }
    };
    each("drain");
    let holder = elastic.wait_at(id, &wanted);
    each("undrain");
    fleet.wait_formed();
    let begun = Instant::now();
    fleet.cut_off(holder);
    wait_for("the Elastic IP moves", LIMIT, || {
        let now = elastic.holder(id);
        let elsewhere = now.filter(|now| *now != holder);
        elsewhere.ok_or_else(|| format!("the holder is {now:?}"))
    });
    let took = begun.elapsed();
    fleet.rejoin(holder);
    fleet.wait_formed();
    took
}
