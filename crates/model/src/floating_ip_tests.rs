//! Tests of `plan`, which gives each floating IP a failover order: its holder, followed by its standbys. In these
//! tests, an address is a small number.

use proptest::prelude::*;

use super::*;
use Eligibility::{Drained, Failing, InService, Unreachable};

type Hosts = BTreeMap<NodeId, FailoverHost<u8>>;

fn id(number: usize) -> NodeId {
    NodeId::new(format!("lb{number}")).unwrap()
}

/// Returns lb1, lb2, …, one node per entry of `eligibility`. Each can hold all of the addresses `0..address_count`.
fn hosts(eligibility: &[Eligibility], address_count: u8) -> Hosts {
    let hosts = eligibility.iter().enumerate().map(|(index, eligibility)| {
        let host = FailoverHost {
            eligibility: *eligibility,
            assignable: (0..address_count).collect(),
            capacity: usize::MAX,
        };
        (id(index + 1), host)
    });
    hosts.collect()
}

fn holders_of(plan: &BTreeMap<u8, FailoverOrder>) -> BTreeMap<u8, NodeId> {
    let holders = plan.iter();
    let holders =
        holders.filter_map(|(address, order)| Some((*address, order.nodes.first()?.clone())));
    holders.collect()
}

/// Returns the failover order of `address`, and the reason why the address moves. The order `"312"` means lb3, lb1,
/// lb2. The reason is empty if the address does not move.
fn describe(plan: &BTreeMap<u8, FailoverOrder>, address: u8) -> (String, String) {
    let order = &plan[&address];
    let nodes: String = order.nodes.iter().map(|id| &id.as_str()[2..]).collect();
    let cause = order.cause.as_ref().map(ToString::to_string);
    (nodes, cause.unwrap_or_default())
}

#[test]
fn address_stays_until_holder_is_ineligible() {
    // There is a single address, 0. `held_by(3)` means that lb3 holds it before planning.
    let held_by = |number| BTreeMap::from([(0, id(number))]);
    for (eligibility, holders, expected_order, expected_cause) in [
        (
            [InService; 3],
            BTreeMap::new(),
            "123",
            "previously unassigned",
        ),
        ([InService; 3], held_by(3), "312", ""),
        (
            [InService, InService, Drained],
            held_by(3),
            "12",
            "lb3 is drained",
        ),
        (
            [InService, InService, Unreachable],
            held_by(3),
            "12",
            "lb3 is unreachable",
        ),
        (
            [Failing, InService, InService],
            held_by(1),
            "231",
            "lb1 cannot serve",
        ),
        ([InService; 3], held_by(9), "123", "lb9 is unreachable"),
        // A failing node keeps the address if no other node is better.
        ([Failing, Failing, Drained], held_by(2), "21", ""),
        ([Drained; 3], held_by(2), "", ""),
    ] {
        let plan = plan(&hosts(&eligibility, 1), &holders);
        let expected = (expected_order.to_owned(), expected_cause.to_owned());
        assert_eq!(describe(&plan, 0), expected, "{eligibility:?} {holders:?}");
    }
}

#[test]
fn addresses_are_balanced_across_nodes() {
    let initial = plan(&hosts(&[InService; 3], 6), &BTreeMap::new());
    let orders: Vec<_> = (0..6)
        .map(|address| describe(&initial, address).0)
        .collect();
    assert_eq!(orders, ["123", "213", "312", "132", "231", "321"]);

    // lb3 loses its addresses when it fails. When it recovers, two of the six addresses move to it.
    let without_third = holders_of(&plan(
        &hosts(&[InService, InService, Unreachable], 6),
        &holders_of(&initial),
    ));
    let recovered = plan(&hosts(&[InService; 3], 6), &without_third);
    let moved = recovered
        .values()
        .filter(|order| order.cause.is_some())
        .count();
    assert_eq!(moved, 2);

    // An address moves only if one node holds at least two more addresses than another.
    let balanced = BTreeMap::from([(0, id(1)), (1, id(2))]);
    let joined = plan(&hosts(&[InService; 3], 2), &balanced);
    assert_eq!(holders_of(&joined), balanced);
    let unbalanced = BTreeMap::from([(0, id(1)), (1, id(1))]);
    let joined = plan(&hosts(&[InService; 2], 2), &unbalanced);
    assert_eq!(
        describe(&joined, 0),
        ("21".into(), "rebalanced from lb1".into())
    );
}

#[test]
fn capacity_and_assignable_addresses_are_respected() {
    // lb1 has room for one address, and already holds address 1. lb2 may hold only address 1, so it must give up
    // address 2. No node can therefore take address 0 or 2.
    let mut nodes = hosts(&[InService; 2], 3);
    nodes.get_mut(&id(1)).unwrap().capacity = 1;
    nodes.get_mut(&id(2)).unwrap().assignable = BTreeSet::from([1]);
    let plan = plan(&nodes, &BTreeMap::from([(1, id(1)), (2, id(2))]));
    assert_eq!(describe(&plan, 0).0, "", "lb1 is at capacity");
    assert_eq!(describe(&plan, 1), ("12".into(), String::new()));
    assert_eq!(describe(&plan, 2).0, "");
}

fn any_eligibility() -> impl Strategy<Value = Eligibility> {
    prop_oneof![4 => Just(InService), 1 => Just(Failing), 1 => Just(Drained), 1 => Just(Unreachable)]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn plan_is_stable_and_predicts_failover(
        eligibility in prop::collection::vec(any_eligibility(), 1..6),
        initial_holders in prop::collection::btree_map(0u8..8, 1usize..7, 0..8),
        failed_node in 1usize..6,
    ) {
        let mut nodes = hosts(&eligibility, 8);
        let initial_holders = initial_holders.into_iter().map(|(address, number)| (address, id(number)));
        let before = plan(&nodes, &initial_holders.collect());
        let holders = holders_of(&before);

        // Planning again from the resulting holders moves nothing.
        let replanned = plan(&nodes, &holders);
        prop_assert_eq!(holders_of(&replanned), holders.clone());
        prop_assert!(replanned.values().all(|order| order.cause.is_none()));

        // The addresses are spread evenly over the most eligible nodes: their counts differ by at most one.
        let addresses_per_best_node = |holders: &BTreeMap<u8, NodeId>| {
            let best = eligibility.iter().min();
            let best_nodes = (1..=eligibility.len()).filter(|number| eligibility.get(number - 1) == best);
            let counts = best_nodes.map(|number| holders.values().filter(|node| **node == id(number)).count());
            counts.collect::<Vec<_>>()
        };
        let counts = addresses_per_best_node(&holders);
        prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1);

        // After a holder fails, the new plan gives each of its addresses to the first standby of the old plan.
        if let Some(dead) = nodes.get_mut(&id(failed_node)) {
            dead.eligibility = Unreachable;
            let after_failure = holders_of(&plan(&nodes, &holders));
            for (address, order) in before {
                if order.nodes.first() == Some(&id(failed_node)) {
                    prop_assert_eq!(order.nodes.get(1), after_failure.get(&address));
                }
            }
        }
    }
}
