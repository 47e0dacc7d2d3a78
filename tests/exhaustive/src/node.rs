//! One node of the model, which runs the production code on an in-memory disk.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_cluster::machines::repair::{Course, Next, take_in};
use hafleet_cluster::machines::{Clock, Documents, Storage, handlers, blank_report};
use hafleet_cluster::{LinkState, Liveness, Member, Role, Standing, View};
use hafleet_model::{DocumentKind, NodeId, Stamp, Term};
use hafleet_simulation::disk::MemoryStorage;

/// The only document that the model writes.
pub(crate) const KIND: DocumentKind = DocumentKind::Spec;
const HISTORY: usize = 100;

/// A node's disk and its volatile leadership state.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    disk: Arc<MemoryStorage>,
    /// A hash of the disk content, for comparing states.
    fingerprint: u64,
    /// The term in which this node leads.
    pub(crate) leads: Option<Term>,
    /// The term for which this node has already collected heads from a quorum.
    pub(crate) ready: Option<Term>,
}

impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        (self.fingerprint, self.leads, self.ready) == (other.fingerprint, other.leads, other.ready)
    }
}

impl Hash for Node {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.fingerprint.hash(hasher);
        self.leads.map(|term| term.0).hash(hasher);
        self.ready.map(|term| term.0).hash(hasher);
    }
}

pub(crate) fn id(node: usize) -> Option<NodeId> {
    NodeId::new(format!("n{node}")).ok()
}

pub(crate) fn index_of(id: &NodeId) -> Option<usize> {
    id.as_str().strip_prefix('n')?.parse().ok()
}

fn clock() -> Clock {
    let now = Instant::now();
    Clock::new(move || now, || 0)
}

fn load(disk: &Arc<MemoryStorage>) -> Option<Documents> {
    let storage = Arc::clone(disk) as Arc<dyn Storage>;
    Documents::load(storage, clock(), HISTORY, Arc::default()).ok()
}

impl Node {
    pub(crate) fn new() -> Self {
        let mut node = Self {
            disk: Arc::default(),
            fingerprint: 0,
            leads: None,
            ready: None,
        };
        node.take_fingerprint();
        node
    }

    fn take_fingerprint(&mut self) {
        let mut hasher = DefaultHasher::new();
        self.disk.content().hash(&mut hasher);
        self.fingerprint = hasher.finish();
    }

    /// Runs `operation` on a copy of the disk and keeps the copy, because other states share the original.
    pub(crate) fn act<T>(&mut self, operation: impl FnOnce(&Documents) -> T) -> Option<T> {
        let disk = Arc::new(MemoryStorage::clone(&self.disk));
        let result = operation(&load(&disk)?);
        self.disk = disk;
        self.take_fingerprint();
        Some(result)
    }

    /// Runs `query`, which must not modify the documents.
    pub(crate) fn look<T>(&self, query: impl FnOnce(&Documents) -> T) -> Option<T> {
        load(&self.disk).map(|documents| query(&documents))
    }

    pub(crate) fn highest_term(&self) -> Term {
        self.disk.highest_term().unwrap_or_default()
    }

    pub(crate) fn head(&self) -> Option<Stamp> {
        self.look(|documents| documents.newest(KIND).map(|newest| newest.stamp()))?
    }

    /// Returns the IDs of all stored revisions, in the history or in the conflicts.
    pub(crate) fn held(&self) -> BTreeSet<Stamp> {
        let stored = self.look(|documents| {
            let history = documents.history(KIND).unwrap_or_default();
            let history = history.into_iter().map(|header| header.stamp);
            history.chain(handlers::conflicts(documents, KIND)).collect()
        });
        stored.unwrap_or_default()
    }

    /// Returns the IDs of the newest revision and its ancestors.
    pub(crate) fn line(&self) -> BTreeSet<Stamp> {
        let lineage = self.look(|documents| {
            let head = documents.newest(KIND).map(|newest| newest.stamp());
            let ancestors = head.map_or_else(Vec::new, |head| documents.ancestry(KIND, head));
            ancestors.into_iter().chain(head).collect()
        });
        lineage.unwrap_or_default()
    }

    /// Fetches one revision from `other`, whose index is `peer`. Returns `None` if there is nothing to repair.
    pub(crate) fn repair(&mut self, index: usize, peer: usize, other: &Self) -> Option<()> {
        let view = fleet(index, None, [(peer, other.head())])?;
        let mut repair_state = Course::new(KIND, Duration::ZERO, Duration::from_secs(1));
        let mut fetch =
            self.look(
                |documents| match repair_state.next(&view, documents, Instant::now()) {
                    Next::Fetch(fetch) => Some(fetch),
                    Next::Wait(_) => None,
                },
            )??;
        fetch.next_holder(index_of)?;
        let revision_id = fetch.stamp();
        let fetched = other.look(|documents| handlers::fetch(documents, KIND, Some(revision_id)))?;
        let (document, ancestry) = fetched.ok()?;
        self.act(|documents| take_in(documents, document, &ancestry))?
            .ok()
    }

    /// Copies the conflicts of `other` and returns whether any were new.
    pub(crate) fn gather(&mut self, other: &Self) -> Option<bool> {
        let revision_ids = other.look(|documents| handlers::conflicts(documents, KIND))?;
        let mut has_changed = false;
        for revision_id in revision_ids {
            let is_known = self.look(|documents| documents.is_known(KIND, revision_id))?;
            let fetched = other.look(|documents| handlers::fetch(documents, KIND, Some(revision_id)))?;
            if let (false, Ok((document, _))) = (is_known, fetched) {
                self.act(|documents| documents.gather(document))?.ok()?;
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

/// Returns the view of node `index`, in which all nodes are live. `peers` gives each peer's index and newest revision.
pub(crate) fn fleet(
    index: usize,
    leader_term: Option<Term>,
    peers: impl IntoIterator<Item = (usize, Option<Stamp>)>,
) -> Option<Arc<View>> {
    let member = |(node, head): (usize, Option<Stamp>)| {
        let mut report = blank_report(id(node)?, 1, address(node));
        report.knows_origins = true;
        report.held = BTreeMap::from_iter(head.map(|revision_id| (KIND, revision_id)));
        Some(Member {
            report: report.into(),
            liveness: Liveness::Live,
            last_seen_ms: 0,
            is_self: node == index,
            link: (node != index).then_some(LinkState::Connected),
            lost: BTreeMap::new(),
            is_counted: true,
        })
    };
    let members = peers.into_iter().chain([(index, None)]).map(member);
    let role = leader_term.map_or(Role::Settling { reason: "" }, Role::Leader);
    Some(Arc::new(View {
        members: members.collect::<Option<_>>()?,
        unmet_seeds: Vec::new(),
        seeds_short: None,
        leadership: Standing {
            role,
            leader: leader_term.and(id(index)),
            term: leader_term.unwrap_or_default(),
        },
    }))
}
