//! What discovery found, as this node has it: the newest endpoints document that can be read, and those before it.
//!
//! A document that cannot be read takes nothing away: the one before it is used, and the reason is told.

use std::sync::Arc;

use hafleet_cluster::Cluster;
use hafleet_model::{Document, DocumentKind, Endpoints, Header, Revision, Stamp, with_causes};

use super::endpoints_diff::difference;
use crate::replicated::{Author, Content, Draft, Replicated, UpdateError};

/// The servers that discovery found.
pub type EndpointsCache = Replicated<Newest>;

/// The endpoints of one revision.
#[derive(Debug, Clone, Default)]
pub struct Found {
    /// Which revision; none when there is none yet, and nothing is found.
    pub stamp: Option<Stamp>,
    /// What it says.
    pub endpoints: Arc<Endpoints>,
}

impl Found {
    /// Its revision.
    pub fn revision(&self) -> Option<Revision> {
        self.stamp.map(|stamp| stamp.revision)
    }
}

/// The newest endpoints.
#[derive(Debug, Clone, Default)]
pub struct Newest {
    /// The newest that can be read.
    pub found: Found,

    /// Why they are not the newest that there are.
    pub problem: Option<String>,
}

/// What was there before a revision.
#[derive(Debug)]
pub enum Earlier {
    /// This.
    Found(Found),
    /// Nothing: it was the first.
    Nothing,
    /// What was there is not kept any more, or cannot be read.
    Unknown,
}

impl Content for Newest {
    const KIND: DocumentKind = DocumentKind::Endpoints;
    const CONTENDED: &'static str = "the endpoints are being changed concurrently";
    const ATTEMPTS: u32 = 5;

    fn load(&mut self, document: &Document, cluster: &Cluster) {
        match read(document) {
            Ok(found) => (self.found, self.problem) = (found, None),
            Err(problem) => {
                let revision = document.revision();
                tracing::error!(%revision, problem, "ignoring an unreadable endpoints document");
                self.problem = Some(format!("{revision}: {problem}"));
                if self.found.stamp.is_none()
                    && let Earlier::Found(found) = Earlier::than(document.stamp(), cluster)
                {
                    self.found = found;
                }
            }
        }
    }
}

impl EndpointsCache {
    /// Writes the endpoints that `change` derives from the newest ones. Returns `None` if `change` does.
    pub async fn rewrite<F: Future<Output = Option<Endpoints>>>(
        &self,
        author: &str,
        mut change: impl FnMut(Newest) -> F,
    ) -> Result<Option<Header>, String> {
        let draft = |_| {
            let newest = self.newest();
            let (before, desired) = (Arc::clone(&newest.found.endpoints), change(newest));
            async move {
                let Some(desired) = desired.await else {
                    return Ok(None);
                };
                let body = desired.body();
                // Nodes must not receive a document that they cannot read.
                Endpoints::parse(&body)?;
                Ok::<_, UpdateError>(Some(Draft::new(body, difference(&before, &desired))))
            }
        };
        let written = self.update(Author::named(author), draft).await;
        let Some(written) = written.map_err(|error| with_causes(&error))? else {
            return Ok(None);
        };
        let (revision, change) = (written.header.stamp.revision, &written.header.comment);
        let stored_by = written.stored_by.len();
        tracing::info!(%revision, stored_by, change, "wrote new endpoints");
        Ok(Some(written.header))
    }
}

impl Earlier {
    /// The endpoints that were there before the revision `stamp`.
    pub fn than(stamp: Stamp, cluster: &Cluster) -> Self {
        let kind = DocumentKind::Endpoints;
        let Ok(history) = cluster.history(kind) else {
            return Self::Unknown;
        };
        let mut last = stamp;
        for header in history {
            if header.stamp.revision >= stamp.revision {
                continue;
            }
            last = header.stamp;
            let document = cluster.stamped(kind, header.stamp).ok().flatten();
            if let Some(found) = document.and_then(|document| read(&document).ok()) {
                return Self::Found(found);
            }
        }
        match last.revision.sequence {
            1 => Self::Nothing,
            _ => Self::Unknown,
        }
    }
}

fn read(document: &Document) -> Result<Found, String> {
    let endpoints = Endpoints::parse(document.body()).map_err(|error| error.to_string())?;
    Ok(Found {
        stamp: Some(document.stamp()),
        endpoints: Arc::new(endpoints),
    })
}
