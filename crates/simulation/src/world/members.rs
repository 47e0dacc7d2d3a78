//! Executes a plan's membership actions.

use std::sync::Arc;

use hafleet_cluster::HISTORY_LIMIT;
use hafleet_cluster::machines::Documents;

use super::{Event, StepResult, World};
use crate::flaw::FlawInjector;
use crate::membership::MembershipAction;
use crate::node::{NodeProcess, node_id};
use crate::plan::{Action, Millis};

/// How long a node that has left the fleet stays down.
const DEPARTURE: Millis = 4_000;
/// The node whose replacements are new machines. The others keep the fleet ID, which is outside their data directory.
const REINSTALLED_NODE: usize = 2;

impl World<'_> {
    pub(super) fn change_membership(&mut self, action: MembershipAction) -> StepResult {
        match action {
            MembershipAction::Remove { node, target } => {
                let leader = self.forwarding_target(node);
                if let Some(id) = node_id(target)
                    && self.network.is_connected(node, leader)
                    && self.is_responsive(leader)
                {
                    return self.step(leader, |process| process.remove_member(&id));
                }
            }
            MembershipAction::InterruptChange { skipped, side } => {
                self.interruption = Some((skipped, side));
            }
            MembershipAction::Wipe { node } => self.wipe(node),
            MembershipAction::Downgrade { node } => {
                self.lose_power(node);
                self.machines[node].invalidate_store_id();
            }
        }
        Ok(())
    }

    /// Partitions the fleet if that is due, now that `leader` has stored a membership write.
    pub(super) fn interrupt_change(&mut self, leader: usize) {
        match self.interruption.take() {
            Some((0, side)) => {
                let side = side | (1 << leader);
                let partition = Action::Partition {
                    from: side,
                    to: !side,
                    is_bidirectional: true,
                };
                self.log(|| format!("-- {partition}"));
                self.network.apply(&Action::Heal);
                self.network.apply(&partition);
            }
            pending => self.interruption = pending.map(|(skipped, side)| (skipped - 1, side)),
        }
    }

    /// Removes the voters whose disks are lost by force, as an operator would, if the leader has no quorum.
    pub(super) fn remove_lost_voters(&mut self) -> StepResult {
        (0..self.plan.nodes).try_for_each(|node| self.step(node, NodeProcess::remove_lost_voters))
    }

    /// Stops the agent on `node` if it has left the fleet.
    pub(super) fn stop_if_departed(&mut self, node: usize) -> StepResult {
        let process = self.machines[node].process.as_mut();
        if process.is_some_and(NodeProcess::has_departed) {
            self.log(|| format!("n{node} has left the fleet"));
            self.step(node, NodeProcess::leave)?;
            self.machines[node].process = None;
            self.schedule_after(DEPARTURE, Event::Start { node });
        }
        Ok(())
    }

    fn wipe(&mut self, node: usize) {
        let others = (0..self.plan.nodes).filter(|other| *other != node);
        let others: Vec<_> = others
            .filter_map(|other| self.stored_documents(other))
            .collect();
        let fleet_id = others.iter().find_map(|documents| documents.fleet_id());
        if fleet_id.is_none() || !self.checker.are_commits_stored(&others) {
            return self.log(|| format!("n{node} keeps its disk, which has the only copy"));
        }
        self.lose_power(node);
        let keeps_store_id = FlawInjector(self.plan.flaw).reuses_store_ids();
        self.machines[node].wipe(
            fleet_id.filter(|_| node != REINSTALLED_NODE),
            keeps_store_id,
        );
        self.checker.forget_disk(node);
    }

    /// Returns the documents of `node`, unless it is stopped and its disk cannot be read.
    fn stored_documents(&self, node: usize) -> Option<Arc<Documents>> {
        let machine = &self.machines[node];
        if let Some(process) = &machine.process {
            return Some(Arc::clone(&process.documents));
        }
        let clock = machine.clock(self.started_at, &self.now);
        let documents = Documents::load(
            machine.open_storage().ok()?,
            clock,
            HISTORY_LIMIT,
            Arc::default(),
        );
        documents.ok().map(Arc::new)
    }
}
