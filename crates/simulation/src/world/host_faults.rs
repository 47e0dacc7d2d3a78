//! Simulates hung disks and cloned machines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_cluster::machines::{Facts, blank_report, hanging};

use super::{Event, RESTART_DELAY, StepResult, TICK, World};
use crate::node::{address, node_id};
use crate::packet::{GossipEntry, Packet};
use crate::plan::Millis;

const CLONE_GOSSIP_INTERVAL: Millis = 250;
/// The number of messages after which a simulated clone stops. A real clone stops when it detects the original node.
const MAX_CLONE_MESSAGES: u64 = 20;

/// A cloned machine that gossips under the ID of a fleet member.
#[derive(Debug, Clone)]
pub(super) struct ClonedNode {
    entry: GossipEntry,
    messages_sent: u64,
}

impl World<'_> {
    /// Returns whether `event` is blocked by a hung disk on `node`. Gossip never needs the disk.
    pub(super) fn waits_for_disk(&self, node: usize, event: &Event) -> bool {
        let needs_disk = !matches!(
            event,
            Event::Gossip { .. }
                | Event::Deliver {
                    packet: Packet::Gossip { .. },
                    ..
                }
        );
        needs_disk && self.machines[node].disk_hang_ends_at() > self.now()
    }

    /// Handles a tick that is blocked by a hung disk. After a timeout, the node reports the fault and gives up
    /// leadership.
    ///
    /// `epoch` identifies the process for which the tick was scheduled, so that the tick cannot affect a later process.
    pub(super) fn tick_with_hung_disk(&mut self, node: usize, epoch: u64) -> StepResult {
        let Some((hang_start, hang_end)) = self.machines[node].disk_hang else {
            return Ok(());
        };
        let now = self.now();
        let next_tick = (now + TICK).min(hang_end);
        self.schedule_at(next_tick, Event::Tick { node, epoch });
        let timeout = Millis::try_from(hanging::DISK_TIMEOUT.as_millis()).unwrap_or(Millis::MAX);
        if !self.is_running(node, epoch) || now < hang_start + timeout {
            return Ok(());
        }
        self.step(node, |process| process.handle_hung_disk(now))
    }

    /// Starts a clone of `node`. The clone gossips with a higher generation than the original.
    pub(super) fn clone_machine(&mut self, node: usize) -> StepResult {
        let Some(process) = self.machines[node].process.as_ref() else {
            return Ok(());
        };
        let Some(id) = node_id(node) else {
            return Ok(());
        };
        let generation = process.generation + 1 + self.rng.between(0, 10_000);
        let mut report = blank_report(id, generation, address(node));
        // A newly started agent is *settling*: it is still discovering its peers, and does not replace a lost leader.
        report.is_settling = true;
        report.store_id = process.documents.store_id();
        report.fleet_id = process.documents.fleet_id();
        report.is_new = process.is_unadmitted();
        let facts = Facts {
            report: Arc::new(report),
            has_left: false,
            conflict_digests: BTreeMap::new(),
            // The clone has not seen any peer become unreachable.
            gone: BTreeMap::new(),
            admitted: BTreeSet::new(),
            successor: None,
            quorum_size: None,
        };
        let entry = GossipEntry {
            node,
            generation,
            version: 1,
            heartbeat: 1,
            facts: Arc::new(facts),
        };
        self.clones.insert((node, generation));
        let clone = ClonedNode {
            entry,
            messages_sent: 0,
        };
        self.schedule_after(1, Event::CloneGossip(Box::new(clone)));
        Ok(())
    }

    /// Sends one gossip message from `clone` to a random node, and schedules the next message. The clone stops early if
    /// the original has restarted with a higher generation.
    pub(super) fn gossip_as_clone(&mut self, mut clone: ClonedNode) -> StepResult {
        let node = clone.entry.node;
        let process = self.machines[node].process.as_ref();
        let is_superseded =
            process.is_some_and(|process| process.generation > clone.entry.generation);
        if is_superseded
            || clone.messages_sent == MAX_CLONE_MESSAGES
            || self.now() > self.plan.faults_end_at
        {
            return Ok(());
        }
        clone.messages_sent += 1;
        clone.entry.heartbeat += 1;
        let to = self.rng.index(self.plan.nodes);
        let packet = Packet::Gossip {
            entries: vec![clone.entry.clone()],
            // Marked as a reply so that the receiver does not respond. A response would reach the original, which has
            // the same address.
            is_reply: true,
        };
        if to != node {
            self.send(node, to, &packet);
        }
        self.schedule_after(CLONE_GOSSIP_INTERVAL, Event::CloneGossip(Box::new(clone)));
        Ok(())
    }

    /// Handles a node that has seen its own ID in gossip with a higher `generation`. Only a clone or a lost disk may cause
    /// this, and any other cause violates I5. The node restarts with a generation above the clone's.
    pub(super) fn on_newer_generation(&mut self, node: usize, generation: u64) -> StepResult {
        if !self.clones.contains(&(node, generation)) && !self.machines[node].was_wiped {
            let message = format!("n{node} sees a newer generation {generation} of itself");
            return Err(self.violation(("I5", message)));
        }
        self.log(|| format!("n{node} detects its clone and restarts"));
        self.machines[node].process = None;
        // If this write fails, the next process sees the clone's generation again and retries.
        let _ = self.machines[node]
            .open_storage()
            .and_then(|storage| storage.raise_generation(generation));
        self.schedule_after(RESTART_DELAY, Event::Start { node });
        Ok(())
    }
}
