//! The state machine of one write. Each [`WriteStep`] names the next action and the method that takes its result.
//!
//! Before its first write in a term, the leader *prepares* the term. It asks a quorum for their newest revisions (their
//! *heads*), and for their promises to reject other leaders of the same or earlier terms. If a peer's head is newer
//! than the leader's, the leader fetches that head. It also fetches newer overrides, because they list the voters, and
//! prepares the term again whenever those change. The leader then appends its own revision to the history.
//! It pushes that revision to the peers together with its *ancestry*, the IDs of the preceding revisions.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_model::voters::{StoreId, Voters};
use hafleet_model::{
    Attachments, Document, DocumentKind, FleetId, Header, NodeId, Revision, RevisionId, Term,
};

use super::{ReplicationStatus, WriteError, WriteReceipt, WriteRequest};
use crate::absent_node::AbsentNode;
use crate::documents::Documents;
use crate::exchange::client::{PeerCallError, PushOutcome};
use crate::leadership::Role;
use crate::limits::{MAX_ATTACHMENTS, MAX_BODY_LEN, MAX_COMMENT_LEN};
use crate::repair::RepairError;
use crate::store::StoreError;
use crate::terms::is_far_above;
use crate::view::View;

/// The number of ancestor IDs in the first push. A peer that is further behind requests the full ancestry.
const SHORT_ANCESTRY_LEN: usize = 16;

#[derive(Debug)]
pub enum WriteStep {
    /// Request these peers' heads and promises for [`PendingWrite::term`], then call [`PendingWrite::on_heads`].
    RequestHeads { peers: Vec<NodeId> },
    /// Fetch and adopt this peer's newest revision of `kind`, then call [`PendingWrite::on_fetched`].
    Fetch { from: NodeId, kind: DocumentKind },
    /// Call [`PendingWrite::append`], send the result to each live peer with a [`Push`], then call
    /// [`PendingWrite::finish`].
    Append,
    /// Fail the write. Nothing was stored.
    Reject {
        error: WriteError,
        /// A term that a peer reported, and that is later than this node's term. The caller must record it. This node
        /// then claims a new term above it, and the peers accept this node's writes again.
        later_term: Option<Term>,
    },
}

/// A node's head of each document.
pub type Heads = Vec<(DocumentKind, RevisionId)>;

/// `Ok` also means that the peer has promised the term.
pub type HeadsResponse = Result<Heads, PeerCallError>;

/// The term and the voters under which a leader acts.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Mandate {
    pub term: Term,
    pub voters: Arc<Voters>,
}

impl Mandate {
    pub fn of(view: &View) -> Self {
        Self {
            term: view.leadership.term,
            voters: Arc::clone(&view.voting.roll.voters),
        }
    }

    /// Returns whether preparing this mandate has also prepared `other`. Promises from both lists include the new one's.
    fn covers(&self, other: &Self) -> bool {
        let is_finished = || self.voters.finished().as_ref() == Some(&*other.voters);
        self.term == other.term && (self.voters == other.voters || is_finished())
    }
}

/// Returns `view` with the voters in `documents`, which may have changed since the last refresh.
pub fn with_stored_voters(view: &Arc<View>, documents: &Documents) -> Arc<View> {
    let (mut view, roll) = (Arc::clone(view), documents.roll());
    if roll != view.voting.roll {
        Arc::make_mut(&mut view).voting.roll = roll;
    }
    view
}

/// Returns the store ID that a request to `peer` must carry. The response counts as a vote of that store, although the
/// peer may have been replaced since `view`.
pub fn expected_store(view: &View, peer: &NodeId) -> Option<StoreId> {
    view.member(peer)?.report.store_id
}

/// A write in progress. The caller must serialize the writes of each document.
#[derive(Debug)]
pub struct PendingWrite {
    local_id: NodeId,
    request: WriteRequest,
    term: Term,
    skips_quorum: bool,
    /// This node's view of the members and the leader at the start of the write.
    view: Arc<View>,
    now_ms: i64,
}

impl PendingWrite {
    /// Starts a write at the Unix time `now_ms`. `prepared` is the last mandate that this node has prepared for this
    /// document, if any.
    ///
    /// # Errors
    /// Fails if the request is too large, this node is not the leader, or the write needs a quorum and there is none.
    pub fn begin(
        local_id: &NodeId,
        request: WriteRequest,
        view: &Arc<View>,
        prepared: Option<&Mandate>,
        now_ms: i64,
    ) -> Result<(Self, WriteStep), WriteError> {
        check_size(&request)?;
        let term = leader_term(view)?;
        // `is_observed` is true only for the endpoints. They need no quorum, because discovery repeats a lost write.
        let skips_quorum = request.force || request.kind.is_observed();
        if !skips_quorum && !view.has_quorum() {
            return Err(no_quorum_error(view, now_ms));
        }
        let step = if prepared.is_some_and(|prepared| prepared.covers(&Mandate::of(view))) {
            WriteStep::Append
        } else {
            WriteStep::RequestHeads {
                peers: live_peers(view),
            }
        };
        let write = Self {
            local_id: local_id.clone(),
            request,
            term,
            skips_quorum,
            view: Arc::clone(view),
            now_ms,
        };
        Ok((write, step))
    }

    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the view from which the write computes its quorum.
    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Returns the mandate that counts as prepared once this write reaches [`WriteStep::Append`]. Later writes under
    /// that mandate skip [`WriteStep::RequestHeads`].
    ///
    /// A write prepares the term if it needs a quorum. So does any write of the endpoints, although the endpoints never
    /// need a quorum. A forced write of another document does not, because it may have missed a committed revision.
    pub fn prepared(&self) -> Option<Mandate> {
        (self.needs_quorum() || self.kind().is_observed()).then(|| Mandate::of(&self.view))
    }

    pub(super) fn needs_quorum(&self) -> bool {
        !self.skips_quorum
    }

    pub fn kind(&self) -> DocumentKind {
        self.request.kind
    }

    /// Decides the next step from the responses to [`WriteStep::RequestHeads`], ignoring other fleets' revisions.
    pub fn on_heads(
        &self,
        documents: &Documents,
        responses: &[(NodeId, HeadsResponse)],
    ) -> WriteStep {
        let later_terms = responses
            .iter()
            .filter_map(|(_, response)| response.as_ref().err().and_then(later_term_of))
            // A response with an implausible term counts as no response.
            .filter(|later_term| !is_far_above(*later_term, self.term));
        if let Some(later_term) = later_terms.max() {
            return WriteStep::Reject {
                error: WriteError::Superseded,
                later_term: Some(later_term),
            };
        }
        let responders = responses.iter().filter(|(_, response)| response.is_ok());
        let responders: Vec<_> = responders
            .map(|(id, _)| id)
            .chain([&self.local_id])
            .collect();
        if !self.view.forms_quorum(responders.iter().copied()) && !self.skips_quorum {
            return reject(self.too_few_responses(&responders, responses));
        }
        let voters = self.needs_quorum().then_some(DocumentKind::Overrides);
        let fetch = voters.into_iter().chain([self.kind()]).find_map(|kind| {
            let from = holder_of_newer_head(&self.view, self.term, kind, documents, responses)?;
            let from = from.clone();
            Some(WriteStep::Fetch { from, kind })
        });
        fetch.unwrap_or(WriteStep::Append)
    }

    /// Decides the next step from the result of [`WriteStep::Fetch`]. A failed fetch is reported as `Superseded`,
    /// because this node cannot write until it has the peer's newer revision.
    pub fn on_fetched(&self, kind: DocumentKind, result: Result<(), RepairError>) -> WriteStep {
        match result {
            Ok(()) if kind == self.kind() => WriteStep::Append,
            Ok(()) => WriteStep::RequestHeads {
                peers: live_peers(&self.view),
            },
            Err(RepairError::Store(error)) => reject(WriteError::Store(error)),
            Err(error) => {
                tracing::warn!(%kind, %error, "failed to fetch the newest revision before writing");
                reject(WriteError::Superseded)
            }
        }
    }

    /// Appends the new revision to the local history.
    ///
    /// This node may have lost its leadership since the write started. `still_leads` checks that, and is called under
    /// the document's lock. `entropy` is a random number, which is used only if this write generates the fleet ID.
    ///
    /// # Errors
    /// Fails if the term or the voters were superseded, the precondition does not hold, or the store fails.
    pub fn append(
        &self,
        documents: &Documents,
        entropy: u128,
        still_leads: impl FnOnce(Term) -> bool,
    ) -> Result<Arc<Document>, WriteError> {
        let fleet_id = documents.effective_fleet_id().or_else(|| {
            self.can_generate_fleet_id()
                .then(|| FleetId::generate(self.view.member_count(), entropy))
        });
        let append = || {
            documents.append(self.kind(), |newest| {
                if !still_leads(self.term)
                    || (self.needs_quorum()
                        && self.view.voting.roll.voters != documents.roll().voters)
                    || newest.is_some_and(|newest| newest.revision.term > self.term)
                {
                    return Err(WriteError::Superseded);
                }
                self.build_revision(newest, fleet_id)
            })
        };
        // This node counts towards the quorum, so it must promise the term too. The promise fails if this node has
        // promised to another leader since the write started.
        match documents.with_promise((&self.local_id, self.term), append)? {
            Ok(appended) => appended,
            Err(later_term) => {
                // If this node remains the leader, it will claim a term above `later_term`.
                documents.raise_term(later_term)?;
                Err(WriteError::Superseded)
            }
        }
    }

    /// Returns whether this write may generate the fleet ID. Only a spec write may do so, and it must not be forced.
    /// The ID has to reach a quorum, so that a later leader finds the ID and does not generate another.
    fn can_generate_fleet_id(&self) -> bool {
        let is_spec = self.kind() == DocumentKind::Spec;
        is_spec && !self.request.force && self.view.can_generate_fleet_id()
    }

    fn build_revision(
        &self,
        newest: Option<RevisionId>,
        fleet_id: Option<FleetId>,
    ) -> Result<Document, WriteError> {
        let request = &self.request;
        let current = newest.map(|newest| newest.revision);
        if !request.expect.accepts(newest) {
            return Err(WriteError::PreconditionFailed {
                kind: request.kind,
                expected: request.expect,
                found: current,
            });
        }
        let sequence = current
            .map_or(0, |current| current.sequence)
            .saturating_add(1);
        let revision = Revision::new(self.term, sequence);
        let document = Document::from_body(Arc::clone(&request.body), |digest| Header {
            kind: request.kind,
            id: RevisionId { revision, digest },
            parent: newest,
            author: request.author.clone(),
            comment: request.comment.clone(),
            written_at_ms: self.now_ms,
            fleet_id,
            attachments: request
                .attachments
                .iter()
                .map(|(digest, _)| digest)
                .collect(),
        });
        Ok(document.with_attachments(&request.attachments))
    }

    /// Returns the receipt of the write. `acknowledged_by` lists the peers that acknowledged `document`.
    pub fn finish(&self, document: &Document, acknowledged_by: Vec<NodeId>) -> WriteReceipt {
        let mut stored_by = acknowledged_by;
        stored_by.push(self.local_id.clone());
        stored_by.sort();
        WriteReceipt {
            header: document.header().clone(),
            committed: self.view.forms_quorum(&stored_by),
            known_members: self.view.known_count(),
            stored_by,
        }
    }

    /// Adopts the fleet ID of the written spec as this node's fleet ID, and persists it. This happens only if a quorum
    /// has stored the spec, the write was not forced, and this node has no fleet ID yet.
    ///
    /// # Errors
    /// Fails if the store cannot be written. The next spec write retries.
    pub fn commit_fleet_id(
        &self,
        documents: &Documents,
        receipt: &WriteReceipt,
    ) -> Result<(), StoreError> {
        let Header { kind, fleet_id, .. } = receipt.header;
        let is_committed_spec =
            receipt.committed && kind == DocumentKind::Spec && !self.request.force;
        let Some(fleet_id) = fleet_id else {
            return Ok(());
        };
        if !is_committed_spec || documents.fleet_id().is_some() {
            return Ok(());
        }
        tracing::info!(origin = %fleet_id, "a quorum has stored the fleet identity");
        documents.set_fleet_id(Some(fleet_id))
    }

    /// Builds the error for a write in which too few peers responded, although enough appeared live.
    fn too_few_responses(
        &self,
        responders: &[&NodeId],
        responses: &[(NodeId, HeadsResponse)],
    ) -> WriteError {
        let mut missing = self.view.absent(self.now_ms);
        for id in live_peers(&self.view) {
            let response = responses.iter().find(|(peer, _)| *peer == id);
            let reason = match response {
                Some((_, Ok(_))) => continue,
                Some((_, Err(error))) => error.to_string(),
                None => "not connected".to_owned(),
            };
            missing.push(AbsentNode {
                name: id.to_string(),
                reason,
                last_seen_ago: None,
            });
        }
        WriteError::NoQuorum {
            live: responders
                .iter()
                .filter(|id| {
                    self.view
                        .member(id)
                        .is_some_and(|member| self.view.votes(member))
                })
                .count(),
            known: self.view.known_count(),
            missing,
        }
    }
}

/// The push of one revision to one peer. The first attempt sends only the newest ancestor IDs. If the peer is further
/// behind, a second attempt sends the full ancestry.
#[derive(Debug, Clone)]
pub struct Push {
    ancestry: Arc<[RevisionId]>,
    sends_full_ancestry: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushStatus {
    Stored,
    /// Push again with the updated [`Push::ancestry`].
    Retry,
    /// The peer is temporarily unable to store the revision, for example during startup.
    Unavailable,
    /// The peer is not known to have stored the revision.
    NotStored {
        /// A later term that the peer reported, which the caller must record.
        later_term: Option<Term>,
    },
}

impl Push {
    /// Creates a push. `ancestry` is ordered newest first.
    pub fn new(ancestry: Arc<[RevisionId]>) -> Self {
        let sends_full_ancestry = ancestry.len() <= SHORT_ANCESTRY_LEN;
        Self {
            ancestry,
            sends_full_ancestry,
        }
    }

    pub fn ancestry(&self) -> &[RevisionId] {
        match self.sends_full_ancestry {
            true => &self.ancestry,
            false => self.ancestry.get(..SHORT_ANCESTRY_LEN).unwrap_or_default(),
        }
    }

    pub fn on_response(&mut self, response: &Result<PushOutcome, PeerCallError>) -> PushStatus {
        match response {
            Ok(PushOutcome::Stored) => PushStatus::Stored,
            Ok(PushOutcome::NeedsAncestry) if !self.sends_full_ancestry => {
                self.sends_full_ancestry = true;
                PushStatus::Retry
            }
            Ok(PushOutcome::NeedsAncestry | PushOutcome::Rejected) => {
                PushStatus::NotStored { later_term: None }
            }
            Err(PeerCallError::Unavailable(_)) => PushStatus::Unavailable,
            Err(error) => PushStatus::NotStored {
                later_term: later_term_of(error),
            },
        }
    }
}

/// Returns a revision's replication status. `receipt` is this leader's last write of the document, and `head_holders`
/// are the nodes that report the revision as their head.
///
/// The revision is committed if a quorum acknowledged it, or if no node can have a higher one. That requires it to be the
/// head of every member, and not to predate a removal, because the removed node may return.
pub fn replication_status(
    view: &View,
    revision_id: RevisionId,
    receipt: Option<&WriteReceipt>,
    head_holders: &BTreeSet<NodeId>,
) -> ReplicationStatus {
    let receipt = receipt.filter(|receipt| receipt.header.id == revision_id);
    let acknowledged = receipt.iter().flat_map(|receipt| &receipt.stored_by);
    let acknowledged = acknowledged.filter(|id| view.member(id).is_some());
    let nodes: BTreeSet<_> = acknowledged.chain(head_holders).cloned().collect();
    let last_removal = view.voting.roll.last_removal;
    let predates_removal =
        last_removal.is_some_and(|removal| revision_id.revision.term < removal.revision.term);
    ReplicationStatus {
        nodes: nodes.into_iter().collect(),
        known_members: view.known_count(),
        is_committed: receipt.is_some_and(|receipt| receipt.committed)
            || (!predates_removal && view.includes_all_members(head_holders)),
    }
}

/// Returns the peer with the highest head of `kind` in `responses`, if that head is newer than the local one. Ignores
/// the heads of other fleets, and heads whose term is implausibly far above `term`.
pub(crate) fn holder_of_newer_head<'r>(
    view: &View,
    term: Term,
    kind: DocumentKind,
    documents: &Documents,
    responses: &'r [(NodeId, HeadsResponse)],
) -> Option<&'r NodeId> {
    let fleet_id = documents.effective_fleet_id();
    let is_foreign = |id: &NodeId| {
        let member = view.member(id);
        member.is_some_and(|member| view.is_foreign(fleet_id, member))
    };
    let same_fleet = responses.iter().filter(|(id, _)| !is_foreign(id));
    let mut highest_head: Option<(RevisionId, &NodeId)> = None;
    for (peer, response) in same_fleet {
        let Ok(heads) = response else {
            continue;
        };
        for &(head_kind, head) in heads {
            let is_usable = head_kind == kind
                && !is_far_above(head.revision.term, term)
                && !documents.is_foreign_conflict(kind, head);
            if is_usable {
                highest_head = highest_head.max(Some((head, peer)));
            }
        }
    }
    let (highest, holder) = highest_head?;
    let local_head = documents.newest(kind).map(|newest| newest.revision_id());
    local_head
        .is_none_or(|local_head| local_head < highest)
        .then_some(holder)
}

pub fn live_peers(view: &View) -> Vec<NodeId> {
    let peers = view.live_peers();
    peers.map(|member| member.report.id.clone()).collect()
}

fn reject(error: WriteError) -> WriteStep {
    WriteStep::Reject {
        error,
        later_term: None,
    }
}

fn no_quorum_error(view: &View, now_ms: i64) -> WriteError {
    let (live, known) = view.quorum_counts();
    WriteError::NoQuorum {
        live,
        known,
        missing: view.absent(now_ms),
    }
}

fn leader_term(view: &View) -> Result<Term, WriteError> {
    let reason = match &view.leadership.role {
        Role::Leader(term) => return Ok(*term),
        Role::Follower(id, term) => format!("{id} is the leader of term {term}"),
        Role::Undecided { reason } => (*reason).to_owned(),
        Role::Unfit { reason } => {
            format!("there is no leader, and this node is ineligible: {reason}")
        }
    };
    let leader = view.leader().map(|(id, address)| (id.clone(), address));
    Err(WriteError::NotLeader { leader, reason })
}

fn later_term_of(error: &PeerCallError) -> Option<Term> {
    match error {
        PeerCallError::LaterTerm(term) => Some(*term),
        _ => None,
    }
}

fn check_size(request: &WriteRequest) -> Result<(), WriteError> {
    let sizes = [
        ("body", request.body.len(), MAX_BODY_LEN),
        ("author", request.author.len(), MAX_COMMENT_LEN),
        ("comment", request.comment.len(), MAX_COMMENT_LEN),
        (
            "total content of the attached files",
            request.attachments.total_bytes(),
            Attachments::MAX_BYTES,
        ),
    ];
    let file_count = request.attachments.iter().count();
    if file_count > MAX_ATTACHMENTS {
        return Err(WriteError::TooManyAttachments(file_count));
    }
    match sizes.into_iter().find(|(_, len, limit)| len > limit) {
        Some((what, len, limit)) => Err(WriteError::TooLarge { what, len, limit }),
        None => Ok(()),
    }
}

#[cfg(test)]
#[path = "rules_tests.rs"]
mod tests;
