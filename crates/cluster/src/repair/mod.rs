//! Anti-entropy repair, which fetches the revisions that peers have and this node lacks.
//!
//! The leader's push of a revision can miss a node. Each node therefore gossips the ID of its newest revision of each
//! document. A node that is behind fetches the revision from any peer that has it (a *holder*), and verifies the
//! revision's digest. [`rules`] contains the logic, and [`Repairer`] performs the I/O.

pub mod rules;

use std::sync::Arc;
use std::time::Duration;

use hafleet_model::{Document, DocumentKind, RevisionId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::documents::{AdoptError, Documents};
use crate::exchange::client::{PeerCallError, PeerHandle};
use crate::links::Links;
use crate::storage::offload;
use crate::store::StoreError;
use crate::view::View;
use rules::{RepairAction, RepairState, RevisionFetch, adopt_fetched};

/// The timeout of a fetch. A revision's size is not known in advance, so the timeout doubles whenever it expires.
pub(crate) const INITIAL_FETCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough for the largest document at 32 KiB/s.
const MAX_FETCH_TIMEOUT: Duration = Duration::from_secs(1_200);
/// The maximum number of consecutive fetches for one document, so that one document cannot starve the others.
const BATCH_SIZE: usize = 64;

#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error("no peer that has the revision is connected")]
    NoHolder,
    #[error(transparent)]
    Call(#[from] PeerCallError),
    #[error("cannot adopt the fetched revision: {0}")]
    Adopt(AdoptError),
    #[error("the revision belongs to another fleet and was kept as a conflict")]
    OtherFleet,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("this agent is stopping")]
    Stopping,
}

pub(crate) async fn fetch_newest(
    documents: &Arc<Documents>,
    peer: PeerHandle,
    kind: DocumentKind,
) -> Result<(), RepairError> {
    fetch_and_adopt(documents, peer, kind, None).await
}

async fn fetch_and_adopt(
    documents: &Arc<Documents>,
    mut peer: PeerHandle,
    kind: DocumentKind,
    revision_id: Option<RevisionId>,
) -> Result<(), RepairError> {
    let (document, ancestry) = peer.fetch(kind, revision_id).await?;
    let document = fetch_missing_attachments(documents, &mut peer, document).await?;
    let documents = Arc::clone(documents);
    let result = offload(move || adopt_fetched(&documents, document, &ancestry)).await;
    result.ok_or(RepairError::Stopping)?
}

/// Adds the attached files to `document`. Files that are not stored locally are fetched from `peer`.
pub(crate) async fn fetch_missing_attachments(
    documents: &Arc<Documents>,
    peer: &mut PeerHandle,
    document: Document,
) -> Result<Document, RepairError> {
    if document.missing_attachments().is_empty() {
        return Ok(document);
    }
    let documents = Arc::clone(documents);
    // If the store is unreadable, fetch all files from the peer.
    let add_stored = move || {
        documents
            .add_attachments(document.clone())
            .unwrap_or(document)
    };
    let document = offload(add_stored).await.ok_or(RepairError::Stopping)?;
    let attachments = peer
        .fetch_attachments(&document.missing_attachments())
        .await?;
    Ok(document.with_attachments(&attachments))
}

/// The task that fetches missing revisions from peers.
pub(crate) struct Repairer {
    pub(crate) documents: Arc<Documents>,
    pub(crate) links: Arc<Links>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    /// How long to wait for the leader's push of a revision before fetching it.
    pub(crate) push_grace_period: Duration,
    /// The polling interval when the view does not change.
    pub(crate) interval: Duration,
    pub(crate) fetch_timeout: Duration,
    pub(crate) stop: CancellationToken,
}

impl Repairer {
    pub(crate) async fn run(mut self) {
        // Accept no document until the revocation lists have been fetched (invariant I11).
        tokio::select! {
            () = self.stop.cancelled() => return,
            () = self.documents.revocation_check().wait_until_finished() => {}
        }
        let mut states = DocumentKind::ALL
            .map(|kind| RepairState::new(kind, self.push_grace_period, self.interval));
        loop {
            let mut wait = self.interval;
            let view = Arc::clone(&self.view.borrow_and_update());
            for state in &mut states {
                if let Some(delay) = self.repair_document(state, &view).await {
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

    /// Performs the due fetches for one document. Returns the delay until the next attempt, if one is scheduled.
    async fn repair_document(&mut self, state: &mut RepairState, view: &View) -> Option<Duration> {
        for _ in 0..BATCH_SIZE {
            match state.next(view, &self.documents, clock::now()) {
                RepairAction::Wait(delay) => return delay,
                RepairAction::Fetch(mut fetch) => {
                    let is_fetched = self.fetch_from_holders(&mut fetch).await;
                    state.on_fetch_finished(fetch, is_fetched, clock::now());
                }
            }
            if self.stop.is_cancelled() {
                return None;
            }
        }
        Some(Duration::ZERO)
    }

    /// Tries each holder of the revision in turn, and returns whether one of them supplied it.
    async fn fetch_from_holders(&mut self, fetch: &mut RevisionFetch) -> bool {
        while let Some(channel) = fetch.next_holder(|holder| self.links.channel(holder)) {
            let peer = PeerHandle::new(channel, self.fetch_timeout);
            let (kind, revision_id) = (fetch.kind(), fetch.revision_id());
            let fetched = tokio::select! {
                () = self.stop.cancelled() => Err(RepairError::Stopping),
                fetched = self::fetch_and_adopt(&self.documents, peer, kind, Some(revision_id)) => fetched,
            };
            match fetched {
                Ok(()) => {
                    self.fetch_timeout = INITIAL_FETCH_TIMEOUT;
                    return true;
                }
                Err(error) => {
                    if matches!(error, RepairError::Call(PeerCallError::TimedOut(_))) {
                        self.fetch_timeout = MAX_FETCH_TIMEOUT.min(self.fetch_timeout * 2);
                    }
                    fetch.record_failure(error);
                }
            }
        }
        false
    }
}
