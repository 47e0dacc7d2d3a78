//! Model-checks fleets of two and three nodes, exhaustively or to a fixed depth.
//!
//! In stateright, a *discovery* is either a counterexample to a safety property or an example of a reachable state.
//! `shares_terms` lets two nodes claim the same term. `keeps_promises: false` makes nodes accept requests from outdated
//! terms, which is a deliberate bug that the checker must find.

use hafleet_exhaustive::{Bounds, FleetModel, SAFETY_PROPERTIES, explore};
use stateright::{Checker, HasDiscoveries};

const TWO_NODES: Bounds = Bounds {
    nodes: 2,
    claims: 2,
    writes: 2,
    crashes: 1,
    successions: 0,
};
const THREE_NODES: Bounds = Bounds {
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
    ..THREE_NODES
};

fn explore_and_report(
    model: FleetModel,
    depth: Option<usize>,
    finish: HasDiscoveries,
) -> impl Checker<FleetModel> {
    let checker = explore(model, depth, finish);
    println!("{}: {} states", model.bounds, checker.unique_state_count());
    checker
}

fn correct_model(bounds: Bounds) -> FleetModel {
    FleetModel {
        bounds,
        keeps_promises: true,
        shares_terms: false,
    }
}

/// Returns the first safety property that is violated within `depth` steps.
fn violated_property(model: FleetModel, depth: usize) -> Option<&'static str> {
    let checker = explore_and_report(model, Some(depth), HasDiscoveries::AnyFailures);
    SAFETY_PROPERTIES
        .into_iter()
        .find(|property| checker.discovery(property).is_some())
}

#[test]
fn two_nodes_never_lose_acknowledged_writes() {
    for shares_terms in [false, true] {
        let model = FleetModel {
            shares_terms,
            ..correct_model(TWO_NODES)
        };
        let checker = explore_and_report(model, None, HasDiscoveries::All);
        for property in SAFETY_PROPERTIES {
            checker.assert_no_discovery(property);
        }
        // The search must have reached the interesting states.
        checker.assert_any_discovery("two concurrent leaders");
        checker.assert_any_discovery("all writes are committed");
    }
}

#[test]
fn three_nodes_lose_no_acknowledged_write_within_ten_steps() {
    assert_eq!(violated_property(correct_model(THREE_NODES), 10), None);
    let model = FleetModel {
        shares_terms: true,
        ..correct_model(THREE_NODES)
    };
    assert_eq!(violated_property(model, 10), None);
}

#[test]
fn succession_elects_one_leader_per_term_and_loses_no_write() {
    assert_eq!(violated_property(correct_model(SUCCESSION), 8), None);
    let model = FleetModel {
        keeps_promises: false,
        ..correct_model(SUCCESSION)
    };
    let [invariants_property, _] = SAFETY_PROPERTIES;
    assert_eq!(violated_property(model, 8), Some(invariants_property));
}

#[test]
fn broken_promises_are_detected() {
    let model = FleetModel {
        keeps_promises: false,
        ..correct_model(THREE_NODES)
    };
    assert_eq!(violated_property(model, 12), Some("the fleet converges"));
}
