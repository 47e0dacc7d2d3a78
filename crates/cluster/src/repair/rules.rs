//! The state machine that *repairs* a node that has missed the leader's pushes. It decides which revisions to fetch, from
//! which peers, and when to retry.
//!
//! A node first catches up with the newest revision that a peer reports. It then *backfills* its history: it fetches
//! the older revisions of which it knows only the IDs.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use hafleet_kit::Backoff;
use hafleet_model::{Document, DocumentKind, NodeId, RevisionId};

use super::RepairError;
use crate::documents::{AdoptError, AdoptOutcome, Documents};
use crate::exchange::client::PeerCallError;
use crate::view::{LinkState, Member, View, held_by_peers};
use crate::write::rules::live_peers;

const MAX_BACKOFF: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub enum RepairAction {
    /// Perform this fetch, then call [`RepairState::on_fetch_finished`].
    Fetch(RevisionFetch),
    /// Wait until the view changes or the duration, if any, elapses.
    Wait(Option<Duration>),
}

/// An attempt to fetch one revision from its *holders*, the peers that may have it. The holders are tried in order. The
/// attempt fails with "not found" only if every holder responds that it lacks the revision.
#[derive(Debug)]
pub struct RevisionFetch {
    kind: DocumentKind,
    revision_id: RevisionId,
    holders: VecDeque<NodeId>,
    /// The most informative error so far.
    failure: Option<RepairError>,
    purpose: FetchPurpose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FetchPurpose {
    CatchUp,
    Backfill,
}

impl RevisionFetch {
    pub fn kind(&self) -> DocumentKind {
        self.kind
    }

    pub fn revision_id(&self) -> RevisionId {
        self.revision_id
    }

    /// Returns a connection to the next holder, or `None` if no holder is left.
    ///
    /// A holder is skipped if `connect` fails. That does not count as "not found", because the holder may have the
    /// revision.
    pub fn next_holder<W>(&mut self, connect: impl Fn(&NodeId) -> Option<W>) -> Option<W> {
        while let Some(holder) = self.holders.pop_front() {
            match connect(&holder) {
                Some(connection) => return Some(connection),
                None => self.record_failure(RepairError::NoHolder),
            }
        }
        None
    }

    pub fn record_failure(&mut self, error: RepairError) {
        if matches!(error, RepairError::Call(PeerCallError::PushPending)) {
            self.holders.clear();
        }
        let is_at_least_as_informative =
            |previous: &RepairError| error_rank(&error) >= error_rank(previous);
        if self.failure.as_ref().is_none_or(is_at_least_as_informative) {
            self.failure = Some(error);
        }
    }

    pub fn into_error(self) -> RepairError {
        self.failure.unwrap_or(RepairError::NoHolder)
    }
}

/// Ranks an error by how informative it is. "Not found" ranks lowest, so that a fetch reports "not found" only if no
/// holder has failed in another way.
fn error_rank(failure: &RepairError) -> u8 {
    match failure {
        RepairError::Call(PeerCallError::NotFound) => 0,
        RepairError::NoHolder => 1,
        _ => 2,
    }
}

/// The repair progress of one document.
#[derive(Debug)]
pub struct RepairState {
    kind: DocumentKind,
    /// How long to wait for the leader to push a revision before fetching that revision from a peer.
    push_grace_period: Duration,
    target: Option<RepairTarget>,
    /// The end of the backoff after a failed fetch.
    retry_at: Option<Instant>,
    backoff: Backoff,
    /// The revision that the last failed fetch received but could not store.
    unstored: Option<RevisionId>,
    /// The peers that were live at the last backfill.
    backfill_peers: Vec<NodeId>,
    /// The missing revisions that all `backfill_peers` have reported as not found.
    unobtainable: HashSet<RevisionId>,
}

/// The revision that this node must fetch in order to catch up.
#[derive(Debug, Clone, Copy)]
struct RepairTarget {
    revision_id: RevisionId,
    first_seen_at: Instant,
}

impl RepairState {
    pub fn new(kind: DocumentKind, push_grace_period: Duration, poll_interval: Duration) -> Self {
        Self {
            kind,
            push_grace_period,
            target: None,
            retry_at: None,
            backoff: Backoff::new(poll_interval * 2, MAX_BACKOFF),
            unstored: None,
            backfill_peers: Vec::new(),
            unobtainable: HashSet::new(),
        }
    }

    /// Returns the next action: catch up if a peer has a needed revision, and otherwise backfill.
    pub fn next(&mut self, view: &View, documents: &Documents, now: Instant) -> RepairAction {
        let retry_at = self.retry_at;
        let Some((revision_id, holders)) = self.find_target(view, documents) else {
            self.target = None;
            if let Some(until) = retry_at.filter(|until| now < *until) {
                return RepairAction::Wait(Some(until - now));
            }
            return self.backfill(view, documents);
        };

        // The grace period restarts whenever the needed revision changes.
        let first_seen_at = self
            .target
            .filter(|target| target.revision_id == revision_id)
            .map_or(now, |target| target.first_seen_at);
        self.target = Some(RepairTarget {
            revision_id,
            first_seen_at,
        });
        let grace_ends_at = first_seen_at + self.push_grace_period;
        // This node acts even on revisions that it cannot store, so a disk error does not delay the next revision.
        let retry_at = retry_at.filter(|_| self.unstored.is_none_or(|id| id == revision_id));
        let due = retry_at.map_or(grace_ends_at, |retry_at| retry_at.max(grace_ends_at));
        if now < due {
            return RepairAction::Wait(Some(due - now));
        }
        // Ask the leader first, even if its report is late. Only the leader knows whether its push is on the way.
        let leader = view
            .leadership
            .leader
            .as_ref()
            .and_then(|id| view.member(id));
        let leader = leader.filter(|leader| {
            is_connected(leader) && !view.is_foreign(documents.effective_fleet_id(), leader)
        });
        let mut holders = spread(holders, view);
        if let Some(leader) = leader {
            holders.retain(|holder| *holder != leader.report.id);
            holders.insert(0, leader.report.id.clone());
        }
        RepairAction::Fetch(self.new_fetch(revision_id, holders, FetchPurpose::CatchUp))
    }

    /// Returns the highest revision that this node needs, and the peers that have it.
    ///
    /// A revision is needed if it is newer than this node's newest revision (its *head*), or if it lost a tie with the
    /// head and is not yet recorded as a conflict.
    fn find_target(&self, view: &View, documents: &Documents) -> Option<(RevisionId, Vec<NodeId>)> {
        let kind = self.kind;
        let local_head = documents
            .newest(kind)
            .map(|document| document.revision_id());
        let holders_by_revision = held_by_peers(view, documents, kind);
        let is_needed = |revision_id: &RevisionId| match local_head {
            None => true,
            // The peer's revision has the head's term and sequence number, but a lesser digest, so the head wins. Fetch
            // the losing revision once, to record it as a conflict. Skip this for the endpoints document
            // (`is_observed`), which the peer keeps as a conflict once it has caught up.
            Some(local_head)
                if local_head.revision == revision_id.revision && local_head > *revision_id =>
            {
                !kind.is_observed() && !documents.is_conflict(kind, *revision_id)
            }
            Some(local_head) => *revision_id > local_head,
        };
        holders_by_revision
            .into_iter()
            .rev()
            .find(|(revision_id, _)| is_needed(revision_id))
            .map(|(revision_id, holders)| (revision_id, holders.into_iter().cloned().collect()))
    }

    /// Returns the next backfill action. Missing revisions are fetched newest first.
    fn backfill(&mut self, view: &View, documents: &Documents) -> RepairAction {
        let holders = live_peers(view);
        // A newly live peer may have the revisions that the others lacked.
        if self.backfill_peers != holders {
            self.backfill_peers.clone_from(&holders);
            self.unobtainable.clear();
        }
        // If the store cannot be read, skip the backfill until the next call.
        let mut missing = documents.missing(self.kind).unwrap_or_default();
        missing.retain(|revision_id| !self.unobtainable.contains(revision_id));
        match missing.pop() {
            Some(newest) if !holders.is_empty() => RepairAction::Fetch(self.new_fetch(
                newest,
                spread(holders, view),
                FetchPurpose::Backfill,
            )),
            _ => {
                self.retry_at = None;
                self.backoff.reset();
                RepairAction::Wait(None)
            }
        }
    }

    fn new_fetch(
        &self,
        revision_id: RevisionId,
        holders: Vec<NodeId>,
        purpose: FetchPurpose,
    ) -> RevisionFetch {
        RevisionFetch {
            kind: self.kind,
            revision_id,
            holders: holders.into(),
            failure: None,
            purpose,
        }
    }

    /// Records the result of a fetch. `is_fetched` is `false` if all peers failed.
    pub fn on_fetch_finished(&mut self, fetch: RevisionFetch, is_fetched: bool, now: Instant) {
        if is_fetched {
            self.retry_at = None;
            self.backoff.reset();
            return;
        }
        let (kind, revision_id) = (self.kind, fetch.revision_id);
        let is_backfill = fetch.purpose == FetchPurpose::Backfill;
        let error = fetch.into_error();
        if matches!(error, RepairError::Call(PeerCallError::PushPending)) {
            self.unstored = None;
            self.retry_at = Some(now + self.push_grace_period * 2);
            return;
        }
        if is_backfill && matches!(error, RepairError::Call(PeerCallError::NotFound)) {
            tracing::info!(%kind, stamp = %revision_id, "no peer has this revision any more");
            self.unobtainable.insert(revision_id);
            return;
        }
        self.unstored = matches!(error, RepairError::Store(_)).then_some(revision_id);
        let delay = self.backoff.next_delay();
        self.retry_at = Some(now + delay);
        tracing::warn!(%kind, %error, pause = ?delay, "failed to catch up; will retry");
    }
}

/// Orders `holders`, which are sorted by ID, so that different nodes prefer different ones. Connected peers come first.
fn spread(mut holders: Vec<NodeId>, view: &View) -> Vec<NodeId> {
    let local_id = view.local_member().map(|member| &member.report.id);
    holders.sort_by_cached_key(|id| {
        (
            !view.member(id).is_some_and(is_connected),
            Some(id) < local_id,
        )
    });
    holders
}

fn is_connected(member: &Member) -> bool {
    member.link == Some(LinkState::Connected)
}

/// Stores a revision that was fetched from a peer. `ancestry` must list all ancestors that the peer knows of.
///
/// # Errors
/// Fails if the revision is invalid, belongs to another fleet or is only a conflict on the peer, or if the store fails.
pub fn adopt_fetched(
    documents: &Documents,
    document: Document,
    ancestry: &[RevisionId],
) -> Result<(), RepairError> {
    let (kind, revision_id) = (document.kind(), document.revision_id());
    // A peer knows no ancestors of its conflicts. As the head, such a revision would turn the whole history into conflicts.
    let lacks_ancestry = ancestry.is_empty() && document.header().parent.is_some();
    let head = documents.newest(kind).map(|head| head.revision_id());
    if lacks_ancestry && Some(revision_id) > head {
        return Err(PeerCallError::NotFound.into());
    }
    let is_ancestry_final = true;
    let outcome = documents
        .adopt(document, ancestry, is_ancestry_final)
        .map_err(|error| match error {
            AdoptError::Store(error) => RepairError::Store(error),
            other => RepairError::Adopt(other),
        })?;
    match outcome {
        AdoptOutcome::Adopted { lost: 0 } => {
            tracing::info!(%kind, stamp = %revision_id, "caught up");
        }
        AdoptOutcome::Adopted { lost } => {
            tracing::warn!(%kind, stamp = %revision_id, lost, "caught up; local revisions became conflicts");
        }
        AdoptOutcome::OtherFleet => return Err(RepairError::OtherFleet),
        outcome => tracing::debug!(%kind, stamp = %revision_id, ?outcome, "fetched"),
    }
    Ok(())
}

#[cfg(test)]
#[path = "rules_tests.rs"]
mod tests;
