//! One node in the model checker's state. It runs the production code on an in-memory disk.
//!
//! Functions return `None` instead of an error. The model then treats the current step as impossible.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_cluster::machines::repair::{RepairAction, RepairState, adopt_fetched};
use hafleet_cluster::machines::{Clock, Documents, Storage, blank_report, handlers};
use hafleet_cluster::{LeadershipStatus, LinkState, Liveness, Member, Role, View};
use hafleet_model::{DocumentKind, NodeId, RevisionId, Term};
use hafleet_simulation::disk::MemoryStorage;

/// The only document that the model writes.
pub(crate) const KIND: DocumentKind = DocumentKind::Spec;
const HISTORY_LIMIT: usize = 100;

/// A node's disk and its volatile leadership state.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    disk: Arc<MemoryStorage>,
    /// A hash of the disk content, for comparing states.
    fingerprint: u64,
    /// `None` unless this node considers itself the leader.
    pub(crate) leader_term: Option<Term>,
    /// Before a leader writes, it collects the *head* (newest revision) of each node in a quorum. This is the term in
    /// which this node has done so.
    pub(crate) prepared_term: Option<Term>,
}

impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        (self.fingerprint, self.leader_term, self.prepared_term)
            == (other.fingerprint, other.leader_term, other.prepared_term)
    }
}

impl Hash for Node {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.fingerprint.hash(hasher);
        self.leader_term.map(|term| term.0).hash(hasher);
        self.prepared_term.map(|term| term.0).hash(hasher);
    }
}

pub(crate) fn id(node: usize) -> Option<NodeId> {
    NodeId::new(format!("n{node}")).ok()
}

pub(crate) fn index_of(id: &NodeId) -> Option<usize> {
    id.as_str().strip_prefix('n')?.parse().ok()
}

fn frozen_clock() -> Clock {
    let now = Instant::now();
    Clock::new(move || now, || 0)
}

fn load(disk: &Arc<MemoryStorage>) -> Option<Documents> {
    let storage = Arc::clone(disk) as Arc<dyn Storage>;
    Documents::load(storage, frozen_clock(), HISTORY_LIMIT, Arc::default()).ok()
}

impl Node {
    pub(crate) fn new() -> Self {
        let mut node = Self {
            disk: Arc::default(),
            fingerprint: 0,
            leader_term: None,
            prepared_term: None,
        };
        node.update_fingerprint();
        node
    }

    /// Returns node `index` with an empty disk, whose store ID is `store`.
    pub(crate) fn started(index: usize, store: i64) -> Option<Self> {
        let mut node = Self::new();
        node.disk.begin_generation(&id(index)?, store).ok()?;
        node.update_fingerprint();
        Some(node)
    }

    fn update_fingerprint(&mut self) {
        let mut hasher = DefaultHasher::new();
        self.disk.dump().hash(&mut hasher);
        self.fingerprint = hasher.finish();
    }

    /// Runs `operation`, which may modify the documents. The disk is copied first, because other model states share it.
    pub(crate) fn update<T>(&mut self, operation: impl FnOnce(&Documents) -> T) -> Option<T> {
        let disk = Arc::new(MemoryStorage::clone(&self.disk));
        let result = operation(&load(&disk)?);
        self.disk = disk;
        self.update_fingerprint();
        Some(result)
    }

    /// Runs `query`, which must not modify the documents.
    pub(crate) fn inspect<T>(&self, query: impl FnOnce(&Documents) -> T) -> Option<T> {
        load(&self.disk).map(|documents| query(&documents))
    }

    pub(crate) fn highest_term(&self) -> Term {
        self.disk.highest_term().unwrap_or_default()
    }

    pub(crate) fn head(&self) -> Option<RevisionId> {
        self.inspect(|documents| documents.newest(KIND).map(|newest| newest.revision_id()))?
    }

    /// Returns the IDs of all stored revisions, in the history or in the conflicts.
    pub(crate) fn stored_revisions(&self) -> BTreeSet<RevisionId> {
        let stored = self.inspect(|documents| {
            let history = documents.history(KIND).unwrap_or_default();
            let history = history.into_iter().map(|header| header.id);
            history
                .chain(handlers::conflicts(documents, KIND))
                .collect()
        });
        stored.unwrap_or_default()
    }

    /// Returns the IDs of the newest revision and its ancestors.
    pub(crate) fn lineage(&self) -> BTreeSet<RevisionId> {
        let lineage = self.inspect(|documents| {
            let head = documents.newest(KIND).map(|newest| newest.revision_id());
            let ancestors = head.map_or_else(Vec::new, |head| documents.ancestry(KIND, head));
            ancestors.into_iter().chain(head).collect()
        });
        lineage.unwrap_or_default()
    }

    /// Runs one repair step, in which this node fetches a revision from `other`. Returns `None` if nothing is fetched.
    ///
    /// The model numbers its nodes: this node is `index`, and `other` is `peer`.
    pub(crate) fn repair(&mut self, index: usize, peer: usize, other: &Self) -> Option<()> {
        let leader_term = None;
        let view = view_of(index, leader_term, [(peer, other.head())])?;
        let push_grace_period = Duration::ZERO;
        let poll_interval = Duration::from_secs(1);
        let mut repair_state = RepairState::new(KIND, push_grace_period, poll_interval);
        let action =
            self.inspect(|documents| repair_state.next(&view, documents, Instant::now()))?;
        let RepairAction::Fetch(mut fetch) = action else {
            return None;
        };

        // `next_holder` selects a peer that has the revision. That peer can only be `other`, so discard the result.
        fetch.next_holder(index_of)?;
        let revision_id = fetch.revision_id();
        let fetched =
            other.inspect(|documents| handlers::fetch(documents, KIND, Some(revision_id)))?;
        let (document, ancestry) = fetched.ok()?;
        self.update(|documents| adopt_fetched(documents, document, &ancestry))?
            .ok()
    }

    /// Copies the conflicts of `other` and returns whether any were new.
    pub(crate) fn copy_conflicts_from(&mut self, other: &Self) -> Option<bool> {
        let revision_ids = other.inspect(|documents| handlers::conflicts(documents, KIND))?;
        let mut has_changed = false;
        for revision_id in revision_ids {
            let is_known = self.inspect(|documents| documents.is_known(KIND, revision_id))?;
            let fetched =
                other.inspect(|documents| handlers::fetch(documents, KIND, Some(revision_id)))?;
            if let (false, Ok((document, _))) = (is_known, fetched) {
                self.update(|documents| documents.adopt_conflict(document))?
                    .ok()?;
                has_changed = true;
            }
        }
        Some(has_changed)
    }
}

fn address(node: usize) -> SocketAddr {
    let last_octet = u8::try_from(node + 1).unwrap_or(u8::MAX);
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, last_octet)), 7400)
}

/// Builds the cluster view of node `index`, with all nodes live. `peers` gives each peer's index and newest revision.
/// `leader_term` is `Some` if node `index` is the leader.
pub(crate) fn view_of(
    index: usize,
    leader_term: Option<Term>,
    peers: impl IntoIterator<Item = (usize, Option<RevisionId>)>,
) -> Option<Arc<View>> {
    let member = |(node, head): (usize, Option<RevisionId>)| {
        let generation = 1;
        let mut report = blank_report(id(node)?, generation, address(node));
        report.stored_revisions = BTreeMap::from_iter(head.map(|revision_id| (KIND, revision_id)));
        Some(Member {
            report: report.into(),
            liveness: Liveness::Live,
            last_seen_ms: 0,
            is_self: node == index,
            link: (node != index).then_some(LinkState::Connected),
            conflict_digests: BTreeMap::new(),
            is_counted: true,
        })
    };
    let members = peers.into_iter().chain([(index, None)]).map(member);
    // The model only distinguishes leaders from non-leaders, so `Undecided` stands for every other role.
    let role = leader_term.map_or(Role::Undecided { reason: "" }, Role::Leader);
    let mut members: Vec<_> = members.collect::<Option<_>>()?;
    members.sort_by(|left, right| left.report.id.cmp(&right.report.id));
    Some(Arc::new(View {
        members,
        unreached_seeds: Vec::new(),
        seed_shortfall: None,
        founding_seeds: Vec::new(),
        voting: hafleet_cluster::Voting::default(),
        foreign_nodes: Vec::new(),
        leadership: LeadershipStatus {
            role,
            leader: leader_term.and(id(index)),
            term: leader_term.unwrap_or_default(),
        },
    }))
}
