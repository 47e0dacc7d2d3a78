//! The in-memory copy of one document's stored state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use hafleet_model::{Attachments, Digest, Document, DocumentKind, Header, RevisionId};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::retention::RevisionSize;
use crate::history::History;
use crate::storage::Storage;
use crate::store::{Conflict, StoreChange, StoreError};

#[derive(Debug)]
pub(super) struct DocumentCache {
    pub(super) kind: DocumentKind,
    pub(super) history: Mutex<History>,
    /// The newest stored revision. Change it only with [`Self::set_newest`].
    pub(super) newest: watch::Sender<Option<Arc<Document>>>,
    /// The revision that this node acts on: `newest`, or a newer revision that the store has failed to persist.
    pub(super) effective: watch::Sender<Option<Arc<Document>>>,
    pub(super) conflicts: watch::Sender<ConflictSet>,
    /// The size of each revision whose body (text) is stored.
    pub(super) sizes: Mutex<BTreeMap<RevisionId, RevisionSize>>,
    /// The revisions in the history that have not been fetched yet. `None` means that the list must be read from the
    /// store. The list is cached because `Repairer` needs it after every change, and a history can be long.
    pub(super) missing: Mutex<Option<Vec<RevisionId>>>,
    /// Whether a store write has failed since the cache was loaded. If so, the cache may not match the disk.
    pub(super) needs_reload: AtomicBool,
}

impl DocumentCache {
    /// Sets the newest stored revision. It also becomes effective, unless an unstored revision is still newer.
    pub(super) fn set_newest(&self, newest: Option<Arc<Document>>) {
        let id = |document: &Option<Arc<Document>>| document.as_deref().map(Document::revision_id);
        let previous = self.newest.send_replace(newest.clone());
        if id(&self.effective.borrow()) <= id(&previous).max(id(&newest)) {
            self.effective.send_replace(newest);
        }
    }

    /// Updates [`Self::missing`] after `change`. A revision is no longer missing once it is stored (`put`) or deleted
    /// (`trimmed`). Pass `None` after a failed change, which may or may not have reached the disk.
    pub(super) fn update_missing(&self, change: Option<&StoreChange>) {
        let mut missing = self.missing.lock();
        let simple_change =
            change.filter(|change| change.between.is_empty() && change.lost.is_empty());
        match (simple_change, &mut *missing) {
            (Some(change), Some(missing)) => missing.retain(|revision_id| {
                let stored_id = change.put.as_ref().map(Document::revision_id);
                stored_id != Some(*revision_id) && !change.trimmed.contains(revision_id)
            }),
            // The list must be read again if the change failed, added unfetched ancestors (`between`), or moved
            // revisions to the conflicts (`lost`).
            (_, missing) => *missing = None,
        }
    }

    pub(super) fn load(store: &dyn Storage, kind: DocumentKind) -> Result<Self, StoreError> {
        let records = store.history(kind)?;
        let newest = records.last().and_then(|record| record.header.clone());
        let newest = newest.map_or(Ok(None), |header| read_document(store, header))?;
        let newest = newest
            .map(|newest| add_stored_attachments(store, newest))
            .transpose()?;
        let newest = newest.map(Arc::new);
        let conflicts = store.conflicts(kind)?;
        let headers = records.iter().filter_map(|record| record.header.as_ref());
        let headers = headers.chain(conflicts.iter().map(|conflict| &conflict.header));
        let sizes = RevisionSize::read(store, kind, headers)?;
        let revision_ids = records.iter().map(|record| record.id).collect();
        Ok(Self {
            kind,
            history: Mutex::new(History::new(revision_ids)),
            effective: watch::Sender::new(newest.clone()),
            newest: watch::Sender::new(newest),
            conflicts: watch::Sender::new(ConflictSet::new(conflicts)),
            sizes: Mutex::new(sizes),
            missing: Mutex::default(),
            needs_reload: AtomicBool::new(false),
        })
    }
}

/// A document's conflicts, lowest revision first, and a digest of their IDs.
#[derive(Debug, Clone)]
pub(super) struct ConflictSet {
    pub(super) conflicts: Arc<[Conflict]>,
    pub(super) digest: Option<Digest>,
}

impl ConflictSet {
    pub(super) fn new(conflicts: Vec<Conflict>) -> Self {
        let revision_ids: Vec<_> = conflicts
            .iter()
            .map(|conflict| conflict.header.id.to_string())
            .collect();
        let digest =
            (!revision_ids.is_empty()).then(|| Digest::of(revision_ids.join("\n").as_bytes()));
        Self {
            conflicts: conflicts.into(),
            digest,
        }
    }
}

/// Adds the attached files that `document` lacks, if `store` has them.
pub(super) fn add_stored_attachments(
    store: &dyn Storage,
    document: Document,
) -> Result<Document, StoreError> {
    let mut attachments = Attachments::default();
    for digest in document.missing_attachments() {
        // `add` computes the digest from the content. A corrupt file gets a different digest, so it remains missing.
        if let Some(content) = store.attachment(digest)? {
            attachments.add(content);
        }
    }
    Ok(document.with_attachments(&attachments))
}

/// Reads a revision without its attached files. Returns `None` if the body is not stored.
pub(super) fn read_document(
    store: &dyn Storage,
    header: Header,
) -> Result<Option<Document>, StoreError> {
    let Some(body) = store.body(header.kind, header.id)? else {
        return Ok(None);
    };
    let document = Document::new(header, body);
    document.map(Some).map_err(|error| StoreError::Damaged {
        path: store.name().into(),
        reason: error.to_string(),
    })
}
