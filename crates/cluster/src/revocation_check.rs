//! The check of a node that starts: it learns which nodes the fleet has revoked, before it takes any document from others.
//!
//! Whoever was thrown out is refused by all who know it. A new node does not, nor one that was down meanwhile, and whatever
//! such a node hands it would be the newest that there is, which everybody fetches. So it asks those that it meets for the
//! list of revoked certificates first. What the list looks like is the agent's business; here is when it counts as known.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use hafleet_model::NodeId;
use tokio::sync::watch;

use crate::view::{LinkState, Member, View};

/// How long nodes are waited for that did not answer yet, once one has. A fleet that forms without one of its seeds has to go
/// on, and so has a node that joins what is left of a fleet.
const PATIENCE: Duration = Duration::from_secs(2);

/// Whether this node may take documents from others.
#[derive(Debug)]
pub struct StartupRevocationCheck {
    is_over: watch::Sender<bool>,
}

impl Default for StartupRevocationCheck {
    /// It may.
    fn default() -> Self {
        Self {
            is_over: watch::Sender::new(true),
        }
    }
}

impl StartupRevocationCheck {
    /// It may not, until [`StartupRevocationCheck::finish`].
    pub fn begin(&self) {
        self.is_over.send_replace(false);
    }

    /// This node knows whom the fleet has thrown out.
    pub fn finish(&self) {
        self.is_over.send_replace(true);
    }

    /// Whether it may.
    pub fn is_over(&self) -> bool {
        *self.is_over.borrow()
    }

    /// Waits until it may.
    pub async fn over(&self) {
        // The sender is here, so this ends only when it does.
        let _ = self.is_over.subscribe().wait_for(|is_over| *is_over).await;
    }
}

/// Whom a node that has just started has asked for the list of revoked certificates, and whether it has asked enough.
///
/// One that answers is not enough while others are on their way: it may be the one that was thrown out.
#[derive(Debug, Clone)]
pub struct Inquiry {
    /// Who was asked in vain is asked again.
    answered: BTreeSet<NodeId>,
    /// Since when nobody need be waited for but those who are there.
    since: Option<Instant>,
}

impl Inquiry {
    /// Begins at `now`. A node that `can_do_without` answers does so if there are none soon: one that has documents of the
    /// fleet, or a list that came with its identity.
    pub fn new(can_do_without: bool, now: Instant) -> Self {
        Self {
            answered: BTreeSet::new(),
            since: can_do_without.then_some(now),
        }
    }

    /// The nodes to ask, of those that are connected.
    pub fn to_ask(&self, view: &View) -> Vec<NodeId> {
        let peers = view.live_peers();
        let connected = peers.filter(|peer| peer.link == Some(LinkState::Connected));
        let ids = connected.map(|peer| &peer.report.id);
        ids.filter(|id| !self.answered.contains(*id))
            .cloned()
            .collect()
    }

    /// `node` has answered at `now`, and what it has was taken.
    pub fn answered(&mut self, node: NodeId, now: Instant) {
        self.answered.insert(node);
        self.since.get_or_insert(now);
    }

    /// For how long it has to go on at `now`, unless somebody answers earlier; none when nobody has answered.
    pub fn left(&self, view: &View, now: Instant) -> Option<Duration> {
        // Whoever is not connected yet may be about to be, also who is only remembered from before this node started.
        let is_awaited = |peer: &Member| {
            let cannot_answer = matches!(
                peer.link,
                Some(LinkState::Refused { .. } | LinkState::Unreachable { .. })
            );
            !cannot_answer && !self.answered.contains(&peer.report.id)
        };
        let is_complete = view.unmet_seeds.is_empty() && !view.others().any(is_awaited);
        if is_complete && !self.answered.is_empty() {
            return Some(Duration::ZERO);
        }
        Some((self.since? + PATIENCE).saturating_duration_since(now))
    }
}

#[cfg(test)]
#[path = "revocation_check_tests.rs"]
mod tests;
