//! The overrides document: server states and weights, drained and removed nodes, and the current rollout.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::Written;
use hafleet_model::{BodyError, Document, DocumentKind, NodeId, Overrides, Texts};

use super::timed::{Expiring, Timed};
use crate::replicated::{Author, Draft, Replicated, UpdateError};
use crate::time::now_ms;

/// Where the clocks of two leaders agree to within so much, the times in the document stay as they are.
const SLACK_MS: i64 = 2_000;
/// How long the newest document may take to be known to be stored by a majority: gossip may lag behind.
const SETTLING: Duration = Duration::from_secs(3);

/// What becomes of the overrides, and why.
#[derive(Debug)]
pub struct OverridesUpdate {
    /// All of them.
    pub overrides: Overrides,
    /// For the history.
    pub comment: String,
    /// The files of a candidate that some nodes run from now on.
    pub files: Texts,
}

impl OverridesUpdate {
    /// Returns an update that brings no files.
    pub fn new(overrides: Overrides, comment: String) -> Self {
        let files = Texts::default();
        Self {
            overrides,
            comment,
            files,
        }
    }
}

/// The fleet's overrides.
pub type OverridesCache = Replicated<Timed<Overrides>>;

impl Expiring for Overrides {
    const KIND: DocumentKind = DocumentKind::Overrides;
    const CONTENDED: &'static str =
        "overrides are being changed concurrently; nothing was written, try again";

    fn parse(body: &str) -> Result<Self, BodyError> {
        Self::parse(body)
    }

    fn next_expiry(&self) -> Option<i64> {
        self.next_expiry()
    }

    fn holding(self, now_ms: i64) -> Self {
        self.holding(now_ms)
    }
}

/// The nodes that the fleet has removed, as `document` says; none when it cannot be read.
pub fn removed_nodes(document: &Document) -> Option<BTreeSet<NodeId>> {
    match Overrides::parse(document.body()) {
        Ok(overrides) => Some(overrides.removed.into_keys().collect()),
        Err(error) => {
            let revision = document.revision();
            tracing::error!(%revision, %error, "cannot read the list of removed nodes; keeping the previous list");
            None
        }
    }
}

/// Whether nodes run the same candidate by both.
fn tries_the_same(one: &Overrides, other: &Overrides) -> bool {
    let both = one.rollout.as_ref().zip(other.rollout.as_ref());
    both.is_some_and(|(one, other)| one.changes == other.changes)
}

impl OverridesCache {
    /// Writes what `change` makes of the stored overrides, which include expired ones. Their times are by this node's wall clock.
    pub async fn rewrite<E: From<UpdateError>>(
        &self,
        author: Author<'_>,
        change: impl Fn(&Overrides) -> Result<Option<OverridesUpdate>, E>,
    ) -> Result<Option<Written>, E> {
        let draft = |current: Option<Arc<Document>>| -> Result<Option<Draft>, E> {
            let stored = current.as_deref().map(Document::body).map(Overrides::parse);
            let stored = stored.transpose().map_err(UpdateError::from)?;
            let stored = self.by_own_clock(stored.unwrap_or_default());
            let Some(mut update) = change(&stored)? else {
                return Ok(None);
            };
            if author.force {
                // A rollout that the other side of a partition has rolled back would return when the sides merge.
                update.overrides.drop_rollout();
            }
            update.overrides.check_count().map_err(UpdateError::from)?;
            let mut draft = Draft::new(update.overrides.body(), update.comment);
            draft.texts = match current {
                Some(current) if tries_the_same(&update.overrides, &stored) => {
                    current.texts().clone()
                }
                _ => update.files,
            };
            Ok(Some(draft))
        };
        let _lock = self.lock().await;
        self.update(author, |current| ready(draft(current))).await
    }

    /// Whether the newest document is certain to stay, so that who counts may change once more. Where it is not, the leader
    /// makes it so, as `author`.
    pub async fn is_settled(&self, author: &str) -> bool {
        let Some(document) = self.document() else {
            return true;
        };
        let confirmed = self.cluster.confirm(&document, author, SETTLING);
        confirmed.await.holding.is_committed
    }

    /// `stored`, the newest, with as much time left by this node's wall clock as by that of who wrote it.
    fn by_own_clock(&self, stored: Overrides) -> Overrides {
        let now_ms = now_ms();
        // This node leads: its clock is the leader's.
        self.set_clock(now_ms);
        let ahead_ms = now_ms.saturating_sub(self.newest().clock.now_ms());
        match ahead_ms.saturating_abs() {
            ..=SLACK_MS => stored,
            _ => stored.by_clock_ahead(ahead_ms),
        }
    }
}
