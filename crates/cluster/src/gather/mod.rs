//! Conflict replication, or *gathering*. Every node eventually stores every conflict, so any node can list and restore
//! a conflict, even after the loss of the node that found it (invariant I4).
//!
//! Each node gossips a digest of its conflicts. If a peer's digest differs from the local digest, this node fetches the
//! missing conflicts from that peer. [`rules`] contains the logic, and [`ConflictGatherer`] performs the I/O.

pub mod rules;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::documents::Documents;
use crate::exchange::client::{PeerCallError, PeerHandle};
use crate::links::Links;
use crate::repair::{RepairError, fetch_missing_attachments};
use crate::storage::offload;
use crate::store::StoreError;
use crate::view::View;
use rules::{ConflictSync, GatherAction, GatherState};

/// The timeout per RPC, long enough for the largest document on a slow network.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum GatherError {
    #[error("the peer is not connected")]
    NotConnected,
    /// The revision that the peer lists as a conflict is newer than every local revision. It may yet become part of
    /// the local history, so this node cannot treat it as a conflict.
    #[error("the local history has not caught up yet")]
    Behind,
    #[error(transparent)]
    Call(#[from] PeerCallError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("this agent is stopping")]
    Stopping,
}

pub(crate) struct ConflictGatherer {
    pub(crate) documents: Arc<Documents>,
    pub(crate) links: Arc<Links>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    /// The delay before a failed sync with a peer is retried.
    pub(crate) retry_delay: Duration,
    pub(crate) stop: CancellationToken,
}

impl ConflictGatherer {
    pub(crate) async fn run(mut self) {
        let mut state = GatherState::new(self.retry_delay);
        loop {
            let view = Arc::clone(&self.view.borrow_and_update());
            let wait = match state.next(&view, &self.documents, clock::now()) {
                GatherAction::Sync(mut sync) => {
                    let stop = self.stop.clone();
                    let result = tokio::select! {
                        () = stop.cancelled() => return,
                        result = self.sync_with_peer(&mut sync) => result,
                    };
                    state.on_sync_finished(sync, result, clock::now());
                    continue;
                }
                GatherAction::Wait(wait) => wait,
            };
            let retry_timer = async {
                match wait {
                    None => std::future::pending().await,
                    Some(wait) => tokio::time::sleep(wait).await,
                }
            };
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = self.view.changed() => if changed.is_err() { return },
                () = retry_timer => {}
            }
        }
    }

    async fn sync_with_peer(&self, sync: &mut ConflictSync) -> Result<(), GatherError> {
        let channel = self.links.channel(sync.peer());
        let mut peer = PeerHandle::new(channel.ok_or(GatherError::NotConnected)?, FETCH_TIMEOUT);
        sync.on_listed(peer.conflicts(sync.kind()).await?);
        while let Some(revision_id) = sync.next_revision(&self.documents) {
            let fetched = peer.fetch(sync.kind(), Some(revision_id)).await;
            let with_attachments = match fetched {
                Ok((document, _ancestry)) => {
                    fetch_missing_attachments(&self.documents, &mut peer, document).await
                }
                Err(error) => Err(RepairError::Call(error)),
            };
            // Pass RPC errors on to `on_fetched`, because it tolerates `NotFound`. Other errors end the sync.
            let rpc_result = match with_attachments {
                Err(RepairError::Call(error)) => Err(error),
                Err(RepairError::Store(error)) => return Err(GatherError::Store(error)),
                Err(_) => return Err(GatherError::Stopping),
                Ok(document) => Ok(document),
            };
            let documents = Arc::clone(&self.documents);
            let task_sync = sync.clone();
            let result = offload(move || task_sync.on_fetched(&documents, rpc_result)).await;
            result.ok_or(GatherError::Stopping)??;
        }
        Ok(())
    }
}
