//! The smallest fleets that are of interest: all that they can do, or all that they can do in so many steps.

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
/// A leader, and two others that take over from it.
const SUCCESSION: Bounds = Bounds {
    claims: 1,
    successions: 2,
    ..THREE
};

fn explored(fleet: Fleet, depth: Option<usize>, finish: HasDiscoveries) -> impl Checker<Fleet> {
    let checker = explore(fleet, depth, finish);
    println!("{}: {} states", fleet.bounds, checker.unique_state_count());
    checker
}

fn good(bounds: Bounds) -> Fleet {
    Fleet {
        bounds,
        keeps_promises: true,
        shares_terms: false,
    }
}

/// The rule that is first seen to be broken.
fn broken(fleet: Fleet, depth: usize) -> Option<&'static str> {
    let checker = explored(fleet, Some(depth), HasDiscoveries::AnyFailures);
    RULES
        .into_iter()
        .find(|rule| checker.discovery(rule).is_some())
}

#[test]
fn two_nodes_keep_what_they_acknowledge() {
    for shares_terms in [false, true] {
        let fleet = Fleet {
            shares_terms,
            ..good(TWO)
        };
        let checker = explored(fleet, None, HasDiscoveries::All);
        for rule in RULES {
            checker.assert_no_discovery(rule);
        }
        // There was something to see.
        checker.assert_any_discovery("two concurrent leaders");
        checker.assert_any_discovery("all writes are committed");
    }
}

#[test]
fn three_nodes_keep_what_they_acknowledge_in_ten_steps() {
    assert_eq!(broken(good(THREE), 10), None);
    let fleet = Fleet {
        shares_terms: true,
        ..good(THREE)
    };
    assert_eq!(broken(fleet, 10), None);
}

#[test]
fn whoever_takes_over_has_its_term_alone_and_loses_nothing() {
    assert_eq!(broken(good(SUCCESSION), 8), None);
    let fleet = Fleet {
        keeps_promises: false,
        ..good(SUCCESSION)
    };
    assert_eq!(broken(fleet, 8), Some(RULES[0]));
}

#[test]
fn that_promises_are_not_kept_is_found() {
    let fleet = Fleet {
        keeps_promises: false,
        ..good(THREE)
    };
    assert_eq!(broken(fleet, 12), Some("the fleet converges"));
}
