//! The [`Storage`] trait, through which the cluster's state machines persist their state. Agents use [`Store`].
//!
//! Every implementation must meet one contract: a successful call is durable, a failed or interrupted call is atomic,
//! and terms and generations only increase. The simulation has an in-memory implementation that loses unsynced data in
//! a crash. The same tests run against that implementation and against [`Store`].

use std::collections::BTreeMap;
use std::fmt::Debug;

use hafleet_model::voters::StoreId;
use hafleet_model::{Digest, DocumentKind, FleetId, NodeId, RevisionId, Term};

use crate::store::{Conflict, HistoryRecord, KnownMember, Store, StoreChange, StoreError};

/// Runs `work` on the blocking thread pool. Returns `None` if the runtime is shutting down or `work` panics. A panic is
/// not ignored: the agent's panic hook stops the agent.
///
/// The callers bound the number of concurrent calls. At most, they run one write and one repair per document, one term
/// change, and one call for each request from a peer. HTTP/2 limits the number of concurrent requests from peers.
pub(crate) async fn offload<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    #[expect(clippy::disallowed_methods, reason = "bounded, see above")]
    let task = tokio::task::spawn_blocking(work);
    task.await.ok()
}

/// A node's progress towards membership. A node that is no longer `New` is *established*.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Establishment {
    #[default]
    New,
    /// The node has founded a fleet, but its quorums must still include most of its seeds.
    Founding,
    /// A leader has admitted the node, or its founding is confirmed.
    Confirmed,
}

/// A node's durable state: its term, generation, documents and member list.
///
/// Every method may block on an fsync, and fails if the storage cannot be read or written.
pub trait Storage: Debug + Send + Sync + 'static {
    /// Returns a name for error messages, such as the file's path.
    fn name(&self) -> String;

    /// Starts a new run of the agent, and returns its generation: `max(now_ms, previous generation + 1)`.
    ///
    /// Also records that the storage belongs to `node`. Fails if the storage belongs to another node.
    fn begin_generation(&self, node: &NodeId, now_ms: i64) -> Result<u64, StoreError>;

    /// Ensures that the next run's generation exceeds `generation`.
    fn raise_generation(&self, generation: u64) -> Result<(), StoreError>;

    /// Returns the store's ID, which the first run assigns. Returns `None` if 0.5.0 has used the store since.
    fn store_id(&self) -> Result<Option<StoreId>, StoreError>;

    /// Makes the ID valid again, or generates the first. The ID never changes, because a list that this node has not
    /// stored yet may name it.
    fn assign_store_id(&self) -> Result<StoreId, StoreError>;

    fn establishment(&self) -> Result<Establishment, StoreError>;

    fn set_establishment(&self, establishment: Establishment) -> Result<(), StoreError>;

    fn highest_term(&self) -> Result<Term, StoreError>;

    /// Raises the highest seen term to `term`, and returns the resulting highest term.
    fn raise_term(&self, term: Term) -> Result<Term, StoreError>;

    /// Promises to accept writes in `term` only from `leader`, and to reject writes from all earlier terms.
    ///
    /// Returns `term` on success. This node refuses to promise if it has seen a later term, or has promised `term` to
    /// another leader. The result is then a higher term, which `leader` must exceed in its next attempt.
    fn promise(&self, term: Term, leader: &NodeId) -> Result<Term, StoreError>;

    /// Returns the fleet ID, if a quorum is known to have stored it.
    fn fleet_id(&self) -> Result<Option<FleetId>, StoreError>;

    fn set_fleet_id(&self, fleet_id: Option<FleetId>) -> Result<(), StoreError>;

    /// Returns the history of `kind`, oldest first.
    fn history(&self, kind: DocumentKind) -> Result<Vec<HistoryRecord>, StoreError>;

    /// Returns the body (the document's text) of a revision in the history or the conflicts.
    fn body(
        &self,
        kind: DocumentKind,
        revision_id: RevisionId,
    ) -> Result<Option<String>, StoreError>;

    /// Returns the length in bytes of each stored body of `kind`, including conflicts.
    fn body_lengths(&self, kind: DocumentKind) -> Result<BTreeMap<RevisionId, usize>, StoreError>;

    /// Returns the content of a file that a spec refers to. The default implementation stores no files.
    fn attachment(&self, _digest: Digest) -> Result<Option<String>, StoreError> {
        Ok(None)
    }

    /// Returns the length in bytes of each attached file.
    fn attachment_lengths(&self) -> Result<BTreeMap<Digest, usize>, StoreError> {
        Ok(BTreeMap::new())
    }

    /// Releases the disk space of deleted data to the file system. The default implementation does nothing.
    fn reclaim(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns the conflicts of `kind`, lowest revision first.
    fn conflicts(&self, kind: DocumentKind) -> Result<Vec<Conflict>, StoreError>;

    fn apply(&self, kind: DocumentKind, change: &StoreChange) -> Result<(), StoreError>;

    /// Erases the bodies of `kind` that match `should_erase`, leaving no trace on disk. The body of `newest` is always
    /// kept. Returns the number of erased bodies. The default implementation has no disk and does nothing.
    fn erase_bodies(
        &self,
        _kind: DocumentKind,
        _newest: RevisionId,
        _should_erase: fn(&str) -> bool,
    ) -> Result<usize, StoreError> {
        Ok(0)
    }

    fn members(&self) -> Result<Vec<KnownMember>, StoreError>;

    /// Stores the `updated` members and deletes those whose node IDs are in `expired`.
    fn update_members(&self, updated: &[KnownMember], expired: &[String])
    -> Result<(), StoreError>;
}

/// A node's persisted voting state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Promises {
    pub highest_term: Term,
    /// The term and leader of the most recent promise.
    pub last_promise: Option<(Term, NodeId)>,
}

impl Promises {
    /// Checks a request to promise `term` to `leader` against the earlier promises. Returns:
    ///
    /// - `None` if the promise is new. The caller must persist it.
    /// - `Some(term)` if the same promise was already made.
    /// - `Some(higher_term)` if this node refuses to promise. `leader` must exceed that term in its next attempt.
    pub fn check(&self, term: Term, leader: &NodeId) -> Option<Term> {
        if self.highest_term > term {
            return Some(self.highest_term);
        }
        match &self.last_promise {
            Some((promised, promised_to)) if *promised == term && promised_to == leader => {
                Some(term)
            }
            // Refuse, because the term is already promised to another leader. Returning `promised` could look like
            // success, because `promised` may equal `term`. Therefore return the term after `promised`.
            Some((promised, _)) if *promised >= term => Some(promised.next()),
            _ => None,
        }
    }
}

// `Self::method` resolves to the inherent method of `Store` with the same name, so these calls do not recurse.
impl Storage for Store {
    fn name(&self) -> String {
        self.path().display().to_string()
    }

    fn begin_generation(&self, node: &NodeId, now_ms: i64) -> Result<u64, StoreError> {
        Self::begin_generation(self, node, now_ms)
    }

    fn raise_generation(&self, generation: u64) -> Result<(), StoreError> {
        Self::raise_generation(self, generation)
    }

    fn store_id(&self) -> Result<Option<StoreId>, StoreError> {
        Self::store_id(self)
    }

    fn assign_store_id(&self) -> Result<StoreId, StoreError> {
        Self::assign_store_id(self)
    }

    fn establishment(&self) -> Result<Establishment, StoreError> {
        Self::establishment(self)
    }

    fn set_establishment(&self, establishment: Establishment) -> Result<(), StoreError> {
        Self::set_establishment(self, establishment)
    }

    fn highest_term(&self) -> Result<Term, StoreError> {
        Self::highest_term(self)
    }

    fn raise_term(&self, term: Term) -> Result<Term, StoreError> {
        Self::raise_term(self, term)
    }

    fn promise(&self, term: Term, leader: &NodeId) -> Result<Term, StoreError> {
        Self::promise(self, term, leader)
    }

    fn fleet_id(&self) -> Result<Option<FleetId>, StoreError> {
        Self::fleet_id(self)
    }

    fn set_fleet_id(&self, fleet_id: Option<FleetId>) -> Result<(), StoreError> {
        Self::set_fleet_id(self, fleet_id)
    }

    fn history(&self, kind: DocumentKind) -> Result<Vec<HistoryRecord>, StoreError> {
        Self::history(self, kind)
    }

    fn body(
        &self,
        kind: DocumentKind,
        revision_id: RevisionId,
    ) -> Result<Option<String>, StoreError> {
        Self::body(self, kind, revision_id)
    }

    fn body_lengths(&self, kind: DocumentKind) -> Result<BTreeMap<RevisionId, usize>, StoreError> {
        Self::body_lengths(self, kind)
    }

    fn attachment(&self, digest: Digest) -> Result<Option<String>, StoreError> {
        Self::attachment(self, digest)
    }

    fn attachment_lengths(&self) -> Result<BTreeMap<Digest, usize>, StoreError> {
        Self::attachment_lengths(self)
    }

    fn reclaim(&self) -> Result<(), StoreError> {
        self.rewrite()
    }

    fn conflicts(&self, kind: DocumentKind) -> Result<Vec<Conflict>, StoreError> {
        Self::conflicts(self, kind)
    }

    fn apply(&self, kind: DocumentKind, change: &StoreChange) -> Result<(), StoreError> {
        Self::apply(self, kind, change)
    }

    fn erase_bodies(
        &self,
        kind: DocumentKind,
        newest: RevisionId,
        should_erase: fn(&str) -> bool,
    ) -> Result<usize, StoreError> {
        let erased = Self::erase_bodies(self, kind, newest, should_erase)?;
        // Freed pages keep their contents until the file is rewritten.
        if erased > 0 {
            self.rewrite()?;
        }
        Ok(erased)
    }

    fn members(&self) -> Result<Vec<KnownMember>, StoreError> {
        Self::members(self)
    }

    fn update_members(
        &self,
        updated: &[KnownMember],
        expired: &[String],
    ) -> Result<(), StoreError> {
        Self::update_members(self, updated, expired)
    }
}
