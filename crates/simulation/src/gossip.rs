//! A model of chitchat, the gossip library. It spreads heartbeats and each node's gossiped state, using the production
//! type [`Facts`]. Detecting a failure takes 4.5 to 7 s. That range was measured for chitchat's phi accrual failure
//! detector, with a threshold of 8 and a gossip interval of 1 s.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_cluster::machines::{Facts, GossipNode, GossipState};

use crate::flaw::FlawInjector;
use crate::packet::GossipEntry;
use crate::plan::Millis;

/// If a node sends no heartbeat for this long, its peers start to ask each other whether they can still reach it.
const SUSPICION_TIMEOUT: Millis = 2_000;

#[derive(Debug)]
pub(crate) struct Gossip {
    local_index: usize,
    generation: u64,
    local_entry: GossipEntry,
    /// How long a peer may go without a heartbeat before it is considered dead.
    detection_timeout: Millis,
    /// Keyed by node index and generation.
    peers: BTreeMap<(usize, u64), PeerState>,
}

#[derive(Debug)]
struct PeerState {
    entry: GossipEntry,
    /// When the heartbeat counter last increased. The first value received does not count, because it may be stale.
    last_heartbeat: Option<Millis>,
}

#[derive(Debug, Default)]
pub(crate) struct MergeOutcome {
    /// Whether a peer is new, has new facts, or now counts as alive because its heartbeat increased for the first time.
    pub(crate) has_changes: bool,
    /// Set if the merged entries contain a newer generation of the local node than the one that is running.
    pub(crate) newer_generation: Option<u64>,
}

impl Gossip {
    pub(crate) fn new(
        local_index: usize,
        generation: u64,
        facts: Facts,
        detection_timeout: Millis,
    ) -> Self {
        let local_entry = GossipEntry {
            node: local_index,
            generation,
            version: 0,
            heartbeat: 0,
            facts: Arc::new(facts),
        };
        Self {
            local_index,
            generation,
            local_entry,
            detection_timeout,
            peers: BTreeMap::new(),
        }
    }

    /// Replaces the local node's facts and returns whether they changed.
    pub(crate) fn publish(&mut self, facts: Facts) -> bool {
        if *self.local_entry.facts == facts {
            return false;
        }
        self.local_entry.version += 1;
        self.local_entry.facts = Arc::new(facts);
        true
    }

    pub(crate) fn local_facts(&self) -> Facts {
        Facts::clone(&self.local_entry.facts)
    }

    pub(crate) fn increment_heartbeat(&mut self) {
        self.local_entry.heartbeat += 1;
    }

    pub(crate) fn entries(&self) -> Vec<GossipEntry> {
        let peer_entries = self.peers.values().map(|peer| peer.entry.clone());
        peer_entries.chain([self.local_entry.clone()]).collect()
    }

    pub(crate) fn merge(&mut self, entries: &[GossipEntry], now: Millis) -> MergeOutcome {
        let mut outcome = MergeOutcome::default();
        for entry in entries {
            if entry.node == self.local_index {
                if entry.generation > self.generation {
                    outcome.newer_generation = Some(entry.generation);
                }
                continue;
            }
            match self.peers.get_mut(&(entry.node, entry.generation)) {
                None => {
                    let peer = PeerState {
                        entry: entry.clone(),
                        last_heartbeat: None,
                    };
                    self.peers.insert((entry.node, entry.generation), peer);
                    outcome.has_changes = true;
                }
                Some(peer) => {
                    if entry.heartbeat > peer.entry.heartbeat {
                        outcome.has_changes |= peer.last_heartbeat.is_none();
                        peer.entry.heartbeat = entry.heartbeat;
                        peer.last_heartbeat = Some(now);
                    }
                    if entry.version > peer.entry.version {
                        peer.entry.version = entry.version;
                        peer.entry.facts = Arc::clone(&entry.facts);
                        outcome.has_changes = true;
                    }
                }
            }
        }
        outcome
    }

    pub(crate) fn peer_indices(&self) -> Vec<usize> {
        let mut peers: Vec<_> = self.peers.keys().map(|(node, _)| *node).collect();
        peers.dedup();
        peers
    }

    fn has_heartbeat_within(peer: &PeerState, window: Millis, now: Millis) -> bool {
        peer.last_heartbeat
            .is_some_and(|last| now.saturating_sub(last) < window)
    }

    /// Returns the local node's view of its peers. `injector` may add a deliberate bug, to test the simulation.
    pub(crate) fn snapshot(&self, now: Millis, injector: FlawInjector) -> GossipState {
        let mut state = GossipState::default();
        let mut previous_node = None;
        // The map is sorted by node and then by generation, oldest first.
        for peer in self.peers.values() {
            let is_oldest_generation = previous_node != Some(peer.entry.node);
            previous_node = Some(peer.entry.node);
            if !injector.accepts_generation(is_oldest_generation) {
                continue;
            }
            state.add(GossipNode {
                facts: injector.facts(&peer.entry.facts),
                is_alive: Self::has_heartbeat_within(peer, self.detection_timeout, now),
                has_recent_heartbeat: Self::has_heartbeat_within(peer, SUSPICION_TIMEOUT, now),
                may_have_exited: false,
                is_expiring: false,
            });
        }
        state
    }
}
