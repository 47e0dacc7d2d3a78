//! Performs the RPCs of a succession attempt, in which this node tries to replace an unreachable leader.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hafleet_model::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::rules::{Succession, SuccessionAction, SuccessionOutcome};
use crate::documents::Documents;
use crate::exchange::client::{PeerCallError, PeerHandle};
use crate::links::Links;
use crate::membership::Membership;
use crate::storage::offload;
use crate::view::View;

#[derive(Debug, Clone)]
pub(crate) struct SuccessionRunner {
    pub(crate) local_id: NodeId,
    pub(crate) documents: Arc<Documents>,
    pub(crate) links: Arc<Links>,
    pub(crate) membership: Arc<Mutex<Membership>>,
    /// The timeout per RPC.
    pub(crate) timeout: Duration,
    pub(crate) wake: Arc<Notify>,
}

impl SuccessionRunner {
    /// Runs one attempt, waits for the backoff if it failed, and then wakes the cluster's main loop.
    pub(crate) async fn attempt(self, view: Arc<View>) {
        let outcome = self
            .run_to_outcome(Succession::begin(&self.local_id, &view))
            .await;
        tracing::debug!(?outcome, "succession attempt finished");
        let membership = Arc::clone(&self.membership);
        let backoff = offload(move || membership.lock().on_succession_finished(outcome)).await;
        tokio::time::sleep(backoff.unwrap_or_default()).await;
        self.wake.notify_one();
    }

    async fn run_to_outcome(&self, mut succession: Succession) -> SuccessionOutcome {
        let requests = succession.peers().into_iter().map(|id| async {
            let response = match self.peer(&id) {
                Some(mut peer) => peer.reachable_leader().await,
                None => Err(PeerCallError::Unavailable(
                    "the peer is not connected".to_owned(),
                )),
            };
            (id, response)
        });
        let mut responses: FuturesUnordered<_> = requests.collect();
        while let Some((id, response)) = responses.next().await {
            match succession.on_leader_response(&id, response) {
                SuccessionAction::Wait => {}
                SuccessionAction::RequestPromises(peers) => {
                    return self.request_promises(succession, peers).await;
                }
                SuccessionAction::Finish(outcome) => return outcome,
            }
        }
        SuccessionOutcome::NoQuorum
    }

    async fn request_promises(
        &self,
        succession: Succession,
        peers: Vec<NodeId>,
    ) -> SuccessionOutcome {
        let documents = Arc::clone(&self.documents);
        let membership = Arc::clone(&self.membership);
        let start_vote = move || {
            // Give up if a leader has appeared in the meantime, because a new term would interrupt its writes.
            let leader = membership.lock().reachable_leader().ok()?;
            if leader.is_some() {
                return None;
            }
            let mut succession = succession;
            let term = succession.start_vote(&documents).ok()?;
            Some((succession, term))
        };
        let Some((mut succession, term)) = offload(start_vote).await.flatten() else {
            return SuccessionOutcome::NoQuorum;
        };
        let requests = peers.into_iter().map(|id| async {
            let heads = match self.peer(&id) {
                // The `heads` RPC requests the peer's promise for `term`. It succeeds only if the peer promises.
                Some(mut peer) => peer.heads(term).await.ok(),
                None => None,
            };
            (id, heads)
        });
        let mut responses: FuturesUnordered<_> = requests.collect();
        while let Some((id, heads)) = responses.next().await {
            let action = succession.on_promise(&self.documents, &id, heads);
            if let SuccessionAction::Finish(outcome) = action {
                return outcome;
            }
        }
        SuccessionOutcome::NoQuorum
    }

    fn peer(&self, id: &NodeId) -> Option<PeerHandle> {
        Some(PeerHandle::new(self.links.channel(id)?, self.timeout))
    }
}
