//! Remembers the spec that HAProxy runs, so that a node that rejects a newer spec can keep applying endpoints, overrides
//! and certificates to it. Also decides when the rejected spec is tried again.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use hafleet_cluster::Cluster;
use hafleet_kit::{Backoff, block_in_place, file};
use hafleet_model::{Attachments, Document, DocumentKind, Header, Revision, RevisionId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The inputs of an attempt to apply a spec. A change to any of them can remove the cause of a rejection, and is rare.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AttemptInputs {
    pub(crate) spec: Header,
    pub(crate) secrets: Option<RevisionId>,
    /// The number of encryption keys received from other nodes.
    pub(crate) received_keys: u64,
    pub(crate) reload_requests: u64,
}

struct Rejection {
    inputs: AttemptInputs,
    error: String,
    attempted_at: Instant,
    retry_at: Instant,
}

/// A spec on disk. A rejection can outlast the store's history, and a substitute is never in the history.
#[derive(Serialize, Deserialize)]
struct SavedSpec {
    header: Header,
    body: Arc<str>,
    attachments: Vec<Arc<str>>,
}

pub(crate) struct Fallback {
    /// The file that holds `running` during a rejection or if it is a substitute, for an agent that restarts.
    path: PathBuf,
    /// Whether the file holds `running`. `None` until the agent has first written or removed the file.
    is_saved: Option<bool>,
    /// The spec that HAProxy runs, if it is known.
    running: Option<Arc<Document>>,
    /// The failure of the desired spec. It is set only if `running` is a different spec.
    rejection: Option<Rejection>,
    backoff: Backoff,
}

impl Fallback {
    pub(crate) fn new(path: PathBuf, backoff: Backoff) -> Self {
        Self {
            path,
            is_saved: None,
            running: None,
            rejection: None,
            backoff,
        }
    }

    /// Returns the spec to apply in place of the desired spec, if the desired spec was rejected.
    pub(crate) fn spec(&self) -> Option<Arc<Document>> {
        self.rejection.as_ref().and(self.running.clone())
    }

    /// Returns why the desired spec was rejected.
    pub(crate) fn error(&self) -> Option<&str> {
        Some(&self.rejection.as_ref()?.error)
    }

    pub(crate) fn is_retry_due(&self) -> bool {
        let rejection = self.rejection.as_ref();
        rejection.is_some_and(|rejection| rejection.retry_at <= Instant::now())
    }

    /// Forgets the rejection if another spec is now desired. Makes a retry due if any other of the `inputs` has changed.
    pub(crate) fn observe(&mut self, inputs: &AttemptInputs) {
        match &self.rejection {
            Some(rejection) if rejection.inputs.spec != inputs.spec => self.rejection = None,
            Some(rejection) if rejection.inputs != *inputs => self.retry_now(),
            _ => {}
        }
    }

    pub(crate) fn retry_now(&mut self) {
        if let Some(rejection) = &mut self.rejection {
            rejection.retry_at = Instant::now();
        }
    }

    /// Shortens the backoff to its initial delay. This bounds the rate of retries for inputs that change often.
    pub(crate) fn reset_backoff(&mut self) {
        self.backoff.reset();
        if let Some(rejection) = &mut self.rejection {
            let earliest = rejection.attempted_at + self.backoff.delay(0);
            rejection.retry_at = rejection.retry_at.min(earliest);
        }
    }

    /// Records that HAProxy runs the desired spec, `document`.
    pub(crate) fn record_applied(&mut self, document: &Arc<Document>) {
        let previous = self.running.replace(Arc::clone(document));
        self.rejection = None;
        self.backoff.reset();
        let is_substitute = document.revision() == Revision::LOCAL;
        if is_substitute
            && previous.is_some_and(|spec| spec.revision_id() == document.revision_id())
        {
            return;
        }
        if self.is_saved.replace(false) != Some(false) {
            // The file is usually absent. A leftover file is harmless, because `recover` checks its revision.
            let _ = file::remove(&self.path);
        }
        // A substitute may be withdrawn while the agent is down.
        if is_substitute {
            self.ensure_saved(document);
        }
    }

    /// Records that the desired spec could not be applied. `applied` is the revision that HAProxy ran last.
    pub(crate) fn record_failure(
        &mut self,
        inputs: AttemptInputs,
        error: &str,
        applied: Option<Revision>,
        cluster: &Cluster,
    ) {
        if self.running.is_none() {
            self.running = block_in_place(|| self.recover(applied, cluster)).map(Arc::new);
        }
        let running = self.running.clone();
        let Some(running) = running.filter(|running| running.revision_id() != inputs.spec.id)
        else {
            return;
        };
        tracing::error!(
            rejected = %inputs.spec.id.revision,
            running = %running.revision(),
            reason = error,
            "failed to apply the spec; applying other changes to the running spec"
        );
        let now = Instant::now();
        self.rejection = Some(Rejection {
            inputs,
            error: error.to_owned(),
            attempted_at: now,
            retry_at: now + self.backoff.next_delay(),
        });
        self.ensure_saved(&running);
    }

    fn ensure_saved(&mut self, running: &Document) {
        if self.is_saved != Some(true) {
            match block_in_place(|| self.save(running)) {
                Ok(()) => self.is_saved = Some(true),
                Err(error) => {
                    tracing::warn!(%error, file = %self.path.display(), "cannot save the running spec");
                }
            }
        }
    }

    /// Returns the spec that a previous agent applied as the revision `applied`, from the file or from the store.
    fn recover(&self, applied: Option<Revision>, cluster: &Cluster) -> Option<Document> {
        let applied = applied?;
        let saved = self.load().filter(|saved| saved.revision() == applied);
        let kind = DocumentKind::Spec;
        saved
            .or_else(|| cluster.revision(kind, applied).ok()?)
            .or_else(|| {
                let conflicts = cluster.conflicts(kind);
                let mut ids = conflicts.iter().map(|conflict| conflict.header.id);
                let id = ids.find(|id| id.revision == applied)?;
                cluster.revision_by_id(kind, id).ok()?
            })
    }

    fn save(&self, document: &Document) -> io::Result<()> {
        let attachments = document.attachments().iter();
        let saved = SavedSpec {
            header: document.header().clone(),
            body: document.shared_body(),
            attachments: attachments.map(|(_, text)| Arc::clone(text)).collect(),
        };
        file::write(&self.path, &serde_json::to_vec(&saved)?, file::PRIVATE)
    }

    fn load(&self) -> Option<Document> {
        let saved: SavedSpec = serde_json::from_slice(&std::fs::read(&self.path).ok()?).ok()?;
        let mut attachments = Attachments::default();
        for text in saved.attachments {
            attachments.add(text);
        }
        let document = Document::new(saved.header, saved.body).ok()?;
        Some(document.with_attachments(&attachments))
    }
}
