//! Converts the state of chitchat, the gossip library, into a [`GossipState`] snapshot.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{Chitchat, ChitchatId, NodeState};
use hafleet_model::NodeId;

use crate::clock;
use crate::facts::{self, Facts};
use crate::heartbeats::HeartbeatMonitor;
use crate::roster::{GossipNode, GossipState};
use crate::view::LinkState;

/// A caching reader of chitchat's state.
///
/// In a large fleet, most messages are only heartbeats. The reader therefore parses a node's key-value pairs into
/// [`Facts`] only when their version changes.
#[derive(Debug)]
pub(crate) struct GossipReader {
    heartbeats: HeartbeatMonitor,
    parsed: HashMap<ChitchatId, ParsedFacts>,
    last_fingerprint: u64,
    gone: BTreeSet<(NodeId, u64)>,
}

#[derive(Debug)]
struct ParsedFacts {
    version: u64,
    /// `None` if the node's state was invalid at this version.
    facts: Option<Arc<Facts>>,
}

impl GossipReader {
    pub(crate) fn new(interval: Duration) -> Self {
        Self {
            heartbeats: HeartbeatMonitor::new(interval),
            parsed: HashMap::new(),
            last_fingerprint: 0,
            gone: BTreeSet::new(),
        }
    }

    /// Records the heartbeats that have arrived. If neither this method nor [`GossipReader::read`] is called for a
    /// gossip interval, the reader assumes that this node was paused, and restarts the peers' heartbeat timers.
    pub(crate) fn record_heartbeats(&mut self, chitchat: &Chitchat) {
        self.heartbeats.update(chitchat, clock::now());
    }

    /// Returns whether anything other than heartbeats has changed since the last [`GossipReader::read`].
    pub(crate) fn has_changes(&self, chitchat: &Chitchat) -> bool {
        fingerprint(chitchat) != self.last_fingerprint
    }

    /// Returns the ID and generation of each node that a live peer reported as unreachable at the last read.
    pub(crate) fn gone(&self) -> &BTreeSet<(NodeId, u64)> {
        &self.gone
    }

    /// Takes a snapshot of chitchat's state. `unreachable` holds the addresses that do not respond to this node, and
    /// `link_to` returns the state of this node's connection to an address, if it tests one.
    pub(crate) fn read<'a>(
        &mut self,
        chitchat: &Chitchat,
        local_id: &NodeId,
        unreachable: &HashSet<SocketAddr>,
        link_to: impl Fn(SocketAddr) -> Option<&'a LinkState>,
    ) -> GossipState {
        let now = clock::now();
        self.heartbeats.update(chitchat, now);
        let live: HashSet<&ChitchatId> = chitchat.live_nodes().collect();
        let expiring: HashSet<&ChitchatId> = chitchat.scheduled_for_deletion_nodes().collect();
        let mut snapshot = GossipState::default();
        self.gone.clear();
        for (id, state) in chitchat.node_states() {
            if *id.node_id == *local_id.as_str() {
                continue;
            }
            let Some(facts) = self.parse_facts_cached(id, state) else {
                continue;
            };
            if live.contains(id) {
                let gone = facts
                    .gone
                    .iter()
                    .map(|(id, generation)| (id.clone(), *generation));
                self.gone.extend(gone);
            }
            let link = link_to(id.gossip_advertise_addr);
            let is_link_broken = matches!(
                link,
                Some(LinkState::Refused { .. } | LinkState::Unreachable { .. })
            );
            let is_alive = match link.is_some() {
                true => live.contains(id) && !self.heartbeats.is_dead(id, unreachable, now),
                false => self
                    .heartbeats
                    .is_alive_without_link(id, live.contains(id), now),
            };
            snapshot.add(GossipNode {
                is_alive,
                has_recent_heartbeat: self.heartbeats.has_recent_heartbeat(id, now),
                may_have_exited: self.heartbeats.may_have_exited(id, is_link_broken),
                is_expiring: expiring.contains(id),
                facts,
            });
        }
        // Remove departed nodes from the cache. chitchat's map includes this node, but the cache does not. A cache that
        // is as large as the map must therefore contain a departed node.
        if self.parsed.len() >= chitchat.node_states().len() {
            let states = chitchat.node_states();
            self.parsed.retain(|id, _| states.contains_key(id));
        }
        self.last_fingerprint = fingerprint(chitchat);
        snapshot
    }

    fn parse_facts_cached(&mut self, id: &ChitchatId, state: &NodeState) -> Option<Arc<Facts>> {
        let version = state.max_version();
        if let Some(cached) = self.parsed.get(id)
            && cached.version == version
        {
            return cached.facts.clone();
        }
        let facts = facts::from_gossip(
            &id.node_id,
            id.generation_id,
            id.gossip_advertise_addr,
            state.key_values(),
        );
        // Parsing is expected to fail for a new node whose heartbeat has arrived before its key-value pairs.
        let facts = facts.inspect_err(
            |error| tracing::trace!(node = ?id, %error, "gossip state is not a valid report"),
        );
        let facts = facts.ok().map(Arc::new);
        let cached = ParsedFacts {
            version,
            facts: facts.clone(),
        };
        self.parsed.insert(id.clone(), cached);
        facts
    }
}

/// Returns a hash of every node's identity, version and liveness.
fn fingerprint(chitchat: &Chitchat) -> u64 {
    let mut hasher = DefaultHasher::new();
    for (id, state) in chitchat.node_states() {
        (id.generation_id, &id.node_id, state.max_version()).hash(&mut hasher);
    }
    // chitchat lists these nodes in no fixed order. Summing their hashes makes the order irrelevant.
    let hash_id = |id: &ChitchatId| {
        let mut id_hasher = DefaultHasher::new();
        (id.generation_id, &id.node_id).hash(&mut id_hasher);
        id_hasher.finish()
    };
    let live = chitchat.live_nodes().map(hash_id);
    let expiring = chitchat.scheduled_for_deletion_nodes().map(hash_id);
    let live_sum = live.fold(0, u64::wrapping_add);
    let expiring_sum = expiring.fold(0, u64::wrapping_add);
    (live_sum, expiring_sum).hash(&mut hasher);
    hasher.finish()
}
