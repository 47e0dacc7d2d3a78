//! The overrides document: server states and weights, drained and removed nodes, the voters, and the current rollout.
//!
//! A revision's expiry times are measured by the wall clock of its *writer*, the leader that wrote the revision. A new
//! leader converts these times to its own clock before it writes the next revision.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::WriteReceipt;
use hafleet_model::{Attachments, BodyError, Document, DocumentKind, Overrides};

use super::timed::{Expiring, Timed};
use crate::replicated::{Author, Draft, Replicated, UpdateError};
use crate::time::now_ms;

/// Timestamps are converted only if this node's clock differs from the previous writer's by more than this.
const SKEW_TOLERANCE_MS: i64 = 2_000;
/// How long to wait for gossip to confirm that a quorum has stored the newest revision.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct OverridesUpdate {
    /// The complete new content.
    pub overrides: Overrides,
    /// The comment in the document's history.
    pub comment: String,
    /// The files of the candidate spec, if the update starts a rollout or changes its candidate.
    pub files: Attachments,
}

impl OverridesUpdate {
    pub fn new(overrides: Overrides, comment: String) -> Self {
        let files = Attachments::default();
        Self {
            overrides,
            comment,
            files,
        }
    }
}

pub type OverridesCache = Replicated<Timed<Overrides>>;

// These methods are not recursive: each calls the inherent `Overrides` method of the same name.
impl Expiring for Overrides {
    const KIND: DocumentKind = DocumentKind::Overrides;
    const CONTENTION_MESSAGE: &'static str =
        "overrides are being changed concurrently; nothing was written, try again";

    fn parse(body: &str) -> Result<Self, BodyError> {
        Self::parse(body)
    }

    fn next_expiry(&self) -> Option<i64> {
        self.next_expiry()
    }

    fn without_expired(self, now_ms: i64) -> Self {
        self.without_expired(now_ms)
    }
}

fn has_same_candidate(left: &Overrides, right: &Overrides) -> bool {
    let rollouts = left.rollout.as_ref().zip(right.rollout.as_ref());
    rollouts.is_some_and(|(left, right)| left.patches == right.patches)
}

impl OverridesCache {
    /// Writes the update that `change` derives from the stored overrides.
    ///
    /// The overrides passed to `change` include expired entries. Their timestamps are in this node's wall-clock time.
    pub async fn rewrite<E: From<UpdateError>>(
        &self,
        author: Author<'_>,
        change: impl Fn(&Overrides) -> Result<Option<OverridesUpdate>, E>,
    ) -> Result<Option<WriteReceipt>, E> {
        let draft = |current: Option<Arc<Document>>| -> Result<Option<Draft>, E> {
            let stored = current.as_deref().map(Document::body).map(Overrides::parse);
            let stored = stored.transpose().map_err(UpdateError::from)?;
            let stored = self.to_local_clock(stored.unwrap_or_default());
            let Some(mut update) = change(&stored)? else {
                return Ok(None);
            };

            if author.force {
                // A forced write may happen on the minority side of a partition, after the majority has aborted the
                // rollout. Drop the rollout, so that this write cannot revive it when the partition heals.
                update.overrides.drop_rollout();
            }
            update.overrides.check_count().map_err(UpdateError::from)?;
            let mut draft = Draft::new(update.overrides.body(), update.comment);
            // An unchanged candidate keeps its files.
            draft.attachments = match current {
                Some(current) if has_same_candidate(&update.overrides, &stored) => {
                    current.attachments().clone()
                }
                _ => update.files,
            };
            Ok(Some(draft))
        };

        let _lock = self.lock().await;
        self.update(author, |current| ready(draft(current))).await
    }

    /// Tries to commit the newest revision, and returns whether it is committed. A revision is *committed* once no
    /// fork can replace it. To achieve that, this method may write the same content as a new revision by `author`.
    ///
    /// A membership change requires the previous revision to be committed.
    pub async fn ensure_committed(&self, author: &str) -> bool {
        let Some(document) = self.document() else {
            return true;
        };
        let confirmed = self
            .cluster
            .ensure_committed(&document, author, CONFIRM_TIMEOUT);
        confirmed.await.replication.is_committed
    }

    /// Converts the timestamps from the writer's clock to this node's, preserving each entry's remaining time.
    fn to_local_clock(&self, stored: Overrides) -> Overrides {
        let now_ms = now_ms();
        // `clock` estimates the writer's time, and is synchronized once with the leader. This node is now the leader.
        self.sync_clock(now_ms);
        let ahead_of_writer_ms = now_ms.saturating_sub(self.newest().clock.now_ms());
        if ahead_of_writer_ms.saturating_abs() <= SKEW_TOLERANCE_MS {
            return stored;
        }
        stored.with_clock_offset(ahead_of_writer_ms)
    }
}
