//! The repair state machine, which decides what to fetch, from which peers, and when to retry.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use hafleet_kit::Backoff;
use hafleet_model::{Document, DocumentKind, NodeId, Stamp};

use super::RepairError;
use crate::documents::{AdoptError, Documents, Outcome};
use crate::exchange::client::AskError;
use crate::view::{View, held_by_peers};
use crate::write::rules::live_peers;

const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// The caller's next action for a document.
#[derive(Debug)]
pub enum Next {
    /// Perform this fetch, then call [`RepairState::on_fetch_finished`].
    Fetch(Fetch),
    /// Wait until the view changes or the duration elapses.
    Wait(Option<Duration>),
}

/// An attempt to fetch one revision from a list of peers in turn. The result is "not found" only if every peer responds
/// with that.
#[derive(Debug)]
pub struct Fetch {
    kind: DocumentKind,
    stamp: Stamp,
    holders: VecDeque<NodeId>,
    failure: Option<RepairError>,
    is_backfill: bool,
}

impl Fetch {
    pub fn kind(&self) -> DocumentKind {
        self.kind
    }

    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// Returns a connection to the next peer for which `connect` succeeds. After `None`, [`RevisionFetch::into_error`]
    /// gives the result.
    ///
    /// A peer without a connection counts as a failure, because it may have the revision.
    pub fn next_holder<W>(&mut self, connect: impl Fn(&NodeId) -> Option<W>) -> Option<W> {
        while let Some(holder) = self.holders.pop_front() {
            match connect(&holder) {
                Some(connection) => return Some(connection),
                None => self.failed(RepairError::NoHolder),
            }
        }
        None
    }

    /// Records the current peer's failure, keeping the most informative error.
    pub fn failed(&mut self, error: RepairError) {
        let is_superseded = |failure: &RepairError| says(failure) <= says(&error);
        if self.failure.as_ref().is_none_or(is_superseded) {
            self.failure = Some(error);
        }
    }

    /// Returns the most informative error.
    pub fn failure(self) -> RepairError {
        self.failure.unwrap_or(RepairError::NoHolder)
    }
}

/// Ranks an error by how informative it is. "Not found" ranks lowest, because it says nothing about the other peers.
fn says(failure: &RepairError) -> u8 {
    match failure {
        RepairError::Ask(AskError::NotFound) => 0,
        RepairError::NoHolder => 1,
        _ => 2,
    }
}

/// The repair progress of one document.
#[derive(Debug)]
pub struct Course {
    kind: DocumentKind,
    /// How long to wait for a push before fetching the revision.
    grace: Duration,
    /// The revision to fetch, and the time when it was first seen.
    wanted: Option<(Stamp, Instant)>,
    /// The earliest retry time after a failure.
    pause: Option<Instant>,
    backoff: Backoff,
    /// A set of peers, and the missing revisions that none of them has any more.
    unobtainable: (Vec<NodeId>, HashSet<Stamp>),
}

impl Course {
    /// Creates the state for `kind`. A push has `grace` to arrive before the revision is fetched, and `interval` is the
    /// caller's polling interval.
    pub fn new(kind: DocumentKind, grace: Duration, interval: Duration) -> Self {
        Self {
            kind,
            grace,
            wanted: None,
            pause: None,
            backoff: Backoff::new(interval * 2, LONGEST_PAUSE),
            unobtainable: (Vec::new(), HashSet::new()),
        }
    }

    /// Returns the next action.
    pub fn next(&mut self, view: &View, documents: &Documents, now: Instant) -> Next {
        let retry_at = self.pause;
        let Some((revision_id, holders)) = self.wanted(view, documents) else {
            self.wanted = None;
            if let Some(until) = retry_at.filter(|until| now < *until) {
                return Next::Wait(Some(until - now));
            }
            return self.backfill(view, documents);
        };
        let since = self
            .wanted
            .filter(|(target, _)| *target == revision_id)
            .map_or(now, |(_, since)| since);
        self.wanted = Some((revision_id, since));
        let due = (since + self.grace).max(retry_at.unwrap_or(since));
        if now < due {
            return Next::Wait(Some(due - now));
        }
        Next::Fetch(self.fetch(revision_id, holders, false))
    }

    /// Returns the highest peer revision that is newer than the local head or diverges from it, and the peers that have
    /// it.
    fn wanted(&self, view: &View, documents: &Documents) -> Option<(Stamp, Vec<NodeId>)> {
        let kind = self.kind;
        let local_head = documents.newest(kind).map(|document| document.stamp());
        let held = held_by_peers(view, documents).remove(&kind)?;
        let is_needed = |revision_id: &Stamp| match local_head {
            None => true,
            // A lower digest under the same revision number must be fetched as a conflict, unless the document retains
            // no conflicts.
            Some(local_head) if local_head.revision == revision_id.revision && local_head > *revision_id => {
                !kind.is_observed() && !documents.is_conflict(kind, *revision_id)
            }
            Some(local_head) => *revision_id > local_head,
        };
        held.into_iter().rev().find(|(revision_id, _)| is_needed(revision_id))
    }

    /// Returns a fetch for the newest revision of which only the ID is known.
    fn backfill(&mut self, view: &View, documents: &Documents) -> Next {
        let holders = live_peers(view);
        if self.unobtainable.0 != holders {
            self.unobtainable = (holders.clone(), HashSet::new());
        }
        let mut missing = documents.missing(self.kind).unwrap_or_default();
        missing.retain(|revision_id| !self.unobtainable.1.contains(revision_id));
        match missing.pop() {
            Some(newest) if !holders.is_empty() => Next::Fetch(self.fetch(newest, holders, true)),
            _ => {
                self.pause = None;
                self.backoff.reset();
                Next::Wait(None)
            }
        }
    }

    fn fetch(&self, revision_id: Stamp, holders: Vec<NodeId>, is_backfill: bool) -> Fetch {
        Fetch {
            kind: self.kind,
            stamp: revision_id,
            holders: holders.into(),
            failure: None,
            is_backfill,
        }
    }

    /// Records the result of a fetch. `is_fetched` is `false` if all peers failed.
    pub fn ended(&mut self, fetch: Fetch, is_fetched: bool, now: Instant) {
        if is_fetched {
            self.pause = None;
            self.backoff.reset();
            return;
        }
        let (kind, revision_id) = (self.kind, fetch.stamp);
        let is_backfill = fetch.is_backfill;
        let error = fetch.failure();
        if is_backfill && matches!(error, RepairError::Ask(AskError::NotFound)) {
            tracing::info!(%kind, stamp = %revision_id, "no peer has this revision any more");
            self.unobtainable.1.insert(revision_id);
            return;
        }
        let delay = self.backoff.failed();
        self.pause = Some(now + delay);
        tracing::warn!(%kind, %error, pause = ?delay, "failed to catch up; will retry");
    }
}

/// Adopts a fetched revision. `ancestry` must be the peer's full known ancestry.
///
/// # Errors
/// Fails if the revision is invalid or foreign, or if the store fails.
pub fn take_in(
    documents: &Documents,
    document: Document,
    ancestry: &[Stamp],
) -> Result<(), RepairError> {
    let (kind, revision_id) = (document.kind(), document.stamp());
    let outcome = documents
        .adopt(document, ancestry, true)
        .map_err(|error| match error {
            AdoptError::Store(error) => RepairError::Store(error),
            other => RepairError::Adopt(other),
        })?;
    match outcome {
        Outcome::Adopted { lost: 0 } => tracing::info!(%kind, stamp = %revision_id, "caught up"),
        Outcome::Adopted { lost } => {
            tracing::warn!(%kind, stamp = %revision_id, lost, "caught up; local revisions became conflicts");
        }
        Outcome::OtherFleet => return Err(RepairError::OtherFleet),
        outcome => tracing::debug!(%kind, stamp = %revision_id, ?outcome, "fetched"),
    }
    Ok(())
}

#[cfg(test)]
#[path = "rules_tests.rs"]
mod tests;
