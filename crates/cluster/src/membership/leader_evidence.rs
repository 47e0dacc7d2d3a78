//! Evidence from a *succession attempt*, in which a node that cannot reach the leader asks its peers whether they can.

use std::collections::BTreeMap;
use std::time::Instant;

use hafleet_model::NodeId;

use crate::view::PeerObservation;

/// What the last succession attempt revealed about whether the leader is alive. Each `NodeId` names the leader.
#[derive(Debug, Default)]
pub(super) enum LeaderEvidence {
    /// There was no attempt, or it was inconclusive.
    #[default]
    None,
    /// A peer can reach the leader. Until the given deadline, a refused connection to the leader is treated as a
    /// network problem, and not as proof that the leader has exited.
    Reachable(NodeId, Instant),
    /// A quorum cannot reach the leader, so the leader should be treated as dead.
    Unreachable(NodeId),
}

impl LeaderEvidence {
    /// Applies the evidence to the leader's entry in `observations`, and discards evidence that has expired.
    pub(super) fn apply_to(
        &mut self,
        observations: &mut BTreeMap<NodeId, PeerObservation>,
        now: Instant,
    ) {
        let has_expired = match self {
            Self::None => return,
            Self::Reachable(leader, deadline) => {
                if let Some(observation) = observations.get_mut(leader) {
                    observation.is_refusal_outweighed = true;
                }
                *deadline <= now
            }
            Self::Unreachable(leader) => match observations.get_mut(leader) {
                Some(observation) if !observation.is_responsive() => {
                    // Treat the leader as dead, without waiting for gossip to detect the failure.
                    observation.is_alive_in_gossip = false;
                    false
                }
                // The leader responds again, or is no longer known.
                _ => true,
            },
        };
        if has_expired {
            *self = Self::None;
        }
    }
}
