//! Some hundreds of seeds, and those that once broke an invariant.

use std::thread;

use hafleet_model::DocumentKind;
use hafleet_simulation::plan::{Action, CALM, Last, Plan};
use hafleet_simulation::{explain, run, search};

/// So many seeds in each run of the tests; `make simulate` runs as many as wanted.
const SEEDS: u64 = 250;

/// Seeds that broke an invariant once, and how.
const KEPT: &[(u64, &str)] = &[
    (
        3647,
        "a revision came down in a write that a full disk had failed; as part of a later one's ancestry it lost its header",
    ),
    (63, "the same, and the first to be found"),
    (
        2009058,
        "a gap was given up since one peer did not have the revision yet, and the other was not connected and not asked",
    ),
    (
        2009558,
        "a fleet that formed behind a cut did so twice: each half had most of the nodes that it had met",
    ),
    (
        7607,
        "two leaders of one term, cut from each other, observed different endpoints; each node kept what it had of the two",
    ),
    (
        47167,
        "a write that a full disk had refused had come down all the same, and the next one took its place",
    ),
    (
        106486,
        "a fleet took a stranger's endpoints before it had an identity; the stranger then refused them as those of another fleet",
    ),
    (
        14143,
        "a node that was started for the first time on a full disk left half a store, which could never be opened",
    ),
    (
        7504,
        "only a leader that had been cut off knew that a trial was over; nodes began it anew when an earlier spec came back",
    ),
    (
        3103917866,
        "two new nodes gave the minority side of a partition a quorum",
    ),
    (
        3103927444,
        "the checker took the outdated documents of a stalled leader for the newest",
    ),
    (
        3103937589,
        "the same, after the stalled leader acknowledged a write late",
    ),
    (
        2333731554,
        "an earlier spec was written before a quorum had stored the rollback of its canary",
    ),
    (
        2333737583,
        "a node that had not learned the fleet's identity yet fetched the spec of another fleet",
    ),
    (
        2333761150,
        "the same, in a fleet whose only write was forced",
    ),
    (
        573002346,
        "both sides of a partition had seen one seed for a moment while the fleet formed",
    ),
];

fn check(seed: u64) -> Option<String> {
    let plan = Plan::of(seed);
    let violation = run(&plan, false).violation?;
    Some(explain(&plan, &violation))
}

#[test]
fn no_invariant_is_broken_whatever_befalls_a_fleet() {
    let threads = thread::available_parallelism().unwrap().get();
    let found = search(SEEDS, threads, Plan::of, |_| {});
    if let Some(explanation) = found.explanation() {
        panic!("{explanation}");
    }
    assert_eq!(found.passed, SEEDS);
}

#[test]
fn seeds_that_broke_an_invariant_once_do_so_no_more() {
    for (seed, story) in KEPT {
        if let Some(explanation) = check(*seed) {
            panic!("again ({story}):\n{explanation}");
        }
    }
}

#[test]
fn the_same_seed_gives_the_same_simulation() {
    // The last has the real store.
    for seed in [1, 17, 42, 63] {
        let plan = Plan::of(seed);
        let (first, second) = (run(&plan, true), run(&plan, true));
        assert_eq!(first, second, "seed {seed}");
        assert!(first.events > 500 && !first.trace.is_empty(), "seed {seed}");
        let quiet = run(&plan, false);
        assert_eq!(quiet.digest, first.digest, "telling changes nothing");
    }
}

/// Two nodes join the leader at the moment when it is partitioned from the other two.
///
/// A seed stops reproducing its fault when the simulation changes; this plan does not.
#[test]
fn nodes_that_join_a_minority_do_not_let_it_commit() {
    let (majority, joining) = (0b00110, 0b11000);
    let cut = |from, to| Action::Cut {
        from,
        to,
        is_both_ways: true,
    };
    let write = |node| Action::Write {
        node,
        kind: DocumentKind::Spec,
        is_forced: false,
    };
    let plan = Plan {
        nodes: 5,
        newcomer: None,
        last: Last::Usual,
        actions: vec![
            (0, cut(joining, !joining)),
            (25_000, Action::Mend),
            (25_000, cut(majority, !majority)),
            (45_000, write(1)),
            (46_000, write(0)),
        ],
        calm_from: 50_000,
        ends: 50_000 + CALM,
        ..Plan::of(0)
    };
    let report = run(&plan, false);
    assert_eq!((report.violation, report.acknowledged), (None, (1, 1)));
}
