//! Performs the RPCs of a succession attempt.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hafleet_model::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::rules::{Next, Outcome, Succession};
use crate::documents::Documents;
use crate::exchange::client::{AskError, Peer};
use crate::links::Links;
use crate::membership::Membership;
use crate::storage::offload;
use crate::view::View;

/// Drives a [`Succession`] over the network.
#[derive(Debug, Clone)]
pub(crate) struct Successor {
    pub(crate) me: NodeId,
    pub(crate) documents: Arc<Documents>,
    pub(crate) links: Arc<Links>,
    pub(crate) membership: Arc<Mutex<Membership>>,
    /// The timeout per RPC.
    pub(crate) deadline: Duration,
    /// Wakes the driver.
    pub(crate) wake: Arc<Notify>,
}

impl Successor {
    /// Runs one attempt, waits for the backoff if it failed, and then wakes the driver.
    pub(crate) async fn attempt(self, view: Arc<View>) {
        let outcome = self.ask(Succession::begin(&self.me, &view)).await;
        tracing::debug!(?outcome, "succession attempt finished");
        let membership = Arc::clone(&self.membership);
        let backoff = offload(move || membership.lock().succession_ended(outcome)).await;
        tokio::time::sleep(backoff.unwrap_or_default()).await;
        self.wake.notify_one();
    }

    async fn ask(&self, mut succession: Succession) -> Outcome {
        let requests = succession.peers().into_iter().map(|id| async {
            let response = match self.peer(&id) {
                Some(mut peer) => peer.leader_heard().await,
                None => Err(AskError::Unavailable("the peer is not connected".to_owned())),
            };
            (id, response)
        });
        let mut responses: FuturesUnordered<_> = requests.collect();
        while let Some((id, response)) = responses.next().await {
            match succession.heard(&id, response) {
                Next::Wait => {}
                Next::AskPromises(peers) => return self.ask_promises(succession, peers).await,
                Next::End(outcome) => return outcome,
            }
        }
        Outcome::Missed
    }

    async fn ask_promises(&self, succession: Succession, peers: Vec<NodeId>) -> Outcome {
        let documents = Arc::clone(&self.documents);
        let membership = Arc::clone(&self.membership);
        let promise = move || {
            // A leader may have appeared while the peers were queried. A new term would only interrupt its writes.
            let leader = membership.lock().leader_heard().ok()?;
            if leader.is_some() {
                return None;
            }
            let mut succession = succession;
            let term = succession.promise(&documents).ok()?;
            Some((succession, term))
        };
        let Some((mut succession, term)) = offload(promise).await.flatten() else {
            return Outcome::Missed;
        };
        let requests = peers.into_iter().map(|id| async {
            let has_promised = match self.peer(&id) {
                Some(mut peer) => peer.heads(term).await.is_ok(),
                None => false,
            };
            (id, has_promised)
        });
        let mut responses: FuturesUnordered<_> = requests.collect();
        while let Some((id, has_promised)) = responses.next().await {
            if let Next::End(outcome) = succession.promised(&id, has_promised) {
                return outcome;
            }
        }
        Outcome::Missed
    }

    fn peer(&self, id: &NodeId) -> Option<Peer> {
        Some(Peer::new(self.links.channel(id)?, self.deadline))
    }
}
