//! Delivers packets between nodes and tracks the state of their connections.
//!
//! The code uses three similarly named methods of the simulated network:
//!
//! - `can_connect(a, b)`: the port of `b` is open to `a`, regardless of partitions.
//! - `reaches(a, b)`: no partition drops the packets from `a` to `b`.
//! - `is_connected(a, b)`: `reaches` holds in both directions.

use std::time::Duration;

use hafleet_cluster::LinkState;
use hafleet_cluster::machines::LinkStatus;

use super::{Event, StepResult, TICK, World};
use crate::node::{Effect, SEED_NODES, address, node_id};
use crate::packet::Packet;
use crate::plan::Millis;

const PEERS_PER_GOSSIP_ROUND: usize = 3;
/// The mean time until the keep-alive detects a dead connection.
const KEEP_ALIVE_TIMEOUT: Millis = 3_000;
/// The chance, per tick, that the keep-alive detects a dead connection.
const KEEP_ALIVE_EXPIRY_PERCENT: u64 = 100 * TICK / KEEP_ALIVE_TIMEOUT;

enum PeerCondition {
    Responsive,
    /// The peer's host is reachable but its process is down.
    RefusesConnections,
    /// The peer is partitioned, stalled or behind a closed port.
    Unresponsive,
}

impl World<'_> {
    pub(super) fn send(&mut self, from: usize, to: usize, packet: &Packet) {
        if to >= self.plan.nodes || from == to {
            return;
        }
        let is_up = self.machines[to].process.is_some();
        // Gossip can use a connection that either side has opened. A request needs a connection that the sender opens,
        // and a reply returns on the request's connection.
        let is_open = match packet {
            Packet::Gossip { .. } => {
                self.network.can_connect(from, to) || self.network.can_connect(to, from)
            }
            Packet::Request { .. } => self.network.can_connect(from, to),
            Packet::Reply { .. } => true,
        };
        if !is_open {
            return;
        }
        for delay in self.network.delivery_delays(from, to) {
            match packet {
                // The host of a stopped process refuses the connection.
                Packet::Request { call, .. } if !is_up && self.network.reaches(to, from) => {
                    let round_trip = delay * 2;
                    self.schedule_after(
                        round_trip,
                        Event::ConnectionRefused {
                            node: from,
                            call: *call,
                        },
                    );
                }
                _ => {
                    let packet = packet.clone();
                    self.schedule_after(delay, Event::Deliver { from, to, packet });
                }
            }
        }
    }

    pub(super) fn deliver(&mut self, from: usize, to: usize, packet: Packet) -> StepResult {
        let now = self.now();
        // Record when the two nodes last had two-way contact. A reply proves such contact. The invariant checker uses
        // `last_contact` to decide whether a leader could reach a quorum.
        if matches!(packet, Packet::Reply { .. }) || self.network.is_connected(from, to) {
            self.last_contact[to][from] = now;
        }
        match packet {
            Packet::Gossip { entries, is_reply } => {
                let mut newer_generation = None;
                self.step(to, |process| {
                    let outcome = process.gossip.merge(&entries, now);
                    newer_generation = outcome.newer_generation;
                    if outcome.has_changes {
                        process.effects.push(Effect::Refresh);
                    }
                    if !is_reply {
                        let packet = Packet::Gossip {
                            entries: process.gossip.entries(),
                            is_reply: true,
                        };
                        process.effects.push(Effect::Send { to: from, packet });
                    }
                })?;
                // `newer_generation` is set if the gossip shows that a newer process uses the receiver's node ID.
                match newer_generation {
                    Some(generation) => self.on_newer_generation(to, generation),
                    None => Ok(()),
                }
            }
            Packet::Request { call, request } => {
                self.step(to, |process| process.on_request(from, call, request))
            }
            Packet::Reply { call, reply } => self.step(to, |process| process.on_reply(call, reply)),
        }
    }

    pub(super) fn gossip(&mut self, node: usize) -> StepResult {
        let Some(process) = self.machines[node].process.as_mut() else {
            return Ok(());
        };
        process.gossip.increment_heartbeat();
        let entries = process.gossip.entries();
        // Every node knows the seeds from the start, and learns of the other peers through gossip.
        let mut peers: Vec<_> = (0..self.plan.nodes.min(SEED_NODES))
            .chain(process.gossip.peer_indices())
            .filter(|peer| *peer != node)
            .collect();
        peers.sort_unstable();
        peers.dedup();
        for _ in 0..PEERS_PER_GOSSIP_ROUND.min(peers.len()) {
            let index = self.rng.index(peers.len());
            let to = peers.swap_remove(index);
            let packet = Packet::Gossip {
                entries: entries.clone(),
                is_reply: false,
            };
            self.send(node, to, &packet);
        }
        Ok(())
    }

    /// Updates the links of `node` from the simulated network. A *link* is the node's view of its connection to a peer.
    pub(super) fn update_links(&mut self, node: usize) {
        let now = self.now();
        let started_at = self.started_at;
        let instant = |at: Millis| started_at + Duration::from_millis(at);
        let conditions: Vec<_> = (0..self.plan.nodes)
            .filter(|peer| *peer != node)
            .map(|peer| (peer, self.peer_condition(node, peer)))
            .collect();

        let Some(process) = self.machines[node].process.as_mut() else {
            return;
        };
        for (peer, condition) in conditions {
            let connecting = || LinkStatus::new(LinkState::Connecting, None);
            let link = process
                .links
                .entry(address(peer))
                .or_insert_with(connecting);
            match condition {
                PeerCondition::Responsive => {
                    link.peer = node_id(peer);
                    link.state = LinkState::Connected;
                }
                PeerCondition::RefusesConnections => {
                    let since = match &link.state {
                        LinkState::Refused { since } => *since,
                        _ => instant(now),
                    };
                    link.state = LinkState::Refused { since };
                }
                PeerCondition::Unresponsive => {
                    let keeps_state = match &link.state {
                        LinkState::Unreachable { .. } => true,
                        // A dead connection looks healthy until its keep-alive times out, on a random tick.
                        LinkState::Connected => self.rng.chance(100 - KEEP_ALIVE_EXPIRY_PERCENT),
                        _ => false,
                    };
                    if !keeps_state {
                        link.state = LinkState::Unreachable {
                            since: instant(now),
                            reason: "no response".to_owned(),
                            rejected_by: None,
                        };
                    }
                }
            }
        }
    }

    fn peer_condition(&self, node: usize, peer: usize) -> PeerCondition {
        let machine = &self.machines[peer];
        if !self.network.is_connected(node, peer) || !self.network.can_connect(node, peer) {
            return PeerCondition::Unresponsive;
        }
        if machine.process.is_none() {
            return PeerCondition::RefusesConnections;
        }
        if machine.stalled_until > self.now() {
            return PeerCondition::Unresponsive;
        }
        PeerCondition::Responsive
    }
}
