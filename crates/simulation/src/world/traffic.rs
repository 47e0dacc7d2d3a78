//! Delivers packets between nodes and tracks the state of their connections.

use std::time::Duration;

use hafleet_cluster::LinkState;
use hafleet_cluster::machines::LinkStatus;

use super::{Event, Step, TICK, World};
use crate::node::{Effect, address, node_id};
use crate::packet::Packet;
use crate::plan::Millis;

/// The number of peers per gossip round.
const FAN_OUT: usize = 3;
/// The mean time until the keep-alive detects a dead connection.
const KEEP_ALIVE: Millis = 3_000;

impl World<'_> {
    pub(super) fn send(&mut self, from: usize, to: usize, packet: &Packet) {
        if to >= self.plan.nodes || from == to {
            return;
        }
        let is_up = self.machines[to].run.is_some();
        // Gossip and replies use a connection opened by either side, but a request needs an outbound connection.
        let is_open = match packet {
            Packet::Gossip { .. } => self.network.opens(from, to) || self.network.opens(to, from),
            Packet::Request { .. } => self.network.opens(from, to),
            Packet::Reply { .. } => true,
        };
        if !is_open {
            return;
        }
        for delay in self.network.deliveries(from, to) {
            match packet {
                // The host of a stopped process refuses the connection.
                Packet::Request { call, .. } if !is_up && self.network.reaches(to, from) => {
                    self.after(delay * 2, Event::Reset(from, *call));
                }
                _ => {
                    let packet = packet.clone();
                    self.after(delay, Event::Arrive { from, to, packet });
                }
            }
        }
    }

    pub(super) fn arrive(&mut self, from: usize, to: usize, packet: Packet) -> Step {
        let now = self.now();
        if matches!(packet, Packet::Reply { .. }) || self.network.carries(from, to) {
            self.last_contact[to][from] = now;
        }
        match packet {
            Packet::Gossip { entries, is_answer: is_reply } => {
                let mut newer_generation = None;
                self.step(to, |process| {
                    let outcome = process.gossip.merge(&entries, now);
                    newer_generation = outcome.later_run;
                    if outcome.is_news {
                        process.effects.push(Effect::Look);
                    }
                    if !is_reply {
                        let packet = Packet::Gossip {
                            entries: process.gossip.entries(),
                            is_answer: true,
                        };
                        process.effects.push(Effect::Send { to: from, packet });
                    }
                })?;
                match newer_generation {
                    Some(generation) => self.hear_of_later_run(to, generation),
                    None => Ok(()),
                }
            }
            Packet::Request { call, request } => {
                self.step(to, |process| process.answer(from, call, request))
            }
            Packet::Reply { call, reply } => self.step(to, |process| process.reply(call, reply)),
        }
    }

    pub(super) fn gossip(&mut self, node: usize) -> Step {
        let Some(process) = self.machines[node].run.as_mut() else {
            return Ok(());
        };
        process.gossip.beat();
        let entries = process.gossip.entries();
        // The first three nodes are the seeds, which every node knows from the start. Other peers are learned through
        // gossip.
        let mut peers: Vec<_> = (0..self.plan.nodes.min(3))
            .chain(process.gossip.peers())
            .filter(|peer| *peer != node)
            .collect();
        peers.sort_unstable();
        peers.dedup();
        for _ in 0..FAN_OUT.min(peers.len()) {
            let index = self.rng.index(peers.len());
            let to = peers.swap_remove(index);
            let packet = Packet::Gossip {
                entries: entries.clone(),
                is_answer: false,
            };
            self.send(node, to, &packet);
        }
        Ok(())
    }

    /// Updates the state of the links of `node` from the real state of the network.
    pub(super) fn keep_links(&mut self, node: usize) {
        let now = self.now();
        let started_at = self.begun;
        let instant = |at: Millis| started_at + Duration::from_millis(at);
        let states: Vec<_> = (0..self.plan.nodes)
            .filter(|peer| *peer != node)
            .map(|peer| {
                let machine = &self.machines[peer];
                let is_connected = self.network.carries(node, peer) && self.network.opens(node, peer);
                let is_responsive = machine.stalled_until <= now;
                (peer, machine.run.is_some(), is_connected, is_responsive)
            })
            .collect();
        let Some(process) = self.machines[node].run.as_mut() else {
            return;
        };
        for (peer, is_up, is_connected, is_responsive) in states {
            let connecting = || LinkStatus::new(LinkState::Connecting, None);
            let link = process.links.entry(address(peer)).or_insert_with(connecting);
            link.state = match (&link.state, is_up, is_connected, is_responsive) {
                (LinkState::Refused { since }, false, true, _) => {
                    LinkState::Refused { since: *since }
                }
                (_, false, true, _) => LinkState::Refused {
                    since: instant(now),
                },
                (_, true, true, true) => {
                    link.peer = node_id(peer);
                    LinkState::Connected
                }
                (LinkState::Unreachable { .. }, ..) => link.state.clone(),
                // A dead connection looks healthy until its keep-alive times out.
                (LinkState::Connected, ..) if self.rng.happens(100 - 100 * TICK / KEEP_ALIVE) => {
                    LinkState::Connected
                }
                _ => LinkState::Unreachable {
                    since: instant(now),
                    reason: "no response".to_owned(),
                    refused_by: None,
                },
            };
        }
    }
}
