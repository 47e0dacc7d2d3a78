use proptest::prelude::*;

use super::*;

type Hosts = BTreeMap<NodeId, Host<u8>>;

fn id(number: usize) -> NodeId {
    NodeId::new(format!("lb{number}")).unwrap()
}

/// Nodes of this fitness, each of which can have all of `addresses`.
fn hosts(fitness: &[Fitness], addresses: u8) -> Hosts {
    let hosts = fitness.iter().enumerate().map(|(index, fitness)| {
        let host = Host {
            fitness: *fitness,
            reaches: (0..addresses).collect(),
            room: usize::MAX,
        };
        (id(index + 1), host)
    });
    hosts.collect()
}

/// Who comes first for each address.
fn first(plan: &BTreeMap<u8, Order>) -> BTreeMap<u8, NodeId> {
    let named = plan.iter();
    let named = named.filter_map(|(address, order)| Some((*address, order.nodes.first()?.clone())));
    named.collect()
}

/// The order of the nodes for one address, by their numbers, and why it moves.
fn told(plan: &BTreeMap<u8, Order>, address: u8) -> (String, String) {
    let order = &plan[&address];
    let nodes: String = order.nodes.iter().map(|id| &id.as_str()[2..]).collect();
    let cause = order.cause.as_ref().map(ToString::to_string);
    (nodes, cause.unwrap_or_default())
}

use Fitness::{Drained, Fails, Serves, Silent};

#[test]
fn one_address_stays_until_its_node_is_unfit() {
    let on = |number| BTreeMap::from([(0, id(number))]);
    for (fitness, holders, nodes, cause) in [
        ([Serves; 3], BTreeMap::new(), "123", "previously unassigned"),
        ([Serves; 3], on(3), "312", ""),
        ([Serves, Serves, Drained], on(3), "12", "lb3 is drained"),
        ([Serves, Serves, Silent], on(3), "12", "lb3 is unreachable"),
        (
            [Fails, Serves, Serves],
            on(1),
            "231",
            "HAProxy on lb1 is not serving",
        ),
        ([Serves; 3], on(9), "123", "lb9 is unreachable"),
        // Nobody does better.
        ([Fails, Fails, Drained], on(2), "21", ""),
        ([Drained; 3], on(2), "", ""),
    ] {
        let plan = plan(&hosts(&fitness, 1), &holders);
        let expected = (nodes.to_owned(), cause.to_owned());
        assert_eq!(told(&plan, 0), expected, "{fitness:?} {holders:?}");
    }
}

#[test]
fn all_nodes_work_and_those_of_a_dead_one_share_its_addresses() {
    let six = plan(&hosts(&[Serves; 3], 6), &BTreeMap::new());
    let orders: Vec<_> = (0..6).map(|address| told(&six, address).0).collect();
    assert_eq!(orders, ["123", "213", "312", "132", "231", "321"]);
    // One that comes back gets some again, one that has nearly as many keeps them.
    let without_third = first(&plan(&hosts(&[Serves, Serves, Silent], 6), &first(&six)));
    let back = plan(&hosts(&[Serves; 3], 6), &without_third);
    let moved = back.values().filter(|order| order.cause.is_some()).count();
    assert_eq!(moved, 2);
    let two = BTreeMap::from([(0, id(1)), (1, id(2))]);
    let joined = plan(&hosts(&[Serves; 3], 2), &two);
    assert_eq!(first(&joined), two);
    let one = BTreeMap::from([(0, id(1)), (1, id(1))]);
    let joined = plan(&hosts(&[Serves; 2], 2), &one);
    assert_eq!(
        told(&joined, 0),
        ("21".into(), "rebalanced from lb1".into())
    );
}

#[test]
fn nodes_get_only_what_they_can_have() {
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
    fn a_plan_that_was_followed_stays_and_its_second_is_the_next_ones_first(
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
        // Whoever is second gets the address, whether or not the plan is made anew.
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
