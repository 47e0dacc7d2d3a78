//! What a node answers its peers about documents: the rules behind the calls of `exchange`, without the wire.
//!
//! Each answer is one step that nothing comes between: what is promised holds for what is stored.

use std::sync::Arc;

use hafleet_model::{Digest, Document, DocumentKind, NodeId, Origin, Stamp, Term};

use crate::documents::{AdoptError, Documents, Outcome, is_another};
use crate::store::StoreError;
use crate::terms::is_far_above;

/// Why a node does not do what a peer asks.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// It has promised another leader not to: who wants to write here has to claim a term above this one.
    #[error("this node has already seen term {0}")]
    LaterTerm(Term),
    /// It does not hold that revision.
    #[error("revision not found on this node")]
    NotFound,
    /// It takes nothing yet.
    #[error("{}", AdoptError::NotVetted)]
    NotVetted,
    /// What it knows may be outdated.
    #[error("this agent stalled and is refreshing its view of the fleet")]
    Stalled,
    /// What came makes no sense.
    #[error("{0}")]
    Invalid(String),
    /// The disk refused.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Who does not know yet whom the fleet has thrown out promises nothing either.
fn vetted(documents: &Documents) -> Result<(), Refusal> {
    match documents.revocation_check().is_over() {
        true => Ok(()),
        false => Err(Refusal::NotVetted),
    }
}

/// Promises `leader` not to store for another one of `term`, nor for one of an earlier term, and says what is the newest of
/// each document.
///
/// # Errors
/// When another leader of that term or one of a later was promised that before, or the promise cannot be made durable.
pub fn heads(
    documents: &Documents,
    leader: &NodeId,
    term: Term,
) -> Result<Vec<(DocumentKind, Stamp)>, Refusal> {
    vetted(documents)?;
    check_term(documents, term)?;
    let heads = documents.promised((leader, term), || documents.heads())?;
    heads.map_err(Refusal::LaterTerm)
}

/// Who hands out a revision.
#[derive(Debug, Clone, Copy)]
pub struct Leader<'l> {
    /// The node.
    pub id: &'l NodeId,
    /// The term in which it leads.
    pub term: Term,
    /// The identity of its fleet, if it has one.
    pub origin: Option<Origin>,
}

/// Stores what `leader` has written. What is of another fleet becomes a conflict.
///
/// # Errors
/// When another leader of that term or one of a later was promised not to, the revision is impossible, or the disk refuses.
pub fn store(
    documents: &Documents,
    leader: Leader<'_>,
    document: Document,
    ancestry: &[Stamp],
) -> Result<Outcome, Refusal> {
    vetted(documents)?;
    let Leader { id, term, origin } = leader;
    if document.revision().term > term {
        return Err(Refusal::Invalid(
            "the revision's term is higher than its leader's term".to_owned(),
        ));
    }
    check_term(documents, term)?;
    let (kind, stamp) = (document.kind(), document.stamp());
    let adopted = documents.promised((id, term), || {
        match is_another(documents.named_origin(), origin) {
            true => documents.keep_of_another_fleet(document),
            false => documents.adopt(document, ancestry, false),
        }
    })?;
    let outcome = adopted
        .map_err(Refusal::LaterTerm)?
        .map_err(|error| match error {
            AdoptError::Store(error) => Refusal::Store(error),
            other => Refusal::Invalid(other.to_string()),
        })?;
    tracing::debug!(%kind, %stamp, %term, ?outcome, "received a pushed revision");
    Ok(outcome)
}

/// Refuses a term that nobody can have come to: a promise would hold for ever.
fn check_term(documents: &Documents, term: Term) -> Result<(), Refusal> {
    let known = documents.highest_term()?;
    match is_far_above(term, known) {
        true => Err(Refusal::Invalid(format!(
            "term {term} is implausibly high; the highest term known to this node is {known}"
        ))),
        false => Ok(()),
    }
}

/// The revision `stamp`, be it in the history or in conflict, or the newest, with what comes before it in the history. What is in
/// the history is this fleet's, also what it took from another one before it had an identity.
///
/// # Errors
/// When it is not held, or the disk refuses.
pub fn fetch(
    documents: &Documents,
    kind: DocumentKind,
    stamp: Option<Stamp>,
) -> Result<(Document, Vec<Stamp>), Refusal> {
    // Before the history is looked at: it is emptied before it becomes another fleet's.
    let own = documents.origin();
    let found = match stamp {
        Some(stamp) => documents.stamped(kind, stamp)?,
        None => documents.newest(kind).map(|document| (*document).clone()),
    };
    let document = found.ok_or(Refusal::NotFound)?;
    let document = match own.filter(|_| documents.is_in_history(kind, document.stamp())) {
        Some(own) => document.of_fleet(own),
        None => document,
    };
    let ancestry = documents.ancestry(kind, document.stamp());
    Ok((document, ancestry))
}

/// The text of that digest, which revisions have beside their bodies.
///
/// # Errors
/// When it is not held, or the disk refuses.
pub fn text(documents: &Documents, digest: Digest) -> Result<Arc<str>, Refusal> {
    documents.text(digest)?.ok_or(Refusal::NotFound)
}

/// The revisions of `kind` that are kept as conflicts.
pub fn conflicts(documents: &Documents, kind: DocumentKind) -> Vec<Stamp> {
    let conflicts = documents.conflicts(kind);
    conflicts
        .iter()
        .map(|conflict| conflict.header.stamp)
        .collect()
}
