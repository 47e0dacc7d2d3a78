//! Model-checks removals, joins and lost disks, with listed and with inferred voters.

use hafleet_exhaustive::{Budget, COMMITS_SURVIVE, VOTERS_CHANGE, VoterModel};
use stateright::{Checker, Model as _};

const LOST_DISK: Budget = Budget {
    steps: 4,
    terms: 2,
    specs: 2,
    removals: 0,
    wipes: 1,
};
const REMOVAL: Budget = Budget {
    removals: 1,
    wipes: 0,
    ..LOST_DISK
};

fn explore(lists_voters: bool, budget: Budget) -> impl Checker<VoterModel> {
    let builder = VoterModel {
        lists_voters,
        budget,
    }
    .checker();
    let checker = builder
        .finish_when(stateright::HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();
    println!(
        "listed: {lists_voters}, {budget:?}: {} states",
        checker.unique_state_count()
    );
    checker
}

#[test]
fn inferred_voters_lose_a_commit_after_a_lost_disk_or_a_removal() {
    for budget in [LOST_DISK, REMOVAL] {
        let path = explore(false, budget).assert_any_discovery(COMMITS_SURVIVE);
        println!("{:?}", path.into_actions());
    }
}

#[test]
fn listed_voters_lose_no_commit() {
    for budget in [LOST_DISK, REMOVAL] {
        let checker = explore(true, budget);
        checker.assert_no_discovery(COMMITS_SURVIVE);
        checker.assert_any_discovery(VOTERS_CHANGE);
    }
}
