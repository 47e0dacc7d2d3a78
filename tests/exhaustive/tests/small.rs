//! Model-checks fleets of two and three nodes, exhaustively or to a fixed depth.

use hafleet_exhaustive::{Bounds, Fleet, RULES, explore};
use stateright::{Checker, HasDiscoveries};

const TWO: Bounds = Bounds {
    nodes: 2,
    claims: 2,
    writes: 2,
    crashes: 1,
    successions: 0,
};
const THREE: Bounds = Bounds {
    nodes: 3,
    claims: 2,
    writes: 2,
    crashes: 0,
    successions: 0,
};
/// One leader and two attempts to take over from it.
const SUCCESSION: Bounds = Bounds {
    claims: 1,
    successions: 2,
    ..THREE
};

fn explored(model: Fleet, depth: Option<usize>, finish: HasDiscoveries) -> impl Checker<Fleet> {
    let checker = explore(model, depth, finish);
    println!("{}: {} states", model.bounds, checker.unique_state_count());
    checker
}

fn good(bounds: Bounds) -> Fleet {
    Fleet {
        bounds,
        keeps_promises: true,
        shares_terms: false,
    }
}

/// Returns the first safety property that is violated within `depth` steps.
fn broken(model: Fleet, depth: usize) -> Option<&'static str> {
    let checker = explored(model, Some(depth), HasDiscoveries::AnyFailures);
    RULES
        .into_iter()
        .find(|property| checker.discovery(property).is_some())
}

#[test]
fn two_nodes_never_lose_acknowledged_writes() {
    for shares_terms in [false, true] {
        let model = Fleet {
            shares_terms,
            ..good(TWO)
        };
        let checker = explored(model, None, HasDiscoveries::All);
        for property in RULES {
            checker.assert_no_discovery(property);
        }
        // The search must have reached the interesting states.
        checker.assert_any_discovery("two concurrent leaders");
        checker.assert_any_discovery("all writes are committed");
    }
}

#[test]
fn three_nodes_lose_no_acknowledged_write_in_ten_steps() {
    assert_eq!(broken(good(THREE), 10), None);
    let model = Fleet {
        shares_terms: true,
        ..good(THREE)
    };
    assert_eq!(broken(model, 10), None);
}

#[test]
fn succession_elects_one_leader_per_term_and_loses_no_write() {
    assert_eq!(broken(good(SUCCESSION), 8), None);
    let model = Fleet {
        keeps_promises: false,
        ..good(SUCCESSION)
    };
    assert_eq!(broken(model, 8), Some(RULES[0]));
}

#[test]
fn broken_promises_are_detected() {
    let model = Fleet {
        keeps_promises: false,
        ..good(THREE)
    };
    assert_eq!(broken(model, 12), Some("the fleet converges"));
}
