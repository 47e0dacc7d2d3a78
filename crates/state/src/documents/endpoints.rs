//! The endpoints document, which holds the results of service discovery.
//!
//! An unreadable revision never removes servers: the node keeps using the previous revision and reports the error.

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
    /// The revision ID, or `None` before the first revision, when the endpoints are empty.
    pub stamp: Option<Stamp>,
    pub endpoints: Arc<Endpoints>,
}

impl Found {
    pub fn revision(&self) -> Option<Revision> {
        self.stamp.map(|id| id.revision)
    }
}

/// The cached state of the endpoints document.
#[derive(Debug, Clone, Default)]
pub struct Newest {
    /// The newest readable revision.
    pub found: Found,

    /// The parse error of the newest revision, if it is unreadable.
    pub problem: Option<String>,
}

/// The result of looking up the endpoints that preceded a revision.
#[derive(Debug)]
pub enum Earlier {
    /// The closest earlier revision that is readable.
    Found(Found),
    /// No earlier endpoints exist.
    Nothing,
    /// The earlier revisions have been pruned or are unreadable.
    Unknown,
}

impl Content for Newest {
    const KIND: DocumentKind = DocumentKind::Endpoints;
    const CONTENDED: &'static str = "the endpoints are being changed concurrently";
    const ATTEMPTS: u32 = 5;

    fn load(&mut self, document: &Document, cluster: &Cluster) {
        match read(document) {
            Ok(readable) => (self.found, self.problem) = (readable, None),
            Err(problem) => {
                let revision = document.revision();
                tracing::error!(%revision, problem, "ignoring an unreadable endpoints document");
                self.problem = Some(format!("{revision}: {problem}"));
                if self.found.stamp.is_none()
                    && let Earlier::Found(readable) = Earlier::than(document.stamp(), cluster)
                {
                    self.found = readable;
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
    /// Searches the history for the newest readable revision before `id`.
    pub fn than(id: Stamp, cluster: &Cluster) -> Self {
        let kind = DocumentKind::Endpoints;
        let Ok(history) = cluster.history(kind) else {
            return Self::Unknown;
        };
        let mut oldest = id;
        for header in history {
            if header.stamp.revision >= id.revision {
                continue;
            }
            oldest = header.stamp;
            let document = cluster.stamped(kind, header.stamp).ok().flatten();
            if let Some(previous) = document.and_then(|document| read(&document).ok()) {
                return Self::Found(previous);
            }
        }
        match oldest.revision.sequence {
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
