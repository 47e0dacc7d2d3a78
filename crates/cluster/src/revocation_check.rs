//! The startup check that makes a node fetch the revocation lists before it accepts any document from peers.
//!
//! Nodes reject a peer whose certificate is revoked. However, a node misses the revocation if it was down or had not
//! joined yet. That node could accept a forged revision from the revoked peer, and the whole fleet would then replicate
//! that revision. The agent fetches the lists; this module decides when the check is complete.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use hafleet_model::NodeId;
use tokio::sync::watch;

use crate::view::{LinkState, Member, View};

/// How long to wait for the remaining peers after the first response. The wait is bounded because a fleet may form
/// without one of its seeds, and a node may join a partly failed fleet.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A gate that stops this node from accepting documents from peers while the check is running.
#[derive(Debug)]
pub struct StartupRevocationCheck {
    is_finished: watch::Sender<bool>,
}

impl Default for StartupRevocationCheck {
    /// Returns a check that has already finished.
    fn default() -> Self {
        Self {
            is_finished: watch::Sender::new(true),
        }
    }
}

impl StartupRevocationCheck {
    /// Blocks documents from peers until [`StartupRevocationCheck::finish`] is called.
    pub fn begin(&self) {
        self.is_finished.send_replace(false);
    }

    pub fn finish(&self) {
        self.is_finished.send_replace(true);
    }

    pub fn is_finished(&self) -> bool {
        *self.is_finished.borrow()
    }

    pub async fn wait_until_finished(&self) {
        // `self` owns the sender, so the channel cannot close during the wait.
        let _ = self
            .is_finished
            .subscribe()
            .wait_for(|is_finished| *is_finished)
            .await;
    }
}

/// Tracks which peers have sent their revocation lists to a starting node.
///
/// The node waits for all peers, because the first response may come from the revoked peer itself.
#[derive(Debug, Clone)]
pub struct RevocationQuery {
    /// The peers that have responded. A peer whose request failed is queried again.
    responded: BTreeSet<NodeId>,
    timer_started_at: Option<Instant>,
}

impl RevocationQuery {
    /// Starts the query. Without `may_time_out`, `RESPONSE_TIMEOUT` starts at the first response.
    ///
    /// With `may_time_out`, the timeout starts now, so the check finishes even if no peer responds. Set the flag if
    /// this node already has the fleet's documents, or received a revocation list with its certificate.
    pub fn new(may_time_out: bool, now: Instant) -> Self {
        Self {
            responded: BTreeSet::new(),
            timer_started_at: may_time_out.then_some(now),
        }
    }

    /// Returns the connected peers that have not responded yet.
    pub fn pending_peers(&self, view: &View) -> Vec<NodeId> {
        let peers = view.live_peers();
        let connected = peers.filter(|peer| peer.link == Some(LinkState::Connected));
        let ids = connected.map(|peer| &peer.report.id);
        ids.filter(|id| !self.responded.contains(*id))
            .cloned()
            .collect()
    }

    /// Records that the lists from `node` have been received and applied.
    pub fn record_response(&mut self, node: NodeId, now: Instant) {
        self.responded.insert(node);
        self.start_timeout(now);
    }

    pub fn start_timeout(&mut self, now: Instant) {
        self.timer_started_at.get_or_insert(now);
    }

    /// Returns the maximum remaining wait, or `None` if the check cannot finish until some peer responds.
    pub fn remaining(&self, view: &View, now: Instant) -> Option<Duration> {
        // Skip only the peers to which a connection has failed. Any other peer may connect soon, even if this node
        // knows it only from the stored member list.
        let is_awaited = |peer: &Member| {
            let is_unreachable = matches!(
                peer.link,
                Some(LinkState::Refused { .. } | LinkState::Unreachable { .. })
            );
            !is_unreachable && !self.responded.contains(&peer.report.id)
        };
        let is_complete = view.unreached_seeds.is_empty() && !view.others().any(is_awaited);
        if is_complete && !self.responded.is_empty() {
            return Some(Duration::ZERO);
        }
        Some((self.timer_started_at? + RESPONSE_TIMEOUT).saturating_duration_since(now))
    }
}

#[cfg(test)]
#[path = "revocation_check_tests.rs"]
mod tests;
