//! The peers' evidence about a leader that this node could not reach.

use std::collections::BTreeMap;
use std::time::Instant;

use hafleet_model::NodeId;

use crate::view::PeerObservation;

/// The result of the last succession attempt, as it affects the leader's liveness.
#[derive(Debug, Default)]
pub(super) enum LeaderEvidence {
    /// There was no attempt, or it was inconclusive.
    #[default]
    None,
    /// A peer can reach this node. Until the deadline, a refused connection indicates only a network problem.
    Reachable(NodeId, Instant),
    /// A quorum cannot reach this node, so it should be treated as dead.
    Unreachable(NodeId),
}

impl LeaderEvidence {
    /// Applies the evidence to `observations`. The evidence expires at its deadline, or when the unreachable node
    /// responds again.
    pub(super) fn apply_to(
        &mut self,
        observations: &mut BTreeMap<NodeId, PeerObservation>,
        now: Instant,
    ) {
        let has_expired = match self {
            Self::None => return,
            Self::Reachable(id, until) => {
                if let Some(observation) = observations.get_mut(id) {
                    observation.is_refusal_outweighed = true;
                }
                *until <= now
            }
            Self::Unreachable(id) => observations.get_mut(id).is_none_or(|observation| {
                let is_responsive = observation.is_responsive();
                observation.is_alive_in_gossip &= is_responsive;
                is_responsive
            }),
        };
        if has_expired {
            *self = Self::None;
        }
    }
}
