//! Checks that a fleet would converge from a given state if no further faults occurred.
//!
//! A node *repairs* itself by fetching a newer revision from a peer. A write is *acknowledged* once the client has its
//! receipt, and *committed* if a quorum had stored it by then.

use crate::node::Node;
use crate::state::State;

/// A fleet that needs more rounds of all-to-all repair than this is considered not to converge.
const MAX_ROUNDS: usize = 12;

/// Repairs every node from every other node until nothing changes. Returns `false` after [`MAX_ROUNDS`] rounds.
fn repair_until_stable(nodes: &mut [Node]) -> bool {
    for _ in 0..MAX_ROUNDS {
        let mut is_stable = true;
        for index in 0..nodes.len() {
            for peer in 0..nodes.len() {
                let (Some(mut node), Some(other)) = (nodes.get(index).cloned(), nodes.get(peer))
                else {
                    continue;
                };
                if index == peer {
                    continue;
                }
                let has_fetched = node.repair(index, peer, other).is_some();
                let has_copied_conflicts = node.copy_conflicts_from(other).unwrap_or_default();
                is_stable &= !has_fetched && !has_copied_conflicts;
                if let Some(slot) = nodes.get_mut(index) {
                    *slot = node;
                }
            }
        }
        if is_stable {
            return true;
        }
    }
    false
}

/// Returns whether three conditions hold after repair. All nodes have the same *head* (newest revision). Each node
/// stores every acknowledged write. Every committed write is the head or an ancestor of the head.
pub(crate) fn converges(state: &State) -> bool {
    let mut nodes = state.nodes.clone();
    if !repair_until_stable(&mut nodes) {
        return false;
    }
    let heads: Vec<_> = nodes.iter().map(Node::head).collect();
    let heads_agree = heads.windows(2).all(|pair| pair.first() == pair.last());
    heads_agree
        && nodes
            .iter()
            .all(|node| retains_acknowledged_writes(node, state))
}

fn retains_acknowledged_writes(node: &Node, state: &State) -> bool {
    let stored = node.stored_revisions();
    let head_and_ancestors = node.lineage();
    state
        .acknowledged
        .iter()
        .all(|(revision_id, is_committed)| {
            stored.contains(revision_id)
                && (!is_committed || head_and_ancestors.contains(revision_id))
        })
}
