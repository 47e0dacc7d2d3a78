//! The endpoints document, which holds the results of service discovery.
//!
//! An unreadable revision never removes servers: the node keeps using the previous revision and reports the error.
//! Neither does a fork of the history: each node merges the revisions that have lost into the one that has won.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_cluster::Cluster;
use hafleet_model::endpoints::VersionVector;
use hafleet_model::{Document, DocumentKind, Endpoints, Header, Revision, RevisionId, with_causes};

use super::endpoints_diff::summarize_change;
use crate::replicated::{Author, Content, Draft, Replicated, UpdateError};

pub type EndpointsCache = Replicated<LatestEndpoints>;

#[derive(Debug, Clone, Default)]
pub struct EndpointsRevision {
    /// `None` if this node has no readable revision yet. `endpoints` is then empty.
    pub id: Option<RevisionId>,
    pub endpoints: Arc<Endpoints>,
}

impl EndpointsRevision {
    pub fn revision(&self) -> Option<Revision> {
        self.id.map(|id| id.revision)
    }
}

#[derive(Debug, Clone, Default)]
pub struct LatestEndpoints {
    /// The newest readable revision, merged with the document's conflicts.
    pub readable: EndpointsRevision,

    /// The parse error of the newest revision, if it is unreadable.
    pub error: Option<String>,

    /// Whether `readable` includes changes that only a conflict has. The leader should then write it.
    pub is_merged: bool,

    /// The changes in each conflict that has been read, so that a conflict without news is parsed only once.
    conflicts: BTreeMap<RevisionId, VersionVector>,
}

impl LatestEndpoints {
    fn merge_conflicts(&mut self, cluster: &Cluster) {
        let mut known = std::mem::take(&mut self.conflicts);
        for conflict in cluster.conflicts(Self::KIND).iter() {
            let id = conflict.header.id;
            let endpoints = &mut self.readable.endpoints;
            if let Some(seen) = known
                .remove(&id)
                .filter(|seen| endpoints.seen.includes(seen))
            {
                self.conflicts.insert(id, seen);
                continue;
            }
            // If the store cannot be read, the next call tries again.
            let Ok(Some(document)) = cluster.revision_by_id(Self::KIND, id) else {
                continue;
            };
            let lost = Endpoints::parse(document.body()).unwrap_or_default();
            self.conflicts.insert(id, lost.seen.clone());
            self.is_merged |= Arc::make_mut(endpoints).merge_lost(lost);
        }
    }
}

#[derive(Debug)]
pub enum PreviousEndpoints {
    /// The closest earlier revision that is readable.
    Found(EndpointsRevision),
    /// No earlier revision is readable, and the history is complete.
    Absent,
    /// No readable revision was found, but the history has been pruned or cannot be read.
    Unknown,
}

impl Content for LatestEndpoints {
    const KIND: DocumentKind = DocumentKind::Endpoints;
    const CONTENTION_MESSAGE: &'static str = "the endpoints are being changed concurrently";
    const MAX_ATTEMPTS: u32 = 5;

    fn load(&mut self, document: &Document, cluster: &Cluster) {
        match parse_revision(document) {
            Ok(readable) => {
                self.readable = readable;
                self.error = None;
                self.is_merged = false;
            }
            Err(problem) => {
                let revision = document.revision();
                tracing::error!(%revision, problem, "ignoring an unreadable endpoints document");
                self.error = Some(format!("{revision}: {problem}"));
                // After a restart, no earlier revision is cached. Look for a readable revision in the history.
                if self.readable.id.is_none()
                    && let PreviousEndpoints::Found(readable) =
                        PreviousEndpoints::before(document.revision_id(), cluster)
                {
                    self.readable = readable;
                }
            }
        }
        self.merge_conflicts(cluster);
    }
}

impl EndpointsCache {
    /// Writes the endpoints that `change` derives from the newest revision. If `change` returns `None`, writes nothing.
    pub async fn rewrite<F: Future<Output = Option<Endpoints>>>(
        &self,
        author: &str,
        mut change: impl FnMut(LatestEndpoints) -> F,
    ) -> Result<Option<Header>, String> {
        let draft = |_| {
            // A conflict may have arrived since the newest revision was loaded.
            self.cached().merge_conflicts(&self.cluster);
            let newest = self.newest();
            let before = Arc::clone(&newest.readable.endpoints);
            let desired = change(newest);
            async move {
                let Some(desired) = desired.await else {
                    return Ok(None);
                };
                let body = desired.body();
                // Nodes must not receive a document that they cannot read.
                Endpoints::parse(&body)?;
                Ok::<_, UpdateError>(Some(Draft::new(body, summarize_change(&before, &desired))))
            }
        };

        let written = self.update(Author::named(author), draft).await;
        let Some(written) = written.map_err(|error| with_causes(&error))? else {
            return Ok(None);
        };
        let revision = written.header.id.revision;
        let change = &written.header.comment;
        let stored_by = written.stored_by.len();
        tracing::info!(%revision, stored_by, change, "wrote new endpoints");
        Ok(Some(written.header))
    }
}

impl PreviousEndpoints {
    /// Searches the history for the newest readable revision before `id`.
    pub fn before(id: RevisionId, cluster: &Cluster) -> Self {
        let kind = DocumentKind::Endpoints;
        let Ok(history) = cluster.history(kind) else {
            return Self::Unknown;
        };
        let mut oldest = id;
        // The history is ordered newest first, so the first match is the closest revision.
        for header in history {
            if header.id.revision >= id.revision {
                continue;
            }
            oldest = header.id;
            let document = cluster.revision_by_id(kind, header.id).ok().flatten();
            if let Some(previous) = document.and_then(|document| parse_revision(&document).ok()) {
                return Self::Found(previous);
            }
        }
        // If the history reaches back to sequence 1, no revision was pruned.
        match oldest.revision.sequence {
            1 => Self::Absent,
            _ => Self::Unknown,
        }
    }
}

fn parse_revision(document: &Document) -> Result<EndpointsRevision, String> {
    let endpoints = Endpoints::parse(document.body()).map_err(|error| error.to_string())?;
    Ok(EndpointsRevision {
        id: Some(document.revision_id()),
        endpoints: Arc::new(endpoints),
    })
}
