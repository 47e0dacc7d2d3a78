//! This node's replica of the fleet's documents: an in-memory cache over the store.
//!
//! Every revision from a peer, whether pushed or fetched, goes through [`Documents::adopt`]. Only the leader's own
//! writes use [`Documents::append`]. Methods may block on an fsync.
//!
//! Definitions:
//!
//! - A document's *history* is its chain of revisions. The *head* is the newest of them.
//! - A revision's *ancestry* lists the IDs of its predecessors.
//! - A revision consists of a *header* (its ID, parent and author) and a *body* (its text). The history can list a
//!   revision without its body, if the body was evicted or has not been fetched yet.
//! - The *attachments* of a spec revision are the files that the spec refers to. They are stored by digest.
//! - The endpoints are an *observed* document: discovery can recreate their content. Of a losing branch, only the
//!   head is kept as a conflict, for agents to merge.

mod adoption;
mod cache;
mod origin;
mod retention;
mod roll;
mod unstored;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hafleet_model::voters::StoreId;
use hafleet_model::{
    Attachments, Digest, Document, DocumentKind, FleetId, Header, NodeId, Revision, RevisionId,
    Term,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use crate::clock::Clock;
use crate::config::HISTORY_BYTES;
use crate::history::{Adoption, AncestryError, History};
use crate::hung_disk;
use crate::revocation_check::StartupRevocationCheck;
use crate::storage::Storage;
use crate::store::{Conflict, StoreChange, StoreError};
use crate::terms::is_far_above;

pub(crate) use origin::fleet_ids_differ;
pub use roll::Roll;

use cache::{ConflictSet, DocumentCache, read_document};
use roll::RollCache;

/// The maximum number of revisions in the history of an observed document. Such a document may be large and change
/// often, so its history is kept short.
const OBSERVED_HISTORY_LIMIT: usize = 50;
/// The maximum number of conflicts of an observed document.
const OBSERVED_CONFLICT_LIMIT: usize = 8;

/// The result of adopting a revision from a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdoptOutcome {
    /// The revision is now the newest in the history.
    Adopted {
        /// The number of local revisions that became conflicts. Always 0 for observed documents.
        lost: usize,
    },
    /// The revision was already in the history.
    Known,
    /// The revision is older than the head and not in the history. It is kept as a conflict, unless it is older than
    /// every revision that the history still holds.
    Superseded,
    /// The history has a different body under the same revision number. The peer's revision is kept as a conflict.
    Divergent,
    /// The peer sent too little ancestry to show how the revision relates to the local history.
    NeedsAncestry,
    /// The revision belongs to another fleet and is kept as a conflict.
    OtherFleet,
}

#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    #[error("invalid ancestry: {0}")]
    Ancestry(#[from] AncestryError),
    #[error("the header's parent is {header:?}, but the ancestry starts with {ancestry:?}")]
    ParentMismatch {
        header: Option<RevisionId>,
        ancestry: Option<RevisionId>,
    },
    #[error(
        "this node is starting and accepts no documents until it has the list of revoked certificates"
    )]
    RevocationCheckPending,
    /// `stamp` is the ID of the rejected revision.
    #[error("{stamp} has an implausibly high term; the highest term known to this node is {known}")]
    ImplausibleTerm { stamp: RevisionId, known: Term },
    #[error("{0} comes from a node that has not joined this fleet yet")]
    Unidentified(RevisionId),
    #[error("{0} is incomplete: attached files are missing")]
    MissingAttachments(RevisionId),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The history and the conflicts of each document on this node.
#[derive(Debug)]
pub struct Documents {
    store: Arc<dyn Storage>,
    clock: Clock,
    /// The maximum number of revisions in each document's history. The conflicts have a separate, equal limit.
    history_limit: usize,
    /// The maximum total size of the bodies in each document's history. The conflicts have a separate, equal limit.
    history_bytes: usize,
    /// The lock that makes [`Documents::with_promise`] atomic.
    promise_lock: Mutex<()>,
    caches: [DocumentCache; DocumentKind::ALL.len()],
    /// Notified whenever a head, the conflicts or the fleet ID change.
    changed: Arc<Notify>,
    disk_health: DiskHealth,
    revocation_check: StartupRevocationCheck,
    /// The fleet ID, once a quorum is known to have stored it.
    fleet_id: Mutex<Option<FleetId>>,
    store_id: Mutex<Option<StoreId>>,
    roll: Mutex<RollCache>,
}

/// The result of adopting a conflict from a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdoptConflictOutcome {
    /// The revision is now a conflict on this node too.
    Stored,
    /// Nothing was stored. Either this node already has the revision, or it is another fleet's observed document.
    Known,
    /// The revision is newer than the local head, so it may still enter the history. Nothing was stored.
    Ahead,
}

impl Documents {
    pub fn load(
        store: Arc<dyn Storage>,
        clock: Clock,
        history_limit: usize,
        changed: Arc<Notify>,
    ) -> Result<Self, StoreError> {
        let [spec, endpoints, overrides, secrets, blocks] =
            DocumentKind::ALL.map(|kind| DocumentCache::load(&*store, kind));
        let caches = [spec?, endpoints?, overrides?, secrets?, blocks?];
        Ok(Self {
            fleet_id: Mutex::new(store.fleet_id()?),
            store_id: Mutex::new(store.store_id()?),
            roll: Mutex::default(),
            store,
            clock,
            history_limit,
            history_bytes: HISTORY_BYTES,
            promise_lock: Mutex::default(),
            caches,
            changed,
            disk_health: DiskHealth::default(),
            revocation_check: StartupRevocationCheck::default(),
        })
    }

    /// Returns the startup check that fetches certificate revocation lists. Until that check finishes,
    /// [`Documents::adopt`] accepts no revisions.
    pub fn revocation_check(&self) -> &StartupRevocationCheck {
        &self.revocation_check
    }

    /// Subscribes to the revision that this node acts on. While the disk fails, that revision may be unstored.
    pub fn watch(&self, kind: DocumentKind) -> watch::Receiver<Option<Arc<Document>>> {
        self.cache(kind).effective.subscribe()
    }

    /// Returns the newest stored revision.
    pub fn newest(&self, kind: DocumentKind) -> Option<Arc<Document>> {
        self.cache(kind).newest.borrow().clone()
    }

    pub fn heads(&self) -> Vec<(DocumentKind, RevisionId)> {
        let newest = |kind| {
            self.newest(kind)
                .map(|document| (kind, document.revision_id()))
        };
        DocumentKind::ALL.into_iter().filter_map(newest).collect()
    }

    /// Adds the missing attachments to `document`, if this node has them. Searches the head's attachments first,
    /// because they are already in memory, and then the store.
    pub fn add_attachments(&self, document: Document) -> Result<Document, StoreError> {
        if document.missing_attachments().is_empty() {
            return Ok(document);
        }
        let newest = self.newest(document.kind());
        let document = match &newest {
            Some(newest) => document.with_attachments(newest.attachments()),
            None => document,
        };
        cache::add_stored_attachments(&*self.store, document)
    }

    /// Returns the content of a spec's attached file, by its digest.
    pub fn attachment(&self, digest: Digest) -> Result<Option<Arc<str>>, StoreError> {
        let newest = self.newest(DocumentKind::Spec);
        if let Some(text) = newest
            .as_ref()
            .and_then(|newest| newest.attachments().get(digest))
        {
            return Ok(Some(Arc::clone(text)));
        }
        // Verify the stored file. `add` recomputes its digest, so `get` returns `None` for a corrupt file.
        let mut verified = Attachments::default();
        if let Some(text) = self.store.attachment(digest)? {
            verified.add(text);
        }
        Ok(verified.get(digest).cloned())
    }

    /// Returns the ancestors of a revision in the history, newest first.
    pub fn ancestry(&self, kind: DocumentKind, revision_id: RevisionId) -> Vec<RevisionId> {
        self.lock_history(kind).ancestry(revision_id)
    }

    /// Returns the headers of the revisions in the history, newest first.
    ///
    /// A revision reaches the store before it reaches [`Documents::watch`]. It is omitted until then, so the revision
    /// that a caller reads afterwards is never older than a listed one.
    pub fn history(&self, kind: DocumentKind) -> Result<Vec<Header>, StoreError> {
        let records = self.store.history(kind)?;
        let published = self
            .watch(kind)
            .borrow()
            .as_deref()
            .map(Document::revision_id);
        Ok(records
            .into_iter()
            .rev()
            .skip_while(|record| Some(record.id) > published)
            .filter_map(|record| record.header)
            .collect())
    }

    /// Returns a revision from the history, if its body is stored.
    pub fn revision(
        &self,
        kind: DocumentKind,
        revision: Revision,
    ) -> Result<Option<Document>, StoreError> {
        let records = self.store.history(kind)?;
        let record = records
            .into_iter()
            .find(|record| record.id.revision == revision);
        self.read_with_attachments(record.and_then(|record| record.header))
    }

    /// Returns the revision with this exact ID, from either the history or the conflicts.
    pub fn revision_by_id(
        &self,
        kind: DocumentKind,
        revision_id: RevisionId,
    ) -> Result<Option<Document>, StoreError> {
        if let Some(document) = self
            .revision(kind, revision_id.revision)?
            .filter(|document| document.revision_id() == revision_id)
        {
            return Ok(Some(document));
        }
        let conflicts = self.conflicts(kind);
        let conflict = conflicts
            .iter()
            .find(|conflict| conflict.header.id == revision_id);
        self.read_with_attachments(conflict.map(|conflict| conflict.header.clone()))
    }

    pub fn conflicts(&self, kind: DocumentKind) -> Arc<[Conflict]> {
        Arc::clone(&self.cache(kind).conflicts.borrow().conflicts)
    }

    /// Returns a digest of the conflict IDs for each document that has conflicts.
    pub fn conflict_digests(&self) -> BTreeMap<DocumentKind, Digest> {
        let digest = |kind| Some((kind, self.cache(kind).conflicts.borrow().digest?));
        DocumentKind::ALL.into_iter().filter_map(digest).collect()
    }

    pub fn is_in_history(&self, kind: DocumentKind, revision_id: RevisionId) -> bool {
        self.lock_history(kind).contains(revision_id)
    }

    pub fn is_known(&self, kind: DocumentKind, revision_id: RevisionId) -> bool {
        self.lock_history(kind).contains(revision_id) || self.is_conflict(kind, revision_id)
    }

    pub fn is_conflict(&self, kind: DocumentKind, revision_id: RevisionId) -> bool {
        let conflicts = self.conflicts(kind);
        conflicts
            .iter()
            .any(|conflict| conflict.header.id == revision_id)
    }

    /// Erases the bodies that match `should_erase`, and returns how many were erased. Never erases the head.
    pub(crate) fn erase_bodies(
        &self,
        kind: DocumentKind,
        should_erase: fn(&str) -> bool,
    ) -> Result<usize, StoreError> {
        // The lock keeps revisions from being added or removed during the erasure.
        let history = self.lock_for_update(kind)?;
        let Some(newest) = history.head() else {
            return Ok(0);
        };
        self.store.erase_bodies(kind, newest, should_erase)
    }

    /// Returns the revisions in the history that this node knows only by ID, because it has not fetched them yet.
    pub fn missing(&self, kind: DocumentKind) -> Result<Vec<RevisionId>, StoreError> {
        let mut cached = self.cache(kind).missing.lock();
        if let Some(missing) = &*cached {
            return Ok(missing.clone());
        }
        let records = self.store.history(kind)?.into_iter();
        let headerless = records.filter(|record| record.header.is_none());
        let revision_ids: Vec<_> = headerless.map(|record| record.id).collect();
        Ok(cached.insert(revision_ids).clone())
    }

    /// Promises to accept writes only from `leader` in `term`, and then runs `action`.
    ///
    /// If this node has seen a later term, or has promised `term` to another leader, `action` does not run. The result
    /// is then `Ok(Err(required_term))`, and `leader` must claim a term above `required_term`.
    ///
    /// The promise and the action are atomic. A new leader that obtains a promise and reads the heads therefore sees
    /// every revision that this node has accepted from the old leader.
    ///
    /// # Errors
    /// Fails if the promise cannot be persisted.
    pub fn with_promise<T>(
        &self,
        (leader, term): (&NodeId, Term),
        action: impl FnOnce() -> T,
    ) -> Result<Result<T, Term>, StoreError> {
        let _guard = self.promise_lock.lock();
        // The store returns `term` if it makes the promise, and a higher term if it rejects the promise.
        let required_term = self.store.promise(term, leader)?;
        Ok(if required_term > term {
            Err(required_term)
        } else {
            Ok(action())
        })
    }

    /// Appends a revision that this node writes as the leader. `build` receives the head's ID and returns the revision.
    pub fn append<E: From<StoreError>>(
        &self,
        kind: DocumentKind,
        build: impl FnOnce(Option<RevisionId>) -> Result<Document, E>,
    ) -> Result<Arc<Document>, E> {
        let mut history = self.lock_for_update(kind)?;
        // The leader has already fetched what its peers store, so an unstored revision is lost. Writers must not base
        // their next attempt on that revision.
        self.forget_unstored(kind);
        let document = build(history.head())?;
        let mut new_history = history.clone();
        // `Adoption` describes the ancestors and conflicts that a revision adds. A child of the head adds neither.
        new_history.adopt(document.revision_id(), &Adoption::default());
        let trimmed = new_history.trim(self.history_limit_for(kind));
        let change = StoreChange {
            evicted_bodies: self.bodies_to_evict(kind, &new_history, Some(&document)),
            put: Some(document.clone()),
            trimmed,
            ..self.empty_change(kind)
        };
        self.commit(kind, &change)?;
        *history = new_history;
        Ok(self.publish(kind, document))
    }

    fn history_limit_for(&self, kind: DocumentKind) -> usize {
        match kind.is_observed() {
            true => self.history_limit.min(OBSERVED_HISTORY_LIMIT),
            false => self.history_limit,
        }
    }

    /// Returns an error message if a write is hung, or if the last write failed within `STORAGE_ERROR_TTL`.
    pub fn storage_error(&self) -> Option<String> {
        self.disk_health.current_error(self.clock.now())
    }

    fn empty_change(&self, kind: DocumentKind) -> StoreChange {
        let conflict_limit = match kind.is_observed() {
            true => OBSERVED_CONFLICT_LIMIT,
            false => self.history_limit,
        };
        StoreChange {
            now_ms: self.clock.now_ms(),
            conflict_limit: Some(conflict_limit),
            ..StoreChange::default()
        }
    }

    /// Persists `change`, and updates the cached sizes, missing revisions and conflicts. The caller must update the
    /// cached history and head.
    fn commit(&self, kind: DocumentKind, change: &StoreChange) -> Result<(), StoreError> {
        let due_at = self.clock.now() + write_allowance(change);
        self.disk_health.write_started(due_at);
        let result = self.store.apply(kind, change);
        self.disk_health
            .write_finished(&result, due_at, self.clock.now());
        let cache = self.cache(kind);
        if let Err(error) = result {
            cache.needs_reload.store(true, Ordering::Relaxed);
            // Invalidate the list of missing revisions, because a failed change may still have reached the disk.
            cache.update_missing(None);
            return Err(error);
        }

        cache.update_missing(Some(change));
        self.update_sizes(kind, change);
        let adds_conflicts = !change.lost.is_empty() || change.conflict.is_some();
        // Any change can remove an existing conflict. The conflicts must therefore be reloaded from the store, unless
        // there were none and this change adds none.
        if !adds_conflicts && cache.conflicts.borrow().conflicts.is_empty() {
            return Ok(());
        }
        match self.prune_conflicts(kind) {
            Ok(conflicts) => {
                cache.conflicts.send_replace(ConflictSet::new(conflicts));
                self.changed.notify_one();
            }
            // The change is durable. The cached conflicts remain stale until the next change.
            Err(error) => tracing::error!(%kind, %error, "failed to read the conflicts"),
        }
        Ok(())
    }

    /// Drops the conflicts with the lowest revisions until the rest fit in `history_bytes`, and returns the rest.
    fn prune_conflicts(&self, kind: DocumentKind) -> Result<Vec<Conflict>, StoreError> {
        let mut conflicts = self.store.conflicts(kind)?;
        let evicted = self.conflicts_to_evict(kind, &conflicts);
        if !evicted.is_empty() {
            conflicts.retain(|conflict| !evicted.contains(&conflict.header.id));
            let change = StoreChange {
                evicted_conflicts: evicted,
                ..self.empty_change(kind)
            };
            self.store.apply(kind, &change)?;
            self.update_sizes(kind, &change);
        }
        Ok(conflicts)
    }

    fn publish(&self, kind: DocumentKind, document: Document) -> Arc<Document> {
        let document = Arc::new(document);
        self.cache(kind).set_newest(Some(Arc::clone(&document)));
        self.changed.notify_one();
        document
    }

    /// Reads the revision that `header` describes. Returns `None` if there is no header or the body is not stored.
    fn read_with_attachments(
        &self,
        header: Option<Header>,
    ) -> Result<Option<Document>, StoreError> {
        let Some(header) = header else {
            return Ok(None);
        };
        let Some(document) = read_document(&*self.store, header)? else {
            return Ok(None);
        };
        self.add_attachments(document).map(Some)
    }

    fn cache(&self, kind: DocumentKind) -> &DocumentCache {
        let [spec, endpoints, overrides, secrets, blocks] = &self.caches;
        match kind {
            DocumentKind::Spec => spec,
            DocumentKind::Endpoints => endpoints,
            DocumentKind::Overrides => overrides,
            DocumentKind::Secrets => secrets,
            DocumentKind::Blocks => blocks,
        }
    }

    fn lock_history(&self, kind: DocumentKind) -> MutexGuard<'_, History> {
        let cache = self.cache(kind);
        debug_assert_eq!(cache.kind, kind);
        cache.history.lock()
    }

    /// Locks the history for modification. If an earlier write failed, first reloads the cache from the store. That
    /// write may still have reached the disk, and the cache must match what a restart would load.
    fn lock_for_update(&self, kind: DocumentKind) -> Result<MutexGuard<'_, History>, StoreError> {
        let mut history = self.lock_history(kind);
        let cache = self.cache(kind);
        if cache.needs_reload.load(Ordering::Relaxed) {
            let reloaded = DocumentCache::load(&*self.store, kind)?;
            *history = reloaded.history.into_inner();
            // Notify only about a change. A controller that its own failed write wakes would retry in a busy loop.
            let newest = reloaded.newest.borrow().clone();
            if newest != self.newest(kind) {
                cache.set_newest(newest);
            }
            cache
                .conflicts
                .send_replace(reloaded.conflicts.borrow().clone());
            *cache.sizes.lock() = reloaded.sizes.into_inner();
            cache.needs_reload.store(false, Ordering::Relaxed);
            self.changed.notify_one();
        }
        Ok(history)
    }

    pub fn highest_term(&self) -> Result<Term, StoreError> {
        self.store.highest_term()
    }

    /// Durably raises the highest seen term to `term`, and returns the resulting highest term.
    pub fn raise_term(&self, term: Term) -> Result<Term, StoreError> {
        self.store.raise_term(term)
    }

    /// Like [`Documents::raise_term`], but for a term reported by another node. An implausibly high term is ignored.
    pub fn learn_term(&self, term: Term) -> Result<Term, StoreError> {
        let known = self.highest_term()?;
        if is_far_above(term, known) {
            tracing::warn!(%term, %known, "ignoring an implausibly high term");
            return Ok(known);
        }
        self.raise_term(term)
    }
}

/// How long a write error is reported if no further write is attempted. `Repairer` retries failed writes of peers'
/// revisions. This value exceeds its maximum backoff, so that a persistent error does not disappear between retries.
const STORAGE_ERROR_TTL: Duration = Duration::from_secs(60);

/// The disk counts as unresponsive if a write takes longer than this time plus the write's [`write_allowance`].
const DISK_HANG_THRESHOLD: Duration = Duration::from_secs(3);

/// The lowest write throughput expected of a healthy disk.
const MIN_DISK_BYTES_PER_SECOND: usize = 16 * 1024 * 1024;

/// Returns the extra time allowed for writing the attached files in `change`, which may be many megabytes.
fn write_allowance(change: &StoreChange) -> Duration {
    let documents = change.put.iter();
    let bytes: usize = documents
        .map(|document| document.attachments().total_bytes())
        .sum();
    Duration::from_secs(u64::try_from(bytes / MIN_DISK_BYTES_PER_SECOND).unwrap_or_default())
}

/// Tracks failed and unresponsive document writes.
#[derive(Debug, Default)]
struct DiskHealth {
    /// The time and message of the last write's error, if it failed.
    last_error: Mutex<Option<(Instant, String)>>,
    /// For each write in progress, its start time plus its [`write_allowance`].
    in_flight: Mutex<Vec<Instant>>,
}

impl DiskHealth {
    fn write_started(&self, due_at: Instant) {
        let mut in_flight = self.in_flight.lock();
        in_flight.push(due_at);
    }

    fn write_finished(&self, result: &Result<(), StoreError>, due_at: Instant, now: Instant) {
        let mut in_flight = self.in_flight.lock();
        if let Some(index) = in_flight.iter().position(|other| *other == due_at) {
            in_flight.remove(index);
        }
        drop(in_flight);
        let failure = result.as_ref().err();
        *self.last_error.lock() = failure.map(|error| (now, error.to_string()));
    }

    fn current_error(&self, now: Instant) -> Option<String> {
        let in_flight = self.in_flight.lock();
        let is_hung =
            |due_at: &Instant| now.saturating_duration_since(*due_at) > DISK_HANG_THRESHOLD;
        if in_flight.iter().any(is_hung) {
            return Some(hung_disk::REASON.to_owned());
        }
        let last_error = self.last_error.lock();
        let (failed_at, reason) = last_error.as_ref()?;
        (now.saturating_duration_since(*failed_at) < STORAGE_ERROR_TTL).then(|| reason.clone())
    }
}

#[cfg(test)]
pub(crate) mod tests;
