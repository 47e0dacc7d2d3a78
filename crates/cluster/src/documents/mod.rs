//! The fleet's documents on this node: memory over store, changed by one rule.
//!
//! Whatever brings a revision here, a leader's push or an own repair, goes through [`Documents::adopt`], and only the
//! own writes of a leader through [`Documents::append`]. Calls block for the time of a sync.

mod adoption;
mod origin;
mod room;
mod shelf;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hafleet_model::{
    Digest, Document, DocumentKind, Header, NodeId, Origin, Revision, Stamp, Term, Texts,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use crate::clock::Clock;
use crate::config::HISTORY_BYTES;
use crate::hanging;
use crate::history::{Adoption, AncestryError, History};
use crate::revocation_check::StartupRevocationCheck;
use crate::storage::Storage;
use crate::store::{Change, Conflict, StoreError};
use crate::terms::is_far_above;

pub(crate) use origin::is_another;

use shelf::{Lost, Shelf, read_document};

/// How many revisions are kept of what is observed: enough to look back, of bodies that may be large and change often.
const OBSERVED_HISTORY_LIMIT: usize = 50;

/// What became of a revision that came from a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It is in the history now, as the newest.
    Adopted {
        /// How many own revisions became conflicts for it. Of what is observed none do: they are dropped.
        lost: usize,
    },
    /// It was in the history before.
    Known,
    /// Older than the history and not in it; kept as a conflict where that can be told.
    Superseded,
    /// Another body under the same revision; kept as a conflict.
    Divergent,
    /// Its ancestry is too short to tell.
    NeedsAncestry,
    /// It is of another fleet, and kept as a conflict.
    OtherFleet,
}

/// Why a revision was not taken in.
#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    /// What is said to come before it cannot.
    #[error("invalid ancestry: {0}")]
    Ancestry(#[from] AncestryError),
    /// Header and ancestry do not agree.
    #[error("the header's parent is {header:?}, but the ancestry starts with {ancestry:?}")]
    OtherParent {
        /// What the header says.
        header: Option<Stamp>,
        /// The newest of the ancestry.
        ancestry: Option<Stamp>,
    },
    /// This node has just started, and does not know yet whom the fleet has thrown out.
    #[error(
        "this node is starting and accepts no documents until it has the list of revoked certificates"
    )]
    NotVetted,
    /// Its term cannot be true.
    #[error(
        "{stamp} has an implausibly high term; the highest term known to this node is {known}"
    )]
    FarTerm {
        /// The revision.
        stamp: Stamp,
        /// The highest term that is known here.
        known: Term,
    },
    /// Texts are missing that it has beside its body.
    #[error("{0} is incomplete: attached files are missing")]
    NotWhole(Stamp),
    /// The disk refused.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The documents of this node.
#[derive(Debug)]
pub struct Documents {
    store: Arc<dyn Storage>,
    clock: Clock,
    history_limit: usize,
    history_bytes: usize,
    /// Held from a promise to what is stored under it.
    promise: Mutex<()>,
    shelves: [Shelf; DocumentKind::ALL.len()],
    /// Told whenever a newest revision changes.
    changed: Arc<Notify>,
    trouble: Trouble,
    revocation_check: StartupRevocationCheck,
    /// See [`Documents::origin`].
    origin: Mutex<Option<Origin>>,
}

/// What became of a revision that a peer keeps as a conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gathered {
    /// It is a conflict here too now.
    Kept,
    /// It was one, or is in the history.
    Known,
    /// The history here ends before it, so that it cannot be told yet.
    Ahead,
}

impl Documents {
    /// Reads what the store has.
    pub fn load(
        store: Arc<dyn Storage>,
        clock: Clock,
        history_limit: usize,
        changed: Arc<Notify>,
    ) -> Result<Self, StoreError> {
        let [spec, endpoints, overrides, secrets, blocks] =
            DocumentKind::ALL.map(|kind| Shelf::load(&*store, kind));
        let shelves = [spec?, endpoints?, overrides?, secrets?, blocks?];
        Ok(Self {
            origin: Mutex::new(store.origin()?),
            store,
            clock,
            history_limit,
            history_bytes: HISTORY_BYTES,
            promise: Mutex::default(),
            shelves,
            changed,
            trouble: Trouble::default(),
            revocation_check: StartupRevocationCheck::default(),
        })
    }

    /// Whether anything is taken from others.
    pub fn revocation_check(&self) -> &StartupRevocationCheck {
        &self.revocation_check
    }

    /// The newest revision, and its successors.
    pub fn watch(&self, kind: DocumentKind) -> watch::Receiver<Option<Arc<Document>>> {
        self.shelf(kind).newest.subscribe()
    }

    /// The newest revision.
    pub fn newest(&self, kind: DocumentKind) -> Option<Arc<Document>> {
        self.shelf(kind).newest.borrow().clone()
    }

    /// The stamp of the newest revision of each kind.
    pub fn heads(&self) -> Vec<(DocumentKind, Stamp)> {
        let newest = |kind| self.newest(kind).map(|document| (kind, document.stamp()));
        DocumentKind::ALL.into_iter().filter_map(newest).collect()
    }

    /// `document` with the texts beside its body that are here already. Those of the newest revision are shared with it.
    pub fn complete(&self, document: Document) -> Result<Document, StoreError> {
        if document.lacking().is_empty() {
            return Ok(document);
        }
        let newest = self.newest(document.kind());
        let document = match &newest {
            Some(newest) => document.with(newest.texts()),
            None => document,
        };
        shelf::complete(&*self.store, document)
    }

    /// The text of that digest, which revisions of specs have beside their bodies.
    pub fn text(&self, digest: Digest) -> Result<Option<Arc<str>>, StoreError> {
        let newest = self.newest(DocumentKind::Spec);
        if let Some(text) = newest
            .as_ref()
            .and_then(|newest| newest.texts().get(digest))
        {
            return Ok(Some(Arc::clone(text)));
        }
        let mut found = Texts::default();
        if let Some(text) = self.store.text(digest)? {
            found.add(text);
        }
        Ok(found.get(digest).cloned())
    }

    /// What comes before `stamp` in the history, newest first.
    pub fn ancestry(&self, kind: DocumentKind, stamp: Stamp) -> Vec<Stamp> {
        self.lock(kind).ancestry(stamp)
    }

    /// The headers that are held, newest first.
    pub fn history(&self, kind: DocumentKind) -> Result<Vec<Header>, StoreError> {
        let records = self.store.history(kind)?;
        Ok(records
            .into_iter()
            .rev()
            .filter_map(|record| record.header)
            .collect())
    }

    /// The revision `revision` of the history, when it is held.
    pub fn revision(
        &self,
        kind: DocumentKind,
        revision: Revision,
    ) -> Result<Option<Document>, StoreError> {
        let records = self.store.history(kind)?;
        let record = records
            .into_iter()
            .find(|record| record.stamp.revision == revision);
        self.read(record.and_then(|record| record.header))
    }

    /// Exactly `stamp`, be it in the history or in conflict.
    pub fn stamped(
        &self,
        kind: DocumentKind,
        stamp: Stamp,
    ) -> Result<Option<Document>, StoreError> {
        if let Some(document) = self
            .revision(kind, stamp.revision)?
            .filter(|document| document.stamp() == stamp)
        {
            return Ok(Some(document));
        }
        let conflicts = self.conflicts(kind);
        let conflict = conflicts
            .iter()
            .find(|conflict| conflict.header.stamp == stamp);
        self.read(conflict.map(|conflict| conflict.header.clone()))
    }

    /// The revisions that lost, lowest first.
    pub fn conflicts(&self, kind: DocumentKind) -> Arc<[Conflict]> {
        Arc::clone(&self.shelf(kind).lost.borrow().conflicts)
    }

    /// Of each kind that has conflicts: a digest over which they are.
    pub fn lost(&self) -> BTreeMap<DocumentKind, Digest> {
        let digest = |kind| Some((kind, self.shelf(kind).lost.borrow().digest?));
        DocumentKind::ALL.into_iter().filter_map(digest).collect()
    }

    /// Whether `stamp` is in the history.
    pub fn is_in_history(&self, kind: DocumentKind, stamp: Stamp) -> bool {
        self.lock(kind).contains(stamp)
    }

    /// Whether `stamp` is in the history or a conflict.
    pub fn is_known(&self, kind: DocumentKind, stamp: Stamp) -> bool {
        self.lock(kind).contains(stamp) || self.is_conflict(kind, stamp)
    }

    /// Whether `stamp` is a conflict.
    pub fn is_conflict(&self, kind: DocumentKind, stamp: Stamp) -> bool {
        let conflicts = self.conflicts(kind);
        conflicts
            .iter()
            .any(|conflict| conflict.header.stamp == stamp)
    }

    /// Erases the bodies of revisions that are not the newest and for which `is_to_go` holds; how many went.
    pub(crate) fn erase_bodies(
        &self,
        kind: DocumentKind,
        is_to_go: fn(&str) -> bool,
    ) -> Result<usize, StoreError> {
        // No revision comes or goes meanwhile.
        let history = self.lock_to_change(kind)?;
        let Some(newest) = history.head() else {
            return Ok(0);
        };
        self.store.erase_bodies(kind, newest, is_to_go)
    }

    /// The stamps of the history whose bodies are yet to be fetched.
    pub fn missing(&self, kind: DocumentKind) -> Result<Vec<Stamp>, StoreError> {
        let mut missing = self.shelf(kind).missing.lock();
        if let Some(missing) = &*missing {
            return Ok(missing.clone());
        }
        let records = self.store.history(kind)?.into_iter();
        let without = records.filter(|record| record.header.is_none());
        let found: Vec<_> = without.map(|record| record.stamp).collect();
        Ok(missing.insert(found).clone())
    }

    /// Promises `leader` of `term` to store nothing for another one of that term or of an earlier one, and does `act`; or
    /// gives the term above which it has to claim, since another was promised that before. Nothing comes between: whoever is
    /// told under a promise what is newest here would otherwise not be told of what another leader has stored a moment
    /// later, and counts as committed.
    ///
    /// # Errors
    /// When the promise cannot be made durable.
    pub fn promised<T>(
        &self,
        (leader, term): (&NodeId, Term),
        act: impl FnOnce() -> T,
    ) -> Result<Result<T, Term>, StoreError> {
        // It guards no data, so one left by a panic is as good as any.
        let _held = self.promise.lock();
        let highest = self.store.promise(term, leader)?;
        Ok(if highest > term {
            Err(highest)
        } else {
            Ok(act())
        })
    }

    /// Writes the successor of the newest revision, as leader of `term`. `make` gets the stamp of the newest and
    /// returns what follows it.
    pub fn append<E: From<StoreError>>(
        &self,
        kind: DocumentKind,
        make: impl FnOnce(Option<Stamp>) -> Result<Document, E>,
    ) -> Result<Arc<Document>, E> {
        let mut history = self.lock_to_change(kind)?;
        let document = make(history.head())?;
        let mut next = history.clone();
        next.adopt(document.stamp(), &Adoption::default());
        let trimmed = next.trim(self.limit(kind));
        let change = Change {
            emptied: self.emptied(kind, &next, Some(&document)),
            put: Some(document.clone()),
            trimmed,
            ..self.change(kind)
        };
        self.commit(kind, &change)?;
        *history = next;
        Ok(self.publish(kind, document))
    }

    /// How many revisions of `kind` are kept.
    fn limit(&self, kind: DocumentKind) -> usize {
        match kind.is_observed() {
            true => self.history_limit.min(OBSERVED_HISTORY_LIMIT),
            false => self.history_limit,
        }
    }

    /// Why documents cannot be written down, as far as is known: none once one was, or when nothing was tried for a while.
    pub fn trouble(&self) -> Option<String> {
        self.trouble.recent(self.clock.now())
    }

    /// A change that changes nothing yet. Of what is observed no conflicts are kept.
    fn change(&self, kind: DocumentKind) -> Change {
        let conflict_limit = match kind.is_observed() {
            true => 0,
            false => self.history_limit,
        };
        Change {
            now_ms: self.clock.now_ms(),
            conflict_limit: Some(conflict_limit),
            ..Change::default()
        }
    }

    /// Writes `change` down, and shows what it made of the conflicts.
    fn commit(&self, kind: DocumentKind, change: &Change) -> Result<(), StoreError> {
        // What is large takes its time.
        let begun = self.clock.now() + time_of(change);
        self.trouble.begin(begun);
        let written = self.store.change(kind, change);
        self.trouble.note(&written, begun, self.clock.now());
        let shelf = self.shelf(kind);
        if written.is_err() {
            shelf.is_doubtful.store(true, Ordering::Relaxed);
        }
        shelf.note_missing(written.is_ok().then_some(change));
        written?;
        self.note_lengths(kind, change);
        let adds = !change.lost.is_empty() || change.conflict.is_some();
        if !adds && shelf.lost.borrow().conflicts.is_empty() {
            return Ok(());
        }
        match self.conflicts_in_room(kind) {
            Ok(conflicts) => {
                shelf.lost.send_replace(Lost::of(conflicts));
                self.changed.notify_one();
            }
            // What was written stands; the list is behind until the next change.
            Err(error) => tracing::error!(%kind, %error, "failed to read the conflicts"),
        }
        Ok(())
    }

    /// The conflicts that the store has, after the lowest were dropped where they take too much room.
    fn conflicts_in_room(&self, kind: DocumentKind) -> Result<Vec<Conflict>, StoreError> {
        let mut conflicts = self.store.conflicts(kind)?;
        let dropped = self.too_many(kind, &conflicts);
        if !dropped.is_empty() {
            conflicts.retain(|conflict| !dropped.contains(&conflict.header.stamp));
            let change = Change {
                dropped,
                ..self.change(kind)
            };
            self.store.change(kind, &change)?;
            self.note_lengths(kind, &change);
        }
        Ok(conflicts)
    }

    fn publish(&self, kind: DocumentKind, document: Document) -> Arc<Document> {
        let document = Arc::new(document);
        self.shelf(kind)
            .newest
            .send_replace(Some(Arc::clone(&document)));
        self.changed.notify_one();
        document
    }

    fn read(&self, header: Option<Header>) -> Result<Option<Document>, StoreError> {
        let document = header.map_or(Ok(None), |header| read_document(&*self.store, header))?;
        document.map(|document| self.complete(document)).transpose()
    }

    fn shelf(&self, kind: DocumentKind) -> &Shelf {
        let [spec, endpoints, overrides, secrets, blocks] = &self.shelves;
        match kind {
            DocumentKind::Spec => spec,
            DocumentKind::Endpoints => endpoints,
            DocumentKind::Overrides => overrides,
            DocumentKind::Secrets => secrets,
            DocumentKind::Blocks => blocks,
        }
    }

    fn lock(&self, kind: DocumentKind) -> MutexGuard<'_, History> {
        let shelf = self.shelf(kind);
        debug_assert_eq!(shelf.kind, kind);
        // A history is replaced whole after the store has it, so one left by a panic is still true.
        shelf.history.lock()
    }

    /// The history, to be changed. A change that failed as far as was known may have come down all the same: then what the disk
    /// has is the truth, as it will be after a restart.
    fn lock_to_change(&self, kind: DocumentKind) -> Result<MutexGuard<'_, History>, StoreError> {
        let mut history = self.lock(kind);
        let shelf = self.shelf(kind);
        if shelf.is_doubtful.load(Ordering::Relaxed) {
            let found = Shelf::load(&*self.store, kind)?;
            *history = found.history.into_inner();
            shelf.newest.send_replace(found.newest.borrow().clone());
            shelf.lost.send_replace(found.lost.borrow().clone());
            *shelf.lengths.lock() = found.lengths.into_inner();
            shelf.is_doubtful.store(false, Ordering::Relaxed);
            self.changed.notify_one();
        }
        Ok(history)
    }

    /// The highest term ever seen.
    pub fn highest_term(&self) -> Result<Term, StoreError> {
        self.store.highest_term()
    }

    /// Makes `term` the highest ever seen, durably, unless a higher one is; returns the highest.
    pub fn raise_term(&self, term: Term) -> Result<Term, StoreError> {
        self.store.raise_term(term)
    }

    /// As [`Documents::raise_term`], for a term that somebody else names. One that cannot be true changes nothing.
    pub fn learn_term(&self, term: Term) -> Result<Term, StoreError> {
        let known = self.highest_term()?;
        if is_far_above(term, known) {
            tracing::warn!(%term, %known, "ignoring an implausibly high term");
            return Ok(known);
        }
        self.raise_term(term)
    }
}

/// How long a failure to write is taken to last when nothing was tried since: longer than any pause of the repair.
const LASTS: Duration = Duration::from_secs(60);

/// A disk that has taken so long over one document hangs.
const HANGS: Duration = Duration::from_secs(3);

/// How much a disk writes in a second at least.
const BYTES_PER_SECOND: usize = 16 * 1024 * 1024;

/// How long a disk may take over the texts that `change` has beside a body, which may have megabytes.
fn time_of(change: &Change) -> Duration {
    let put = change.put.iter();
    let bytes: usize = put.map(|document| document.texts().bytes()).sum();
    Duration::from_secs(u64::try_from(bytes / BYTES_PER_SECOND).unwrap_or_default())
}

/// When a document could last not be written down, and why; nothing since one was.
#[derive(Debug, Default)]
struct Trouble {
    last: Mutex<Option<(Instant, String)>>,
    /// Since when each document that is being written has been waited for.
    waiting: Mutex<Vec<Instant>>,
}

impl Trouble {
    /// One is about to be written at `now`.
    fn begin(&self, now: Instant) {
        let mut waiting = self.waiting.lock();
        waiting.push(now);
    }

    /// What became at `now` of writing the one that was begun at `begun`.
    fn note(&self, written: &Result<(), StoreError>, begun: Instant, now: Instant) {
        let mut waiting = self.waiting.lock();
        if let Some(at) = waiting.iter().position(|since| *since == begun) {
            waiting.remove(at);
        }
        drop(waiting);
        let failure = written.as_ref().err();
        *self.last.lock() = failure.map(|error| (now, error.to_string()));
    }

    /// Why they cannot be, as far as is known at `now`.
    fn recent(&self, now: Instant) -> Option<String> {
        let waiting = self.waiting.lock();
        let mut waiting = waiting.iter();
        if waiting.any(|since| now.saturating_duration_since(*since) > HANGS) {
            return Some(hanging::REASON.to_owned());
        }
        let last = self.last.lock();
        let (at, reason) = last.as_ref()?;
        (now.saturating_duration_since(*at) < LASTS).then(|| reason.clone())
    }
}

#[cfg(test)]
mod tests;
