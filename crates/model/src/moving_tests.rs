use proptest::prelude::*;

use super::*;

type Hosts = BTreeMap<NodeId, Host<u8>>;

fn id(number: usize) -> NodeId {
    NodeId::new(format!("lb{number}")).unwrap()
}

/// Returns one node per entry of `eligibility`. Each can hold all of the addresses.
fn hosts(eligibility: &[Fitness], addresses: u8) -> Hosts {
    let hosts = eligibility.iter().enumerate().map(|(index, eligibility)| {
        let host = Host {
            fitness: *eligibility,
            reaches: (0..addresses).collect(),
            room: usize::MAX,
        };
        (id(index + 1), host)
    });
    hosts.collect()
}

/// Returns the desired holder of each address.
fn first(plan: &BTreeMap<u8, Order>) -> BTreeMap<u8, NodeId> {
    let holders = plan.iter();
    let holders = holders.filter_map(|(address, order)| Some((*address, order.nodes.first()?.clone())));
    holders.collect()
}

/// Returns the node numbers in the failover order of `address`, and the reason for its move.
fn told(plan: &BTreeMap<u8, Order>, address: u8) -> (String, String) {
    let order = &plan[&address];
    let nodes: String = order.nodes.iter().map(|id| &id.as_str()[2..]).collect();
    let cause = order.cause.as_ref().map(ToString::to_string);
    (nodes, cause.unwrap_or_default())
}

use Fitness::{Drained, Fails, Serves, Silent};

#[test]
fn address_stays_until_holder_is_ineligible() {
    let held_by = |number| BTreeMap::from([(0, id(number))]);
    for (eligibility, holders, nodes, reason) in [
        ([Serves; 3], BTreeMap::new(), "123", "previously unassigned"),
        ([Serves; 3], held_by(3), "312", ""),
        ([Serves, Serves, Drained], held_by(3), "12", "lb3 is drained"),
        ([Serves, Serves, Silent], held_by(3), "12", "lb3 is unreachable"),
        (
            [Fails, Serves, Serves],
            held_by(1),
            "231",
            "HAProxy on lb1 is not serving",
        ),
        ([Serves; 3], held_by(9), "123", "lb9 is unreachable"),
        // A failing node keeps the address if no other node is better.
        ([Fails, Fails, Drained], held_by(2), "21", ""),
        ([Drained; 3], held_by(2), "", ""),
    ] {
        let plan = plan(&hosts(&eligibility, 1), &holders);
        let expected = (nodes.to_owned(), reason.to_owned());
        assert_eq!(told(&plan, 0), expected, "{eligibility:?} {holders:?}");
    }
}

#[test]
fn addresses_are_balanced_across_nodes() {
    let six = plan(&hosts(&[Serves; 3], 6), &BTreeMap::new());
    let orders: Vec<_> = (0..6).map(|address| told(&six, address).0).collect();
    assert_eq!(orders, ["123", "213", "312", "132", "231", "321"]);
    // A recovered node gets addresses again, but an imbalance of one moves nothing.
    let without_third = first(&plan(&hosts(&[Serves, Serves, Silent], 6), &first(&six)));
    let recovered = plan(&hosts(&[Serves; 3], 6), &without_third);
    let moved = recovered.values().filter(|order| order.cause.is_some()).count();
    assert_eq!(moved, 2);
    let balanced = BTreeMap::from([(0, id(1)), (1, id(2))]);
    let joined = plan(&hosts(&[Serves; 3], 2), &balanced);
    assert_eq!(first(&joined), balanced);
    let unbalanced = BTreeMap::from([(0, id(1)), (1, id(1))]);
    let joined = plan(&hosts(&[Serves; 2], 2), &unbalanced);
    assert_eq!(
        told(&joined, 0),
        ("21".into(), "rebalanced from lb1".into())
    );
}

#[test]
fn capacity_and_assignable_addresses_are_respected() {
    let mut all = hosts(&[Serves; 2], 3);
    all.get_mut(&id(1)).unwrap().room = 1;
    all.get_mut(&id(2)).unwrap().reaches = BTreeSet::from([1]);
    let plan = plan(&all, &BTreeMap::from([(1, id(1)), (2, id(2))]));
    assert_eq!(
        told(&plan, 0).0,
        "",
        "lb1 is at capacity"
    );
    assert_eq!(told(&plan, 1), ("12".into(), String::new()));
    assert_eq!(told(&plan, 2).0, "");
}

fn fitness() -> impl Strategy<Value = Fitness> {
    prop_oneof![4 => Just(Serves), 1 => Just(Fails), 1 => Just(Drained), 1 => Just(Silent)]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn plan_is_stable_and_predicts_failover(
        fitness in prop::collection::vec(fitness(), 1..6),
        held in prop::collection::btree_map(0u8..8, 1usize..7, 0..8),
        dies in 1usize..6,
    ) {
        let mut all = hosts(&fitness, 8);
        let held = held.into_iter().map(|(address, number)| (address, id(number)));
        let before = plan(&all, &held.collect());
        let followed = first(&before);
        let again = plan(&all, &followed);
        prop_assert_eq!(first(&again), followed.clone());
        prop_assert!(again.values().all(|order| order.cause.is_none()));
        let counts = |plan: &BTreeMap<u8, NodeId>| {
            let best = fitness.iter().min();
            let fit = (1..=fitness.len()).filter(|number| fitness.get(number - 1) == best);
            let counts = fit.map(|number| plan.values().filter(|node| **node == id(number)).count());
            counts.collect::<Vec<_>>()
        };
        let counted = counts(&followed);
        prop_assert!(counted.iter().max().unwrap() - counted.iter().min().unwrap() <= 1);
        // The first standby gets the address, whether or not the plan is recomputed.
        if let Some(dead) = all.get_mut(&id(dies)) {
            dead.fitness = Silent;
            let then = first(&plan(&all, &followed));
            for (address, order) in before {
                if order.nodes.first() == Some(&id(dies)) {
                    prop_assert_eq!(order.nodes.get(1), then.get(&address));
                }
            }
        }
    }
}
