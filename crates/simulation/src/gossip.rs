//! A model of chitchat. It spreads the real facts and heartbeats, and its failure detector takes as long as chitchat's
//! was measured to take (4.5 to 7 s with phi 8 and a 1 s interval).

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_cluster::machines::{Facts, GossipNode, GossipState};

use crate::flaw::Keeping;
use crate::packet::Entry;
use crate::plan::Millis;

/// How long a node may go without a heartbeat before its peers start to query each other about it.
const QUIET: Millis = 2_000;

/// One node's gossip state.
#[derive(Debug)]
pub(crate) struct Gossip {
    me: usize,
    generation: u64,
    own: Entry,
    /// How long a peer may go without a heartbeat before it is considered dead.
    detection: Millis,
    others: BTreeMap<(usize, u64), Known>,
}

#[derive(Debug)]
struct Known {
    entry: Entry,
    /// When the heartbeat counter last increased. The first value received does not count, because it may be stale.
    last_beat: Option<Millis>,
}

#[derive(Debug, Default)]
pub(crate) struct Merged {
    /// Whether anything other than heartbeat counters changed.
    pub(crate) is_news: bool,
    /// A generation of the local node that is newer than the running one.
    pub(crate) later_run: Option<u64>,
}

impl Gossip {
    pub(crate) fn new(local_index: usize, generation: u64, facts: Facts, detection_timeout: Millis) -> Self {
        let local_entry = Entry {
            node: local_index,
            generation,
            version: 0,
            heartbeat: 0,
            facts: Arc::new(facts),
        };
        Self {
            me: local_index,
            generation,
            own: local_entry,
            detection: detection_timeout,
            others: BTreeMap::new(),
        }
    }

    /// Replaces the local node's facts and returns whether they changed.
    pub(crate) fn publish(&mut self, facts: Facts) -> bool {
        if *self.own.facts == facts {
            return false;
        }
        self.own.version += 1;
        self.own.facts = Arc::new(facts);
        true
    }

    pub(crate) fn said(&self) -> Facts {
        Facts::clone(&self.own.facts)
    }

    pub(crate) fn beat(&mut self) {
        self.own.heartbeat += 1;
    }

    /// Returns the entries of all known nodes, including the local one.
    pub(crate) fn entries(&self) -> Vec<Entry> {
        let peer_entries = self.others.values().map(|peer| peer.entry.clone());
        peer_entries.chain([self.own.clone()]).collect()
    }

    pub(crate) fn merge(&mut self, entries: &[Entry], now: Millis) -> Merged {
        let mut outcome = Merged::default();
        for entry in entries {
            if entry.node == self.me {
                if entry.generation > self.generation {
                    outcome.later_run = Some(entry.generation);
                }
                continue;
            }
            match self.others.get_mut(&(entry.node, entry.generation)) {
                None => {
                    let peer = Known {
                        entry: entry.clone(),
                        last_beat: None,
                    };
                    self.others.insert((entry.node, entry.generation), peer);
                    outcome.is_news = true;
                }
                Some(peer) => {
                    if entry.heartbeat > peer.entry.heartbeat {
                        outcome.is_news |= peer.last_beat.is_none();
                        peer.entry.heartbeat = entry.heartbeat;
                        peer.last_beat = Some(now);
                    }
                    if entry.version > peer.entry.version {
                        peer.entry.version = entry.version;
                        peer.entry.facts = Arc::clone(&entry.facts);
                        outcome.is_news = true;
                    }
                }
            }
        }
        outcome
    }

    /// Returns the indices of all known peers.
    pub(crate) fn peers(&self) -> Vec<usize> {
        let mut peers: Vec<_> = self.others.keys().map(|(node, _)| *node).collect();
        peers.dedup();
        peers
    }

    fn has_beaten(peer: &Known, window: Millis, now: Millis) -> bool {
        peer
            .last_beat
            .is_some_and(|last| now.saturating_sub(last) < window)
    }

    pub(crate) fn heard(&self, now: Millis, injector: Keeping) -> GossipState {
        let mut state = GossipState::default();
        let mut previous_node = None;
        // The map is sorted by node and then by generation, oldest first.
        for peer in self.others.values() {
            let is_oldest = previous_node.replace(peer.entry.node) != Some(peer.entry.node);
            if !injector.believes(is_oldest) {
                continue;
            }
            state.add(GossipNode {
                facts: injector.facts(&peer.entry.facts),
                is_alive: Self::has_beaten(peer, self.detection, now),
                is_beating: Self::has_beaten(peer, QUIET, now),
                is_fading: false,
            });
        }
        state
    }
}
