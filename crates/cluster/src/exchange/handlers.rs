//! Transport-independent handlers for the peer protocol's document RPCs.
//!
//! Each handler is atomic: no other request can intervene between a promise and the read or write that depends on it.

use std::sync::Arc;

use hafleet_model::voters::StoreId;
use hafleet_model::{Digest, Document, DocumentKind, FleetId, NodeId, RevisionId, Term};

use crate::documents::{AdoptError, AdoptOutcome, Documents, fleet_ids_differ};
use crate::store::StoreError;
use crate::terms::is_far_above;
use crate::view::View;

/// The reason why a node rejects a peer's request.
#[derive(Debug, thiserror::Error)]
pub enum HandlerError {
    /// This node has already promised the term, or a later term, to another leader. The caller must claim a term above
    /// the one in this error.
    #[error("this node has already seen term {0}")]
    LaterTerm(Term),
    #[error("revision not found on this node")]
    NotFound,
    #[error("{}", AdoptError::RevocationCheckPending)]
    RevocationCheckPending,
    #[error("this agent stalled and is refreshing its view of the fleet")]
    Stalled,
    #[error("the leader's fleet identity differs from the majority's")]
    ForeignLeader,
    #[error("this node has another store than the leader expects")]
    OtherStore,
    /// The request is malformed or implausible.
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Rejects the request until this node has fetched the revocation lists, because the caller might be revoked.
fn require_revocation_check(documents: &Documents) -> Result<(), HandlerError> {
    match documents.revocation_check().is_finished() {
        true => Ok(()),
        false => Err(HandlerError::RevocationCheckPending),
    }
}

/// Rejects a request for a promise or a push that was meant for an earlier store of this node.
///
/// # Errors
/// Fails for such a request.
pub fn check_store(documents: &Documents, expected: Option<StoreId>) -> Result<(), HandlerError> {
    match expected.is_none() || expected == documents.store_id() {
        true => Ok(()),
        false => Err(HandlerError::OtherStore),
    }
}

/// Promises `leader` that this node will reject terms below `term`. Returns the ID of each document's newest revision.
///
/// # Errors
/// Fails if this term or a later one was promised to another leader, or if the promise cannot be persisted.
pub fn heads(
    documents: &Documents,
    leader: &NodeId,
    term: Term,
) -> Result<Vec<(DocumentKind, RevisionId)>, HandlerError> {
    require_revocation_check(documents)?;
    check_term(documents, term)?;
    let heads = documents.with_promise((leader, term), || documents.heads())?;
    heads.map_err(HandlerError::LaterTerm)
}

/// The leader that pushes a revision.
#[derive(Debug, Clone, Copy)]
pub struct Leader<'l> {
    pub id: &'l NodeId,
    pub term: Term,
    pub fleet_id: Option<FleetId>,
}

/// Rejects a leader that appears to belong to another fleet, while this node has no fleet ID that [`store`] could compare.
///
/// # Errors
/// Fails for such a leader. The view may be outdated, so the caller must not keep the revision as a conflict.
pub fn check_leader(
    documents: &Documents,
    view: &View,
    leader: &NodeId,
) -> Result<(), HandlerError> {
    let is_foreign = |member| view.is_foreign(None, member);
    match documents.effective_fleet_id().is_none() && view.member(leader).is_some_and(is_foreign) {
        true => Err(HandlerError::ForeignLeader),
        false => Ok(()),
    }
}

/// Stores a revision pushed by `leader`. A revision from another fleet becomes a conflict.
///
/// # Errors
/// Fails if this term or a later one was promised to another leader, if the revision is invalid, or if the store fails.
pub fn store(
    documents: &Documents,
    leader: Leader<'_>,
    document: Document,
    ancestry: &[RevisionId],
) -> Result<AdoptOutcome, HandlerError> {
    require_revocation_check(documents)?;
    let Leader { id, term, fleet_id } = leader;
    if document.revision().term > term {
        return Err(HandlerError::Invalid(
            "the revision's term is higher than its leader's term".to_owned(),
        ));
    }
    check_term(documents, term)?;
    let (kind, revision_id) = (document.kind(), document.revision_id());
    // `ancestry` may list only the most recent ancestors. If it is too short to show whether the revision descends from
    // the local history, `adopt` asks for more ancestors instead of turning local revisions into conflicts.
    let is_longest_available_ancestry = false;
    let adopted = documents.with_promise((id, term), || {
        match fleet_ids_differ(documents.effective_fleet_id(), fleet_id) {
            true => documents.store_foreign(document),
            false => documents.adopt(document, ancestry, is_longest_available_ancestry),
        }
    })?;
    let outcome = adopted
        .map_err(HandlerError::LaterTerm)?
        .map_err(|error| match error {
            AdoptError::Store(error) => HandlerError::Store(error),
            other => HandlerError::Invalid(other.to_string()),
        })?;
    tracing::debug!(%kind, stamp = %revision_id, %term, ?outcome, "received a pushed revision");
    Ok(outcome)
}

/// Rejects an implausibly high term, because a promise for it could never be undone.
fn check_term(documents: &Documents, term: Term) -> Result<(), HandlerError> {
    let known = documents.highest_term()?;
    match is_far_above(term, known) {
        true => Err(HandlerError::Invalid(format!(
            "term {term} is implausibly high; the highest term known to this node is {known}"
        ))),
        false => Ok(()),
    }
}

/// Returns a revision from the history or the conflicts, and the IDs of its ancestors. A `revision_id` of `None`
/// selects the newest revision.
///
/// A revision from the history is returned with this node's fleet ID. Its stored fleet ID can differ, because a node
/// accepts revisions from any fleet until its own fleet has an ID. A conflict is returned with its stored fleet ID.
///
/// # Errors
/// Fails if the revision is not stored, or if the store fails.
pub fn fetch(
    documents: &Documents,
    kind: DocumentKind,
    revision_id: Option<RevisionId>,
) -> Result<(Document, Vec<RevisionId>), HandlerError> {
    // Read the fleet ID before the revision. A node that switches fleets first clears its history and then changes its
    // fleet ID. If this read sees the new ID, the old fleet's revisions are already gone and cannot be given that ID.
    let local_fleet_id = documents.fleet_id();
    let stored = match revision_id {
        Some(revision_id) => documents.revision_by_id(kind, revision_id)?,
        None => documents.newest(kind).map(|document| (*document).clone()),
    };
    let document = stored.ok_or(HandlerError::NotFound)?;
    let document = match local_fleet_id {
        Some(fleet_id) if documents.is_in_history(kind, document.revision_id()) => {
            document.with_fleet_id(fleet_id)
        }
        _ => document,
    };
    let ancestry = documents.ancestry(kind, document.revision_id());
    Ok((document, ancestry))
}

/// Returns the content of an attached file, by its digest.
///
/// # Errors
/// Fails if the file is not stored, or if the store fails.
pub fn attachment(documents: &Documents, digest: Digest) -> Result<Arc<str>, HandlerError> {
    documents.attachment(digest)?.ok_or(HandlerError::NotFound)
}

pub fn conflicts(documents: &Documents, kind: DocumentKind) -> Vec<RevisionId> {
    let conflicts = documents.conflicts(kind);
    conflicts
        .iter()
        .map(|conflict| conflict.header.id)
        .collect()
}
