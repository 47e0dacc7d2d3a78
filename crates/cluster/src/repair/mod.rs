//! Anti-entropy repair, which fetches the revisions that peers have and this node lacks.
//!
//! A push is fast but can miss a node, whereas the heads that peers gossip reach every node eventually. Bodies are
//! fetched from any peer that has them, and verified against their digests. [`rules`] contains the logic, and
//! [`Repairer`] performs the I/O.

pub mod rules;

use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_model::{Document, DocumentKind, Stamp};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::documents::{AdoptError, Documents};
use crate::exchange::client::{AskError, Peer};
use crate::links::Links;
use crate::storage::offload;
use crate::store::StoreError;
use crate::view::View;
use rules::{Course, Fetch, Next, take_in};

/// The timeout per fetch, long enough for the largest document on a slow network.
const FETCH_DEADLINE: Duration = Duration::from_secs(60);
/// The number of revisions fetched for one document before the next document is served.
const BATCH: usize = 64;

/// An error from fetching or adopting a revision.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error("no peer that has the revision is connected")]
    NoHolder,
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error("cannot adopt the fetched revision: {0}")]
    Adopt(AdoptError),
    #[error("the revision belongs to another fleet and was kept as a conflict")]
    OtherFleet,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("this agent is stopping")]
    Stopping,
}

/// Fetches and adopts the newest revision that `peer` has.
pub(crate) async fn fetch_newest(
    documents: &Arc<Documents>,
    peer: Peer,
    kind: DocumentKind,
) -> Result<(), RepairError> {
    fetch(documents, peer, kind, None).await
}

async fn fetch(
    documents: &Arc<Documents>,
    mut peer: Peer,
    kind: DocumentKind,
    revision_id: Option<Stamp>,
) -> Result<(), RepairError> {
    let (document, ancestry) = peer.fetch(kind, revision_id).await?;
    let document = complete(documents, &mut peer, document).await?;
    let documents = Arc::clone(documents);
    let result = offload(move || take_in(&documents, document, &ancestry)).await;
    result.ok_or(RepairError::Stopping)?
}

/// Adds the attached files to `document`, fetching from `peer` those that are not stored locally.
pub(crate) async fn complete(
    documents: &Arc<Documents>,
    peer: &mut Peer,
    document: Document,
) -> Result<Document, RepairError> {
    if document.lacking().is_empty() {
        return Ok(document);
    }
    let documents = Arc::clone(documents);
    let document = offload(move || documents.complete(document)).await;
    let document = document.ok_or(RepairError::Stopping)??;
    let texts = peer.texts(&document.lacking()).await?;
    Ok(document.with(&texts))
}

/// The task that keeps this node's documents up to date with its peers'.
pub(crate) struct Repairer {
    pub(crate) documents: Arc<Documents>,
    pub(crate) links: Arc<Links>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    /// How long to wait for a push before fetching the revision.
    pub(crate) grace: Duration,
    /// The polling interval when the view does not change.
    pub(crate) interval: Duration,
    pub(crate) stop: CancellationToken,
}

impl Repairer {
    pub(crate) async fn run(mut self) {
        tokio::select! {
            () = self.stop.cancelled() => return,
            () = self.documents.revocation_check().over() => {}
        }
        let mut states =
            DocumentKind::ALL.map(|kind| Course::new(kind, self.grace, self.interval));
        loop {
            let mut wait = self.interval;
            let view = Arc::clone(&self.view.borrow_and_update());
            for state in &mut states {
                if let Some(delay) = self.attend(state, &view).await {
                    wait = wait.min(delay);
                }
            }
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = self.view.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Performs the fetches that are due for one document. Returns the delay until the next attempt, if one is
    /// scheduled.
    async fn attend(&self, state: &mut Course, view: &View) -> Option<Duration> {
        for _ in 0..BATCH {
            match state.next(view, &self.documents, Instant::now()) {
                Next::Wait(delay) => return delay,
                Next::Fetch(mut fetch) => {
                    let is_fetched = self.carry_out(&mut fetch).await;
                    state.ended(fetch, is_fetched, Instant::now());
                }
            }
            if self.stop.is_cancelled() {
                return None;
            }
        }
        Some(Duration::ZERO)
    }

    async fn carry_out(&self, fetch: &mut Fetch) -> bool {
        while let Some(channel) = fetch.next_holder(|holder| self.links.channel(holder)) {
            let peer = Peer::new(channel, FETCH_DEADLINE);
            let (kind, revision_id) = (fetch.kind(), fetch.stamp());
            let fetched = tokio::select! {
                () = self.stop.cancelled() => Err(RepairError::Stopping),
                fetched = self::fetch(&self.documents, peer, kind, Some(revision_id)) => fetched,
            };
            match fetched {
                Ok(()) => return true,
                Err(error) => fetch.failed(error),
            }
        }
        false
    }
}
