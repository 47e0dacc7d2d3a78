//! Tests of `select_nodes(nodes, previously_published, min_published)`, which chooses the nodes to publish in DNS.
//!
//! `is_live` means that the node's agent is reachable, and `is_serving` that the agent reports a working HAProxy. A
//! *probe* is the leader's own, direct check of that HAProxy.
use proptest::prelude::*;

use super::*;

fn healthy() -> NodeObservation {
    NodeObservation {
        addresses: BTreeMap::new(),
        weight: 100,
        is_live: true,
        is_serving: true,
        lacks_servers: false,
        is_behind: false,
        has_spec: true,
        is_drained: false,
        is_leaving: false,
        probe: None,
    }
}

fn dead() -> NodeObservation {
    NodeObservation {
        is_live: false,
        is_serving: false,
        probe: Some(ProbeResult::Failed),
        ..healthy()
    }
}

fn ids(space_separated: &str) -> BTreeSet<NodeId> {
    space_separated
        .split_whitespace()
        .map(|id| NodeId::new(id).unwrap())
        .collect()
}

fn fleet(nodes: &[(&str, NodeObservation)]) -> BTreeMap<NodeId, NodeObservation> {
    let nodes = nodes.iter().cloned();
    nodes
        .map(|(id, node)| (NodeId::new(id).unwrap(), node))
        .collect()
}

#[test]
fn unreachable_agent_alone_does_not_remove_a_node() {
    let agent_down = NodeObservation {
        is_live: false,
        probe: Some(ProbeResult::Succeeded),
        ..healthy()
    };
    let with_probe = |probe| NodeObservation {
        probe,
        ..agent_down.clone()
    };
    for node in [
        agent_down.clone(),
        with_probe(None),
        with_probe(Some(ProbeResult::Inconclusive)),
    ] {
        let nodes = fleet(&[("a", healthy()), ("b", node)]);
        assert_eq!(select_nodes(&nodes, &ids("a b"), 1).published, ids("a b"));
        assert_eq!(
            select_nodes(&nodes, &ids("a"), 1).published,
            ids("a"),
            "an unpublished node must not be added either"
        );
    }
}

#[test]
fn unreachable_agent_and_failed_probe_remove_a_node() {
    let nodes = fleet(&[("a", healthy()), ("b", dead())]);
    let selection = select_nodes(&nodes, &ids("a b"), 1);
    assert_eq!((selection.published, selection.held_back), (ids("a"), None));
}

#[test]
fn non_serving_node_is_kept_if_its_probe_succeeds_or_is_inconclusive() {
    let down = NodeObservation {
        is_serving: false,
        ..healthy()
    };
    let nodes = fleet(&[("a", healthy()), ("b", down.clone())]);
    assert_eq!(select_nodes(&nodes, &ids("a b"), 1).published, ids("a"));
    for probe in [ProbeResult::Succeeded, ProbeResult::Inconclusive] {
        let maybe_serving = NodeObservation {
            probe: Some(probe),
            ..down.clone()
        };
        let nodes = fleet(&[("a", healthy()), ("b", maybe_serving)]);
        assert_eq!(select_nodes(&nodes, &ids("a b"), 1).published, ids("a b"));
    }
}

#[test]
fn published_nodes_are_kept_when_all_nodes_are_down() {
    let nodes = fleet(&[("a", dead()), ("b", dead()), ("c", dead())]);
    let selection = select_nodes(&nodes, &ids("a b"), 1);
    assert_eq!(selection.published, ids("a b"));
    assert!(selection.held_back.unwrap().contains("min_published is 1"));
}

#[test]
fn no_node_is_removed_if_fewer_than_min_published_would_remain() {
    let nodes = fleet(&[("a", healthy()), ("b", dead()), ("c", dead())]);
    assert_eq!(
        select_nodes(&nodes, &ids("a b c"), 2).published,
        ids("a b c")
    );
    assert_eq!(select_nodes(&nodes, &ids("a"), 2).published, ids("a"));
}

#[test]
fn unconfirmed_node_is_added_only_to_replace_a_dead_one() {
    let starting = NodeObservation {
        is_serving: false,
        probe: Some(ProbeResult::Inconclusive),
        ..healthy()
    };
    let published = |second, min_published| {
        let nodes = fleet(&[("a", healthy()), ("b", second), ("c", starting.clone())]);
        select_nodes(&nodes, &ids("a b"), min_published).published
    };
    assert_eq!(published(dead(), 2), ids("a c"));
    assert_eq!(published(dead(), 1), ids("a"));
    assert_eq!(published(healthy(), 3), ids("a b"));
}

#[test]
fn node_that_is_behind_stays_only_while_it_is_needed() {
    let starting = |is_behind| NodeObservation {
        is_serving: false,
        is_behind,
        probe: Some(ProbeResult::Inconclusive),
        ..healthy()
    };
    let published = |second, third| {
        let nodes = fleet(&[("a", healthy()), ("b", second), ("c", third)]);
        select_nodes(&nodes, &ids("a c"), 2).published
    };
    assert_eq!(published(dead(), starting(true)), ids("a c"));
    assert_eq!(published(starting(false), starting(true)), ids("a c"));
    assert_eq!(published(healthy(), starting(true)), ids("a b"));
    assert_eq!(published(healthy(), starting(false)), ids("a b c"));
}

#[test]
fn drained_node_is_removed_unless_it_is_the_last() {
    let drained = NodeObservation {
        is_drained: true,
        ..healthy()
    };
    let nodes = fleet(&[("a", healthy()), ("b", drained.clone())]);
    let select = |nodes: &BTreeMap<_, _>, previous| select_nodes(nodes, &ids(previous), 1);
    let selection = select(&nodes, "a b");
    assert_eq!(
        (selection.published, selection.draining),
        (ids("a"), ids("b"))
    );
    let nodes = fleet(&[("b", drained)]);
    let selection = select(&nodes, "b");
    assert_eq!(
        (selection.published, selection.draining),
        (ids("b"), ids(""))
    );
}

#[test]
fn drained_node_serves_while_no_other_node_is_known_to() {
    let drained = |is_leaving| NodeObservation {
        is_drained: true,
        is_leaving,
        ..healthy()
    };
    let uncertain = || NodeObservation {
        probe: Some(ProbeResult::Succeeded),
        ..dead()
    };
    for (other, is_leaving, previous, expected) in [
        (uncertain(), false, "a b", "a b"),
        (uncertain(), false, "a", "a"),
        (uncertain(), true, "a b", "a"),
        (dead(), false, "a b", "b"),
        (dead(), false, "a", "b"),
        (dead(), true, "a", "a"),
        (dead(), false, "", ""),
        (healthy(), false, "b", "a"),
    ] {
        let nodes = fleet(&[("a", other), ("b", drained(is_leaving))]);
        let selection = select_nodes(&nodes, &ids(previous), 1);
        assert_eq!(selection.published, ids(expected), "{previous}: {nodes:?}");
    }
}

#[test]
fn a_node_without_a_spec_is_not_published() {
    let fresh = NodeObservation {
        has_spec: false,
        ..healthy()
    };
    let nodes = fleet(&[("a", healthy()), ("b", fresh)]);
    assert_eq!(select_nodes(&nodes, &ids("a"), 1).published, ids("a"));
}

#[test]
fn lack_of_servers_removes_at_most_half_and_never_the_last_node_that_serves() {
    let lacking = || NodeObservation {
        lacks_servers: true,
        ..healthy()
    };
    let drained = NodeObservation {
        is_drained: true,
        ..healthy()
    };
    for (nodes, previous, expected) in [
        (vec![lacking(), healthy()], "a b", "b"),
        (vec![lacking(), lacking(), healthy()], "a b c", "b c"),
        // The node that was removed first stays removed.
        (vec![lacking(), lacking(), healthy()], "a c", "a c"),
        (
            vec![lacking(), lacking(), healthy(), healthy()],
            "a b c d",
            "c d",
        ),
        (vec![lacking(), dead()], "b", "a"),
        (vec![lacking(), lacking(), drained], "c", "c"),
    ] {
        let nodes = ids("a b c d").into_iter().zip(nodes).collect();
        let selection = select_nodes(&nodes, &ids(previous), 1);
        assert_eq!(selection.published, ids(expected), "{nodes:?}");
    }
}

fn any_node() -> impl Strategy<Value = NodeObservation> {
    let probe = prop_oneof![
        Just(None),
        Just(Some(ProbeResult::Succeeded)),
        Just(Some(ProbeResult::Failed)),
        Just(Some(ProbeResult::Inconclusive))
    ];
    (
        any::<bool>(),
        any::<bool>(),
        any::<bool>(),
        any::<bool>(),
        any::<bool>(),
        probe,
    )
        .prop_map(
            |(is_live, is_serving, lacks_servers, has_spec, is_drained, probe)| NodeObservation {
                is_live,
                is_serving,
                lacks_servers,
                has_spec,
                is_drained,
                probe,
                ..healthy()
            },
        )
}

proptest! {
    #[test]
    fn removals_never_go_below_min_published_or_to_zero(nodes in prop::collection::vec(any_node(), 1..6), previous_mask in any::<u8>(), min_published in 0u32..4) {
        let name = |index: usize| NodeId::new(format!("n{index}")).unwrap();
        let previous: BTreeSet<_> = (0..nodes.len()).filter(|index| previous_mask >> index & 1 == 1).map(name).collect();
        let nodes = nodes.into_iter().enumerate().map(|(index, node)| (name(index), node)).collect();
        let selection = select_nodes(&nodes, &previous, min_published);
        prop_assert!(previous.is_empty() || !selection.published.is_empty());
        let minimum = (min_published.max(1) as usize).min(previous.len());
        prop_assert!(selection.published.len() >= minimum);
        prop_assert!(selection.published.is_disjoint(&selection.draining));
    }
}
