//! Disks that hang, and clones of machines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_cluster::machines::{Facts, blank_report, hanging};

use super::{Event, RESTART, Step, TICK, World};
use crate::node::{address, node_id};
use crate::packet::{Entry, Packet};
use crate::plan::Millis;

/// Between two messages of a clone.
const CLONE_PAUSE: Millis = 250;
/// How many it sends at most before its own agent finds out that the node runs elsewhere.
const CLONE_MESSAGES: u64 = 20;

/// A machine that runs as a node of the fleet, and is its clone.
#[derive(Debug, Clone)]
pub(super) struct Twin {
    entry: Entry,
    messages: u64,
}

impl World<'_> {
    /// Whether `event` has to wait for the disk of its node. Gossip does not.
    pub(super) fn waits_for_disk(&self, node: usize, event: &Event) -> bool {
        let needs_disk = !matches!(
            event,
            Event::Gossip(..)
                | Event::Arrive {
                    packet: Packet::Gossip { .. },
                    ..
                }
        );
        needs_disk && self.machines[node].hangs_until() > self.now()
    }

    /// A look of a node waits for its disk: after a while the node says so.
    pub(super) fn look_at_hanging(&mut self, node: usize, epoch: u64) -> Step {
        let Some((since, until)) = self.machines[node].disk_hangs else {
            return Ok(());
        };
        let now = self.now();
        let next = (now + TICK).min(until);
        self.at(next, Event::Tick(node, epoch));
        let patience = Millis::try_from(hanging::PATIENCE.as_millis()).unwrap_or(Millis::MAX);
        if !self.is_run(node, epoch) || now < since + patience {
            return Ok(());
        }
        self.step(node, |run| run.step_back(now))
    }

    /// The machine of `node` is cloned, and the clone starts. What it says is heard until it finds its original.
    pub(super) fn clone_machine(&mut self, node: usize) -> Step {
        let Some(run) = self.machines[node].run.as_ref() else {
            return Ok(());
        };
        let Some(id) = node_id(node) else {
            return Ok(());
        };
        let generation = run.generation + 1 + self.rng.between(0, 10_000);
        let mut report = blank_report(id, generation, address(node));
        report.is_settling = true;
        let facts = Facts {
            report: Arc::new(report),
            has_left: false,
            lost: BTreeMap::new(),
            gone: BTreeMap::new(),
            counted: BTreeSet::new(),
            successor: None,
        };
        let entry = Entry {
            node,
            generation,
            version: 1,
            heartbeat: 1,
            facts: Arc::new(facts),
        };
        self.clones.insert((node, generation));
        let twin = Twin { entry, messages: 0 };
        self.after(1, Event::Twin(Box::new(twin)));
        Ok(())
    }

    /// The clone of a node gossips with somebody.
    pub(super) fn gossip_as_twin(&mut self, mut twin: Twin) -> Step {
        let node = twin.entry.node;
        let run = self.machines[node].run.as_ref();
        let is_found = run.is_some_and(|run| run.generation > twin.entry.generation);
        if is_found || twin.messages == CLONE_MESSAGES || self.now() > self.plan.calm_from {
            return Ok(());
        }
        twin.messages += 1;
        twin.entry.heartbeat += 1;
        let to = self.rng.index(self.plan.nodes);
        let packet = Packet::Gossip {
            entries: vec![twin.entry.clone()],
            is_answer: true,
        };
        if to != node {
            self.send(node, to, &packet);
        }
        self.after(CLONE_PAUSE, Event::Twin(Box::new(twin)));
        Ok(())
    }

    /// A node hears of a later run of itself. It ends, and its next run is above that one.
    pub(super) fn hear_of_later_run(&mut self, node: usize, found: u64) -> Step {
        if !self.clones.contains(&(node, found)) {
            let what = format!("n{node} sees a newer generation {found} of itself");
            return Err(self.broken(("I5", what)));
        }
        self.tell(|| format!("n{node} detects its clone and restarts"));
        self.machines[node].run = None;
        // A disk that refuses has the next run hear of it again.
        let _ = self.machines[node]
            .open()
            .and_then(|storage| storage.raise_generation(found));
        self.after(RESTART, Event::Start(node));
        Ok(())
    }
}
